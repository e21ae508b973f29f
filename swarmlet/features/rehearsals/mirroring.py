"""Fetch copies of a stack's live requests from the ingress, and send them to the two clones of a trial.

Requests go only to those clones' tasks, and no redirect is followed. Nothing here logs or stores any part of one.
"""

import asyncio
import time
from collections.abc import Mapping
from contextlib import suppress

from swarmlet._util.channel import run_all
from swarmlet.api.agent_context import AgentContext
from swarmlet.cluster.transport import CallFailed, PeerNetwork
from swarmlet.cluster.transport.proxy_protocol import encode_proxy_header
from swarmlet.dataplane.ingress.mirror import MirroredRequest, merge_mirrored
from swarmlet.dataplane.ingress.samples import RESPONSE_S_MAX
from swarmlet.features.rehearsals.core.mirrored import Answer, MirrorComparison, SessionMap
from swarmlet.features.rehearsals.routing import CLIENT_ADDRESS, RESPONSE_TIMEOUT_S
from swarmlet.features.rehearsals.task_http import CloneClient, TaskResponse
from swarmlet.model.ids import Address, NodeId, StackName
from swarmlet.model.observed import Liveness
from swarmlet.model.spec import ServiceSpec
from swarmlet.network.routing.stats_rpc import MIRRORED_REQUESTS, SampleQuery

PAUSE_S = 2.0
PAUSE_PER_NODE_S = 0.1
SEND_S_MAX = 15.0
"""How long the reads of one collection may take, and how long its writes. The rest is dropped for both clones."""
LONG_POLL_PAUSE_S = 600.0
"""How long a read is left out after the current release has kept it waiting. That may also have been a cold start."""
DROPPED_HEADERS = frozenset({b"accept-encoding", b"if-none-match", b"if-modified-since", b"content-length"})
"""Without these, a response has a body that can be compared."""


class _Recipient:
    """One clone, as a server of mirrored requests."""

    def __init__(self, client: CloneClient, specs: Mapping[str, ServiceSpec]) -> None:
        self.client = client
        self._specs = specs
        self._sessions = SessionMap()

    async def send(self, request: MirroredRequest) -> Answer:
        """Return the answer to a request."""
        cookie_headers = [value for name, value in request.fields if name.lower() == b"cookie"]
        is_logged_in = any(map(self._sessions.has_session, cookie_headers))
        began_at = time.monotonic()
        response = await self.client.send(request.service, request.port, self._encode(request), RESPONSE_TIMEOUT_S)
        if request.method != b"GET":
            self._sessions.learn(request.set_cookies, map(str.encode, response.headers.get("set-cookie", ())))
        took_s = (response.started_at or time.monotonic()) - began_at
        return Answer(response.status, took_s, _read_body(response), response.get("location"), is_logged_in)

    def _encode(self, request: MirroredRequest) -> bytes:
        lines = [b"%b %b HTTP/1.1" % (request.method, request.target), b"Host: " + request.authority]
        for name, value in request.fields:
            if name.lower() == b"cookie":
                lines.append(b"%b: %b" % (name, self._sessions.translate(value)))
            elif name.lower() not in DROPPED_HEADERS:
                lines.append(b"%b: %b" % (name, value))
        if request.body or request.method != b"GET":
            lines.append(b"Content-Length: %d" % len(request.body))
        proxy_header = b""
        if request.port in self._specs[request.service].template.proxy_protocol:
            proxy_header = encode_proxy_header(Address(CLIENT_ADDRESS, 0), Address("0.0.0.0", request.port))
        return proxy_header + b"\r\n".join([*lines, b"", request.body])


class Mirroring:
    """The mirror of one trial."""

    def __init__(
        self,
        agent: AgentContext,
        network: PeerNetwork,
        stack: StackName,
        specs: Mapping[str, ServiceSpec],
        clones: tuple[StackName, StackName],
        comparison: MirrorComparison,
    ) -> None:
        """Prepare a mirror to `clones`: the one with the current release, and the one with the new release."""
        self._agent = agent
        self._network = network
        self._stack = stack
        self._specs = specs
        clients = (CloneClient(agent.take_snapshot, network, clone) for clone in clones)
        self._current, self._new = (_Recipient(client, specs) for client in clients)
        self._comparison = comparison
        self._long_polls: dict[str, float] = {}
        """By label: the monotonic time until which a read is left out."""
        self.is_idle = asyncio.Lock()
        """Hold this to keep requests from changing the clones' data."""
        self.has_diverged = False
        """Whether a write may have had an effect only under the new release, so that the data cannot be compared."""

    async def run(self) -> None:
        """Mirror requests until cancelled. Raises `SwarmletError` if a clone cannot be reached."""
        while True:
            requests = await self._collect()
            async with self.is_idle:
                await self._send_collection(requests)
            await asyncio.sleep(PAUSE_S + PAUSE_PER_NODE_S * len(self._agent.consensus.replica.state.nodes))

    async def _collect(self) -> list[MirroredRequest]:
        snapshot = self._agent.take_snapshot()
        stored = snapshot.state.stacks.get(self._stack)

        async def fetch(node: NodeId) -> list[MirroredRequest]:
            observed = snapshot.observed.nodes.get(node)
            if stored and observed and observed.serves_ingress and observed.liveness is Liveness.ALIVE:
                with suppress(CallFailed):
                    return await self._network.call(node, MIRRORED_REQUESTS, SampleQuery(self._stack, stored.created))
            return []

        return merge_mirrored(await run_all(*map(fetch, snapshot.state.nodes)))

    async def _send_collection(self, requests: list[MirroredRequest]) -> None:
        """Send requests in their order. Slow reads take no time from the writes, on which later requests depend."""
        self._long_polls = {label: until for label, until in self._long_polls.items() if until > time.monotonic()}
        read_s = write_s = 0.0
        for request in requests:
            if request.service not in self._specs or request.label in self._long_polls:
                continue
            began_at = time.monotonic()
            if request.method == b"GET" and read_s < SEND_S_MAX:
                await self._send(request)
                read_s += time.monotonic() - began_at
            elif request.method != b"GET" and write_s < SEND_S_MAX:
                await self._send(request)
                write_s += time.monotonic() - began_at

    async def _send(self, request: MirroredRequest) -> None:
        if not (self._current.client.has_service(request.service) and self._new.client.has_service(request.service)):
            return
        # The new release gets only what the current one accepts. Any change of its data then has a counterpart there.
        current = await self._current.send(request)
        if request.method == b"GET" and current.took_s >= RESPONSE_S_MAX:
            self._long_polls[request.label] = time.monotonic() + LONG_POLL_PAUSE_S
            return
        if not current.is_success:
            if request.method != b"GET":
                self._comparison.note_untried_write(request.label)
            return
        new = await self._new.send(request)
        harm = self._comparison.compare(request.label, current, new)
        if request.method != b"GET":
            # Only one clone may have known the session, and the other has sent its client to the login page.
            is_turned_away = bool(current.location) and current.location.split("/")[:2] != new.location.split("/")[:2]
            self.has_diverged |= is_turned_away and new.is_success
            if new.status == current.status and not new.asks_for_login:
                self._comparison.note_write(request.body)
        elif harm is not None:
            # A read can be repeated, which tells a cold cache from a fault.
            current = await self._current.send(request)
            new = await self._new.send(request)
            self._comparison.compare(request.label, current, new)


def _read_body(response: TaskResponse) -> bytes | None:
    return bytes(response.body) if response.is_complete else None
