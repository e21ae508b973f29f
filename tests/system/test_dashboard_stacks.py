"""An application's life in the dashboard, in Chromium on three Podman hosts. The tests run in order."""

import re
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from playwright.sync_api import Browser, Page, expect

from lab.cluster import Cluster, eventually
from lab.dashboard import expose_dashboard, launch_browser, log_in, open_page
from lab.projects import GuestbookProject
from lab.upstream import Upstream, stand_ins
from lab.volumes import volume_cluster
from lab.webhook import Webhook
from tests.system.databases import WITHIN_S, Stack
from tests.system.test_dashboard import act, button, card, check_page, deploy, row, state, type_source, visit

pytestmark = [pytest.mark.full, pytest.mark.timeout(1500)]

CHANGES = re.compile("Add|Edit|Remove|Stop|Roll|Restore|Redeploy|Approve|Cancel")
PASSWORD, INLINE_KEY = "stored-hunter2", "inline-hunter2"
SHOP = """\
# The migration appends its version to a file.
x-common: &common
  image: swarmlet-demo:latest
  stop_grace_period: 0s
  volumes: ["data:/data"]

services:
  migrate:
    <<: *common
    command: [sh, -c, "echo VERSION >>/data/schema"]
    restart: "no"
  web:
    <<: *common
    command: [sh, -c, "echo started release VERSION; exec web"]
    depends_on:
      migrate: {condition: service_completed_successfully}
    environment:
      GREETING: ${GREETING:?}
    secrets: [password]

secrets:
  password: {environment: PASSWORD}

volumes:
  data:
    x-swarmlet: {btrfs: true, snapshot_interval: 5s, backup: {}}
"""


def release(version: int) -> str:
    return SHOP.replace("VERSION", str(version))


def describe(lab: Cluster, stack: str = "shop") -> str:
    """Return the web service's variable, and the migrations that its data has had."""
    lab.wait_converged(stack, WITHIN_S)
    return Stack(lab, stack, Path()).shell("web", "echo $GREETING: $(cat /data/schema)")


@pytest.fixture(scope="module")
def lab() -> Iterator[Cluster]:
    with volume_cluster(None) as lab:
        Upstream(lab, stand_ins())
        expose_dashboard(lab.agents[0])
        lab.start(timeout_s=90)
        yield lab


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    with launch_browser() as launched:
        yield launched


@pytest.fixture
def errors() -> list[str]:
    """The statuses of the requests that a test expects to be refused, which Chromium reports as console errors."""
    return []


@pytest.fixture
def page(lab: Cluster, browser: Browser, errors: list[str]) -> Iterator[Page]:
    with open_page(browser) as (page, found):
        log_in(page, expose_dashboard(lab.agents[0]), lab.token)
        yield page
        print(page.url, page.locator("body").inner_text())  # noqa: T201 (pytest shows it after a failure)
        assert [re.sub(r"^Failed to load resource: .* status of (\d+) .*", r"\1", error) for error in found] == errors


def open_tab(page: Page, name: str) -> None:
    page.get_by_role("navigation", name="Views").get_by_role("link", name=name).click()


def plan(page: Page, source: str) -> None:
    open_tab(page, "Compose")
    type_source(page, source)
    button(page, "Show plan").click()


def test_first_stack_is_created_from_the_empty_overview(page: Page, lab: Cluster, errors: list[str]) -> None:
    expect(card(page, "Nothing is deployed yet")).to_be_visible()
    check_page(page)
    page.get_by_label("Name").fill("shop")
    with page.expect_request(re.compile("codemirror")):
        button(page, "Write a Compose file").click()
    plan(page, release(1).replace("restart:", "restrat:"))

    errors.append("422")
    expect(page.get_by_role("alert")).to_contain_text("compose.yaml, line 18")
    expect(page.locator(".cm-line:has(.cm-lintRange-error)").first).to_contain_text(re.compile("restrat|GREETING"))

    open_tab(page, "Variables")
    act(page, "Add variable", Name="GREETING", Value="hello")
    act(page, "Add variable", Name="PASSWORD", Value=PASSWORD)
    open_tab(page, "Compose")
    expect(page.get_by_label("Compose file")).to_contain_text("restrat")  # the draft has survived
    plan(page, release(1))
    expect(card(page, "Plan")).to_contain_text("shop.web")
    check_page(page)
    deploy(page)

    expect(state(page)).to_have_text("healthy")
    assert describe(lab) == "hello: 1"
    expect(row(card(page, "Data protection"), "shop_data")).to_contain_text("ok", timeout=600_000)
    check_page(page)


def test_failing_release_is_caught_by_its_rehearsal(page: Page, lab: Cluster) -> None:
    visit(page, "stacks/shop")
    plan(page, release(2).replace("echo 2 >>/data/schema", "echo cannot convert $$(cat /data/schema); exit 1"))

    button(page, "Rehearse").click()

    expect(card(page, "Plan")).to_contain_text("Rehearsal: failed.")
    expect(card(page, "Plan")).to_contain_text("cannot convert 1")
    expect(button(page, "Deploy anyway")).to_be_visible()
    check_page(page)
    assert describe(lab) == "hello: 1"


