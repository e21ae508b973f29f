"""The dashboard's forms and its phone layout, in Chromium on one agent with the process runtime."""

import re
import ssl
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

import pytest
from playwright.sync_api import Browser, Page, ViewportSize, expect

from lab.cluster import Cluster, cluster, eventually
from lab.dashboard import launch_browser, log_in, open_page
from lab.forges import TOKEN, StandInForge
from tests.features.ingress.test_certificate_routes import a_self_signed_pem
from tests.system.test_dashboard import act, button, card, check_commands, check_disabled, check_page, row, state, visit

pytestmark = pytest.mark.full

COMPOSE = """
x-common: &common {image: "swarmlet-demo:latest", stop_grace_period: 0s}
services:
  web: {<<: *common, command: [counter]}
  report: {<<: *common, command: [echo, written], deploy: {mode: replicated-job}}
"""
PHONE: ViewportSize = {"width": 390, "height": 800}
FIND_CUT_OFF = """() => [...document.querySelectorAll("main :is(a, button, input, select, td, p, dd), dialog")]
    .filter((element) => !element.closest(".tabs") && element.getBoundingClientRect().right > innerWidth)
    .map((element) => element.outerHTML)"""


@pytest.fixture(scope="module")
def lab() -> Iterator[Cluster]:
    with cluster(1, "process") as lab:
        lab.start(timeout_s=90)
        lab.deploy("shop", COMPOSE)
        lab.wait_converged("shop", 120)
        yield lab


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    with launch_browser() as launched:
        yield launched


@contextmanager
def open_dashboard(
    lab: Cluster, browser: Browser, token: str, refusals: str = "400|409", **options: Any
) -> Iterator[Page]:
    """Yield a logged-in tab, and check that its only console errors are requests refused with these statuses."""
    with open_page(browser, **options) as (page, errors):
        log_in(page, f"http://{lab.hosts[0].address}:8420/ui/", token)
        try:
            yield page
        finally:
            print(page.url, page.locator("body").inner_text())  # noqa: T201 (pytest shows it after a failure)
        assert [error for error in errors if not re.search(f"status of ({refusals})", error)] == []


@pytest.fixture
def page(lab: Cluster, browser: Browser) -> Iterator[Page]:
    with open_dashboard(lab, browser, lab.token) as page:
        yield page


def issue_token(lab: Cluster, role: str, *stacks: str) -> str:
    issued = lab.agents[0].request("POST", "/v1/access/tokens", {"name": role, "role": role, "stacks": stacks})
    return str(issued["credential"])


def test_a_dialog_gives_up_an_only_copy_only_on_request(page: Page, lab: Cluster) -> None:
    agent = lab.agents[0]
    lab.deploy("keyed", COMPOSE)
    agent.request("PATCH", "/v1/stacks/keyed/env", {"generate": ["FIRST", "SECOND"]})
    dialog = page.get_by_role("dialog")
    consent = dialog.get_by_label("Give up the only copy")

    visit(page, "stacks/keyed/variables")
    button(row(page, "FIRST"), "Edit").click()
    dialog.get_by_label("Value").fill("typed")
    button(dialog, "Save").click()
    expect(dialog).to_contain_text("Only copy: The stored value of FIRST in keyed is replaced")
    consent.check()
    button(dialog, "Save").click()
    expect(dialog).to_have_text([])

    button(page.locator("main > header"), "Remove").click()
    dialog.get_by_label(re.compile("^Type keyed")).fill("keyed")
    losses = agent.request("DELETE", "/v1/dry-run/stacks/keyed?force=1")["lost"]
    expect(dialog.locator(".loss")).to_contain_text([loss["text"] for loss in losses])
    assert [loss["subject"] for loss in losses if loss["is_only_copy"]] == ["SECOND"]
    expect(button(dialog, "Remove")).to_be_disabled()
    consent.check()
    button(dialog, "Remove").click()
    eventually("it is removed", lambda: not agent.get("/v1/stacks/keyed/env")["items"])


