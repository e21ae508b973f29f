"""The cost of a snapshot of volumes, which their nodes measure on request. Gossiped sizes may be minutes old."""

import time
from collections import defaultdict
from collections.abc import Sequence

from swarmlet._util.channel import run_all
from swarmlet.api.agent_context import AgentContext
from swarmlet.errors import SwarmletError
from swarmlet.features.volumes.calls import VolumeCalls
from swarmlet.features.volumes.core.health import find_used_bytes
from swarmlet.model.ids import NodeId
from swarmlet.model.snapshot_estimates import SnapshotEstimate
from swarmlet.model.volumes import MANAGED_CLASSES, Volume, VolumeClass
from swarmlet.workloads.controllers.volumes.data_nodes import is_available


async def estimate_snapshot(agent: AgentContext, volumes: Sequence[Volume]) -> list[SnapshotEstimate]:
    """Measure a snapshot of provisioned, managed volumes, and return an estimate for each of their nodes.

    Only voters may call this. A node that fails or misses the call's deadline gets an estimate with an `error`.
    """
    calls = agent.get(VolumeCalls)
    volumes_by_node = defaultdict[NodeId, list[Volume]](list)
    for volume in volumes:
        volumes_by_node[volume.node].append(volume)
    return await run_all(*(_ask_node(calls, node, volumes_by_node[node]) for node in sorted(volumes_by_node)))


async def time_last_pass(agent: AgentContext, volumes: Sequence[Volume]) -> float | None:
    """Return about how many seconds the last pass of a snapshot takes, or None if a node could not measure that.

    That pass visits every file of the plain volumes, as an estimate does.
    """
    plain_volumes = [volume for volume in volumes if volume.volume_class is VolumeClass.LOCAL]
    began_at = time.monotonic()
    estimates = await estimate_snapshot(agent, plain_volumes)
    if any(estimate.error for estimate in estimates):
        return None
    return time.monotonic() - began_at if estimates else 0.0


async def measure_size(agent: AgentContext, volume: Volume) -> int | None:
    """Return the size of a volume's data in bytes, or else its gossiped size if its node cannot measure it now."""
    inputs = agent.take_snapshot().reconcile_input
    if volume.volume_class in MANAGED_CLASSES and volume.is_provisioned and is_available(inputs, volume.node):
        (estimate,) = await estimate_snapshot(agent, [volume])
        if estimate.size_bytes is not None:
            return estimate.size_bytes
    return find_used_bytes(inputs, volume)


async def _ask_node(calls: VolumeCalls, node: NodeId, volumes: Sequence[Volume]) -> SnapshotEstimate:
    names = tuple(volume.name for volume in volumes)
    try:
        cost = await calls.estimate_snapshot(node, [volume.ref for volume in volumes])
    except SwarmletError as error:
        return SnapshotEstimate(node, names, error=str(error))
    return SnapshotEstimate(
        node,
        names,
        size_bytes=cost.size_bytes,
        copy_bytes=cost.copy_bytes,
        room_bytes=cost.room_bytes,
        has_room=cost.has_room,
        duration_s=cost.duration_s,
    )