def test_cancelling_a_rehearsal_removes_its_clone(page: Page, lab: Cluster) -> None:
    visit(page, "stacks/shop")
    plan(page, release(2))
    page.get_by_label("Check").fill("web echo checking; sleep 600")
    button(page, "Rehearse").click()
    page.get_by_role("link", name="Log of deployment 3").click()
    expect(page.get_by_role("log")).to_contain_text("checking")

    act(page, "Cancel deployment")

    eventually("no clone is left", lambda: not lab.agents[0].get("/v1/clones")["items"], 60)


def test_file_and_variable_are_edited_rehearsed_and_deployed(page: Page, lab: Cluster) -> None:
    visit(page, "stacks/shop/variables")
    button(row(page, "GREETING"), "Edit").click()
    expect(page.get_by_role("dialog").get_by_label("Value")).to_have_value("hello")
    page.get_by_role("dialog").get_by_label("Value").fill("welcome")
    button(page, "Save").click()
    plan(page, release(2))
    expect(card(page, "Plan")).to_contain_text("+ environment.GREETING: (hidden)")
    page.get_by_label("Check").fill("web test -s /data/schema && echo order >>/data/orders")

    button(page, "Rehearse").click()

    expect(card(page, "Plan")).to_contain_text("Rollback: safe.")
    check_page(page)
    assert describe(lab) == "hello: 1"
    deploy(page)
    expect(page.get_by_role("link", name="Deployment 5")).to_be_visible()
    assert describe(lab) == "welcome: 1 2"


def test_earlier_backup_is_restored_beside_production(page: Page, lab: Cluster) -> None:
    visit(page, "stacks/shop/data")
    act(page, "Back up")
    backups = card(page, "Backups").locator("tbody tr")
    expect(backups).to_have_count(2, timeout=600_000)
    card(page, "Backups").get_by_role("link", name="Restore…").click()
    expect(card(page, "Timeline")).to_contain_text(re.compile("points? in time"))
    check_page(page)

    act(page, "Restore beside", page.get_by_role("article", name="Backup").last)

    expect(page.locator("h1")).to_have_text("shop-restored")
    expect(state(page)).to_have_text("healthy")
    # The first backup comes with the release of its time, and no migration runs again.
    assert (describe(lab, "shop-restored"), describe(lab)) == ("hello: 1", "welcome: 1 2")
    check_page(page)
    button(page.locator("main > header"), "Remove").first.click()
    dialog = page.get_by_role("dialog")
    dialog.get_by_label("Type shop-restored").fill("shop-restored")
    dialog.get_by_label("Give up the only copy").check()
    expect(dialog.locator(".command")).to_contain_text("--force")
    check_page(page)
    button(dialog, "Remove").click()
    expect(page.locator("h1")).to_have_text("Stacks")
    expect(card(page, "shop-restored")).to_have_count(0)


def test_data_is_restored_from_the_timeline_with_its_release(page: Page, lab: Cluster) -> None:
    visit(page, "stacks/shop/deployments/5")
    expect(page.locator("main")).to_contain_text("+ environment.GREETING")
    visit(page, "stacks/shop/deployments/1")
    expect(card(page, "Deployment 1")).to_be_visible()
    page.get_by_text("Source", exact=True).click()
    expect(page.get_by_label("compose.yaml")).to_contain_text("started release 1")
    visit(page, "stacks/shop")
    button(page.get_by_role("article", name="Data before deployment 5"), "Restore").click()
    dialog = page.get_by_role("dialog")
    expect(dialog).to_contain_text(re.compile("Data as of.*Deployment 1.*swarmlet restore shop --before 5"))
    expect(dialog.locator(".notice.bad")).to_contain_text("Everything written since")
    check_page(page)

    button(dialog, "Restore").click()

    expect(card(page, "Deployment 6").locator("header")).to_contain_text(re.compile("healthy.*current"))
    assert describe(lab) == "hello: 1"
    check_page(page)


def test_old_logs_are_searched_by_deployment(page: Page) -> None:
    visit(page, "stacks/shop/logs")
    button(page, "Search old logs").click()
    page.get_by_label("Regular expression").fill("started rel")
    page.get_by_label("Deployment").fill("5")
    button(page, "Search").click()

    expect(page.get_by_role("log")).to_contain_text("started release 2")
    expect(page.get_by_role("log")).not_to_contain_text("release 1")
    check_page(page)


