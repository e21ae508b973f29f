"""Dirty sets: what changed in the cluster between two passes, so that what is derived from it costs what changed.

Rules:
- Objects and records are never changed, only replaced: another object is a change, the same one is none. So nobody has
  to tell of changes, and none is missed, whatever became of the state in between.
- Agreed state is compared only when its revision has moved, a node's record only when it is another one.
- Each reader has its own `DirtySets`: what one of them has seen says nothing of the others.

Decision record 0099.
"""

from collections.abc import Iterator, Mapping
from typing import Any, TypeVar

from msgspec import Struct, field

from swarmlet.model.certificates import ACCOUNTS, CERTIFICATES, ORDERS
from swarmlet.model.ids import NodeId, ServiceId
from swarmlet.model.kinds import KINDS
from swarmlet.model.objects import NODES, PORTS, SERVICES, STACKS
from swarmlet.model.observed import ObservedNode, ObservedState
from swarmlet.model.secrets import DATA_KEYS, RECIPIENTS, SECRET_VALUES, SECRETS
from swarmlet.model.state import ClusterState, Versioned

Key = TypeVar("Key")
Value = TypeVar("Value")
Objects = Mapping[str, Mapping[Any, Versioned[Any]]]
"""By prefix and name."""

DECIDE_NOTHING = (STACKS, PORTS, DATA_KEYS, RECIPIENTS, SECRETS, SECRET_VALUES, CERTIFICATES, ORDERS, ACCOUNTS)
"""Stacks say what services there are, and ports taken guard others; what follows from either is in the services.
No pass decides anything by certificates."""


class Dirty(Struct, frozen=True):
    services: frozenset[ServiceId]
    """Those that came, went or changed: themselves, what they own, or what nodes say of their tasks."""
    nodes: frozenset[NodeId]
    """Those of which something else has changed than their tasks, images and volumes."""
    heard_of: frozenset[NodeId]
    """Those of which anything has changed."""
    cluster: bool
    """Whether agreed state changed that belongs to neither."""


class DirtySets(Struct):
    _state: ClusterState | None = None
    _revision: int = 0
    _agreed: Objects = field(default_factory=dict)
    _unreadable: Mapping[str, object] = field(default_factory=dict)
    _observed: Mapping[NodeId, ObservedNode] = field(default_factory=dict)

    def take(self, state: ClusterState, observed: ObservedState) -> Dirty:
        """What has changed since the last call; at the first one, everything."""
        services, nodes, cluster = set[ServiceId](), set[NodeId](), False
        if state is not self._state or state.revision != self._revision:
            cluster = self._compare_agreed(state, services, nodes)
        heard_of = frozenset(changed(self._observed, observed.nodes))
        for id_ in heard_of:
            known, now = self._observed.get(id_), observed.nodes.get(id_)
            if known is None or now is None or _decisive(known) != _decisive(now):
                nodes.add(id_)
            said = _others(known.tasks if known else {}, now.tasks if now else {})
            services |= {status.service for status in said}
            services |= changed(known.canaries if known else {}, now.canaries if now else {})
        self._observed = observed.nodes
        return Dirty(frozenset(services), frozenset(nodes), heard_of, cluster)

    def _compare_agreed(self, state: ClusterState, services: set[ServiceId], nodes: set[NodeId]) -> bool:
        """Adds to the sets; whether anything changed that belongs to neither."""
        before, unreadable = self._agreed, self._unreadable
        self._state, self._revision = state, state.revision
        self._agreed = {prefix: dict(table.objects) for prefix, table in state.tables.items()}
        self._unreadable = dict(state.unreadable)
        is_other = unreadable != self._unreadable
        for prefix, objects in self._agreed.items():
            if prefix in DECIDE_NOTHING:
                continue
            others = changed(before.get(prefix, {}), objects)
            if prefix == SERVICES:
                services |= others
            elif prefix == NODES:
                nodes |= others
            elif others and (owner := _SERVICE_OF.get(prefix)) is not None:
                owned = _others(before.get(prefix, {}), objects)
                services |= {getattr(each.value, owner) for each in owned}
            else:
                is_other |= bool(others)
        return is_other


_SERVICE_OF = {kind.prefix: owner.field for kind in KINDS.values() for owner in kind.owners if owner.prefix == SERVICES}
"""For each kind of which a service owns the objects, the field that says which."""


def changed(before: Mapping[Key, object], after: Mapping[Key, object]) -> set[Key]:
    """The keys of what came, went or was replaced."""
    found = {key for key, value in after.items() if before.get(key) is not value}
    came = sum(key not in before for key in found)
    if len(before) + came > len(after):
        found |= before.keys() - after.keys()
    return found


def _others(before: Mapping[Key, Value], after: Mapping[Key, Value]) -> Iterator[Value]:
    """What came and what went; both of what was replaced."""
    return (each[key] for key in changed(before, after) for each in (before, after) if key in each)


def _decisive(node: ObservedNode) -> tuple[object, ...]:
    """Without its tasks and what it has in store. What it tells people, of itself or of services, decides nothing."""
    facts = node.facts.model_copy(update={"images": (), "volumes": ()}) if node.facts else None
    return node.name, node.address, node.liveness, node.ports, node.level, facts, node.own_problems.disk_failed
