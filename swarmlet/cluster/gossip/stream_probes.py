"""TCP fallback probes for peers that don't respond over UDP: an RPC to the agent and a connection to its host.

Only the agent's response proves liveness, since the kernel accepts connections for a stalled process. Each result is
reported immediately, as it counts only until the probe ends. If this node lacks the file descriptors to probe, the
peer's host is assumed to accept connections.
"""

import asyncio
from collections.abc import Callable

import structlog

from swarmlet._util.task_scope import TaskScope
from swarmlet.cluster.gossip.core.events import SendTcpProbe, TcpProbeFinished, TcpProbeOutcome
from swarmlet.cluster.transport import (
    EMPTY,
    PeerNetwork,
    PeerTimeout,
    PeerUnavailable,
    RemoteError,
    Rpc,
    TrustLevel,
    is_resource_exhaustion,
)
from swarmlet.cluster.transport.sockets import accepts_connections
from swarmlet.model.ids import NodeId

PROBE = Rpc("gossip.probe", EMPTY, EMPTY, TrustLevel.CERTIFIED, timeout_s=4.0)
PROBES_MAX = 64
"""Maximum number of concurrent probes. Excess probes count as unanswered."""

log = structlog.get_logger()


class TcpProbeRunner:
    """Executor of the gossip core's TCP fallback probes."""

    def __init__(self, network: PeerNetwork, report_outcome: Callable[[TcpProbeFinished], object]) -> None:
        self._network = network
        self._report_outcome = report_outcome
        self.tasks = TaskScope("gossip probes")
        network.serve(PROBE, self._on_probe)

    def begin(self, probe: SendTcpProbe) -> None:
        """Start a probe in the background. Its outcome is passed to the callback."""
        if len(self.tasks) >= PROBES_MAX:
            self._report_outcome(TcpProbeFinished(probe.probe, TcpProbeOutcome.SILENT))
        else:
            self.tasks.spawn(self._probe_agent_and_host(probe) if probe.ping_agent else self._probe_host(probe))

    async def _probe_agent_and_host(self, probe: SendTcpProbe) -> None:
        """Ping the peer's agent and connect to its host concurrently, and report each result as soon as it is known."""
        host_probe = asyncio.create_task(self._probe_host(probe))
        try:
            outcome = await self._ping_agent(probe)
            self._report_outcome(TcpProbeFinished(probe.probe, outcome))
            # If the agent is silent, the connection attempt still tells a stalled agent from a failed host.
            if outcome is TcpProbeOutcome.SILENT:
                await host_probe
        finally:
            host_probe.cancel()
            await asyncio.gather(host_probe, return_exceptions=True)

    async def _ping_agent(self, probe: SendTcpProbe) -> TcpProbeOutcome:
        """Call the peer's agent over the peer connection, and classify the result."""
        try:
            await self._network.call(probe.node_id, PROBE, None, probe.timeout_s)
        except PeerUnavailable as error:
            if is_resource_exhaustion(error):
                # This node is out of sockets or memory, which must not count as a failure of the peer's host.
                return TcpProbeOutcome.ACCEPTED
            refused = isinstance(error.__cause__, ConnectionRefusedError)
            return TcpProbeOutcome.REFUSED if refused else TcpProbeOutcome.SILENT
        except PeerTimeout:
            return TcpProbeOutcome.SILENT
        except RemoteError as error:
            # An error response also proves that the agent is alive.
            log.debug("gossip_probe_refused", node=probe.node_id, error=str(error))
        # TCP is tried only after a UDP ping went unanswered.
        log.warning("node_reachable_by_tcp_only", node=probe.node_id, address=str(probe.address))
        return TcpProbeOutcome.ANSWERED

    async def _probe_host(self, probe: SendTcpProbe) -> None:
        """Report whether the peer's host accepts or refuses a TCP connection. Report nothing if it is silent."""
        try:
            # A host behind a NAT can't be dialled. If the connection that it has opened to this node is still up, its
            # kernel still responds, which counts as accepting.
            is_accepted = self._network.has_offered_link(probe.node_id) or await accepts_connections(
                probe.address, probe.timeout_s
            )
        except ConnectionRefusedError:
            self._report_outcome(TcpProbeFinished(probe.probe, TcpProbeOutcome.REFUSED))
            return
        except OSError:
            is_accepted = True  # this node lacks the resources to probe, which must not count against the peer
        if is_accepted:
            self._report_outcome(TcpProbeFinished(probe.probe, TcpProbeOutcome.ACCEPTED))

    async def _on_probe(self, _sender: NodeId, _request: None) -> None:
        pass