def test_two_editors_cannot_overwrite_each_other(page: Page, lab: Cluster, errors: list[str]) -> None:
    # The stored value is still that of the release which the restore has undone, and would hold the deploy.
    lab.agents[0].request("PATCH", "/v1/stacks/shop/env", {"values": {"GREETING": "hello"}})
    other = page.context.new_page()
    other.goto(page.url)
    for tab, author in ((page, "ada"), (other, "grace")):
        visit(tab, "stacks/shop")
        plan(
            tab,
            release(1).replace("    secrets:", f"      EDITOR: {author}\n      API_KEY: {INLINE_KEY}\n    secrets:"),
        )
        expect(button(tab, "Deploy")).to_be_enabled()

    deploy(other)
    expect(page.get_by_text("Somebody has deployed this stack since you began")).to_be_visible()
    button(page, "Deploy").click()

    errors.append("409")
    expect(page.get_by_role("alert")).to_contain_text("has changed since you began to edit it")
    expect(page.get_by_label("Compose file")).to_contain_text("EDITOR: ada")
    button(page, "Discard changes").click()
    expect(page.get_by_label("Compose file")).to_contain_text(re.compile(r"EDITOR: grace\s*API_KEY: \(hidden\)"))
    button(page, "Reveal and edit").click()
    expect(page.get_by_label("Compose file")).to_contain_text(INLINE_KEY)
    lab.wait_converged("shop", WITHIN_S)


@pytest.mark.parametrize("role", ["viewer", "deployer"])
def test_no_page_receives_a_secret_value(lab: Cluster, browser: Browser, role: str) -> None:
    issued = lab.agents[0].request("POST", "/v1/access/tokens", {"name": role, "role": role, "stacks": ["shop"]})
    received: list[str | bytes] = []
    with open_page(browser) as (page, errors):
        page.on("websocket", lambda socket: socket.on("framereceived", lambda frame: received.append(frame)))  # noqa: PLW0108
        log_in(page, expose_dashboard(lab.agents[0]), issued["credential"])
        visit(page, "stacks/shop")
        tabs = page.get_by_role("navigation", name="Views").get_by_role("link")
        expect(tabs).to_have_count(9 if role == "viewer" else 10)
        for name in tabs.all_inner_texts():
            open_tab(page, name)
            check_page(page)
            assert "hunter2" not in page.content()
            if role == "viewer":
                expect(page.get_by_role("button", name=CHANGES)).to_have_count(0)
        assert errors == []
    assert "PASSWORD" in str(received) and "hunter2" not in str(received)


def test_domain_is_added_to_a_stack_with_a_build_a_secret_and_a_mounted_file(page: Page, lab: Cluster) -> None:
    GuestbookProject(lab).deploy()
    tasks = {task["id"] for service in ("app", "db") for task in lab.tasks(f"guestbook.{service}")}
    visit(page, "stacks/guestbook/overview")
    page.get_by_role("link", name="Add a domain").click()
    page.get_by_label("Host name").fill("guests.test")
    check_page(page)

    button(page, "Add to the file").click()
    button(page, "Show plan").click()
    expect(card(page, "Plan")).to_contain_text("guests.test")
    check_page(page)
    deploy(page)

    expect(page.get_by_role("link", name="guests.test").first).to_be_visible()
    lab.wait_converged("guestbook", WITHIN_S)
    assert tasks <= {task["id"] for task in lab.tasks()}
    check_page(page)
    visit(page, "stacks")
    expect(card(page, "guestbook")).to_contain_text("healthy")
    check_page(page)


def test_stack_is_stopped_and_started(page: Page) -> None:
    visit(page, "stacks/guestbook")
    act(page, "Stop")
    expect(state(page)).to_have_text("stopped")
    act(page, "Start")
    expect(state(page)).to_have_text("healthy")


def test_cluster_is_set_up(page: Page, lab: Cluster) -> None:
    agent = lab.agents[0]
    agent.cli("cluster", "settings", "set", "ingress.acme.directory=https://127.0.0.1:1/directory")
    visit(page, "ingress")
    act(page, "Enable Let's Encrypt", Contact="ops@example.org")
    expect(card(page, "Certificates")).to_contain_text("ops@example.org")

    visit(page, "alerts")
    act(page, "Add a receiver", Name="phone", URL="ntfys://127.0.0.1:1/topic")
    expect(row(card(page, "Receivers"), "phone")).to_contain_text("ntfy")
    with closing(Webhook(lab)) as webhook:
        webhook.subscribe()
        act(page, "Test", row(card(page, "Receivers"), "lab"))
        assert webhook.posts

    visit(page, "nodes")
    expect(row(page, "node2")).to_contain_text(re.compile(r"[\d.]+ / \d+.*iB / .*iB.*iB / .*iB"))
    button(page, "Add a node").click()
    button(page, "Create a join token").click()
    expect(page.get_by_role("dialog")).to_contain_text("swarmlet join swj")
    check_page(page)
    button(page, "Close").click()
    for path in ("", "events", "metrics", "nodes/node1", "images", "volumes"):
        visit(page, path)
        check_page(page)
