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
from swarmlet.network.routing.routes import (
    RouteTable,
    RouteTableBuilder,
    build_local_route,
    list_one_off_ips,
    map_local_task_ips,
)

FAULT_RETRY_S = 5.0
FULL_PASS_EVERY_S = 60.0
SERVICES_PER_BATCH = 20
"""A full pass, which derives all services again, runs in batches that each take a few milliseconds."""
BATCH_EVERY_S = 0.1

log = structlog.get_logger()


class RoutesUpdate(NamedTuple):
    """The result of one routing table update."""

    has_changes: bool
    completes_full_pass: bool
    """Whether the update finished the periodic derivation of all services, changed or not."""


class NodeRoutes:
    """One node's routing table, updated incrementally from the cluster state."""

    def __init__(self, setup: DataPlaneConfig) -> None:
        self.table = RouteTable()
        self.local_tasks_route = build_local_route(ClusterState(), ObservedState(), setup.node)
        """The route that lists every task on this node."""
        self.local_task_ips: tuple[dict[str, ServiceId], bool, str, tuple[str, ...]] = {}, False, "", ()
        """The service of each local task address, whether this mapping is complete, and the tasks' subnet."""
        self._config = setup
        self._builder = RouteTableBuilder(setup.node)
        self._local_inputs: tuple[object, ...] = ()
        """The inputs from which the local tasks' route and addresses were last derived."""
        self._next_full_pass_at = time.monotonic() + FULL_PASS_EVERY_S
        self._full_pass_queue: list[ServiceId] = []
        """The services that the current full pass has not reached yet."""

    @property
    def next_update_s(self) -> float:
        """The time until the next update is due, even if nothing changes."""
        if self._full_pass_queue:
            return BATCH_EVERY_S
        return FAULT_RETRY_S if self.table.faults else FULL_PASS_EVERY_S

    def update(
        self, state: ClusterState, observed: ObservedState, statuses: Mapping[TaskId, TaskStatus], is_serving: bool
    ) -> RoutesUpdate:
        """Recompute the node's routing table.

        `statuses` are those of this node's tasks. `is_serving` says whether the agent has begun to run tasks.
        """
        # As a safety net against missed changes, a periodic full pass derives all services again, a batch per update.
        now = time.monotonic()
        if now >= self._next_full_pass_at:
            self._next_full_pass_at = now + FULL_PASS_EVERY_S
            self._full_pass_queue = list(state.services)
        batch = self._full_pass_queue[:SERVICES_PER_BATCH]
        self._full_pass_queue = self._full_pass_queue[SERVICES_PER_BATCH:]

        # Derive the changed services and the batch, and log each new failure once.
        previous_table, self.table = self.table, self._builder.update(state, observed, batch)
        for fault in set(self.table.faults) - set(previous_table.faults):
            log.error("routes_not_derived", service=fault.service, problem=fault.reason)

        previous_local_route = self.local_tasks_route
        self._update_local_tasks(state, observed, statuses, is_serving)
        # An unchanged table is the same object, so identity avoids most comparisons of content.
        if self.table is not previous_table:
            has_changes = True
        elif self.local_tasks_route is previous_local_route:
            has_changes = False
        else:
            has_changes = self.local_tasks_route != previous_local_route
        return RoutesUpdate(has_changes, completes_full_pass=bool(batch) and not self._full_pass_queue)

    def _update_local_tasks(
        self, state: ClusterState, observed: ObservedState, statuses: Mapping[TaskId, TaskStatus], is_serving: bool
    ) -> None:
        """Derive the route to this node's tasks and the map of their IP addresses, unless the inputs are unchanged."""
        node = self._config.node
        inputs = state.revision, observed.nodes.get(node), statuses, is_serving
        if inputs == self._local_inputs:
            return
        self.local_tasks_route = build_local_route(state, observed, node)
        self._local_inputs = inputs
        has_service_discovery = bool(self._config.virtual)  # `virtual` is the range of service IPs
        if has_service_discovery:
            service_by_ip, is_complete = map_local_task_ips(state, statuses, node)
            subnet = get_node_subnet(state, node, self._config.containers)
            knows_all_tasks = is_complete and is_serving
            self.local_task_ips = service_by_ip, knows_all_tasks, subnet, list_one_off_ips(state, statuses, node)