def test_pasted_env_file_is_stored_whole_or_not_at_all(page: Page, lab: Cluster) -> None:
    def read_variables() -> dict[str, str]:
        return {item["name"]: item["value"] for item in lab.agents[0].get("/v1/stacks/shop/env/values")["items"]}

    def paste(text: str) -> None:
        dialog.get_by_label("Contents of the file").fill(text)
        button(dialog, "Store").click()

    visit(page, "stacks/shop/variables")
    button(page, "Paste .env").click()
    dialog = page.get_by_role("dialog")
    check_page(page)
    paste("USER=ada\n\nKEY='never closed\n")
    expect(dialog.get_by_role("alert")).to_contain_text("line 3: KEY: the quote ' is never closed")
    assert read_variables() == {}

    paste("export USER=ada # the owner\nKEY='two\n$lines'\nURL=\"db://${USER}\"\n")
    expect(dialog).to_contain_text("Stored KEY, URL, USER.")
    assert read_variables() == {"USER": "ada", "KEY": "two\n$lines", "URL": "db://ada"}

    button(dialog, "Close").click()
    expect(row(page, "USER")).to_be_visible()
    button(page, "Paste .env").click()
    paste("USER=grace\n")
    expect(dialog.get_by_role("alert")).to_contain_text("another value is stored for USER (line 1)")
    dialog.get_by_label("Replace stored values").check()
    paste("USER=grace\n")
    expect(dialog).to_contain_text("Stored USER.")


def test_git_options_are_edited_and_the_credentials_kept(page: Page, lab: Cluster, tmp_path: Path) -> None:
    agent = lab.agents[0]
    dialog = page.get_by_role("dialog")

    def save(label: str = "Save") -> Any:
        check_commands(page)
        button(dialog, label).click()
        button(dialog, "Close").click()
        return agent.get("/v1/stacks/blog/git")

    with closing(StandInForge(tmp_path)) as forge:
        checkout = forge.check_out(tmp_path / "checkout")
        checkout.push({"site/compose.yaml": COMPOSE})
        visit(page, "stacks/blog/git")
        button(page, "Connect a repository").click()
        dialog.get_by_label(re.compile("^Repository")).fill(forge.url)
        dialog.get_by_label(re.compile("^Directory")).fill("site")
        dialog.get_by_label(re.compile("^Access token")).fill(TOKEN)
        expect(dialog.get_by_label("Preview each")).to_be_disabled()
        expect(dialog).to_contain_text("Previews need a domain")
        first = save("Connect")

        agent.cli("cluster", "settings", "set", "ingress.domain=example.test")
        eventually("the domain is set", lambda: agent.get("/v1/ingress")["domain"])
        commit = checkout.push({"site/more files.yaml": "services: {web: {environment: [A=1]}}"}, "next")
        page.reload()
        button(page, "Edit").click()
        expect(dialog.get_by_label(re.compile("^Directory"))).to_have_value("site")
        dialog.get_by_label(re.compile("^Branch")).fill("next")
        dialog.get_by_label("Compose files").fill("compose.yaml 'more files.yaml'")
        dialog.get_by_label("Preview each").check()
        dialog.get_by_label("Most previews").fill("2")
        dialog.get_by_label("Days to keep").fill("0.5")
        dialog.get_by_label("Data of previews").select_option("shop")
        dialog.get_by_label("Sanitizer").fill("web sh -c 'rm /data/*'")
        check_page(page)
        # Another admin's change, made while the form is open, must survive.
        agent.request("PUT", "/v1/stacks/blog/git", {"options": {"builds": True}}, 120)
        second = save()

        previews = {
            "count_max": 2,
            "ttl_s": 43_200,
            "data_from": "shop",
            "shares_secrets": False,
            "sanitizer": ["web", "sh", "-c", "rm /data/*"],
        }
        changes = {"branch": "next", "files": ["compose.yaml", "more files.yaml"], "builds": True, "previews": previews}
        assert second["options"] == first["options"] | changes
        assert second["deploy_key"] == first["deploy_key"]
        expect(card(page, "Repository")).to_contain_text(commit[:8])  # only the token can read it

        button(page, "Edit").click()
        dialog.get_by_label("Private submodules").fill("team/theme")
        expect(dialog).to_contain_text("Enter it again, or remove it")
        expect(button(dialog, "Save")).to_be_disabled()
        dialog.get_by_label(re.compile("^Access token")).fill(TOKEN)
        expect(dialog).to_contain_text("DELETES the previews")
        dialog.get_by_label("Preview each").uncheck()
        third = save()

        assert third["options"] == second["options"] | {"submodules": ["team/theme"], "previews": None}
        assert third["has_token"]
        act(page, "Disconnect")


