"""Tests for replaying requests to a real server through port forwarding, and for comparing the responses."""

import asyncio
import re
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from lab.ports import a_free_port
from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.errors import SwarmletError
from swarmlet.features.rehearsals import replay as replaying
from swarmlet.features.rehearsals import routing, task_http
from swarmlet.features.rehearsals.core.responses import (
    Request,
    RequestSet,
    Response,
    ResponseComparison,
    Responses,
    compare_responses,
)
from swarmlet.features.rehearsals.replay import collect_requests, replay
from swarmlet.features.sessions import node_sessions
from swarmlet.model.ids import NodeId, StackName
from swarmlet.model.objects import Stack
from swarmlet.model.rehearsals import FindingKind
from swarmlet.model.service.ingress import HttpPolicy, HttpRoute
from swarmlet.model.spec import ServiceSpec
from swarmlet.network.routing.ingress_routes import build_ingress_rules
from swarmlet.node.traffic import TrafficWatches
from tests.api.api_builders import a_single_node_agent
from tests.dataplane.ingress.ingress_builders import HOST, TO_WEB, a_request, a_server, an_ingress
from tests.network.network_builders import BOB, WEB, a_service, a_state, a_status, a_task, a_template, observed_nodes

SHOP = StackName("shop")
Site = dict[str, bytes]


def reply(status: int = 200, body: str = "<p>hello", header: str = "Content-Type: text/html") -> bytes:
    return f"HTTP/1.1 {status} X\r\n{header}\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode()


def redirect(location: str) -> bytes:
    return reply(302, "", f"Location: {location}")


PAGE = reply()
FILE = reply(200, "x", "Content-Type: text/plain")
LOGIN = reply(200, "<input type=password>")
PAGES = {"/": PAGE, "/a": PAGE, "/b": PAGE}


def build(fingerprint: str) -> Site:
    page = reply(200, f"<script src=assets/app.{fingerprint}.js></script><script src=//cdn.test/x.js></script>")
    return {"/": page, f"/assets/app.{fingerprint}.js": FILE, f"/assets/logo.{fingerprint}.png": FILE}


class Clone:
    """A scripted server, with the cluster state in which it is a ready task."""

    def __init__(self, network: Any) -> None:
        self.network = network
        self.site: Site = {}
        self.received: list[bytes] = []
        self.port = 0
        self.place(network.node_id)

    def place(self, node: NodeId) -> None:
        task = a_task("a", node, a_template())
        self.status = a_status(task).model_copy(update={"address": "127.0.0.1"})
        stack: Any = Stack(name=SHOP, services=("web",), deployed_at=0)
        state = a_state(stack, a_service("web", a_template()), task)
        snapshot = ClusterSnapshot(state, observed_nodes({node: [self.status]}), {}, None, 0.0)
        self.agent: Any = SimpleNamespace(take_snapshot=lambda: snapshot)

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        head = await reader.readuntil(b"\r\n\r\n")
        self.received.append(head)
        writer.write(self.site.get(head.split()[1].decode(), reply(404)))

    def specs(self, path: str = "/", hosts: tuple[str, ...] = (HOST,), **policy: Any) -> dict[str, ServiceSpec]:
        routes = tuple(HttpRoute(host=host, path=path, port=self.port, policy=HttpPolicy(**policy)) for host in hosts)
        return {"web": ServiceSpec(name="web", template=a_template(), ingress=routes)}

    async def replay(self, site: Site, paths: Site, specs: dict[str, ServiceSpec] | None = None) -> Responses:
        self.site = site
        requests = tuple(Request(f"https://{HOST}{path}", is_own_path=path == "/") for path in paths)
        return await replay(self.agent, self.network, SHOP, specs or self.specs(), RequestSet(SHOP, requests))

    async def compare(self, old: Site, new: Site, specs: dict[str, ServiceSpec] | None = None) -> ResponseComparison:
        return compare_responses([await self.replay(old, old)], await self.replay(new, old, specs))


