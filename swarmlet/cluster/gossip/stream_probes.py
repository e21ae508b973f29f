"""Probes over streams, for the gossip core: a peer that no datagram reached is asked, and its host is probed by TCP.

The answer must be the agent's own: the kernel takes a connection for a process that stands still. What each of the two
finds is told at once, since it counts only before the probe's end. A peer that this node could not even ask, for want
of descriptors, counts as one whose host takes connections.
"""

import asyncio
from collections.abc import Callable

import structlog

from swarmlet._util.task_scope import TaskScope
from swarmlet.cluster.gossip.core.events import ProbeStream, StreamOutcome, StreamProbed
from swarmlet.cluster.transport import PeerNetwork, PeerTimeout, PeerUnavailable, RemoteError, lacks_resources
from swarmlet.cluster.transport.sockets import takes_connections
from swarmlet.model.ids import NodeId

PROBE = "gossip.probe"
PROBES_MAX = 64
"""Under way at once; further ones count as unanswered."""

log = structlog.get_logger()


class StreamProbes:
    def __init__(self, network: PeerNetwork, tell: Callable[[StreamProbed], object]) -> None:
        self._network, self._tell = network, tell
        self.tasks = TaskScope("gossip probes")
        network.on_call(PROBE, self._on_probe)

    def begin(self, probe: ProbeStream) -> None:
        if len(self.tasks) >= PROBES_MAX:
            self._tell(StreamProbed(probe.probe, StreamOutcome.SILENT))
        else:
            self.tasks.spawn(self._probe(probe) if probe.asks_agent else self._probe_host(probe))

    async def _probe(self, probe: ProbeStream) -> None:
        connecting = asyncio.create_task(self._probe_host(probe))
        try:
            outcome = await self._ask(probe)
            self._tell(StreamProbed(probe.probe, outcome))
            if outcome is StreamOutcome.SILENT:
                await connecting
        finally:
            connecting.cancel()
            await asyncio.gather(connecting, return_exceptions=True)

    async def _ask(self, probe: ProbeStream) -> StreamOutcome:
        try:
            await self._network.call(probe.node_id, PROBE, b"", probe.timeout_s)
        except PeerUnavailable as error:
            if lacks_resources(error):
                return StreamOutcome.ACCEPTED
            refused = isinstance(error.__cause__, ConnectionRefusedError)
            return StreamOutcome.REFUSED if refused else StreamOutcome.SILENT
        except PeerTimeout:
            return StreamOutcome.SILENT
        except RemoteError as error:
            # An agent that does not know the question lives as well.
            log.debug("gossip_probe_refused", node=probe.node_id, error=str(error))
        log.warning("node_answers_streams_only", node=probe.node_id, address=str(probe.address))
        return StreamOutcome.ANSWERED

    async def _probe_host(self, probe: ProbeStream) -> None:
        try:
            taken = await takes_connections(probe.address, probe.timeout_s)
        except ConnectionRefusedError:
            self._tell(StreamProbed(probe.probe, StreamOutcome.REFUSED))
            return
        except OSError:
            taken = True
        if taken:
            self._tell(StreamProbed(probe.probe, StreamOutcome.ACCEPTED))

    async def _on_probe(self, _sender: NodeId, _payload: bytes) -> bytes:
        return b""
