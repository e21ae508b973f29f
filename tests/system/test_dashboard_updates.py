"""The updates of images in the dashboard, in Chromium on one Podman host with a real registry."""

import re
from collections.abc import Iterator

import pytest
from playwright.sync_api import Page, expect

from lab.cluster import Cluster, cluster
from lab.dashboard import expose_dashboard, launch_browser, log_in, open_page
from lab.published_programs import publish
from lab.upstream import Upstream
from tests.system.test_dashboard import act, button, check_page, row, visit
from tests.system.test_updates import INSTALL

pytestmark = [pytest.mark.full, pytest.mark.timeout(600)]

SERVE = f"{INSTALL}; exec httpd -f -p 8080 -h /data"
NOTES = """
services:
  web:
    image: docker.io/acme/notes:1.0
    command: [sh, /bin/start]
    volumes: ["data:/data"]
    ports: ["8000:8080"]
    stop_signal: SIGKILL
    deploy: {update_config: {monitor: 1s}}
volumes: {data: {}}
"""


@pytest.fixture
def lab() -> Iterator[Cluster]:
    with cluster(1, "podman") as lab:
        lab.policy_level = None
        yield lab


@pytest.fixture
def upstream(lab: Cluster) -> Upstream:
    return Upstream(lab)


@pytest.fixture
def page(lab: Cluster, upstream: Upstream) -> Iterator[Page]:
    """An admin's tab. The agent starts after the registry, which it must know about."""
    url = expose_dashboard(lab.agents[0])
    lab.start(timeout_s=90)
    with launch_browser() as browser, open_page(browser) as (page, errors):
        log_in(page, url, lab.token)
        yield page
        print(page.url, page.locator("body").inner_text())  # noqa: T201 (pytest shows it after a failure)
        assert errors == []


def test_updates_are_found_held_applied_and_unknown(page: Page, lab: Cluster, upstream: Upstream) -> None:
    publish(upstream, "acme/notes:1.0", SERVE)
    lab.deploy("notes", NOTES)
    lab.wait_converged("notes", 120)
    publish(upstream, "acme/notes:1.1", SERVE)
    publish(upstream, "acme/notes:2.0", f"rm -f /data/notes/*; {SERVE}")
    statuses = page.locator("tbody .badge")

    visit(page, "stacks/notes/updates")
    act(page, "Check now")
    expect(statuses).to_have_text(["available", "available"])
    expect(row(page, "1.0 → 1.1")).to_contain_text(re.compile("minor.*(not scanned|scanning)"))

    act(page, "Update", row(page, "1.0 → 1.1"))
    expect(page).to_have_url(re.compile("stacks/notes/deployments/2$"))
    visit(page, "stacks/notes/updates")
    expect(statuses).to_have_text(["available", "done"])

    act(page, "Update", row(page, "1.1 → 2.0"))
    visit(page, "updates")
    expect(statuses).to_have_text(["held", "done"])
    expect(button(page, "Update")).to_have_count(0)

    publish(upstream, "acme/notes:1.2", SERVE)
    visit(page, "stacks/notes/updates")
    act(page, "Check now")
    button(row(page, "1.1 → 1.2"), "Update").click()
    expect(page.get_by_role("dialog")).to_contain_text(re.compile("Deployment 3, requested by .*, is held"))
    button(page.get_by_role("dialog"), "Cancel").click()

    upstream.stop()
    visit(page, "stacks/notes/updates")
    act(page, "Check now")
    expect(statuses).to_have_text(["held", "available", "unknown", "done"])
    visit(page, "updates")
    expect(button(row(page, "unknown"), "Check now")).to_be_visible()
    check_page(page)
    row(page, "held").get_by_role("link", name="Deployment 3").click()
    expect(button(page, "Approve")).to_be_visible()
