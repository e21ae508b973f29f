"""The HTTP requests by which a rehearsal tests the ports that production publishes or routes to."""

import asyncio
import re
from collections.abc import Mapping
from http import HTTPStatus
from typing import NamedTuple
from urllib.parse import quote

from swarmlet._util.channel import run_with_background
from swarmlet.cluster.transport import PeerNetwork
from swarmlet.errors import SwarmletError
from swarmlet.features.sessions.node_sessions import SESSION_RPC
from swarmlet.model.databases import looks_like_database
from swarmlet.model.objects import Task
from swarmlet.model.spec import ServiceSpec
from swarmlet.node.exec.authorized import AuthorizedSessionRequest
from swarmlet.node.exec.frames import FrameType, SessionFailed
from swarmlet.node.exec.requests import ForwardRequest

PROBE_TIMEOUT_S = 10.0
PROBES_MAX = 20
_STATUS_LINE = re.compile(rb"HTTP/1\.[01] ([0-9]{3})")
_STATUS_LINE_BYTES = len(b"HTTP/1.1 200")


class Probe(NamedTuple):
    """A request to a port of a service."""

    service: str
    port: int
    host: str
    path: str

    def __str__(self) -> str:
        return f"GET {self.path} on {self.service}:{self.port}"


def list_probes(specs: Mapping[str, ServiceSpec]) -> list[Probe]:
    """Return a probe for each route of a stack, and for each published TCP port that is not a database's."""
    probes = []
    for name, spec in specs.items():
        for route, policy in spec.served_routes:
            if policy.is_proxied:
                host = route.host.lstrip("*.") or "localhost"
                probes.append(Probe(name, route.port, host, route.path))
        if not looks_like_database(spec):
            tcp_ports = [port.target for port in spec.template.ports if port.protocol == "tcp"]
            probes += [Probe(name, port, "localhost", "/") for port in tcp_ports]
    return list(dict.fromkeys(probes))[:PROBES_MAX]


async def send_probe(network: PeerNetwork, task: Task, probe: Probe) -> str:
    """Send a probe to a task, and return why it has failed; empty after any response but a server error."""
    channel = _ProbeChannel(probe)
    request = AuthorizedSessionRequest(task=task.id, forward=ForwardRequest(port=probe.port))

    async def forward() -> None:
        await network.duplex(task.node, SESSION_RPC, request, channel)
        if not channel.has_status_line.is_set():
            raise SessionFailed("the connection was closed")

    try:
        async with asyncio.timeout(PROBE_TIMEOUT_S):
            await run_with_background(channel.has_status_line.wait(), forward())
    except (SwarmletError, TimeoutError):
        return f"{probe} gets no response"
    status_line = _STATUS_LINE.match(channel.response)
    if status_line is None:
        return f"{probe} gets no response"
    status = int(status_line[1])
    return f"{probe} returns status {status}" if status >= HTTPStatus.INTERNAL_SERVER_ERROR else ""


class _ProbeChannel:
    """The client's end of a forwarded connection. It sends one request, and keeps the start of the response."""

    def __init__(self, probe: Probe) -> None:
        path = quote(probe.path, safe="/%")
        head = f"GET {path} HTTP/1.1\r\nHost: {probe.host}\r\nConnection: close\r\n\r\n"
        self._outgoing: asyncio.Queue[bytes] = asyncio.Queue(1)
        self._outgoing.put_nowait(FrameType.INPUT.frame(head.encode()))
        self.response = b""
        self.has_status_line = asyncio.Event()

    async def accept(self) -> None:
        """Do nothing: there is no client to tell that the task's node has accepted the session."""

    async def send(self, message: bytes) -> None:
        """Take a frame from the task."""
        if message[0] == FrameType.OUTPUT and not self.has_status_line.is_set():
            self.response += message[1:]
            if len(self.response) >= _STATUS_LINE_BYTES:
                self.has_status_line.set()

    async def receive(self) -> bytes:
        """Return the request, and after that wait until the session is cancelled."""
        return await self._outgoing.get()
