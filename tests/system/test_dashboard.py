"""The dashboard in Chromium, on three Podman hosts. The tests run in order on one stack; the last ones lose nodes."""

import re
import shlex
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from playwright.sync_api import Browser, Locator, Page, expect

from lab.cluster import Cluster, cluster, eventually, fetch_body
from lab.dashboard import expose_dashboard, find_accessibility_problems, launch_browser, log_in, open_page
from lab.scanners import write_image
from lab.webhook import Webhook
from tests.cli.test_quoted_commands import problem

pytestmark = pytest.mark.cluster

MARKUP = "<img id=injected src=x onerror=alert(1)>"
SHOP = f"""
x-common: &common {{image: "swarmlet-demo:latest", stop_grace_period: 0s}}
services:
  web:
    <<: *common
    command: [sh, -c, "echo '{MARKUP}'; echo listening; exec web"]
    environment: {{RELEASE: "RELEASE_NUMBER"}}
    labels: {{note: "{MARKUP}"}}
    ports: ["8080:8080"]
    deploy: {{replicas: 3, update_config: {{parallelism: 0, monitor: 1s}}}}
    x-swarmlet:
      ingress: shop.test
      rollout: {{canary: {{steps: [33%], hold: manual}}}}
  worker:
    <<: *common
    command: [sh, -c, "WORKER"]
    volumes: ["data:/data"]
    deploy:
      placement: {{constraints: [node.hostname == node1]}}
      update_config: {{failure_action: pause, monitor: 5s}}
  report:
    <<: *common
    command: [echo, report written]
    deploy: {{mode: replicated-job}}
volumes:
  data:
"""


@pytest.fixture(scope="module")
def lab() -> Iterator[Cluster]:
    with cluster(3, "podman") as lab, closing(Webhook(lab)) as webhook:
        expose_dashboard(lab.agents[0])
        lab.start(timeout_s=90)
        webhook.subscribe()
        yield lab


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    with launch_browser() as launched:
        yield launched


@pytest.fixture(scope="module")
def tab(lab: Cluster, browser: Browser) -> Iterator[tuple[Page, list[str]]]:
    """An admin's tab, through which the stack has been deployed."""
    with open_page(browser) as (page, errors):
        log_in(page, expose_dashboard(lab.agents[0]), lab.token)
        expect(page.get_by_text("Nothing is deployed yet")).to_be_visible()
        expect(show_plan(page)).to_contain_text("0 → 3 tasks")
        assert lab.agents[0].get("/v1/stacks")["items"] == []
        deploy(page)
        lab.wait_converged("shop", 120)
        yield page, errors


@pytest.fixture
def page(tab: tuple[Page, list[str]]) -> Iterator[Page]:
    page, errors = tab
    yield page
    print(page.url, page.locator("body").inner_text())  # noqa: T201 (pytest shows it after a failure)
    page.keyboard.press("Escape")
    found, errors[:] = list(errors), []
    assert found == []


def visit(page: Page, path: str) -> None:
    page.goto(f"{page.url.partition('#')[0]}#/{path}")


def button(scope: Page | Locator, name: str) -> Locator:
    return scope.get_by_role("button", name=name, exact=True)


def card(page: Page, title: str) -> Locator:
    # Match only the start: a backup's test restore has a card too, whose title contains the name of its stack.
    return page.get_by_role("region", name=re.compile(f"^{re.escape(title)}"))


def row(scope: Page | Locator, text: str) -> Locator:
    return scope.locator("tr", has_text=text).first


def state(page: Page) -> Locator:
    return page.locator("h1 + .badge")


def check_commands(page: Page) -> None:
    for command in page.locator(".command code").all_inner_texts():
        assert problem(shlex.split(command)[1:]) is None, command


def check_page(page: Page) -> None:
    """Check that the page loads without errors, is accessible, interprets no markup and shows only real commands."""
    expect(page.locator("[aria-busy], [role=alert]")).to_have_text([])
    assert page.locator("#injected").count() == 0
    assert find_accessibility_problems(page) == []
    check_commands(page)