@pytest.fixture
async def clone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Clone]:
    monkeypatch.setattr(replaying, "RETRY_DELAYS_S", (0, 0))
    async with a_single_node_agent(tmp_path) as agent:
        clone = Clone(agent.log_positions._network)
        node: Any = SimpleNamespace(statuses=lambda: {"a": clone.status}, container_of=str)
        sessions = node_sessions.NodeSessions(node, node, node, tmp_path / "sessions", TrafficWatches(node, node))
        await sessions.clean_up_previous_sessions()
        clone.network.serve(node_sessions.SESSION_RPC, sessions.serve)
        async with a_server(clone.serve) as address:
            clone.port = address.port
            yield clone


def list_risks(comparison: ResponseComparison) -> list[str]:
    return [f"{risk.subject}: {risk.change}" for risk in comparison.findings if risk.kind is not FindingKind.NOTE]


@pytest.mark.parametrize(
    "policy",
    [
        {},
        {"strips_path": True, "request_headers": {"Host": "inner", "X-Token": "1", "Accept": ""}},
        {"rewrites": [{"pattern": "^/app/(.*)", "replacement": "/v2/$1"}]},
    ],
)
async def test_a_task_sees_the_same_request_as_from_the_ingress(clone: Clone, policy: dict[str, Any]) -> None:
    specs = clone.specs("/app", **policy)
    (rule,) = build_ingress_rules(WEB, specs["web"])
    path = "/app/caf%C3%A9/a%2Fb;c"
    clone.site = {prefix + path.removeprefix("/app"): PAGE for prefix in ("", "/app", "/v2")}
    fields = f"User-Agent: {replaying.USER_AGENT.decode()}", f"Accept: {replaying.PAGE_ACCEPT.decode()}"
    async with a_server(clone.serve) as address, an_ingress(rule._replace(backend=TO_WEB), to=[address]) as served:
        await served.ask(a_request(path, "GET", f"{HOST}:{served.port}", *fields), b"hello")
        (url,) = served.ingress.list_sampled_urls(SHOP, 0)

    await replay(clone.agent, clone.network, SHOP, specs, RequestSet(SHOP, (Request(url),)))

    proxied, replayed = (re.sub(rb"Request-Id: \w+", b"", head).decode() for head in clone.received)
    assert replayed == proxied.replace("127.0.0.1", routing.CLIENT_ADDRESS)


@pytest.mark.parametrize(
    ("old", "new", "risk", "is_broken"),
    [
        (PAGES, PAGES | {"/": reply(404)}, "GET /: 200 → 404", False),
        (PAGES, PAGES | {"/a": reply(500)}, "GET /a: 200 → 500", False),
        (PAGES, PAGES | {"/": redirect("/en"), "/en": reply(500)}, "GET /: 200 → 500", True),
        (PAGES, PAGES | {"/": b"SSH-2.0\r\n"}, "GET /: 200 → no response", True),
        (PAGES, PAGES | {"/a": redirect("/a")}, "GET /a: 200 → redirect loop", False),
        (PAGES, PAGES | {"/a": reply(200, "")}, "GET /a: 200 → empty page", False),
        (PAGES, PAGES | {"/a": redirect("/in"), "/in": LOGIN}, "GET /a: 200 → needs a login", False),
        (PAGES, dict.fromkeys(PAGES, redirect("/hi")) | {"/hi": PAGE}, "GET /: 200 → redirect to /hi", False),
        (PAGES | {"/c": PAGE}, {}, "GET / and 3 more: 200 → 404", False),
        ({"/": PAGE}, {"/": redirect("/install"), "/install": LOGIN}, "GET /: 200 → redirect to /install", False),
        ({"/a": reply(404)}, {"/a": reply(500)}, "GET /a: 404 → 500", False),
        ({"/a": PAGE}, {"/a": reply(500)}, "GET /a: 200 → 500", True),
        ({"/a": redirect("/in"), "/in": LOGIN}, {"/a": PAGE, "/in": LOGIN}, "GET /a: needed a login → open", False),
        (build("3f2a"), {"/": build("9c1b")["/"]}, "GET /assets/app.9c1b.js: referenced by a page: 404", False),
        (build("3f2a") | {"/media/77ab.png": FILE}, build("9c1b"), "GET /media/77ab.png: 200 → 404", False),
        (build("3f2a") | {"/embed.js": FILE}, build("9c1b"), "GET /embed.js: 200 → 404", False),
    ],
)
async def test_a_harmful_change_is_a_risk(clone: Clone, old: Site, new: Site, risk: str, is_broken: bool) -> None:
    comparison = await clone.compare(old, new)

    assert (list_risks(comparison)[0], comparison.is_broken) == (risk, is_broken)


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (build("3f2a"), build("9c1b")),
        (PAGES, PAGES | {"/a": redirect("/c"), "/c": PAGE}),
        (PAGES | {"/a": reply(500)}, PAGES | {"/a": reply(503)}),
        (PAGES, PAGES | {"/": b"HTTP/1.1 103 Hints\r\n\r\n" + PAGE.replace(b"\r\n", b"\n")}),
        (PAGES, PAGES | {"/": b"HTTP/1.1 200 OK\r\n\r\n" + b"endless" * 200_000}),
        ({"/login": LOGIN}, {"/login": redirect("/users/sign_in"), "/users/sign_in": LOGIN}),
        (
            {"/": redirect("/in"), "/a": redirect("/in"), "/in": LOGIN},
            dict.fromkeys(("/", "/a", "/in"), redirect("/login")) | {"/login": LOGIN},
        ),
    ],
)
async def test_an_everyday_change_is_no_risk(clone: Clone, old: Site, new: Site) -> None:
    comparison = await clone.compare(old, new)

    assert (list_risks(comparison), comparison.is_broken, comparison.is_baseline_broken) == ([], False, False)
    assert comparison.compared_count


