"""Send copies of a stack's live requests to the two clones of a trial.

Requests go only to those clones' tasks, and no redirect is followed. Nothing here logs or stores any part of one.
"""

import asyncio
import time
from collections.abc import Mapping
from typing import NamedTuple

from swarmlet.api.agent_context import AgentContext
from swarmlet.cluster.transport import PeerNetwork
from swarmlet.cluster.transport.proxy_protocol import encode_proxy_header
from swarmlet.dataplane.ingress.mirror import MirroredRequest
from swarmlet.dataplane.ingress.samples import RESPONSE_S_MAX
from swarmlet.features.rehearsals.backlog import Arrival, Backlog
from swarmlet.features.rehearsals.core.mirrored import DENIAL_STATUSES, Answer, MirrorComparison, SessionMap
from swarmlet.features.rehearsals.routing import CLIENT_ADDRESS, RESPONSE_TIMEOUT_S
from swarmlet.features.rehearsals.task_http import CloneClient, TaskResponse
from swarmlet.model.ids import Address, StackName
from swarmlet.model.spec import ServiceSpec

REPEAT_DELAY_S = 2.0
SEND_S_MAX = 15.0
"""How long the reads of one batch may take, and how long its writes. The rest is dropped for both clones."""
LONG_POLL_PAUSE_S = 600.0
"""How long a read is left out after the current release has kept it waiting. That may also have been a cold start."""
DROPPED_HEADERS = frozenset({b"accept-encoding", b"if-none-match", b"if-modified-since", b"content-length"})
"""Without these, a response has a body that can be compared."""


class Copy(NamedTuple):
    """A clone, and the Unix time of its data."""

    clone: StackName
    copied_at: float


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
        specs: Mapping[str, ServiceSpec],
        copies: tuple[Copy, Copy],
        comparison: MirrorComparison,
    ) -> None:
        """Prepare a mirror to `copies`: the older one with the current release, and the one with the new release."""
        self._specs = specs
        self._current_at, self._new_at = (copy.copied_at for copy in copies)
        clients = (CloneClient(agent.take_snapshot, network, copy.clone) for copy in copies)
        self._current, self._new = (_Recipient(client, specs) for client in clients)
        self._comparison = comparison
        self._long_polls: dict[str, float] = {}
        """By label: the monotonic time until which a read is left out."""
        self.is_idle = asyncio.Lock()
        """Hold this to keep requests from changing the clones' data."""
        self.has_diverged = False
        """Whether a write may have had an effect only under the new release, so that the data cannot be compared."""

    async def run(self, backlog: Backlog) -> None:
        """Mirror requests until cancelled. Raises `SwarmletError` if a clone cannot be reached."""
        while True:
            arrivals = await backlog.take()
            async with self.is_idle:
                await self.send_batch(arrivals)

    async def send_batch(self, arrivals: list[Arrival]) -> None:
        """Send requests in their order. Slow reads take no time from the writes, on which later requests depend."""
        self._long_polls = {label: until for label, until in self._long_polls.items() if until > time.monotonic()}
        read_s = write_s = 0.0
        for at, request in arrivals:
            is_served = all(clone.client.has_service(request.service) for clone in (self._current, self._new))
            if request.service not in self._specs or not is_served or request.label in self._long_polls:
                continue
            began_at = time.monotonic()
            if request.method == b"GET" and read_s < SEND_S_MAX and at >= self._new_at:
                await self._send_read(request)
                read_s += time.monotonic() - began_at
            elif request.method != b"GET" and write_s < SEND_S_MAX and at >= self._current_at:
                # The later copy already has the writes from between the two.
                await (self._send_write(request) if at >= self._new_at else self._current.send(request))
                write_s += time.monotonic() - began_at

    async def _send_read(self, request: MirroredRequest) -> None:
        current = await self._current.send(request)
        if current.took_s >= RESPONSE_S_MAX:
            self._long_polls[request.label] = time.monotonic() + LONG_POLL_PAUSE_S
            return
        if not current.is_success and current.status not in DENIAL_STATUSES:
            return
        is_file = b"." in request.target.partition(b"?")[0].rpartition(b"/")[2]
        if self._comparison.compare(request.label, current, await self._new.send(request), is_file=is_file):
            # A read can be repeated, which tells a cold cache or a slower worker from a fault.
            await asyncio.sleep(REPEAT_DELAY_S)
            answers = await self._current.send(request), await self._new.send(request)
            self._comparison.compare(request.label, *answers, is_file=is_file, is_repeat=True)

    async def _send_write(self, request: MirroredRequest) -> None:
        # The new release gets only what the current one accepts. Any change of its data then has a counterpart there.
        current = await self._current.send(request)
        if not current.is_success:
            if request.was_accepted:
                self._comparison.note_untried_write(request.label)
            return
        new = await self._new.send(request)
        self._comparison.compare(request.label, current, new)
        # Only one clone may have known the session, and the other has sent its client to the login page.
        is_turned_away = bool(current.location) and current.location.split("/")[:2] != new.location.split("/")[:2]
        self.has_diverged |= is_turned_away and new.is_success
        if new.status == current.status and not new.asks_for_login:
            self._comparison.note_write(request.body)


def _read_body(response: TaskResponse) -> bytes | None:
    return bytes(response.body) if response.is_complete else None
