"""Edits, rehearsals and the ways back in the dashboard, in Chromium on one agent with the process runtime."""

import re
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from playwright.sync_api import Browser, Page, expect

from lab.cluster import Cluster, cluster, eventually
from lab.dashboard import launch_browser
from lab.forges import TOKEN, StandInForge
from tests.e2e.test_dashboard_forms import PHONE, check_both_widths, open_dashboard
from tests.system.test_dashboard import act, button, card, check_disabled, row, state, type_source, visit

pytestmark = pytest.mark.full

WITHIN_S = 120.0
COMMON = "image: swarmlet-demo:latest, stop_grace_period: 0s"
CRASH = "echo cannot start; exit 1"


def compose(script: str = "exec counter", settings: str = "") -> str:
    return f"services: {{web: {{{COMMON}, command: [sh, -c, '{script}'], {settings}}}}}"


@pytest.fixture(scope="module")
def lab() -> Iterator[Cluster]:
    with cluster(1, "process") as lab:
        lab.start(timeout_s=90)
        yield lab


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    with launch_browser() as launched:
        yield launched


@pytest.fixture
def page(lab: Cluster, browser: Browser) -> Iterator[Page]:
    with open_dashboard(lab, browser, lab.token, timezone_id="Europe/Berlin") as page:
        yield page


def wait_for(lab: Cluster, stack: str, number: int, status: str) -> dict[str, Any]:
    path = f"/v1/stacks/{stack}/deployments/{number}"
    eventually(f"deployment {number} is {status}", lambda: lab.agents[0].get(path)["status"] == status, WITHIN_S)
    return dict(lab.agents[0].get(path))


def deploy_healthy(lab: Cluster, stack: str, source: str = "") -> None:
    reply = lab.deploy(stack, source or compose())
    wait_for(lab, stack, reply["deployment"], "healthy")


def show_plan(page: Page, stack: str, source: str) -> None:
    visit(page, f"stacks/{stack}/compose")
    type_source(page, source)
    button(page, "Show plan").click()


def test_rehearsal_is_remembered_and_its_risk_is_recorded_when_it_is_deployed_anyway(page: Page, lab: Cluster) -> None:
    deploy_healthy(lab, "shop")
    show_plan(page, "shop", compose(CRASH))
    plan = card(page, "Plan")
    button(page, "Rehearse").click()
    expect(plan).to_contain_text("Rehearsal: failed.")

    page.get_by_role("link", name="Log of deployment 2").click()
    expect(page.get_by_role("log")).to_be_visible()
    page.go_back()
    button(page, "Show plan").click()
    expect(plan).to_contain_text("Rehearsal: failed.")
    expect(button(page, "Deploy anyway")).to_be_enabled()
    check_both_widths(page)

    # A new tab has only the cluster's memory.
    other = page.context.new_page()
    other.goto(page.url)
    show_plan(other, "shop", compose(CRASH))
    expect(card(other, "Plan")).to_contain_text("The rehearsal of deployment 2 has tried this")
    button(other, "Deploy anyway").click()

    expect(card(other, "Deployment 3")).to_contain_text("failed-rehearsal:shop (approved by")
    assert "held" not in [change["status"] for change in wait_for(lab, "shop", 3, "rolled back")["timeline"]]


def test_rolled_back_edit_can_be_mended_and_is_no_rollback_target(page: Page, lab: Cluster) -> None:
    deploy_healthy(lab, "blog")
    show_plan(page, "blog", compose(CRASH))
    button(page, "Deploy").click()
    wait_for(lab, "blog", 2, "rolled back")

    visit(page, "stacks/blog")
    expect(page.get_by_role("article", name="Deployment 3")).to_contain_text("current")
    expect(button(page, "Roll back to 2")).to_have_count(0)
    visit(page, "stacks/blog/deployments/2")
    button(page, "Roll back to 2").click()
    expect(page.get_by_role("dialog")).to_contain_text("Rolling back accepts these risks")
    page.keyboard.press("Escape")

    page.reload()
    visit(page, "stacks/blog/compose")
    expect(page.locator("main")).to_contain_text("Deployment 2 was rolled back, so its changes are not shown")
    check_both_widths(page)
    button(page, "Edit the files of deployment 2").click()
    expect(page.get_by_label("Compose file")).to_contain_text(CRASH)

    show_plan(page, "blog", compose("echo mended; exec counter"))
    button(page, "Deploy").click()
    wait_for(lab, "blog", 4, "healthy")
    visit(page, "stacks/blog/compose")
    expect(page.get_by_label("Compose file")).to_contain_text("mended")
    expect(button(page, "Edit the files of deployment 2")).to_have_count(0)