def check_disabled(control: Locator, reason: str) -> None:
    """Check that a button is disabled, and that a tap on it only shows the reason."""
    expect(control).to_be_disabled()
    control.click(force=True)
    expect(control.page.locator(".toast")).to_contain_text(reason)
    expect(control.page.get_by_role("dialog")).to_have_count(0)


def type_source(page: Page, text: str) -> None:
    page.get_by_label("Compose file").click()
    page.keyboard.press("Control+A")
    page.keyboard.insert_text(text)


def show_plan(page: Page, release: int = 1, worker: str = "exec counter") -> Locator:
    visit(page, "stacks/shop/compose")
    type_source(page, SHOP.replace("RELEASE_NUMBER", str(release)).replace("WORKER", worker))
    button(page, "Show plan").click()
    return card(page, "Plan")


def deploy(page: Page) -> None:
    """Deploy the plan that is shown, and go from its deployment to the stack's services."""
    button(page, "Deploy").click()
    expect(page.get_by_role("list", name="Stages")).to_be_visible()
    page.get_by_role("navigation", name="Views").get_by_role("link", name="Overview").click()
    expect(card(page, "Services")).to_be_visible()


def act(page: Page, label: str, within: Locator | None = None, **fields: str) -> None:
    """Press an action's button, fill in its dialog and confirm it."""
    button(within or page, label).first.click()
    dialog = page.get_by_role("dialog")
    for name, value in fields.items():
        dialog.get_by_label(re.compile(f"^{name}", re.IGNORECASE)).fill(value)
    expect(dialog.locator(".command")).to_contain_text("swarmlet ")
    check_page(page)
    button(dialog, label).click()
    expect(dialog).to_have_text([])


def test_overview_links_to_the_application(page: Page) -> None:
    visit(page, "")
    expect(row(page, "shop.web")).to_contain_text("healthy3/3")
    expect(row(card(page, "Nodes"), "node1")).to_contain_text(re.compile(r"\d / \d.*iB / .*iB.*iB / .*iB"))
    expect(page.get_by_role("link", name="shop.test")).to_have_attribute("href", "https://shop.test/")
    link = urlsplit(page.get_by_role("link", name=":8080").get_attribute("href"))
    eventually("the linked port responds", lambda: "node" in fetch_body(link.hostname, link.port))


def test_editing_the_input_withdraws_the_plan(page: Page) -> None:
    expect(show_plan(page, 2)).to_contain_text("+ environment.RELEASE")
    check_page(page)
    type_source(page, SHOP)
    expect(button(page, "Deploy")).to_have_count(0)


def test_canary_is_watched_and_promoted(page: Page) -> None:
    show_plan(page, 2)
    deploy(page)
    expect(row(page, "shop.web")).to_contain_text(re.compile("updating|awaiting promotion"))
    expect(card(page, "Services").locator("td:first-child")).to_have_text(["shop.report", "shop.web", "shop.worker"])
    page.get_by_role("link", name="shop.web").click()
    expect(card(page, "Rollout of revision 2")).to_contain_text("1 of 3 updated")
    expect(row(page, "earlier revision")).to_be_visible()

    act(page, "Promote")

    expect(state(page)).to_have_text("healthy")
    expect(card(page, "Rollout")).to_have_count(0)


def test_logs_are_merged_and_searched_by_keyboard(page: Page) -> None:
    visit(page, "stacks/shop/logs")
    log = page.get_by_role("log")
    for text in ("web.1@", "web.2@", "web.3@", "report written", MARKUP):
        expect(log).to_contain_text(text)

    page.keyboard.type("/listening")
    expect(log).not_to_contain_text(MARKUP)
    page.reload()

    expect(log).to_contain_text("listening")
    expect(log).not_to_contain_text(MARKUP)


