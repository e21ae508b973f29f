"""What hostile clients can make a real data plane process hold, measured as its resident memory."""

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, closing
from dataclasses import dataclass
from typing import cast

import pytest

from lab.ports import a_free_port
from swarmlet.dataplane.protocol.messages import ControlKind, write_message
from swarmlet.dataplane.protocol.table import (
    LOCAL_TASKS_KEY,
    UDP,
    PublishedAddress,
    Route,
    RoutingUpdate,
    StateVersion,
    backend_route_key,
)
from swarmlet.model.ids import Address
from tests.dataplane.dataplane_host import DataPlaneHost, Said, wait_for_message
from tests.dataplane.ingress import http2_client as h2
from tests.dataplane.ingress.http2_client import END_HEADERS, END_STREAM, HEADERS, a_header_block, frame, headers
from tests.dataplane.ingress.ingress_builders import (
    HOST,
    OK,
    OWN_CERTIFICATE,
    a_request,
    a_rule,
    told,
    trusting_ssl_context,
)
from tests.memory_floods import ProcessMemory, a_flood
from tests.network.network_builders import ALICE, BOB, DEADLINE_S, WEB, an_endpoint

STAMP = StateVersion(("log", 1, ""), 1)
STREAMS = range(1, 256, 2)
LARGE_BYTES = 4 << 20
LARGE = b"HTTP/1.1 200 OK\r\nContent-Type: text/plain\r\nContent-Length: %d\r\n\r\n" % LARGE_BYTES + bytes(LARGE_BYTES)
INITIAL_WINDOW_SIZE = 4
NO_WINDOW = h2.PREFACE + h2.setting(INITIAL_WINDOW_SIZE, 0)
OPEN_WINDOW = h2.PREFACE + h2.setting(INITIAL_WINDOW_SIZE, 1 << 30) + frame(h2.WINDOW_UPDATE, 0, (1 << 30).to_bytes(4))
TRICKLE = b"".join(frame(h2.WINDOW_UPDATE, stream, (1).to_bytes(4)) for stream in STREAMS)
LARGE_ENTRY = b"\x40\x01a\x7f\xa1\x1e" + b"x" * 4000
"""A header that enters HPACK's table."""
REFERENCE = b"\xbe"
"""A reference to the newest entry of the table."""


def a_block(path: str, method: str = "GET", host: str = HOST) -> bytes:
    return headers(a_header_block(path=path, method=method, authority=host))[9:]


def amplified(start: bytes, entry: bytes = LARGE_ENTRY, references: int = 15) -> bytes:
    """Build requests that repeat one entry of HPACK's table."""
    first = frame(HEADERS, 1, start + entry + REFERENCE * (references - 1), END_STREAM | END_HEADERS)
    block = start + REFERENCE * references
    return first + b"".join(frame(HEADERS, stream, block, END_STREAM | END_HEADERS) for stream in STREAMS[1:])


def requests(path: str, streams: range = STREAMS, *fields: tuple[str, str]) -> bytes:
    return b"".join(headers(a_header_block(*fields, path=path), stream) for stream in streams)


def uploads(path: str) -> bytes:
    streams = STREAMS[:4]
    heads = [frame(HEADERS, stream, a_block(path, "POST"), END_HEADERS) for stream in streams]
    bodies = [frame(h2.DATA, stream, bytes(16_000)) * 30 for stream in streams]
    return b"".join(heads + bodies)


def resets() -> bytes:
    return b"".join(frame(h2.RST_STREAM, stream, (8).to_bytes(4)) for stream in STREAMS)


class Backend(asyncio.Protocol):
    """A task that sends a large response to `/large`, neither reads nor answers `/silent`, and says `ok` otherwise."""

    def __init__(self, transports: list[asyncio.Transport]) -> None:
        self._transports = transports

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._transports.append(self._transport)

    def data_received(self, data: bytes) -> None:
        if b" /silent" in data[:20]:
            self._transport.pause_reading()
        elif data.startswith(b"GET /large"):
            self._transport.write(LARGE)
        elif data.startswith(b"GET /"):
            self._transport.write(OK)


@asynccontextmanager
async def a_backend() -> AsyncIterator[Address]:
    transports: list[asyncio.Transport] = []
    listener = socket.create_server(("127.0.0.1", 0))
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 128 << 10)  # thousands of sockets must not fill the host
    server = await asyncio.get_running_loop().create_server(lambda: Backend(transports), sock=listener, backlog=4096)
    try:
        yield Address(*listener.getsockname())
    finally:
        server.close()
        for transport in transports:
            transport.abort()
        await asyncio.sleep(0)


