"""The dashboard while the cluster changes under the user, on one agent. The last test stops that agent."""

import re
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from playwright.sync_api import Page, expect

from lab.cluster import Cluster, cluster, eventually
from lab.dashboard import launch_browser, open_page
from lab.forges import TOKEN, StandInForge
from tests.system.test_dashboard import act, button, card, check_page, deploy, state, type_source, visit

pytestmark = pytest.mark.cluster

COUNTER = "image: swarmlet-demo:latest, command: [counter], stop_grace_period: 0s"


@pytest.fixture(scope="module")
def lab() -> Iterator[Cluster]:
    with cluster(1, "process") as lab:
        lab.start(timeout_s=90)
        yield lab


@pytest.fixture(scope="module")
def page(lab: Cluster) -> Iterator[Page]:
    link = lab.agents[0].request("POST", "/v1/dashboard/links", {})
    with launch_browser() as browser, open_page(browser) as (opened, _):
        opened.goto(link["local_url"] + link["path"])
        expect(opened.get_by_text("Live", exact=True)).to_be_visible()
        yield opened


def release(lab: Cluster, number: int) -> None:
    rollout = "deploy: {replicas: 2}, x-swarmlet: {rollout: {canary: {steps: [50%], hold: manual}}}"
    lab.deploy("shop", f"services: {{web: {{{COUNTER}, environment: [RELEASE={number}], {rollout}}}}}")


def test_deploy_does_nothing_that_its_plan_did_not_list(page: Page, lab: Cluster) -> None:
    def set_variables(**values: str) -> None:
        lab.agents[0].request("PATCH", "/v1/stacks/bank/env", {"values": values})

    set_variables(KEY="1", COUNT="0")
    visit(page, "stacks/bank/compose")
    # Each dry run encrypts the secret and assigns the port again, which must not count as a change.
    web = f"web: {{{COUNTER}, secrets: [key], ports: ['80'], deploy: {{replicas: '${{COUNT}}'}}}}"
    type_source(page, f"services: {{{web}}}\nsecrets: {{key: {{environment: KEY}}}}")
    button(page, "Show plan").click()
    deploy(page)
    visit(page, "stacks/bank/compose")
    set_variables(COUNT="1")
    button(page, "Show plan").click()
    expect(button(page, "Deploy")).to_be_enabled()
    set_variables(COUNT="2")

    button(page, "Deploy").click()

    expect(page.get_by_role("alert")).to_contain_text("The plan has changed")
    assert lab.agents[0].get("/v1/services/bank.web")["desired"] == 0


def test_new_stack_does_not_replace_one_that_was_deployed_meanwhile(page: Page, lab: Cluster) -> None:
    visit(page, "stacks/mail/compose")
    type_source(page, f"services: {{web: {{{COUNTER}}}}}")
    button(page, "Show plan").click()
    expect(button(page, "Deploy")).to_be_enabled()
    lab.deploy("mail", f"services: {{db: {{{COUNTER}, deploy: {{replicas: 0}}}}}}")

    expect(page.get_by_text("Somebody has deployed this stack")).to_be_visible()
    button(page, "Show plan").click()

    expect(page.get_by_role("alert")).to_contain_text("is no longer at deployment 0")
    button(page, "Discard changes").click()


@pytest.mark.full
@pytest.mark.root
def test_stack_that_follows_git_is_read_only_and_links_to_its_commit(page: Page, tmp_path: Path) -> None:
    with closing(StandInForge(tmp_path / "server")) as forge:
        commit = forge.check_out(tmp_path / "checkout").push(
            {"compose.yaml": f"services: {{web: {{{COUNTER}}}}}"}, "main"
        )
        visit(page, "stacks/wiki/git")
        button(page, "Connect a repository").click()
        page.get_by_role("dialog").get_by_label("Repository", exact=True).fill(forge.url)
        page.get_by_label(re.compile("^Access token")).fill(TOKEN)
        check_page(page)
        button(page, "Connect").click()
        expect(page.get_by_role("dialog")).to_contain_text("/v1/stacks/wiki/git/webhook")
        button(page, "Close").click()
        expect(state(page)).to_have_text("healthy")
        expect(card(page, "Repository").get_by_role("link", name="Deployment 1")).to_be_visible()
        check_page(page)

        visit(page, "stacks/wiki/compose")

        link = page.get_by_role("link", name=commit[:8])
        expect(link).to_have_attribute("href", f"{forge.url.removesuffix('.git')}/commit/{commit}")
        expect(page.get_by_label("Compose file")).to_have_attribute("aria-readonly", "true")
        expect(button(page, "Show plan")).to_have_count(0)
        check_page(page)
        visit(page, "stacks/wiki/git")
        act(page, "Pause")
        act(page, "Disconnect")
        expect(card(page, "Repository")).to_contain_text("not connected to a repository")


def test_promotion_does_not_apply_to_a_later_rollout(page: Page, lab: Cluster) -> None:
    release(lab, 1)
    visit(page, "services/shop.web")
    expect(state(page)).to_have_text("healthy")
    # The rollback below needs a healthy deployment, which the next one must not supersede.
    eventually("it has ended", lambda: lab.agents[0].get("/v1/stacks/shop/deployments")["items"][0]["ended_at"])
    release(lab, 2)
    button(page, "Promote").click()
    release(lab, 3)
    expect(button(card(page, "Rollout of revision 3"), "Promote")).to_be_visible()

    button(page.get_by_role("dialog"), "Promote").click()

    expect(page.get_by_role("alert")).to_contain_text("The rollout has changed")
    button(page, "Cancel").click()
    for label in ("Promote", "Roll back"):
        act(page, label)
    expect(page.locator(".facts")).to_contain_text("(rollback)")


def test_nothing_is_green_without_the_agent(page: Page, lab: Cluster) -> None:
    lab.deploy("blog", f"services: {{web: {{{COUNTER}}}}}")
    visit(page, "services/blog.web")
    expect(state(page)).to_have_text("healthy")

    lab.agents[0].kill()

    expect(state(page)).to_have_css("filter", "grayscale(1)")