def test_terminal_is_loaded_on_demand_and_runs_a_shell(page: Page) -> None:
    visit(page, "services/shop.web/terminal")
    with page.expect_request(re.compile("xterm")):
        button(page, "Connect").click()
    screen = page.locator(".xterm-rows")
    expect(screen).to_contain_text("#")

    page.keyboard.type("echo =$((6*7))\n")

    expect(screen).to_contain_text("=42")
    check_page(page)
    page.keyboard.type("exit 7\n")
    expect(page.get_by_text("Session ended: exit code 7")).to_be_visible()


def test_crash_is_explained_in_one_click_and_rolled_back(page: Page) -> None:
    show_plan(page, 2, f"echo 'fatal: no queue {MARKUP}' >&2; exit 3")
    deploy(page)
    visit(page, "")

    page.get_by_role("link", name="Evidence for shop.worker").first.click()

    expect(card(page, "Diagnosis")).to_contain_text("fatal: no queue")
    expect(card(page, "Crashes")).to_contain_text("Exit code3")
    expect(card(page, "Crashes").locator(".console").first).to_contain_text(MARKUP)
    check_page(page)
    act(page, "Roll back")
    expect(state(page)).to_have_text("healthy")


@pytest.mark.parametrize(
    ("path", "text"),
    [
        ("stacks/shop", "Rollback of worker"),
        ("stacks/shop/deployments/2", "+ environment.RELEASE"),
        ("stacks/shop/overview", "shop.worker"),
        ("services/shop.web", "shop.web.3"),
        ("services/shop.web/logs", MARKUP),
        ("services/shop.web/configuration", MARKUP),
        ("services/shop.web/revisions", "+ environment.RELEASE"),
        ("services/shop.web/metrics", "Cores"),
        ("nodes", "node3"),
        ("nodes/node1", "shop.worker.1"),
        ("volumes", "shop_data"),
        ("volumes/shop_data", "primary"),
        ("images", "swarmlet-demo"),
        ("ingress", "internal-ca"),
        ("jobs", "succeeded"),
        ("metrics", "Cores"),
        ("alerts", "Nothing is silenced"),
        ("events?q=started", "started deployment 1 of shop"),
        ("audit?q=rollback", "shop.worker"),
    ],
)
def test_page_shows_its_data_accessibly(page: Page, path: str, text: str) -> None:
    visit(page, path)
    expect(page.locator("main")).to_contain_text(text)
    check_page(page)


def test_job_run_shows_its_output(page: Page) -> None:
    visit(page, "services/shop.report")
    act(page, "Run")
    page.get_by_role("link", name="Run 2").click()
    expect(page.get_by_role("log")).to_contain_text("report written")
    check_page(page)


def test_unscanned_image_is_not_shown_as_clean(page: Page, lab: Cluster, tmp_path: Path) -> None:
    lab.agents[0].cli("image", "push", str(write_image(tmp_path, {"amd64": []})), "shop/api:1")
    visit(page, "images")
    page.get_by_role("link", name="shop/api:1").click()
    expect(card(page, "Findings")).to_contain_text("no complete scan")
    check_page(page)


def test_markup_in_a_name_is_inert(page: Page) -> None:
    visit(page, f"volumes/{MARKUP}")
    expect(page.locator("h1")).to_have_text(MARKUP)
    expect(page.get_by_role("alert")).to_contain_text("volume")
    assert page.locator("#injected").count() == 0


@pytest.mark.usefixtures("tab")
def test_stack_viewer_is_offered_no_action_or_forbidden_page(lab: Cluster, browser: Browser) -> None:
    issued = lab.agents[0].request("POST", "/v1/access/tokens", {"name": "ada", "role": "viewer", "stacks": ["shop"]})
    with open_page(browser, viewport={"width": 390, "height": 800}) as (page, errors):
        log_in(page, expose_dashboard(lab.agents[0]), issued["credential"])
        page.get_by_role("link", name="shop.web", exact=True).click()
        expect(row(page, "shop.web.1")).to_be_visible()

        page.get_by_role("button", name="Menu").click()
        expect(page.get_by_text(re.compile("^(Scale|Restart|Roll back|Terminal|Shell|Nodes|Audit)$"))).to_have_count(0)
        assert page.evaluate("() => document.documentElement.scrollWidth") == 390
        check_page(page)
        button(page, "Log out").click()
        expect(page.get_by_label("API token")).to_be_visible()
        assert find_accessibility_problems(page) == errors == []


