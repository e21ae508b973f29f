"""This node's part in scale to zero: it reports service activity to the leader and wakes sleeping services."""

import asyncio
from collections.abc import Callable

import structlog
from msgspec import Struct

from swarmlet._util.task_scope import TaskScope
from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.cluster.transport import EMPTY, Rpc, TrustLevel
from swarmlet.errors import SwarmletError
from swarmlet.model.ids import NodeId, ServiceId
from swarmlet.model.observed import ServiceUseCounts
from swarmlet.workloads.controllers.scaling.scale_to_zero import build_scale_from_zero

# Activity is reported at this interval, and at least `REPORTS_PER_IDLE_TIMEOUT` times per idle timeout.
REPORT_INTERVAL_S = 10.0
REPORTS_PER_IDLE_TIMEOUT = 4

log = structlog.get_logger()


class _WakeRequest(Struct, frozen=True):
    service: ServiceId


# Any member may call it, since any client could wake the service just by connecting to it.
WAKE_RPC = Rpc("service.wake", _WakeRequest, EMPTY, TrustLevel.MEMBER, timeout_s=5.0)


class ServiceWaker:
    """Reporter of this node's traffic to scale-to-zero services, which also wakes them on demand."""

    def __init__(self, consensus: Consensus, publish: Callable[[ServiceUseCounts], None]) -> None:
        self._consensus = consensus
        self._publish = publish
        self._use_counts: dict[ServiceId, int] = {}
        """For each service, a counter that rises while it is in use. The leader sees it through gossip."""
        self._publish_timer: asyncio.TimerHandle | None = None
        self._published_at = 0.0
        self._services_being_woken: set[ServiceId] = set()
        self._scope = TaskScope("sleeping services")

    async def close(self) -> None:
        """Cancel the pending activity report and wake requests."""
        if self._publish_timer is not None:
            self._publish_timer.cancel()
        await self._scope.close()

    def record_use(self, service: ServiceId) -> None:
        """Record that a client on this node used the service, and wake it if it sleeps. Called once a second."""
        state = self._consensus.replica.state
        if service not in state.services:
            return
        self._use_counts[service] = self._use_counts.get(service, 0) + 1

        # All services share one report, so the service with the shortest idle timeout sets its time.
        loop = asyncio.get_running_loop()
        report_interval_s = min(REPORT_INTERVAL_S, state.services[service].value.spec.idle_s / REPORTS_PER_IDLE_TIMEOUT)
        publish_at = max(loop.time(), self._published_at + report_interval_s)
        # Schedule a report, unless one is already pending that comes soon enough for this service.
        if self._publish_timer is None or publish_at < self._publish_timer.when():
            if self._publish_timer is not None:
                self._publish_timer.cancel()
            self._publish_timer = loop.call_at(publish_at, self._publish_counts)

        # A service that is scaled to zero gets one wake request at a time.
        if service in state.asleep and service not in self._services_being_woken:
            self._services_being_woken.add(service)
            self._scope.spawn(self._wake(service)).add_done_callback(
                lambda _: self._services_being_woken.discard(service)
            )

    async def handle_wake_request(self, _sender: NodeId, request: _WakeRequest) -> None:
        """Scale a sleeping service up from zero, on behalf of a node that cannot write the cluster state itself."""
        transaction = build_scale_from_zero(self._consensus.replica.state, request.service)
        if transaction is not None:
            await self._consensus.submit(transaction)

    def _publish_counts(self) -> None:
        """Gossip the use counters of the services that still exist."""
        services = self._consensus.replica.state.services
        self._use_counts = {id_: count for id_, count in self._use_counts.items() if id_ in services}
        self._publish_timer = None
        self._published_at = asyncio.get_running_loop().time()
        self._publish(ServiceUseCounts(counts=dict(self._use_counts)))

    async def _wake(self, service: ServiceId) -> None:
        """Ask the leader to wake a service. After a failure, the waiting client triggers a retry within a second."""
        consensus = self._consensus
        request = _WakeRequest(service)
        try:
            if consensus.may_lead(consensus.node_id):  # a voter can submit the change itself
                await self.handle_wake_request(consensus.node_id, request)
            else:
                await consensus.leader_calls.call(WAKE_RPC, request)
        except SwarmletError as error:
            log.warning("service_not_woken", service=service, problem=str(error))
