"""A stack's deployments in the dashboard, in Chromium on one Podman host."""

import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Locator, Page, expect

from lab import conda_tools
from lab.cluster import Cluster, cluster
from lab.dashboard import expose_dashboard, launch_browser, log_in, open_page
from lab.forges import Checkout, Gitea
from tests.system.test_dashboard import (
    MARKUP,
    act,
    button,
    card,
    check_disabled,
    check_page,
    deploy,
    state,
    type_source,
    visit,
)

pytestmark = pytest.mark.full

COUNTER = "image: swarmlet-demo:latest, command: [counter], stop_grace_period: 0s"
COMPLETED = "service_completed_successfully"
NEVER_READY = "healthcheck: {test: [CMD, 'false'], interval: 1s, start_period: 30m}"


def compose(volume: str = "data", release: int = 1, settings: str = "") -> str:
    web = f"{COUNTER}, environment: [RELEASE={release}], volumes: ['{volume}:/data'], {settings}"
    return f"services: {{web: {{deploy: {{update_config: {{monitor: 1s}}}}, {web}}}}}\nvolumes: {{{volume}: {{}}}}"


@pytest.fixture(scope="module")
def lab() -> Iterator[Cluster]:
    with cluster(1, "podman") as lab:
        expose_dashboard(lab.agents[0])
        lab.start(timeout_s=90)
        yield lab


@pytest.fixture(scope="module")
def tab(lab: Cluster) -> Iterator[tuple[Page, list[str]]]:
    with launch_browser() as browser, open_page(browser) as (page, errors):
        log_in(page, expose_dashboard(lab.agents[0]), lab.token)
        yield page, errors


@pytest.fixture
def page(tab: tuple[Page, list[str]]) -> Iterator[Page]:
    page, errors = tab
    yield page
    print(page.url, page.locator("body").inner_text())  # noqa: T201 (pytest shows it after a failure)
    page.keyboard.press("Escape")
    found, errors[:] = list(errors), []
    assert found == []


def entry(page: Page, number: int) -> Locator:
    """Return a deployment's entry in the list."""
    return page.get_by_role("article", name=f"Deployment {number}", exact=True)


def status(scope: Locator) -> Locator:
    return scope.locator(".badge").first


def deploy_healthy(page: Page, lab: Cluster, stack: str) -> None:
    lab.deploy(stack, compose())
    visit(page, f"stacks/{stack}")
    expect(status(entry(page, 1))).to_have_text("healthy")


def test_first_build_is_followed_live_until_it_fails(page: Page, lab: Cluster) -> None:
    agent = lab.agents[0]
    intent = {"commit": "3f9a1c7e" * 5, "message": f"Add search {MARKUP}", "commit_author": "Ada Lovelace"}
    agent.request("POST", "/v1/stacks/blog/deployments", intent)
    path = "/v1/stacks/blog/deployments/1"
    agent.request("POST", f"{path}/log", {"offset": 0, "lines": ["STEP 1/2: FROM python"]})
    visit(page, "stacks")
    expect(card(page, "blog")).to_contain_text("building")
    card(page, "blog").get_by_role("link", name="blog").click()
    expect(entry(page, 1)).to_contain_text("3f9a1c7e by Ada Lovelace")
    entry(page, 1).get_by_role("link", name="Deployment 1").click()
    log = page.get_by_role("log")
    expect(log).to_contain_text("STEP 1/2")

    agent.request("POST", f"{path}/log", {"offset": 1, "lines": [f"ERROR: no package flaks {MARKUP}"]})
    expect(log).to_contain_text("ERROR: no package flaks")
    agent.request("POST", f"{path}/end", {"outcome": "failed", "reason": "the build of web has failed"})

    expect(status(card(page, "Deployment 1"))).to_have_text("failed")
    expect(log).to_contain_text("the build of web has failed")
    expect(log.get_by_text("STEP 1/2")).to_have_count(1)
    expect(state(page)).to_have_text("not deployed")
    check_page(page)