@dataclass
class Site:
    """A data plane with an ingress and two published ports. `memories` also has the process of a remote task."""

    ports: dict[str, int]
    memories: list[ProcessMemory]
    output: Said

    async def check_memory(self) -> None:
        for memory in self.memories:
            await memory.check_until_idle()

    async def visit(self) -> None:
        """Request a page over HTTP/1 and a large file over HTTP/2, from the attacker's address."""
        async with asyncio.timeout(DEADLINE_S):
            reader, writer = await asyncio.open_connection("127.0.0.1", self.ports["http"])
            with closing(writer):
                writer.write(a_request())
                assert b" 200 " in await reader.readuntil(b"\r\n\r\nok")
            tls = trusting_ssl_context("h2")
            reader, writer = await asyncio.open_connection("127.0.0.1", self.ports["h2"], ssl=tls, server_hostname=HOST)
            writer.write(OPEN_WINDOW + requests("/large", STREAMS[:1]))
            answer = await h2.Http2Client(reader, writer).answer()
            writer.transport.abort()
        assert len(answer.body) == LARGE_BYTES


@asynccontextmanager
async def a_site(host: DataPlaneHost, *, is_remote: bool = False) -> AsyncIterator[Site]:
    ports = {name: a_free_port() for name in ("http", "https", "tcp", "udp")}
    ports["h2"] = ports["handshake"] = ports["https"]
    host.setup = host.setup._replace(http_port=ports["http"], https_port=ports["https"])
    pids = [host.start().pid]
    async with AsyncExitStack() as stack:
        endpoint = an_endpoint("a", await stack.enter_async_context(a_backend()))
        agent, output = await stack.enter_async_context(host.agent())
        if is_remote:
            other = host.another(BOB)
            pids.append(other.start().pid)
            other_agent, other_output = await stack.enter_async_context(other.agent())
            local_tasks = {LOCAL_TASKS_KEY: Route(WEB, (endpoint._replace(node=BOB),))}
            write_message(other_agent, ControlKind.ROUTING_UPDATE, RoutingUpdate(STAMP, True, True, local_tasks).pack())
            write_message(other_agent, ControlKind.PEERS, [(ALICE, *host.setup.relays)])
            write_message(agent, ControlKind.PEERS, [(BOB, *other.setup.relays)])
            await wait_for_message(other_output, ControlKind.REPORT)
            endpoint = an_endpoint("a", None, BOB)
        routes = {
            backend_route_key(WEB, 80): Route(WEB, (endpoint,)),
            PublishedAddress("", ports["tcp"]): Route(WEB, (endpoint,)),
            PublishedAddress("", ports["udp"], UDP): Route(WEB, ()),
        }
        rules = [
            a_rule(plain="serve"),
            a_rule("/large/gzip", compresses=True),
            a_rule("/asleep", backend=("shop.asleep", 80)),
            a_rule("/moved", redirect="https://example.org"),
        ]
        write_message(agent, ControlKind.ROUTING_UPDATE, RoutingUpdate(STAMP, True, True, routes).pack())
        write_message(agent, ControlKind.INGRESS, STAMP, True, [told(rule) for rule in rules])
        write_message(agent, ControlKind.HOST_CERTIFICATES, dict(OWN_CERTIFICATE))
        await wait_for_message(output, ControlKind.REPORT, "'ports': 4")
        site = Site(ports, [], output)
        await site.visit()
        site.memories = [ProcessMemory(pid) for pid in pids]
        yield site


@dataclass
class Attack:
    """`connections` clients of a port, which each send `steps`, one after the other."""

    port: str
    connections: int
    steps: list[bytes]
    is_remote: bool = False


