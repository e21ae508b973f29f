"""The dashboard in Chromium, behind nginx as the guide configures it: with TLS, under a path prefix, on a worker."""

import re
import socket
import time
from collections.abc import Iterator

import pytest
from playwright.sync_api import Browser, Page, expect

from lab.cluster import ROOT, Cluster, cluster, eventually
from lab.dashboard import launch_browser, log_in, open_page
from lab.debian_programs import unpack_programs
from lab.ports import a_free_address
from tests.e2e.api_valid_requests import provider_in_a_thread
from tests.e2e.test_dashboard_access import COMPOSE

pytestmark = pytest.mark.cluster
PROXY_IDLE_S = 10


@pytest.fixture(scope="module")
def pair() -> Iterator[Cluster]:
    with cluster(2, "process", workers=1) as lab, provider_in_a_thread(lab.workspace.path) as provider:
        lab.start(timeout_s=60)
        mapping = {"claim": "groups", "value": "shop", "grant": {"role": "viewer"}}
        lab.agents[0].request("PUT", "/v1/oidc", provider)
        lab.agents[0].request("PUT", "/v1/oidc/mappings/shop", mapping)
        lab.deploy("shop", COMPOSE)
        lab.wait_converged("shop", entry_agent=lab.agents[1])
        yield lab


@pytest.fixture(scope="module")
def url(pair: Cluster) -> str:
    """Start nginx, which borrows the OIDC provider's certificate, and return the URL of the API behind it."""
    folder, address = pair.workspace.path, a_free_address()
    [location] = re.findall(r"```nginx\n(.*?)```", (ROOT / "docs/guides/dashboard.md").read_text(), re.DOTALL)
    paths = "".join(f"{kind}_temp_path nginx-temp;" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    (folder / "nginx.conf").write_text(
        f"daemon off; master_process off; pid nginx.pid; events {{}} http {{ access_log off; {paths} server {{"
        f"listen {address} ssl; ssl_certificate https.pem; ssl_certificate_key https.key;"
        f"proxy_read_timeout {PROXY_IDLE_S}s; {location.replace('127.0.0.1', pair.hosts[1].address)} }} }}"
    )
    nginx = unpack_programs("usr/sbin", "nginx") / "nginx"
    pair.workspace.spawn([str(nginx), "-p", str(folder), "-c", "nginx.conf", "-e", "stderr"], folder / "nginx.log")
    eventually("nginx listens", lambda: socket.create_connection(address)).close()
    return f"https://{address}/swarmlet"


@pytest.fixture(scope="module")
def browser(pair: Cluster) -> Iterator[Browser]:
    """Depends on `pair`, which cannot start its provider while Playwright's event loop runs."""
    with launch_browser() as launched:
        yield launched


def read_counts(page: Page) -> list[int]:
    return [int(count) for count in re.findall(r"count (\d+)", page.get_by_role("log").inner_text())]


def test_link_logs_in_ten_live_tabs_and_logout_ends_them(pair: Cluster, url: str, browser: Browser) -> None:
    with open_page(browser) as (first, errors):
        first.goto(url + pair.agents[1].request("POST", "/v1/dashboard/links")["path"])
        expect(first.get_by_text("Live", exact=True)).to_be_visible()
        assert "login" not in first.url
        assert [(cookie["secure"], cookie["httpOnly"]) for cookie in first.context.cookies()] == [(True, True)]
        for _ in range(9):
            first.context.new_page().goto(url)

        pair.deploy("late", COMPOSE)

        for tab in first.context.pages:
            expect(tab.get_by_role("link", name="late.counter", exact=True)).to_be_visible()
        first.get_by_role("button", name="Log out").click()
        for tab in first.context.pages:
            expect(tab.get_by_label("API token")).to_be_visible()
        assert errors == []


@pytest.mark.full
def test_oidc_session_and_streams_survive_a_restart_without_repeats(pair: Cluster, url: str, browser: Browser) -> None:
    worker = pair.agents[1]
    with open_page(browser) as (page, _):
        page.goto(f"{url}/ui/#/services/shop.counter/logs")
        page.get_by_role("button", name="Use single sign-on").click()
        expect(page.get_by_text("oidc:ada@example.org")).to_be_visible()
        expect(page.get_by_role("log")).to_contain_text("count 1 ")
        (events := page.context.new_page()).goto(f"{url}/ui/#/events")
        expect(events.get_by_text("started deployment 1 of shop")).to_have_count(1)

        worker.stop()
        expect(page.get_by_text("Stale since")).to_be_visible()
        last = read_counts(page)[-1]
        pair.deploy("missed", COMPOSE)
        worker.start(pair.addresses)

        expect(page.get_by_role("log")).to_contain_text(f"count {last + 2} ")
        expect(page.get_by_text("Stale since")).to_be_hidden()
        counts = read_counts(page)
        assert counts == list(range(1, len(counts) + 1))
        expect(page.get_by_role("log")).not_to_contain_text("missing")
        for stack in ("missed", "shop"):
            expect(events.get_by_text(f"started deployment 1 of {stack}")).to_have_count(1)


@pytest.mark.full
def test_idle_socket_outlasts_the_proxy_timeout_and_is_stale_after_sleep(
    pair: Cluster, url: str, browser: Browser
) -> None:
    with open_page(browser) as (page, _):
        with page.expect_websocket() as opened:
            log_in(page, f"{url}/ui/#/jobs", pair.token)
        idle_until = time.monotonic() + PROXY_IDLE_S
        opened.value.wait_for_event("framereceived", lambda frame: frame == "{}" and time.monotonic() > idle_until)

        # After sleep the wall clock has jumped, and the connection still looks open.
        is_stale = page.evaluate("""async () => {
            const now = Date.now;
            Date.now = () => now() + 3_600_000;
            document.dispatchEvent(new Event("visibilitychange"));
            await new Promise((resolve) => setTimeout(resolve));
            return document.body.textContent.includes("Stale since");
        }""")
        assert is_stale
        expect(page.get_by_text("Live", exact=True)).to_be_visible()