def test_long_log_shows_where_lines_were_dropped(page: Page, lab: Cluster) -> None:
    agent = lab.agents[0]
    agent.request("POST", "/v1/stacks/docs/deployments", {})
    lines = [f"line {number} {'x' * 500}" for number in range(1000)]
    agent.request("POST", "/v1/stacks/docs/deployments/1/log", {"offset": 0, "lines": lines})
    visit(page, "stacks/docs/deployments/1")

    expect(page.get_by_role("log").locator(".gap")).to_contain_text("lines dropped")
    button(page, "Cancel deployment").click()
    button(page.get_by_role("dialog"), "Cancel deployment").click()
    expect(status(card(page, "Deployment 1"))).to_have_text("cancelled")


def test_risky_edit_is_held_until_it_is_approved(page: Page, lab: Cluster) -> None:
    deploy_healthy(page, lab, "shop")
    visit(page, "stacks/shop/compose")
    type_source(page, compose("other"))
    button(page, "Show plan").click()
    expect(card(page, "Plan")).to_contain_text("detaches-data:shop_data")
    check_page(page)
    button(page, "Deploy").click()
    expect(status(card(page, "Deployment 2"))).to_have_text("held")
    check_page(page)
    visit(page, "stacks")
    expect(card(page, "shop")).to_contain_text("is held for approval")
    check_page(page)
    visit(page, "")
    expect(card(page, "Problems")).to_contain_text("Deployment 2 of shop is held")
    check_page(page)
    page.get_by_role("link", name="Open deployment").click()
    assert lab.agents[0].get("/v1/stacks/shop")["deployment"] == 1

    button(page, "Approve").click()
    dialog = page.get_by_role("dialog")
    expect(dialog).to_contain_text("swarmlet approve shop 2 --accept-risk detaches-data:shop_data")
    check_page(page)
    button(dialog, "Approve").click()

    expect(status(card(page, "Deployment 2"))).to_have_text("healthy")
    expect(card(page, "Deployment 2")).to_contain_text("approved by")
    visit(page, "stacks/shop/compose")
    expect(page.get_by_label("Compose file")).to_contain_text("other:/data")
    expect(button(page, "Discard changes")).to_have_count(0)


def test_newer_deployment_supersedes_a_stuck_rollout(page: Page, lab: Cluster) -> None:
    deploy_healthy(page, lab, "mail")
    lab.deploy("mail", compose(release=2, settings=NEVER_READY))
    expect(status(entry(page, 2))).to_have_text("rolling out")
    check_page(page)

    visit(page, "stacks/mail/compose")
    type_source(page, compose(release=3))
    button(page, "Show plan").click()
    deploy(page)

    visit(page, "stacks/mail")
    expect(status(entry(page, 2))).to_have_text("superseded")
    expect(status(entry(page, 3))).to_have_text("healthy")
    expect(entry(page, 3)).to_contain_text("current")
    check_page(page)


def test_stack_is_redeployed_with_a_changed_variable_and_rolled_back(page: Page, lab: Cluster) -> None:
    agent = lab.agents[0]
    agent.request("PATCH", "/v1/stacks/bank/env", {"values": {"RELEASE": "1"}})
    lab.deploy("bank", compose().replace("RELEASE=1", "'RELEASE=${RELEASE}'"))
    visit(page, "stacks/bank")
    expect(status(entry(page, 1))).to_have_text("healthy")
    agent.request("PATCH", "/v1/stacks/bank/env", {"values": {"RELEASE": "2"}})

    act(page, "Redeploy")
    expect(status(card(page, "Deployment 2"))).to_have_text("healthy")
    expect(page.locator(".diff")).to_contain_text("+ environment.RELEASE")
    check_page(page)
    visit(page, "stacks/bank")
    act(page, "Roll back to 1", entry(page, 1))

    expect(card(page, "Deployment 3")).to_contain_text("Rollback to deployment 1")
    expect(status(card(page, "Deployment 3"))).to_have_text("healthy")


