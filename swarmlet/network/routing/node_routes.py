"""Keeps one node's routes up to date with the cluster state.

Changed services are derived again at once. As a safety net, all services are derived again every `FULL_PASS_EVERY_S`,
a few per update. A service whose routes cannot be derived keeps its previous routes, is reported, and is retried every
`FAULT_RETRY_S`.
"""

import time
from collections.abc import Mapping
from typing import NamedTuple

import structlog

from swarmlet.dataplane.protocol.messages import (
    DataPlaneConfig,
)
from swarmlet.model.ids import ServiceId, TaskId
from swarmlet.model.observed import ObservedState, TaskStatus
from swarmlet.model.state import ClusterState
from swarmlet.model.subnets import get_node_subnet
from swarmlet.network.routing.routes import RouteTable, RouteTableBuilder, build_local_route, map_local_task_ips

FAULT_RETRY_S = 5.0
FULL_PASS_EVERY_S = 60.0
# A batch of a full pass occupies the event loop for a few milliseconds.
SERVICES_PER_BATCH = 20
BATCH_EVERY_S = 0.1

log = structlog.get_logger()


class RoutesUpdate(NamedTuple):
    """The result of one routing table update."""

    has_changes: bool
    completes_full_pass: bool


class NodeRoutes:
    """One node's routing table, updated incrementally from the cluster state."""

    def __init__(self, setup: DataPlaneConfig) -> None:
        self.table = RouteTable()
        self.local_route = build_local_route(ClusterState(), ObservedState(), setup.node)
        """The route that lists every task on this node."""
        self.clients: tuple[dict[str, ServiceId], bool, str] = {}, False, ""
        """The service of each local task address, whether this mapping is complete, and the tasks' subnet."""
        self._setup = setup
        self._builder = RouteTableBuilder(setup.node)
        self._local_inputs: tuple[object, ...] = ()
        self._full_pass_at = time.monotonic() + FULL_PASS_EVERY_S
        self._remaining: list[ServiceId] = []
        """The services that the current full pass has not reached yet."""

    @property
    def next_update_s(self) -> float:
        """The time until the next update is due, even if nothing changes."""
        if self._remaining:
            return BATCH_EVERY_S
        return FAULT_RETRY_S if self.table.faults else FULL_PASS_EVERY_S

    def update(
        self, state: ClusterState, observed: ObservedState, statuses: Mapping[TaskId, TaskStatus], is_serving: bool
    ) -> RoutesUpdate:
        """Recompute the node's routing table. `statuses` are those of this node's tasks."""
        now = time.monotonic()
        if now >= self._full_pass_at:
            self._full_pass_at = now + FULL_PASS_EVERY_S
            self._remaining = list(state.services)
        batch = self._remaining[:SERVICES_PER_BATCH]
        self._remaining = self._remaining[SERVICES_PER_BATCH:]

        before, self.table = self.table, self._builder.update(state, observed, batch)
        for fault in set(self.table.faults) - set(before.faults):
            log.error("routes_not_derived", service=fault.service, problem=fault.reason)

        local_before = self.local_route
        self._update_local(state, observed, statuses, is_serving)
        has_changes = self.table is not before
        if not has_changes and self.local_route is not local_before:
            has_changes = self.local_route != local_before
        return RoutesUpdate(has_changes, completes_full_pass=bool(batch) and not self._remaining)

    def _update_local(
        self, state: ClusterState, observed: ObservedState, statuses: Mapping[TaskId, TaskStatus], is_serving: bool
    ) -> None:
        node = self._setup.node
        inputs = state.revision, observed.nodes.get(node), statuses, is_serving
        if inputs == self._local_inputs:
            return
        self.local_route = build_local_route(state, observed, node)
        self._local_inputs = inputs
        if self._setup.virtual:
            clients, is_complete = map_local_task_ips(state, statuses, node)
            self.clients = clients, is_complete and is_serving, get_node_subnet(state, node, self._setup.containers)