def test_held_deployment_is_named_before_it_is_replaced(page: Page, lab: Cluster) -> None:
    agent = lab.agents[0]
    worker = f"worker: {{{COMMON}, command: [counter]}}"
    deploy_healthy(lab, "mail")
    deploy_healthy(lab, "mail", compose().replace("{web:", f"{{{worker}, web:"))
    assert agent.request("PUT", "/v1/stacks/mail", {"compose": compose("echo new; exec counter")})["status"] == "held"
    agent.request("PATCH", "/v1/services/mail.web", {"replicas": 2})
    dialog = page.get_by_role("dialog")

    visit(page, "stacks/mail")
    for label, warning in (("Redeploy", "This drops deployment 3"), ("Roll back to 1", "This replaces deployment 3")):
        button(page, label).click()
        expect(dialog).to_contain_text(warning)
        check_both_widths(page)
        button(dialog, "Cancel").click()

    visit(page, "stacks/mail/deployments/3")
    expect(page.get_by_role("list", name="Stages")).to_contain_text(re.compile(r"\d\d:\d\d:\d\d CES?T"))
    expect(page.locator(".diff")).to_contain_text("echo new")
    check_both_widths(page)
    button(page, "Cancel deployment").click()
    expect(dialog).to_contain_text("It has changed nothing")
    button(dialog, "Keep it held").click()
    wait_for(lab, "mail", 3, "held")


def test_waiting_commit_is_named_before_its_branch_is_deployed_again(page: Page, lab: Cluster, tmp_path: Path) -> None:
    agent = lab.agents[0]
    with closing(StandInForge(tmp_path)) as forge:
        checkout = forge.check_out(tmp_path / "checkout")
        checkout.push({"compose.yaml": compose()})
        options = {"url": forge.url, "rehearses": True, "check": ["web", "sleep", "600"]}
        agent.request("PUT", "/v1/stacks/site/git", {"options": options, "token": TOKEN}, WITHIN_S)
        wait_for(lab, "site", 1, "healthy")
        checkout.push({"compose.yaml": compose("echo new; exec counter")})
        agent.request("POST", "/v1/stacks/site/git/resume", {})
        wait_for(lab, "site", 2, "rehearsing")
        visit(page, "stacks/site")

        button(page, "Redeploy").click()

        expect(page.get_by_role("dialog")).to_contain_text("Deployment 2, requested by Git, is rehearsing.")
        agent.request("POST", "/v1/stacks/site/deployments/2/cancel", {})
        agent.request("DELETE", "/v1/stacks/site/git?force=1")


def test_rollback_says_that_pushes_are_ignored(page: Page, lab: Cluster, tmp_path: Path) -> None:
    agent = lab.agents[0]
    with closing(StandInForge(tmp_path)) as forge:
        checkout = forge.check_out(tmp_path / "checkout")
        checkout.push({"compose.yaml": compose()})
        agent.request("PUT", "/v1/stacks/news/git", {"options": {"url": forge.url}, "token": TOKEN}, WITHIN_S)
        wait_for(lab, "news", 1, "healthy")
        checkout.push({"compose.yaml": compose("echo new; exec counter")})
        agent.request("POST", "/v1/stacks/news/git/resume", {})
        wait_for(lab, "news", 2, "healthy")
        visit(page, "stacks/news")

        act(page, "Roll back to 1")

        wait_for(lab, "news", 3, "healthy")
        visit(page, "stacks/news")
        expect(page.locator("main")).to_contain_text("token-file has rolled it back, so pushes are ignored until")
        check_both_widths(page)
        agent.request("DELETE", "/v1/stacks/news/git?force=1")