def test_deploy_anyway_stops_the_old_tasks_first_as_the_report_says(page: Page, lab: Cluster) -> None:
    def with_scripts(migration: str, server: str) -> str:
        common = "image: swarmlet-demo:latest, stop_grace_period: 0s, volumes: ['data:/data']"
        migrate = f"{common}, command: [sh, -c, '{migration}'], restart: 'no'"
        web = f"{common}, command: [sh, -c, '{server}'], depends_on: {{migrate: {{condition: {COMPLETED}}}}}"
        return f"services: {{migrate: {{{migrate}}}, web: {{{web}}}}}\nvolumes: {{data: {{}}}}"

    lab.deploy("orders", with_scripts("true", "until test -e /data/new; do sleep 0.1; done; touch /data/met; exit 1"))
    visit(page, "stacks/orders")
    expect(status(entry(page, 1))).to_have_text("healthy")
    visit(page, "stacks/orders/compose")
    type_source(page, with_scripts("touch /data/new; sleep 2", "exec counter"))
    button(page, "Show plan").click()
    button(page, "Rehearse").click()
    expect(card(page, "Plan")).to_contain_text("Rollback: unsafe.", timeout=300_000)
    expect(button(page, "Deploy anyway")).to_be_enabled()
    check_page(page)

    button(page, "Deploy anyway").click()

    deployed = card(page, "Deployment 3")
    expect(status(deployed)).to_have_text("healthy")
    expect(deployed).to_contain_text("unsafe-rollback:orders (approved by")
    assert lab.agents[0].cli("exec", "orders.web", "ls", "/data").stdout.split() == ["new"]
    visit(page, "stacks/orders")
    expect(status(entry(page, 2))).to_have_text("has risks")
    check_page(page)


def test_restore_that_has_replaced_the_data_offers_no_cancel(page: Page, lab: Cluster) -> None:
    agent = lab.agents[0]
    check = "healthcheck: {test: [CMD-SHELL, 'test ! -e /data/slow$$RELEASE'], interval: 1s, start_period: 30m}"
    lab.deploy("wait", compose(settings=check.replace("1s,", "1s, retries: 600,")))
    visit(page, "stacks/wait")
    expect(status(entry(page, 1))).to_have_text("healthy")
    agent.cli("exec", "wait.web", "--", "sh", "-c", "echo >/data/slow1")
    lab.deploy("wait", compose(release=2, settings=check))
    expect(status(entry(page, 2))).to_have_text("healthy")

    agent.cli("restore", "wait", "--before", "2", "--yes", "--detach")

    visit(page, "stacks/wait/deployments/3")
    expect(status(card(page, "Deployment 3"))).to_have_text("rolling out")
    expect(button(page, "Cancel deployment")).to_have_count(0)
    check_page(page)
    agent.cli("stop", "wait")


def test_staging_gets_the_sanitized_data_of_production(page: Page, lab: Cluster) -> None:
    def run_in(stack: str, script: str) -> str:
        return lab.agents[0].cli("exec", f"{stack}.web", "--", "sh", "-c", script).stdout.strip()

    for stack in ("live", "staging"):
        deploy_healthy(page, lab, stack)
        run_in(stack, f"echo {stack} >/data/origin; echo ada >/data/customer")
    visit(page, "stacks/staging/data")
    button(page, "Refresh from a stack").click()
    dialog = page.get_by_role("dialog")
    dialog.get_by_label("From the stack").select_option("live")
    expect(button(dialog, "Replace the data")).to_be_disabled()
    dialog.get_by_label("Sanitizer").fill("web sh -c 'echo nobody >/data/customer'")
    dialog.get_by_label("Type staging").fill("staging")
    expect(dialog).to_contain_text("staging gets the data of live")
    expect(dialog.locator(".loss")).not_to_have_count(0)
    check_page(page)

    button(dialog, "Replace the data").click()

    expect(card(page, "Deployment 2")).to_contain_text("Sanitized data of live")
    expect(status(card(page, "Deployment 2"))).to_have_text("healthy", timeout=300_000)
    assert run_in("staging", "cat /data/origin /data/customer").split() == ["live", "nobody"]
    assert run_in("live", "cat /data/customer") == "ada"
    check_page(page)