async def test_a_difference_between_the_baselines_is_noise(clone: Clone) -> None:
    working = await clone.replay(PAGES, PAGES)
    failing = await clone.replay(PAGES | {"/": reply(500)}, PAGES)

    comparison = compare_responses([working, failing], failing)

    assert (comparison.findings, comparison.compared_count, comparison.is_broken) == ((), 2, False)
    assert comparison.not_checked == ("1 path with a varying status under the current release",)
    assert compare_responses([failing, failing], failing).is_baseline_broken


async def test_the_routes_of_the_release_decide(clone: Clone) -> None:
    assert list_risks(await clone.compare(PAGES, PAGES, clone.specs("/a"))) == ["GET /: 200 → 404", "GET /b: 200 → 404"]
    comparison = await clone.compare(PAGES, PAGES, clone.specs(is_http2=True))
    assert (comparison.compared_count, comparison.not_checked) == (0, ("3 paths to an HTTPS or HTTP/2 backend",))


async def test_redirects_keep_their_cookies_and_stay_within_the_stack(clone: Clone) -> None:
    first = redirect("https://id.example.org/a\r\nSet-Cookie: s=1; Domain=example.org; Secure")
    site = {"/": first, "/a": redirect("https://elsewhere.test/b")}

    await clone.replay(site, {"/": PAGE}, clone.specs(hosts=("", "id.example.org")))

    _, second = clone.received
    assert b"Cookie: s=1\r\n" in second and b"X-Forwarded-Proto: https\r\n" in second


async def test_a_published_port_without_http_is_not_compared(clone: Clone, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(task_http, "OTHER_PORTS_WAIT_S", 0)
    clone.site = PAGES
    specs = {"web": ServiceSpec(name="web", template=a_template((8000, clone.port), (22, a_free_port())))}
    requests = await collect_requests(clone.agent, clone.network, SHOP, specs, uses_samples=True)
    responses = await replay(clone.agent, clone.network, SHOP, specs, requests)

    comparison = compare_responses([responses], responses)

    assert (comparison.compared_count, comparison.is_broken, comparison.is_baseline_broken) == (1, False, False)


async def test_a_fault_of_the_node_is_not_a_response(clone: Clone, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(node_sessions, "SESSIONS_MAX", 0)
    with pytest.raises(SwarmletError, match="sessions"):
        await clone.replay(PAGES, PAGES)
    clone.place(BOB)
    with pytest.raises(SwarmletError):
        await clone.replay(PAGES, PAGES)


def test_finding_hides_the_path_of_a_route_that_comes_from_a_variable() -> None:
    request = Request("https://shop.test/SECRET/orders")
    before = Responses({request: Response(200)}, private_paths=("/SECRET",))

    (finding,) = compare_responses([before], Responses({request: Response(500)})).findings

    assert "GET /(hidden)/orders" in repr(finding) and "SECRET" not in repr(finding)
