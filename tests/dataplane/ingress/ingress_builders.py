"""Builders for an ingress on loopback and for backends with scripted responses."""

import asyncio
import socket
import ssl
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from types import MappingProxyType

from lab.ports import a_free_port
from swarmlet._util.connection_budget import DescriptorQuota
from swarmlet._util.memory_budget import MemoryBudget
from swarmlet.dataplane.ingress.engine import Ingress
from swarmlet.dataplane.ingress.rules import Backend, Rule
from swarmlet.dataplane.protocol.messages import DataPlaneConfig
from swarmlet.dataplane.protocol.table import Route, StateVersion, backend_route_key, trim_default_fields
from swarmlet.dataplane.proxy.proxy import Proxy
from swarmlet.features.ingress.certificates.internal_ca import IngressCa, create_ingress_ca
from swarmlet.model.ids import Address
from tests.dataplane.proxy_hooks import STANDALONE_HOOKS
from tests.network.network_builders import ALICE, ANY_PORT, DEADLINE_S, WEB, an_endpoint, no_relay

HOST = "shop.example.org"
PORT = 80
"""The port of the service's tasks."""
TO_WEB = Backend(WEB, PORT)
OK = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"
AUTHORITY, KEY = create_ingress_ca("test")
PEM = IngressCa(AUTHORITY, KEY).issue_certificate([HOST], time.time())
OWN_CERTIFICATE = MappingProxyType({HOST: (PEM, False)})


def trusting_ssl_context(*protocols: str) -> ssl.SSLContext:
    context = ssl.create_default_context(cadata=AUTHORITY)
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    context.set_alpn_protocols(protocols)
    return context


def a_rule(path: str = "/", host: str = HOST, **requested: object) -> Rule:
    return Rule(host, path, **{"backend": TO_WEB, **requested})  # type: ignore[arg-type]


@dataclass
class Service:
    """A backend that records raw requests and sends a fixed response. With an empty `answer` it stays silent."""

    answer: bytes = OK
    address: Address = ANY_PORT
    asked: list[bytes] = field(default_factory=list)
    connections: list[asyncio.StreamWriter] = field(default_factory=list)

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.connections.append(writer)
        while True:
            head = await reader.readuntil(b"\r\n\r\n")
            self.asked.append(head + await self._body(head, reader))
            writer.write(self.answer)

    async def _body(self, head: bytes, reader: asyncio.StreamReader) -> bytes:
        if b"\r\ntransfer-encoding: chunked" in head.lower():
            return await reader.readuntil(b"0\r\n\r\n")
        _, found, length = head.lower().partition(b"content-length: ")
        return await reader.readexactly(int(length.split(b"\r\n")[0])) if found else b""


@asynccontextmanager
async def a_service(answer: bytes = OK) -> AsyncIterator[Service]:
    service = Service(answer)
    async with a_server(service.serve) as service.address:
        yield service


@asynccontextmanager
async def a_server(
    serve: Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]],
) -> AsyncIterator[Address]:
    writers = []

    async def served(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writers.append(writer)
        with suppress(asyncio.IncompleteReadError, ConnectionError):
            await serve(reader, writer)

    server = await asyncio.start_server(served, "127.0.0.1", 0, limit=8 << 20)
    try:
        yield Address(*server.sockets[0].getsockname())
    finally:
        server.close()
        for writer in writers:
            writer.transport.abort()
        await asyncio.sleep(0)


@dataclass
class RunningIngress:
    """A listening ingress, with helpers to configure it and send requests."""

    ingress: Ingress
    proxy: Proxy
    port: int
    https_port: int
    revision: int = 0

    def learn(self, *rules: Rule) -> None:
        self.revision += 1
        self.ingress.update_rules(StateVersion(("log", 1, ""), self.revision), True, [told(rule) for rule in rules])

    def route(self, *tasks: Address, service: str = WEB, **others: object) -> None:
        """Set the addresses of the service's tasks."""
        endpoints = tuple(an_endpoint(str(number), at) for number, at in enumerate(tasks))
        route = Route(WEB, endpoints)._replace(service=service, **others)  # type: ignore[arg-type]
        self.ingress.update_routes({**self.ingress._routes, backend_route_key(route.service, PORT): route})

    async def ask(self, request: bytes, until: bytes = b"", *, ends: bool = False) -> bytes:
        """Send a request and read the response up to `until`, or by default until the connection closes."""
        async with asyncio.timeout(DEADLINE_S):
            reader, writer = await asyncio.open_connection("127.0.0.1", self.port)
            try:
                writer.write(request)
                return await reader.read(-1) if not until else await reader.readuntil(until)
            finally:
                writer.transport.abort()
                await asyncio.sleep(0)


def is_listening(port: int) -> bool:
    with socket.socket() as client:
        return client.connect_ex(("127.0.0.1", port)) == 0


def told(rule: Rule) -> tuple[object, ...]:
    return trim_default_fields(rule._replace(backend=rule.backend and tuple(rule.backend)))  # type: ignore[arg-type]


@asynccontextmanager
async def an_ingress(
    *rules: Rule,
    to: tuple[Address, ...] | list[Address] = (),
    certificates: Mapping[str, tuple[bytes, bool]] = MappingProxyType({}),
    trusted: tuple[str, ...] = (),
    internal: tuple[str, ...] | None = None,
    descriptors: int = 1_024,
    proxy: Proxy | None = None,
    memory: MemoryBudget | None = None,
) -> AsyncIterator[RunningIngress]:
    http, https = a_free_port(), a_free_port() if certificates else 0
    setup = DataPlaneConfig("1", ALICE, "127.0.0.1", Address("127.0.0.1", 1), 60.0, 1_024)
    setup = setup._replace(http_port=http, https_port=https, trusted_proxies=trusted)
    setup = setup._replace(internal_networks=internal)
    account = DescriptorQuota("published ports", descriptors)
    proxy = proxy or Proxy(
        ALICE, "127.0.0.1", no_relay, account, memory=memory or MemoryBudget(), hooks=STANDALONE_HOOKS
    )
    ingress = Ingress(setup, proxy, account)
    ingress.certificates.apply_update(certificates)
    served = RunningIngress(ingress, proxy, http, https)
    served.learn(*(rules or (a_rule(),)))
    served.route(*to)
    try:
        yield served
    finally:
        await proxy.close()
        await ingress.close()
        await asyncio.sleep(0)


def a_request(path: str = "/", method: str = "GET", host: str = HOST, *fields: str) -> bytes:
    lines = [f"{method} {path} HTTP/1.1", f"Host: {host}", *fields]
    return "".join(f"{line}\r\n" for line in [*lines, ""]).encode("latin-1")
