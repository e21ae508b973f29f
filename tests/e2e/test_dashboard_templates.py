"""The gallery of templates, in Chromium on one agent with the process runtime, and a catalogue in a Git repository."""

import re
from collections.abc import Iterator
from contextlib import closing
from urllib.parse import urlsplit

import pytest
from playwright.sync_api import Page, expect

from lab.cluster import Cluster, cluster
from lab.dashboard import launch_browser
from lab.forges import StandInForge
from tests.e2e.test_dashboard_forms import PHONE, check_fits, open_dashboard
from tests.system.test_dashboard import MARKUP, button, card, check_commands, check_page, visit

pytestmark = pytest.mark.full

NOTES = f"""\
# slogan: Keeps notes. {MARKUP}
# tags: wiki, markdown
# documentation: javascript:alert(1)
# logo: https://tracker.test/logo.png
services:
  web:
    image: swarmlet-demo:latest
    command: [counter]
    environment:
      - ADMIN_PASSWORD=$SERVICE_PASSWORD_ADMIN
      - MAIL_PASSWORD=${{MAIL_PASSWORD:?}}
      - TITLE=${{TITLE:-Notes}}
"""
CATALOGUE = {
    "LICENSE": "MIT License\n",
    "templates/compose/notes.yaml": NOTES,
    "templates/compose/monitor.yaml": "services: {web: {image: 'swarmlet-demo:latest', privileged: true}}",
    "templates/compose/broken.yaml": "services: {web: {image: 'swarmlet-demo:latest', restrat: always}}",
}


@pytest.fixture(scope="module")
def lab() -> Iterator[Cluster]:
    with cluster(1, "process") as lab:
        lab.policy_level = None
        lab.start(timeout_s=90)
        yield lab


@pytest.fixture(scope="module")
def forge(tmp_path_factory: pytest.TempPathFactory) -> Iterator[StandInForge]:
    directory = tmp_path_factory.mktemp("catalogue")
    with closing(StandInForge(directory)) as forge:
        forge.is_public = True
        forge.check_out(directory / "checkout").push(CATALOGUE)
        yield forge


@pytest.fixture
def page(lab: Cluster) -> Iterator[Page]:
    with launch_browser() as browser, open_dashboard(lab, browser, lab.token) as page:
        yield page


def fetch_catalogue(page: Page, forge: StandInForge) -> None:
    page.get_by_label("Another catalogue").fill(forge.url)
    button(page, "Fetch the templates").click()


def test_template_is_found_reviewed_and_installed(page: Page, lab: Cluster, forge: StandInForge) -> None:
    requested: list[str] = []
    page.on("request", lambda request: requested.append(request.url))
    page.get_by_role("link", name="Browse templates").click()
    expect(button(page, "Fetch the templates")).to_be_visible()
    check_page(page)
    assert not [url for url in requested if "/v1/templates" in url]

    fetch_catalogue(page, forge)
    expect(page.get_by_role("status")).to_have_text("3 templates")
    page.get_by_label("Search").fill("markdown")
    expect(page.get_by_role("status")).to_have_text("1 template")
    expect(page.get_by_role("region", name="coolify/notes")).to_contain_text(MARKUP)
    check_page(page)
    page.get_by_role("link", name="notes").click()

    expect(page.get_by_role("status")).to_have_text("It needs the values above.")
    expect(page.locator("main")).to_contain_text(re.compile(f"{re.escape(forge.url)}.*MIT License"))
    expect(page.locator("main :is(img, a[href^=javascript])")).to_have_count(0)
    page.get_by_label("MAIL_PASSWORD").fill("hunter2")
    button(page, "Check again").click()
    expect(button(page, "Install")).to_be_enabled()
    page.get_by_label(re.compile("^Name")).fill("diary")
    button(page, "Check again").click()  # any change withdraws the review
    expect(page.get_by_role("region", name="Review")).to_contain_text("diary.web")
    expect(page.locator("main")).not_to_contain_text("hunter2")
    check_page(page)
    page.set_viewport_size(PHONE)
    check_fits(page)
    assert lab.agents[0].get("/v1/stacks")["items"] == []

    button(page, "Install").click()

    expect(card(page, "Deployment 1").locator("header")).to_contain_text(re.compile("healthy.*coolify/notes"))
    assert "hunter2" in [item["value"] for item in lab.agents[0].get("/v1/stacks/diary/env/values")["items"]]
    assert {urlsplit(url).netloc for url in requested} == {urlsplit(page.url).netloc}


@pytest.mark.parametrize(
    ("name", "text"), [("monitor", "privileged.*swarmlet policy"), ("broken", "cannot run.*restrat")]
)
def test_template_that_cannot_be_installed_says_why(page: Page, forge: StandInForge, name: str, text: str) -> None:
    visit(page, f"templates/coolify%2F{name}")
    fetch_catalogue(page, forge)

    expect(page.get_by_role("region", name="Review")).to_contain_text(re.compile(text))
    expect(button(page, "Install")).to_have_count(0)
    check_commands(page)