def test_release_is_promoted_to_a_new_stack_and_again_with_its_own_variables(page: Page, lab: Cluster) -> None:
    agent = lab.agents[0]
    dialog = page.get_by_role("dialog")
    for stack in ("staging", "live"):
        agent.request("PATCH", f"/v1/stacks/{stack}/env", {"values": {"PLACE": stack}})

    for number in (1, 2):
        script = f"echo release {number} in $$PLACE; exec counter"
        deploy_healthy(lab, "staging", compose(script, "environment: ['PLACE=${PLACE}']"))
        visit(page, "stacks/live")
        button(page, "Deploy from a stack").click()
        expect(button(dialog, "Promote")).to_be_disabled()
        dialog.get_by_label("From the stack").select_option("staging")
        expect(dialog).to_contain_text(f"live gets deployment {number} of staging")
        check_both_widths(page)
        button(dialog, "Promote").click()

        expect(card(page, f"Deployment {number}")).to_contain_text(f"Promotion of deployment {number} of staging")
        wait_for(lab, "live", number, "healthy")
    visit(page, "stacks/live/logs")
    expect(page.get_by_role("log")).to_contain_text("release 2 in live")


def test_request_that_changes_nothing_says_so(page: Page, lab: Cluster) -> None:
    deploy_healthy(lab, "wiki")
    dialog = page.get_by_role("dialog")
    visit(page, "stacks/wiki")
    button(page, "Redeploy").click()
    expect(dialog).to_contain_text("Nothing would change")
    expect(button(dialog, "Redeploy")).to_be_disabled()
    button(dialog, "Cancel").click()

    visit(page, "services/wiki.web")
    act(page, "Scale")
    expect(page.locator(".toast")).to_have_text("wiki.web was already set to 1 task.")
    lab.agents[0].request("POST", "/v1/stacks/wiki/stop", {})
    expect(state(page)).to_have_text("stopped")
    check_disabled(button(page, "Scale"), "Start its stack")


@pytest.mark.parametrize("remover", ["dashboard", "api"])
def test_new_stack_does_not_begin_with_the_edit_of_a_removed_one(page: Page, lab: Cluster, remover: str) -> None:
    agent = lab.agents[0]
    agent.request("PATCH", f"/v1/stacks/{remover}/env", {"values": {"COLOUR": "red"}})
    deploy_healthy(lab, remover)
    visit(page, f"stacks/{remover}/compose")
    type_source(page, compose("echo unsaved"))
    dialog = page.get_by_role("dialog")

    if remover == "api":
        agent.request("DELETE", "/v1/stacks/api?force=1")
    else:
        button(page, "Remove").click()
        expect(dialog).to_contain_text("Your edit of its Compose source is discarded")
        expect(dialog.locator(".loss", has_text="COLOUR")).to_be_visible()
        dialog.get_by_label("Type dashboard").fill(remover)
        check_both_widths(page)
        button(dialog, "Remove").click()
        expect(page.locator("h1")).to_have_text("Stacks")
        visit(page, "stacks/dashboard/compose")

    expect(button(page, "Insert an example")).to_be_visible()
    expect(page.get_by_text("Somebody has deployed")).to_have_count(0)
    expect(button(page, "Continue that edit")).to_have_count(int(remover == "api"))
    if remover == "api":
        check_both_widths(page)
        button(page, "Continue that edit").click()
        button(page, "Show plan").click()
        expect(card(page, "Plan")).to_contain_text("api.web")


def test_domain_goes_to_the_service_that_declares_a_port(page: Page) -> None:
    services = (
        "services:\n"
        "  db: {image: 'postgres:17', expose: [5432]}\n"
        "  worker: {image: shop}\n"
        "  web: {image: shop, ports: ['8080:3000']}\n"
    )
    visit(page, "stacks/domains/compose")
    type_source(page, services)
    button(page, "Add a domain").click()
    form = page.get_by_role("form", name="Add a domain")
    service, port = form.get_by_label("Service"), form.get_by_label("Container port")
    expect(service).to_have_value("web")
    expect(port).to_have_attribute("placeholder", "3000")

    service.select_option("db")
    expect(form).to_contain_text("db looks like a database")
    check_both_widths(page)
    service.select_option("worker")
    expect(form).to_contain_text("worker declares no port")
    expect(port).to_have_attribute("required", "")


def test_error_in_a_file_is_located_once(lab: Cluster, browser: Browser) -> None:
    with open_dashboard(lab, browser, lab.token, refusals="422") as page:
        show_plan(page, "typo", "services:\n  web:\n    image: shop\n    restrat: always\n")

        expect(page.get_by_role("alert")).to_contain_text("compose.yaml, line 4: ")
        assert page.get_by_role("alert").inner_text().count("compose.yaml") == 1

        show_plan(page, "typo", 'services:\n  web:\n    image: "shop\n    restart: always\n    user: "ada"\n')
        expect(page.get_by_role("alert")).to_contain_text("compose.yaml, line 3: ")


