"""How much of a node the clones of stacks, whatever their purpose, may use, and what users are told at a limit.

Copies get a share of what production does not use. Their disk limits add up to less than the space above the level at
which snapshots are dropped, so only production's own growth can reach that level. The copies are then deleted first.
"""

from collections.abc import Collection, Sequence
from hashlib import sha256
from typing import NamedTuple

from swarmlet.model.ids import NodeId, StackName, VolumeId, stack_of
from swarmlet.model.observed import ExceededLimit, LimitKind
from swarmlet.model.quantities import format_size
from swarmlet.model.state import ClusterState
from swarmlet.model.volume_claims import users_of
from swarmlet.model.volumes import SHORT_OF_SPACE_RESERVES, compute_reserve_bytes
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.volumes.data_nodes import node_name

SPARE_SHARE = 0.75
"""The share of the spare disk space and memory that all copies get together."""
NODE_MEMORY_SHARE = 0.5
FULL_SHARE = 0.1
FULL_BYTES_MAX = 256 << 20
"""With less than that share of its limit left, and less than this, a copy has reached the limit.

The kernel does not count refused writes, and a database frees the space at once, so the last byte is rarely seen.
"""
OWN_LIMIT_SHARE = 0.95


class QuotaUsage(NamedTuple):
    """The state of one disk limit."""

    used_bytes: int
    allocated_bytes: int
    """What the node's disk has lost so far. Cached writes and preallocated files are not part of it yet."""
    limit_bytes: int
    lacks_inodes: bool = False

    @property
    def is_full(self) -> bool:
        """Whether writes are refused, or are about to be."""
        margin_bytes = min(FULL_SHARE * self.limit_bytes, FULL_BYTES_MAX)
        return self.lacks_inodes or self.limit_bytes - self.used_bytes <= margin_bytes


def identify_copy(state: ClusterState, stack: str) -> str:
    """Return an id that tells a copy from earlier ones of its name, or an empty string for a production stack."""
    if not state.is_copy(stack):
        return ""
    stored = state.clones.get(stack)
    # A temporary clone has a unique name, and an older leader's test restore has no record.
    created_at = stored.value.created_at if stored else 0
    return sha256(f"{stack} {created_at}".encode()).hexdigest()[:16]


def list_copies_on(state: ClusterState, node: NodeId) -> dict[str, StackName]:
    """Return the copies that have a task or a volume on a node, by id."""
    stacks = {stack_of(task.service) for task in state.tasks_on(node)}
    for stored in state.volumes.values():
        operation = state.operation_of(stored.value)
        if stored.value.node == node or (operation and operation.target == node):
            stacks.add(stored.value.stack)
    return {identify_copy(state, stack): stack for stack in stacks if state.is_copy(stack)}


def may_evict(state: ClusterState, stack: StackName, stored_volumes: Collection[VolumeId]) -> bool:
    """Return whether a copy's data is its own alone. `stored_volumes` are the volumes in its file system."""
    if state.unreadable:  # a service that this release cannot decode may mount its volumes
        return False
    volumes = state.volumes_of_stack(stack)
    for volume in volumes:
        users = users_of(state, volume)
        services = {service.id for service in users.services} | {task.service for task in users.tasks}
        if any(stack_of(service) != stack for service in services):
            return False
    return {volume.id for volume in volumes}.issuperset(stored_volumes)


def divide_space(usages: Sequence[QuotaUsage], free_bytes: int, capacity_bytes: int) -> list[int]:
    """Return a new limit for each quota on a disk. Each keeps what it uses, and gets an equal part of the rest."""
    free_without_copies = free_bytes + sum(usage.allocated_bytes for usage in usages)
    spare_bytes = free_without_copies - SHORT_OF_SPACE_RESERVES * compute_reserve_bytes(capacity_bytes)
    taken_bytes = sum(max(usage.used_bytes, usage.allocated_bytes) for usage in usages)
    unused_bytes = max(0, int(SPARE_SHARE * spare_bytes) - taken_bytes)
    return [usage.used_bytes + unused_bytes // len(usages) for usage in usages]


def compute_memory_limit(node_bytes: int, available_bytes: int, used_bytes: int) -> int:
    """Return the memory for all copies of a node, which use `used_bytes` now."""
    spare_bytes = max(used_bytes, SPARE_SHARE * (available_bytes + used_bytes))
    return int(min(NODE_MEMORY_SHARE * node_bytes, spare_bytes))


def is_own_memory_limit(declared_bytes: int, peak_bytes: int | None, copies_limit_bytes: int) -> bool:
    """Return whether a container was killed at the limit that its service declares, as it would be in production."""
    if not declared_bytes:
        return False
    if peak_bytes is None:
        return declared_bytes <= copies_limit_bytes
    return peak_bytes >= OWN_LIMIT_SHARE * declared_bytes


def find_reported_limits(inputs: ReconcileInput, stack: StackName) -> dict[NodeId, ExceededLimit]:
    """Return the limits that nodes report for a copy, or for the last one of that name if it has been removed."""
    copy = identify_copy(inputs.state, stack)
    limits = {}
    for id_, node in sorted(inputs.observed.nodes.items()):
        limit = node.exceeded_limits.get(stack)
        if limit and copy in ("", limit.copy_id):
            limits[id_] = limit
    return limits


def describe_reported_limit(inputs: ReconcileInput, stack: StackName) -> str:
    """Describe a limit that a node reports for a copy, or return an empty string."""
    for node, limit in find_reported_limits(inputs, stack).items():
        return describe_limit(inputs.state, node, limit)
    return ""


def describe_limit(state: ClusterState, node: NodeId, limit: ExceededLimit) -> str:
    """Return the cause and the remedy, as sentences."""
    name = node_name(state, node)
    size = f" of {format_size(limit.size_bytes)}" if limit.size_bytes else ""
    space_remedy = "Raise volumes.pool_size there" if limit.is_in_pool else "Free some space there"
    match limit.kind:
        case LimitKind.MEMORY:
            return f"The copy reached the memory limit{size} for copies on {name}. Add memory, or remove other clones."
        case LimitKind.DISK:
            return f"The copy reached its disk limit{size} on {name}. {space_remedy}, or remove other clones."
        case LimitKind.EVICTED:
            return f"The copy was deleted, because production needs the space on {name}. {space_remedy}."