@pytest.mark.parametrize(
    ("path", "label", "reason"),
    [
        ("nodes/node1", "Drain", "No other node can take its tasks"),
        ("stacks/shop/data", "Restore…", "no snapshot or backup"),
        ("services/shop.web", "Roll back", "first revision"),
    ],
)
def test_action_that_cannot_work_says_why(page: Page, path: str, label: str, reason: str) -> None:
    visit(page, path)
    check_disabled(button(page, label), reason)


def test_deployer_is_offered_only_what_the_role_allows(lab: Cluster, browser: Browser) -> None:
    with open_dashboard(lab, browser, issue_token(lab, "deployer", "shop*")) as page:
        visit(page, "stacks/shop")
        expect(button(page, "Stop")).to_be_enabled()
        expect(button(page, "Preview")).to_have_count(0)

        visit(page, "deploy")
        for name, reason in (("blog", "does not allow a stack named blog"), ("shop", "shop exists already")):
            page.get_by_label("Name").fill(name)
            expect(page.locator("main")).to_contain_text(reason)
            expect(button(page, "Write a Compose file")).to_be_disabled()
        page.get_by_label("Name").fill("shop2")
        expect(button(page, "Write a Compose file")).to_be_enabled()
        expect(button(page, "Connect a repository")).to_have_count(0)


def test_preview_needs_a_name_that_the_role_allows(lab: Cluster, browser: Browser) -> None:
    with open_dashboard(lab, browser, issue_token(lab, "admin", "shop")) as page:
        visit(page, "stacks/shop")
        button(page, "Preview").click()
        expect(page.get_by_role("dialog")).to_contain_text("does not allow a stack named shop-preview")
        expect(button(page, "Create")).to_be_disabled()


def test_phone_has_a_menu_and_no_page_is_cut_off(lab: Cluster, browser: Browser) -> None:
    with open_dashboard(lab, browser, lab.token, viewport=PHONE) as page:
        sections = page.get_by_role("navigation", name="Sections")
        expect(sections).to_be_hidden()
        page.get_by_role("button", name="Menu").click()
        check_page(page)
        names = sections.get_by_role("link").all_inner_texts()
        page.keyboard.press("Escape")

        for name in names:
            page.get_by_role("button", name="Menu").click()
            sections.get_by_role("link", name=name).click()
            expect(page.locator("h1")).to_have_text(name)
            expect(sections).to_be_hidden()
            check_fits(page)
        for path in ("stacks/shop", "services/shop.web", "nodes/node1"):
            visit(page, path)
            expect(page.locator("h1")).to_have_text(path.partition("/")[2])
            check_fits(page)
            for tab in page.get_by_role("navigation", name="Views").get_by_role("link").all():
                tab.click()
                expect(tab).to_have_attribute("aria-current", "page")
                check_fits(page)
        visit(page, "stacks/shop/diagnosis")
        expect(page.get_by_role("link", name="Diagnosis")).to_be_in_viewport()


def check_fits(page: Page) -> None:
    expect(page.locator("[aria-busy]")).to_have_count(0)
    assert page.evaluate(FIND_CUT_OFF) == [], page.url
    assert page.evaluate("() => document.documentElement.scrollWidth") == PHONE["width"], page.url


def check_both_widths(page: Page) -> None:
    """Check the page as it is, and that a phone would cut nothing off."""
    check_page(page)
    check_fits_phone(page)


def check_fits_phone(page: Page) -> None:
    size = page.viewport_size
    assert size is not None
    page.set_viewport_size(PHONE)
    check_fits(page)
    page.set_viewport_size(size)


def test_receiver_is_told_of_resolved_alerts(page: Page, lab: Cluster) -> None:
    visit(page, "alerts")
    act(page, "Add a receiver", Name="phone", URL="ntfys://127.0.0.1:1/topic")

    expect(row(card(page, "Receivers"), "phone")).to_contain_text("when they fire and resolve")
    assert [receiver["send_resolved"] for receiver in lab.agents[0].get("/v1/receivers")["items"]] == [True]
    check_both_widths(page)