UNFINISHED_HEADER = (
    frame(h2.CONTINUATION, 1, b"\x00\x01a\x7f\xff\xf0\x03") + frame(h2.CONTINUATION, 1, b"x" * 16_000) * 3
)
UNFINISHED_BLOCK = frame(HEADERS, 1, a_block("/") + b"\x40\x02ab\x02cd" + REFERENCE * 3_000) + UNFINISHED_HEADER
UNFINISHED_HELLO = b"\x16\x03\x01\x00\x04\x01\x01\xff\x00" + b"\x16\x03\x01\x3e\x80" + bytes(16_000)
UPLOAD = a_request("/silent", "POST", HOST, "Transfer-Encoding: chunked")
LONG_PATH_ENTRY = b"\x44\x7f\xa1\x1e/moved/" + b"x" * 3993
FURTHER_ATTACKS = {
    "amplified headers for a silent task": Attack("h2", 200, [NO_WINDOW + amplified(a_block("/silent"))]),
    "amplified headers that are reset": Attack(
        "h2", 200, [NO_WINDOW + amplified(a_block("/asleep")) + frame(h2.PING, 0, bytes(8)) * 300 + resets()]
    ),
    "empty headers": Attack("h2", 200, [NO_WINDOW + amplified(a_block("/silent"), b"\x40\x02ab\x02cd", 190)]),
    "cookie crumbs": Attack("h2", 200, [NO_WINDOW + amplified(a_block("/asleep"), b"\x60\x7f\xa1\x1e" + b"x" * 4000)]),
    "redirects of a long path": Attack(
        "h2", 200, [NO_WINDOW + amplified(headers(a_header_block(path=None))[9:], LONG_PATH_ENTRY, 1)]
    ),
    "unfinished header blocks": Attack("h2", 300, [NO_WINDOW + UNFINISHED_BLOCK]),
    "a silent task": Attack("h2", 200, [NO_WINDOW + requests("/silent")]),
    "responses without a window": Attack("h2", 200, [NO_WINDOW + requests("/large"), TRICKLE, TRICKLE]),
    "unread responses": Attack("h2", 200, [OPEN_WINDOW + requests("/large")]),
    "compressed responses": Attack(
        "h2", 200, [NO_WINDOW + requests("/large/gzip", STREAMS[:16], ("accept-encoding", "gzip"))]
    ),
    "responses of a remote task": Attack("h2", 200, [NO_WINDOW + requests("/large", STREAMS[:16])], is_remote=True),
    "bodies for a silent task": Attack("h2", 200, [NO_WINDOW + uploads("/silent")]),
    "bodies for a service without tasks": Attack("h2", 200, [NO_WINDOW + uploads("/asleep")]),
    "unfinished handshakes": Attack("handshake", 300, [UNFINISHED_HELLO]),
    "unfinished heads": Attack("https", 200, [b"GET / HTTP/1.1\r\n" + b"ab:cd\r\n" * 9_000]),
    "pipelined requests": Attack("https", 200, [a_request("/silent", "GET", HOST, *["ab:cd"] * 190) * 60]),
    "unread downloads": Attack("https", 300, [a_request("/large")]),
    "tiny chunks": Attack("https", 60, [UPLOAD + b"1\r\nx\r\n" * 100_000]),
    "uploads to a remote task": Attack(
        "https", 200, [UPLOAD + b"ffffff\r\n" + bytes(LARGE_BYTES // 2)], is_remote=True
    ),
    "unread downloads from a published port": Attack("tcp", 300, [a_request("/large")]),
}


async def attack_and_visit(site: Site, attack: Attack) -> None:
    protocols = {"h2": "h2", "https": "http/1.1"}
    tls = trusting_ssl_context(protocols[attack.port]) if attack.port in protocols else None
    async with a_flood(Address("127.0.0.1", site.ports[attack.port]), attack.connections, tls, HOST) as flood:
        for step in attack.steps:
            flood.send(step)
            await site.check_memory()
        await site.visit()
        await site.check_memory()


async def test_amplified_headers_of_200_connections_are_bounded_and_reported(host: DataPlaneHost) -> None:
    attack = Attack("h2", 200, [NO_WINDOW + amplified(a_block("/", host="none")), TRICKLE])
    async with a_site(host) as site:
        await attack_and_visit(site, attack)

        counters, _, _, _ = await wait_for_message(site.output, ControlKind.REPORT, "held too much memory")
    assert counters["shed_for_memory"] > 0


@pytest.mark.full
@pytest.mark.parametrize("attack", FURTHER_ATTACKS.values(), ids=FURTHER_ATTACKS.keys())
async def test_memory_is_bounded_and_a_visitor_is_served(host: DataPlaneHost, attack: Attack) -> None:
    async with a_site(host, is_remote=attack.is_remote) as site:
        await attack_and_visit(site, attack)


@pytest.mark.full
async def test_unanswered_datagrams_are_bounded(host: DataPlaneHost) -> None:
    async with a_site(host) as site:
        for number in range(3_000):
            with socket.socket(type=socket.SOCK_DGRAM) as client:
                client.bind((f"127.1.{number // 250}.{number % 250 + 1}", 0))
                client.sendto(bytes(65_000), ("127.0.0.1", site.ports["udp"]))
            if number % 2 == 0:
                await asyncio.sleep(0.001)  # the socket's buffer holds only a few
        await site.check_memory()
