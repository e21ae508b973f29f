"""The warning about a stack whose services run far from each other."""

import asyncio
from collections import defaultdict
from itertools import permutations

from msgspec.structs import replace

from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.features.volumes.core.forecast import forecast_operations
from swarmlet.model.ids import NodeId, ServiceId, StackName
from swarmlet.model.objects import DesiredTaskState
from swarmlet.model.state import ClusterState
from swarmlet.model.warnings import WarningKind, WarningText
from swarmlet.workloads.controllers.dependencies import init_services
from swarmlet.workloads.controllers.stacks.commands import services_of_stack
from swarmlet.workloads.controllers.stacks.dry_run import simulate_deploy

FORECAST_PASSES_MAX = 20
"""Enough for a new stack or the start of a rollout. The reply to the deploy waits for the forecast."""


async def forecast_distance_warnings(snapshot: ClusterSnapshot, stack: StackName) -> list[WarningText]:
    """Return the warning for a stack that was just deployed, whose new tasks may not be placed yet."""
    has_distant_nodes = any(node.distances_ms for node in snapshot.observed.nodes.values())
    if not has_distant_nodes:
        return []
    state = snapshot.state.copy()  # the live state keeps changing
    forecast = await asyncio.to_thread(
        simulate_deploy,
        state,
        snapshot.observed,
        transaction=None,  # the state already has the deploy
        watched=services_of_stack(state, stack),
        now=snapshot.now,
        voters=snapshot.voters,
        operate_volumes=forecast_operations,
        passes_max=FORECAST_PASSES_MAX,
    )
    return await asyncio.to_thread(distance_warnings, replace(snapshot, state=state), forecast.after, stack)


def distance_warnings(snapshot: ClusterSnapshot, placed: ClusterState, stack: StackName) -> list[WarningText]:
    """Name the task that is farthest from another service of its stack in the state `placed`, if any is distant."""
    # Init services run only once, so their distance from the others does not matter.
    long_running_services = set(services_of_stack(placed, stack)) - init_services(placed)
    nodes_by_service: dict[ServiceId, set[NodeId]] = defaultdict(set)
    for service in long_running_services:
        for stored in placed.tasks_of(service):
            if stored.value.desired is DesiredTaskState.RUN:
                nodes_by_service[service].add(stored.value.node)

    # Any service may call any other, and at best it reaches the nearest task.
    gaps = []
    for caller, callee in permutations(nodes_by_service, 2):
        for node in nodes_by_service[caller]:
            distances_ms = [snapshot.observed.distance_ms(node, target) for target in nodes_by_service[callee]]
            gaps.append((min(distances_ms), caller, node, callee))
    if not gaps:
        return []

    distance_ms, caller, node, callee = max(gaps)
    if distance_ms == 0:  # nodes that are not known to be distant report no distance
        return []
    text = (
        f"{stack} is spread over distant nodes: {caller} on {snapshot.node_name(node)} is {distance_ms} ms from the "
        f"nearest task of {callee}. If they call each other, keep them together with placement constraints"
    )
    return [WarningKind.DISTANT_TASKS.describe(text)]
