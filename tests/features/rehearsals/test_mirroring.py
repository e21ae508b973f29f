"""The way of a live request from a real ingress to the two clones of a trial, which are scripted servers."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from lab.ports import a_free_port
from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.dataplane.ingress.mirror import BODY_BYTES_MAX
from swarmlet.dataplane.ingress.samples import RESPONSE_S_MAX
from swarmlet.features.rehearsals import mirroring
from swarmlet.features.rehearsals.backlog import CHOSEN_READS_MAX, Backlog
from swarmlet.features.rehearsals.core.comparison import Measurement
from swarmlet.features.rehearsals.core.mirrored import MirrorComparison
from swarmlet.features.sessions import node_sessions
from swarmlet.model.ids import StackName, service_id
from swarmlet.model.objects import Stack
from swarmlet.model.spec import ServiceSpec
from swarmlet.node.traffic import TrafficWatches
from tests.api.api_builders import a_single_node_agent
from tests.dataplane.ingress.ingress_builders import HOST, OK, RunningIngress, a_request, a_server, an_ingress
from tests.network.network_builders import a_service, a_state, a_status, a_task, a_template, observed_nodes

SHOP, CURRENT, NEW = map(StackName, ("shop", "current", "new"))
CLONE_ADDRESSES = {CURRENT: "127.0.0.1", NEW: "127.0.0.2"}
REFUSED = b"HTTP/1.1 401 No\r\nContent-Length: 2\r\n\r\nok"
Respond = Callable[[bytes], Awaitable[bytes]]


async def accept(_request: bytes) -> bytes:
    return OK


@dataclass
class Application:
    """A server that records its requests."""

    respond: Respond = accept
    received: list[bytes] = field(default_factory=list)

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(asyncio.IncompleteReadError, ConnectionError):
            while True:
                request = await reader.readuntil(b"\r\n\r\n")
                if b"expect: 100-continue" in request.lower():
                    writer.write(b"HTTP/1.1 100 \r\n\r\n")
                if b"transfer-encoding: chunked" in request.lower():
                    request += await reader.readuntil(b"0\r\n\r\n")
                elif length := request.lower().partition(b"content-length: ")[2]:
                    request += await reader.readexactly(int(length.split()[0]))
                self.received.append(request)
                writer.write(await self.respond(request))
        writer.close()

    def list_paths(self) -> list[str]:
        return [request.split()[1].decode() for request in self.received]


@dataclass
class Site:
    """Production behind its ingress, with a trial."""

    served: RunningIngress
    production: Application
    current: Application
    new: Application
    mirror: mirroring.Mirroring
    comparison: MirrorComparison
    backlog: Backlog
    port: int

    async def ask(self, path: str, method: str = "GET", *fields: str, body: bytes = b"") -> bytes:
        return await self.served.ask(a_request(path, method, HOST, *fields) + body, b"ok")

    async def mirror_requests(self, at: float = 3000) -> None:
        self.collect(at)
        await self.mirror.send_batch(await self.backlog.take())

    def collect(self, at: float) -> None:
        requests = self.served.ingress.collect_mirrored(SHOP, 0)
        self.backlog.add([request._replace(port=self.port) for request in requests], at)

    def list_findings(self) -> list[str]:
        return [f"{finding.subject} {finding.change}" for finding in self.comparison.list_findings(is_final=True)]


def describe_clones(node: Any) -> ClusterSnapshot:
    objects: list[Any] = [Stack(name=name, services=("web",), deployed_at=0) for name in (SHOP, CURRENT, NEW)]
    statuses = []
    for name, address in CLONE_ADDRESSES.items():
        web = a_service("web", a_template()).model_copy(update={"id": service_id(name, "web"), "stack": name})
        task = a_task(name, node, a_template(), web.id)
        objects += [web, task]
        statuses.append(a_status(task).model_copy(update={"address": address}))
    return ClusterSnapshot(a_state(*objects), observed_nodes({node: statuses}), {}, None, 0.0)


@pytest.fixture
async def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Site]:
    production, current, new = Application(), Application(), Application()
    port = a_free_port()
    async with AsyncExitStack() as resources:
        agent = await resources.enter_async_context(a_single_node_agent(tmp_path))
        network = agent.log_positions._network
        snapshot = describe_clones(network.node_id)
        node: Any = SimpleNamespace(statuses=lambda: snapshot.observed.nodes[network.node_id].tasks, container_of=str)
        sessions = node_sessions.NodeSessions(node, node, node, tmp_path / "sessions", TrafficWatches(node, node))
        await sessions.clean_up_previous_sessions()
        network.serve(node_sessions.SESSION_RPC, sessions.serve)
        for clone, address in zip((current, new), CLONE_ADDRESSES.values(), strict=True):
            server = await asyncio.start_server(clone.serve, address, port, limit=8 << 20)
            resources.callback(server.close)
        production_address = await resources.enter_async_context(a_server(production.serve))
        served = await resources.enter_async_context(an_ingress(to=[production_address]))
        served.ingress.collect_mirrored(SHOP, 0)

        leader: Any = SimpleNamespace(take_snapshot=lambda: snapshot, consensus=agent.consensus)
        specs = {"web": ServiceSpec(name="web", template=a_template())}
        comparison = MirrorComparison(Measurement(0, {}))
        copies = mirroring.Copy(CURRENT, copied_at=1000), mirroring.Copy(NEW, copied_at=2000)
        mirror = mirroring.Mirroring(leader, network, specs, copies, comparison)
        monkeypatch.setattr(mirroring, "REPEAT_DELAY_S", 0.0)
        yield Site(served, production, current, new, mirror, comparison, Backlog(leader, network, SHOP), port)


def encode_chunked(body: bytes) -> bytes:
    return b"%x\r\n%b\r\n0\r\n\r\n" % (len(body), body)


async def test_a_body_that_has_waited_for_100_continue_reaches_both_clones(site: Site) -> None:
    reader, writer = await asyncio.open_connection("127.0.0.1", site.served.port)
    writer.write(a_request("/upload", "PUT", HOST, "Expect: 100-continue", "Content-Length: 4"))
    assert (await reader.readuntil(b"\r\n\r\n")).startswith(b"HTTP/1.1 100")
    writer.write(b"text")
    await reader.readuntil(b"ok")
    writer.close()

    await site.mirror_requests()

    assert [request[-8:] for request in site.current.received + site.new.received] == [b"\r\n\r\ntext"] * 2
    assert site.comparison.request_count == 1


@pytest.mark.parametrize(("size_bytes", "copy_count"), [(BODY_BYTES_MAX, 1), (BODY_BYTES_MAX + 1, 0), (3 << 20, 0)])
async def test_a_chunked_body_is_mirrored_whole_or_not_at_all(site: Site, size_bytes: int, copy_count: int) -> None:
    body = b"x" * size_bytes
    await site.ask("/upload", "POST", "Transfer-Encoding: chunked", body=encode_chunked(body))
    await site.ask("/")

    await site.mirror_requests()

    assert site.production.received[0].partition(b"\r\n\r\n")[2].count(b"x") == size_bytes
    assert [request.partition(b"\r\n\r\n")[2] == body for request in site.new.received[:-1]] == [True] * copy_count


def require_login(cookie_name: bytes, token: bytes) -> Respond:
    pair = b"%b=%b" % (cookie_name, token)

    async def respond(request: bytes) -> bytes:
        if request.startswith(b"POST /login"):
            return b"HTTP/1.1 200 OK\r\nSet-Cookie: %b; HttpOnly\r\nContent-Length: 2\r\n\r\nok" % pair
        return OK if pair in request else REFUSED

    return respond


@pytest.mark.parametrize("new_name", [b"session", b"__Host-session"])
async def test_a_login_lasts_on_a_clone_even_if_its_release_has_renamed_the_cookie(site: Site, new_name: bytes) -> None:
    site.production.respond = require_login(b"session", b"live")
    site.current.respond = require_login(b"session", b"first")
    site.new.respond = require_login(new_name, b"second")
    await site.ask("/login", "POST", "Content-Length: 0")
    await site.ask("/inbox", "GET", "Cookie: theme=dark; session=live")

    await site.mirror_requests()

    assert (site.list_findings(), site.comparison.request_count) == ([], 2)


async def test_a_long_poll_does_not_keep_other_requests_from_the_clones(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def respond(request: bytes) -> bytes:
        await asyncio.sleep(1.5 if request.startswith(b"GET /poll") else 0)
        return OK

    # All times are a twentieth of the real ones.
    monkeypatch.setattr(mirroring, "SEND_S_MAX", mirroring.SEND_S_MAX / 20)
    monkeypatch.setattr(mirroring, "RESPONSE_S_MAX", RESPONSE_S_MAX / 20)
    # Production answers the poll at once, since it has news.
    site.current.respond = site.new.respond = respond

    for _ in range(2):
        await site.ask("/poll")
        await site.ask("/notes", "POST", "Content-Length: 0")
        await site.mirror_requests()

    assert site.current.list_paths() == ["/poll", "/notes", "/notes"]
    assert site.new.list_paths() == ["/notes", "/notes"]


async def test_each_clone_gets_the_writes_that_its_data_lacks(site: Site) -> None:
    for at in (500, 1500, 2500):
        await site.ask(f"/{at}", "POST", "Content-Length: 0")
        site.collect(at)

    await site.mirror_requests()

    assert (site.current.list_paths(), site.new.list_paths()) == (["/1500", "/2500"], ["/2500"])


def lack(*paths: bytes) -> Respond:
    async def respond(request: bytes) -> bytes:
        return REFUSED.replace(b"401", b"404") if request.split()[1] in paths else OK

    return respond


@pytest.mark.parametrize(
    ("extension", "absent_from_current", "absent_from_new", "findings"),
    [
        ("", "", "7 8 9", ["GET /previews/# is not found (6 of 12 live requests)"]),
        ("", "", "1 2 3 4 5 6 7 8 9", []),
        (".js", "", "7 8 9", []),
        ("", "4 5 6", "7 8 9", []),
    ],
    ids=["never made", "dropped endpoint", "old scripts", "other ids"],
)
async def test_a_record_that_only_the_new_release_lacks_is_a_finding(
    site: Site, extension: str, absent_from_current: str, absent_from_new: str, findings: list[str]
) -> None:
    for clone, numbers in ((site.current, absent_from_current), (site.new, absent_from_new)):
        clone.respond = lack(*(f"/previews/{number}{extension}".encode() for number in numbers.split()))
    for number in range(1, 10):
        await site.ask(f"/previews/{number}{extension}")

    await site.mirror_requests()

    assert site.list_findings() == findings


async def test_the_last_request_of_a_page_view_is_mirrored_too(site: Site) -> None:
    for number in range(40):
        await site.ask(f"/assets/{number}.js")
    await site.ask("/api/inbox")

    await site.mirror_requests()

    assert site.new.list_paths()[-1] == "/api/inbox" and len(site.new.received) == CHOSEN_READS_MAX