def test_typed_value_is_stored_without_a_final_line_break_and_can_be_shown_and_copied(
    lab: Cluster, browser: Browser
) -> None:
    link = lab.agents[0].request("POST", "/v1/dashboard/links", {})
    lab.agents[0].request("PATCH", "/v1/stacks/bank/env", {"generate": ["PASSWORD"]})
    deploy_healthy(
        lab, "bank", compose(settings="environment: ['PASSWORD=${PASSWORD}'], ports: ['18080:8080'], scale: 0")
    )

    def read_variables() -> dict[str, str]:
        return {item["name"]: item["value"] for item in lab.agents[0].get("/v1/stacks/bank/env/values")["items"]}

    with open_dashboard(lab, browser, lab.token, permissions=["clipboard-read", "clipboard-write"]) as page:
        page.goto(link["local_url"] + link["path"])
        expect(page.get_by_text("Live", exact=True)).to_be_visible()
        visit(page, "stacks/bank/deployments/1")
        access = card(page, "Access")
        password = read_variables()["PASSWORD"]
        expect(access.get_by_role("link", name=":18080")).to_be_visible()
        button(access, "Copy PASSWORD").click()
        expect(access).to_contain_text("Copied")
        assert page.evaluate("navigator.clipboard.readText()") == password
        assert password not in page.content()
        button(access, "Show PASSWORD").click()
        expect(access).to_contain_text(password)
        check_both_widths(page)

        visit(page, "stacks/bank/variables")
        dialog = page.get_by_role("dialog")
        for name, keys, remark in (("WORD", "a\n", "is not stored"), ("KEY", "a\nb\n", "with its line breaks")):
            button(page, "Add variable").click()
            dialog.get_by_label("Name").fill(name)
            dialog.locator("textarea").press_sequentially(keys)
            expect(dialog).to_contain_text(remark)
            button(dialog, "Add variable").click()
            expect(dialog).to_be_hidden()
            expect(row(page, name)).to_be_visible()
        assert read_variables() == {"PASSWORD": password, "WORD": "a", "KEY": "a\nb\n"}
        button(page, "Show KEY").click()
        expect(row(page, "KEY").locator(".value")).to_have_text("a\nb\n")
        check_both_widths(page)


def test_search_finds_the_same_lines_in_live_and_old_logs(page: Page, lab: Cluster) -> None:
    script = 'echo "KeyError in cart(7)"; echo "KeyError in shelf"; echo fine; exec counter'
    deploy_healthy(lab, "logs", compose(script))
    eventually("it is archived", lambda: lab.agents[0].get("/v1/stacks/logs/logs?grep=fine")["lines"], WITHIN_S)
    lines = page.get_by_role("log").locator(".line")
    visit(page, "stacks/logs/logs")
    page.get_by_label("Search logs").fill("CART(7 keyerror")
    expect(lines).to_contain_text(["KeyError in cart(7)"])

    button(page, "Search old logs").click()

    expect(page.get_by_label("Words")).to_have_value("CART(7 keyerror")
    expect(page.get_by_role("status")).to_have_text("1 line")
    expect(lines).to_contain_text(["KeyError in cart(7)"])
    check_both_widths(page)


def test_phone_offers_the_editor_and_exact_times(lab: Cluster, browser: Browser) -> None:
    deploy_healthy(lab, "phone")
    exact_time = re.compile(r"^\d{4}-\d\d-\d\d \d\d:\d\d:\d\d CES?T$")
    with open_dashboard(lab, browser, lab.token, viewport=PHONE, timezone_id="Europe/Berlin") as page:
        visit(page, "audit")
        expect(page.locator("td time").first).to_have_text(exact_time)
        check_both_widths(page)

        visit(page, "stacks/phone")
        page.get_by_role("button", name="Menu").click()
        button(page, "Exact times").click()
        expect(card(page, "Timeline").locator("time")).to_have_text(exact_time)
        check_both_widths(page)
        page.get_by_role("link", name="Edit and deploy").click()
        expect(page.get_by_label("Compose file")).to_be_visible()