def test_one_server_offers_no_backup_without_a_destination(page: Page, lab: Cluster) -> None:
    deploy_healthy(page, lab, "files")
    visit(page, "volumes/files_data")
    button(page, "Back up").click()
    expect(page.get_by_role("dialog", name="Set a backup destination")).to_be_visible()
    expect(page.get_by_role("option", name="Other nodes (the cluster has only one)")).to_be_disabled()

    issued = lab.agents[0].request("POST", "/v1/access/tokens", {"name": "ada", "role": "deployer"})
    assert page.context.browser is not None
    with open_page(page.context.browser) as (deployer, _errors):
        log_in(deployer, expose_dashboard(lab.agents[0]), issued["credential"])
        visit(deployer, "stacks/files/data")
        check_disabled(button(deployer, "Back up"), "no place for backups")
        check_disabled(button(deployer, "Restore…"), "no snapshot or backup")


def follow_new_repository(lab: Cluster, stack: str, directory: Path, files: dict[str, str]) -> Checkout:
    """Start Gitea, push a first commit, and let a stack follow it."""
    gitea = Gitea(lab.workspace, lab.addresses[0].rpartition(".")[0] + ".254")
    gitea.request("POST", "user/repos", {"name": stack, "private": True, "default_branch": "main"})
    checkout = Checkout(directory, gitea.url(f"ada/{stack}", "ada"))
    checkout.push(files)
    agent = lab.agents[0]
    options = ("--allow-builds", "--ca-file", str(gitea.ca_file), "--token-stdin")
    command = [str(agent.release.program), "git", "connect", stack, gitea.url(f"ada/{stack}"), *options]
    environment = {"SWARMLET_ADDR": f"unix://{agent.socket}"}
    subprocess.run(command, input=gitea.tokens["ada"], env=environment, text=True, check=True)
    return checkout


@pytest.mark.timeout(900)
def test_pushes_fail_are_approved_and_supersede_each_other(page: Page, lab: Cluster, tmp_path: Path) -> None:
    if reason := conda_tools.why_unavailable("gitea"):
        pytest.skip(reason)
    broken = {"compose.yaml": "services: {web: {build: .}}", "Dockerfile": "FROM scratch\nCOPY absent.txt /\n"}
    checkout = follow_new_repository(lab, "wiki", tmp_path / "checkout", broken)
    deployments = page.get_by_role("article", name=re.compile("^Deployment"))
    newest = deployments.first

    def push(text: str) -> None:
        commit = checkout.push({"compose.yaml": text})
        act(page, "Redeploy")  # instead of waiting for the next poll
        expect(newest).to_contain_text(commit[:8])

    visit(page, "stacks/wiki")
    expect(status(newest)).to_have_text("failed")
    newest.get_by_role("link", name="Deployment").click()
    expect(page.get_by_role("log")).to_contain_text("absent.txt")
    visit(page, "stacks/wiki")
    push(compose())
    expect(status(newest)).to_have_text("healthy")

    push(compose("other"))
    expect(status(newest)).to_have_text("held")
    act(page, "Approve", newest)
    expect(status(newest)).to_have_text("healthy")

    push(compose("other", release=2, settings=NEVER_READY))
    expect(status(newest)).to_have_text("rolling out")
    push(compose("other", release=3))
    expect(status(newest)).to_have_text("healthy")
    expect(status(deployments.nth(1))).to_have_text("superseded")
    check_page(page)