@pytest.mark.full
def test_service_is_scaled_and_restarted(page: Page, lab: Cluster) -> None:
    visit(page, "services/shop.web")
    act(page, "Scale", replicas="4")
    expect(page.locator(".readiness")).to_have_text("4/4")

    (before,) = lab.tasks("shop.worker")
    visit(page, "services/shop.worker")
    expect(row(page, before["id"])).to_be_visible()
    act(page, "Restart")
    expect(row(page, before["id"])).to_have_count(0)
    expect(state(page)).to_have_text("healthy")


@pytest.mark.full
def test_node_is_drained_only_after_confirmation(page: Page, lab: Cluster) -> None:
    visit(page, "nodes/node2")
    button(page, "Drain").click()
    expect(page.get_by_role("dialog")).to_contain_text("shop.web")
    page.keyboard.press("Escape")
    assert not lab.agents[0].get("/v1/nodes/node2")["cordoned"]

    act(page, "Drain")
    expect(state(page)).to_have_text("drained")
    act(page, "Uncordon")
    eventually("node2 is uncordoned", lambda: not lab.agents[0].get("/v1/nodes/node2")["cordoned"])


@pytest.mark.full
def test_backing_up_asks_for_a_destination_and_shows_its_password(page: Page, lab: Cluster) -> None:
    visit(page, "volumes/shop_data")
    page.get_by_role("button", name="Back up", exact=True).click()
    dialog = page.get_by_role("dialog")
    dialog.get_by_label("Kind").select_option("directory")  # its service is pinned to node1
    dialog.get_by_label("Path").fill("/srv")
    dialog.get_by_role("button", name="Set the destination").click()

    expect(dialog).to_contain_text("Keep this password", timeout=120_000)
    expect(dialog).to_contain_text(lab.agents[0].cli("backup", "repository", "password", "default").stdout.strip())
    dialog.get_by_role("button", name="Close").click()
    expect(card(page, "Backups")).to_contain_text("default on node", timeout=300_000)


def test_lost_node_is_a_problem_and_its_tasks_are_replaced(page: Page, lab: Cluster) -> None:
    visit(page, "")

    lab.agents[2].lose_host()

    expect(row(card(page, "Nodes"), "node3")).to_contain_text("down")
    expect(card(page, "Problems")).to_contain_text("node3")
    eventually("node3's tasks are replaced", lambda: all(task["node"] != "node3" for task in lab.tasks("shop.web")), 90)
    expect(row(page, "shop.web")).to_contain_text("healthy")
    check_page(page)


@pytest.mark.full
def test_alert_is_silenced(page: Page, lab: Cluster) -> None:
    if lab.agents[2].process:
        lab.agents[2].lose_host()
    visit(page, "alerts")
    incident = row(card(page, "Incidents"), "node-lost")
    expect(incident).to_contain_text("firing", timeout=300_000)

    act(page, "Silence", incident, reason=MARKUP)

    expect(incident).to_contain_text("silenced")
    expect(card(page, "Silences")).to_contain_text(MARKUP)
    act(page, "Unsilence")
    expect(incident).to_contain_text("firing")


def test_dashboard_is_read_only_without_quorum(page: Page, lab: Cluster) -> None:
    for agent in lab.alive()[1:]:
        agent.lose_host()
    expect(page.locator(".banner")).to_contain_text("Read-only")

    visit(page, "services/shop.worker/logs")
    page.reload()

    expect(page.get_by_role("log")).to_contain_text("count 1 on node1")
    expect(button(page, "Scale")).to_be_disabled()