def test_error_is_shown_at_the_control_that_removes_it(lab: Cluster, browser: Browser, tmp_path: Path) -> None:
    raw_text = re.compile(r"--[a-z]|should match pattern|\b(address|options)[.:]")
    with open_dashboard(lab, browser, lab.token, "400|409|422") as page, closing(StandInForge(tmp_path)) as forge:
        dialog = page.get_by_role("dialog")
        visit(page, "alerts")
        button(page, "Add a receiver").click()
        dialog.get_by_label(re.compile("^Name")).fill("plain")
        dialog.get_by_label("Kind").select_option("webhook")
        dialog.get_by_label(re.compile("^URL")).fill("http://127.0.0.1:1/hook")
        dialog.get_by_label("Password").fill("secret")
        expect(dialog.get_by_label("Send without TLS")).to_have_count(0)
        button(dialog, "Add a receiver").click()
        expect(dialog.get_by_role("alert")).not_to_contain_text(raw_text)
        dialog.get_by_label("Send without TLS").check()
        check_commands(page)
        check_fits_phone(page)
        button(dialog, "Add a receiver").click()
        act(page, "Remove", row(page, "plain"))

        forge.check_out(tmp_path / "checkout").push({"compose.yaml": COMPOSE})
        visit(page, "stacks/typo/git")
        button(page, "Connect a repository").click()
        dialog.get_by_label(re.compile("^Repository")).fill(forge.url)
        dialog.get_by_label(re.compile("^Access token")).fill(TOKEN)
        branch = dialog.get_by_label(re.compile("^Branch"))
        branch.fill("two words")
        button(dialog, "Connect").click()
        expect(branch).to_have_attribute("aria-invalid", "true")
        expect(dialog.get_by_role("alert")).not_to_contain_text(raw_text)
        check_fits_phone(page)

        # A branch may be pushed later, so its absence is only reported.
        branch.fill("absent")
        button(dialog, "Connect").click()
        button(dialog, "Close").click()
        expect(card(page, "Repository")).to_contain_text("has no branch absent")
        expect(card(page, "Repository").locator(".notice")).not_to_contain_text(raw_text)
        lab.agents[0].request("DELETE", "/v1/stacks/typo/git?force=1")


def test_repository_with_an_unknown_ca_names_that_cause(lab: Cluster, browser: Browser, tmp_path: Path) -> None:
    (tmp_path / "server.pem").write_text(a_self_signed_pem("localhost"))
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(tmp_path / "server.pem")
    with (
        HTTPServer(("127.0.0.1", 0), BaseHTTPRequestHandler) as server,
        open_dashboard(lab, browser, lab.token, "422") as page,
    ):
        server.socket = tls.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        visit(page, "stacks/private/git")
        button(page, "Connect a repository").click()
        dialog = page.get_by_role("dialog")
        dialog.get_by_label(re.compile("^Repository")).fill(f"https://localhost:{server.server_port}/team/shop.git")

        button(dialog, "Connect").click()

        expect(dialog.get_by_role("alert")).to_contain_text("is from a CA that is not trusted")
        expect(dialog.get_by_role("alert")).not_to_contain_text("--")
        expect(dialog.get_by_label("Private CA")).to_have_attribute("aria-invalid", "true")
        check_fits_phone(page)
        server.shutdown()


def test_mistyped_contact_address_is_corrected(page: Page, lab: Cluster) -> None:
    settings = ("ingress.acme.directory=https://127.0.0.1:1/directory", "ingress.acme.email=opps@example.org")
    lab.agents[0].cli("cluster", "settings", "set", *settings)
    visit(page, "ingress")
    button(page, "Change the address").click()
    address = page.get_by_role("dialog").get_by_label("Contact address")
    expect(address).to_have_value("opps@example.org")
    address.fill("ops@example.org")

    button(page, "Save").click()

    expect(card(page, "Certificates")).to_contain_text("for ops@example.org")
    check_both_widths(page)


def test_stopped_stack_offers_no_run_or_restart(page: Page) -> None:
    visit(page, "stacks/shop")
    act(page, "Stop")
    expect(state(page)).to_have_text("stopped")

    visit(page, "services/shop.report")
    check_disabled(button(page.locator("main > header"), "Run"), "Start its stack")
    visit(page, "services/shop.web")
    check_disabled(button(page, "Restart"), "Start its stack")
