"""Change detection between reconcile passes, so that the cost of a pass is proportional to what changed.

- Objects and records are immutable and only ever replaced, so changes are detected by object identity. Writers need not
  report changes, and none is missed.
- Committed state is compared only when its revision has advanced, and a node's record only when it was replaced.
- Each consumer has its own `ChangeTracker`.
"""

from collections.abc import Iterator, Mapping
from typing import Any, TypeVar

from msgspec import Struct, field

from swarmlet.model.backups import BACKUP_REPOSITORIES, RESTORE_TESTS, VOLUME_BACKUPS
from swarmlet.model.certificates import ACCOUNTS, CERTIFICATES, ORDERS
from swarmlet.model.clones import CLONES
from swarmlet.model.deployments import SPECS
from swarmlet.model.ids import NodeId, ServiceId
from swarmlet.model.kinds import KINDS
from swarmlet.model.objects import NODES, PORTS, SERVICES, STACKS
from swarmlet.model.observed import ObservedNode, ObservedState
from swarmlet.model.secrets import DATA_KEYS, RECIPIENTS, SECRET_VALUES, SECRETS
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Versioned

Key = TypeVar("Key")
Value = TypeVar("Value")
Objects = Mapping[str, Mapping[Any, Versioned[Any]]]
"""Keyed by prefix, then by name."""

IGNORED_PREFIXES = (
    *(STACKS, PORTS, DATA_KEYS, RECIPIENTS, SECRETS, SECRET_VALUES, CERTIFICATES, ORDERS, ACCOUNTS),
    *(BACKUP_REPOSITORIES, VOLUME_BACKUPS, RESTORE_TESTS, SPECS, CLONES),
)
"""The kinds of objects that no reconcile pass depends on. A change of a stack or a port also changes its services."""


class StateChanges(Struct, frozen=True):
    """The services and nodes that changed since the previous reconcile pass."""

    services: frozenset[ServiceId]
    """Services that were added, removed or changed, including their owned objects and task statuses."""
    nodes: frozenset[NodeId]
    """Nodes whose stored record, liveness, address, capacity or the like changed. Tasks and images do not count."""
    updated_nodes: frozenset[NodeId]
    """Nodes whose gossiped records changed in any way, even if only in a task's status."""
    cluster: bool
    """Whether committed state changed that belongs to no service or node."""


class ChangeTracker(Struct):
    """A tracker that compares cluster state with what it saw last."""

    _state: ClusterState | None = None
    _revision: int = 0
    _committed: Objects = field(default_factory=dict)
    _unreadable: Mapping[str, object] = field(default_factory=dict)
    _observed: Mapping[NodeId, ObservedNode] = field(default_factory=dict)

    def pop_changes(self, state: ClusterState, observed: ObservedState) -> StateChanges:
        """Return the changes since the last call. The first call reports everything."""
        services = set[ServiceId]()
        nodes = set[NodeId]()
        has_other_changes = False
        # Compare the committed objects only if the store has changed.
        if state is not self._state or state.revision != self._revision:
            has_other_changes = self._compare_committed(state, services, nodes)

        # Compare the gossiped records. A changed task status or canary count marks its service as changed.
        updated_nodes = frozenset(diff_keys(self._observed, observed.nodes))
        for id_ in updated_nodes:
            previous = self._observed.get(id_)
            current = observed.nodes.get(id_)
            if (
                previous is None
                or current is None
                or _select_reconcile_inputs(previous) != _select_reconcile_inputs(current)
            ):
                nodes.add(id_)
            statuses = _changed_values(previous.tasks if previous else {}, current.tasks if current else {})
            services |= {status.service for status in statuses}
            services |= diff_keys(previous.canaries if previous else {}, current.canaries if current else {})
        self._observed = observed.nodes
        return StateChanges(frozenset(services), frozenset(nodes), updated_nodes, has_other_changes)

    def _compare_committed(self, state: ClusterState, services: set[ServiceId], nodes: set[NodeId]) -> bool:
        """Add changed services and nodes to the sets, and return whether any other object changed."""
        previous_tables = self._committed
        previous_unreadable = self._unreadable
        self._state = state
        self._revision = state.revision
        self._committed = {prefix: dict(table.objects) for prefix, table in state.tables.items()}
        self._unreadable = dict(state.unreadable)

        has_other_changes = previous_unreadable != self._unreadable
        for prefix, objects in self._committed.items():
            if prefix in IGNORED_PREFIXES:
                continue
            changed_names = diff_keys(previous_tables.get(prefix, {}), objects)
            if prefix == SERVICES:
                services |= changed_names
            elif prefix == NODES:
                nodes |= changed_names
            elif changed_names and (service_field := _SERVICE_FIELD_BY_PREFIX.get(prefix)) is not None:
                changed_objects = _changed_values(previous_tables.get(prefix, {}), objects)
                services |= {getattr(entry.value, service_field) for entry in changed_objects}
            else:
                has_other_changes |= bool(changed_names)
        return has_other_changes


def _map_service_fields() -> dict[str, str]:
    """Return the field that names the owning service, for the prefix of each kind that a service owns."""
    fields = {}
    for kind in KINDS.values():
        for owner in kind.owners:
            if owner.prefix == SERVICES:
                fields[kind.prefix] = owner.field
    return fields


_SERVICE_FIELD_BY_PREFIX = _map_service_fields()
"""For each kind owned by a service, the field that holds the service ID."""


def diff_keys(before: Mapping[Key, object], after: Mapping[Key, object]) -> set[Key]:
    """Return the keys that were added, removed or replaced, comparing values by identity."""
    keys = {key for key, value in after.items() if before.get(key) is not value}  # added or replaced
    added_count = sum(key not in before for key in keys)
    # Look for removed keys only if the sizes show that there are some, which saves a second pass over all keys.
    if len(before) + added_count > len(after):
        keys |= before.keys() - after.keys()
    return keys


def _changed_values(before: Mapping[Key, Value], after: Mapping[Key, Value]) -> Iterator[Value]:
    """Yield added and removed values, and both versions of replaced values."""
    for key in diff_keys(before, after):
        if key in before:
            yield before[key]
        if key in after:
            yield after[key]


def _select_reconcile_inputs(node: ObservedNode) -> tuple[object, ...]:
    """Return the fields of a node that affect reconciliation, except its tasks and images."""
    facts = node.facts.model_copy(update={"images": ()}) if node.facts else None
    impairments = node.node_problems.disk_failed, node.node_problems.damaged_images, node.connectivity.lacks_log
    return node.name, node.address, node.liveness, node.ports, node.level, facts, impairments, node.host_paths
