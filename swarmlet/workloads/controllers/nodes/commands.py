"""Operator commands on nodes as transactions: cordon, drain, label, taint and forget.

A node is identified by name or id; if several share a name, the one that is up is chosen. Each transaction writes only
that node, is guarded by its revision, and is empty if nothing changes. Draining also cordons, and uncordoning ends a
drain. The leader maintains the node's status (`nodes.records`) and preserves the fields set here.
"""

from collections.abc import Collection, Iterable, Mapping

from msgspec import Struct

from swarmlet.model.objects import Drain, Node, NodeStatus
from swarmlet.model.service.placement import Taint, TaintEffect
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Delete, Transaction, Versioned, put
from swarmlet.workloads.admission import DesiredChange, admit_change, resolve_node_id


class TaintSelector(Struct, frozen=True):
    """A selector for the taints to remove from a node."""

    key: str
    effect: TaintEffect | None = None
    """None means every effect."""

    def matches(self, taint: Taint) -> bool:
        """Return whether the taint has this key and effect."""
        return taint.key == self.key and self.effect in (None, taint.effect)


def build_node_update(
    state: ClusterState,
    name: str,
    *,
    cordoned: bool | None = None,
    labels: Mapping[str, str | None] | None = None,
    taints: Collection[Taint] = (),
    untaint: Collection[TaintSelector] = (),
    ssh: str | None = None,
) -> Transaction:
    """Return the transaction that updates a node's cordon, labels, taints and SSH destination. Raises `AdmissionError`.

    A label with the value None is removed. A taint replaces the one with the same key and effect.
    """
    stored = find_stored_node(state, name)
    before = stored.value
    after = before
    if cordoned is not None:
        drain = before.drain if cordoned else None  # uncordoning ends a drain
        after = after.model_copy(update={"cordoned": cordoned, "drain": drain})
    if labels:
        merged_labels = {**before.labels, **labels}
        new_labels = {key: value for key, value in sorted(merged_labels.items()) if value is not None}
        after = after.model_copy(update={"labels": new_labels})
    if taints or untaint:
        after = after.model_copy(update={"taints": _merge_taints(before, taints, untaint)})
    if ssh is not None:
        after = after.model_copy(update={"ssh": ssh})
    return _build_node_write(state, stored, after, f"node {before.name}: {_describe_update(before, after)}")


def build_node_drain(state: ClusterState, name: str, now: float, deadline_s: float | None) -> Transaction:
    """Return the transaction that cordons and drains a node. If it is draining already, only the deadline changes."""
    stored = find_stored_node(state, name)
    before = stored.value
    since = before.drain.since if before.drain else now
    reason = f"node {before.name}: drain"
    deadline = None
    if deadline_s is not None:
        reason += f" within {deadline_s:g} s"
        deadline = now + deadline_s
    after = before.model_copy(update={"cordoned": True, "drain": Drain(since=since, deadline=deadline)})
    return _build_node_write(state, stored, after, reason)


def build_node_deletion(state: ClusterState, name: str) -> Transaction:
    """Return the transaction that deletes a failed node without tasks. If it returns, it counts as a new member."""
    node = find_stored_node(state, name).value
    preconditions = admit_change(state, DesiredChange(nodes={node.id: None})).compares
    return Transaction(preconditions, (Delete(node.key),), reason=f"node {node.name}: forgotten")


def find_stored_node(state: ClusterState, name: str) -> Versioned[Node]:
    """Look up a node by name or id. Raises `AdmissionError`."""
    # Each candidate is (name, is up). If several nodes have the name, the one that is up is chosen.
    candidates = {id_: (node.value.name, node.value.status is NodeStatus.UP) for id_, node in state.nodes.items()}
    return state.nodes[resolve_node_id(name, candidates)]


def _build_node_write(state: ClusterState, stored: Versioned[Node], after: Node, reason: str) -> Transaction:
    """Return the transaction that stores the changed node after admission checks; empty if nothing changed."""
    if after == stored.value:
        return Transaction((), (), reason=f"{reason} (unchanged)")
    preconditions = admit_change(state, DesiredChange(nodes={after.id: after})).compares
    return Transaction(preconditions, (put(after.key, after),), reason=reason)


def _merge_taints(node: Node, additions: Iterable[Taint], removals: Collection[TaintSelector]) -> tuple[Taint, ...]:
    """Return the node's taints after the change, sorted. Each pair of key and effect occurs at most once."""
    taints = {}
    for taint in node.taints:
        if not any(selector.matches(taint) for selector in removals):
            taints[taint.key, taint.effect] = taint
    for taint in additions:
        taints[taint.key, taint.effect] = taint
    return tuple(taint for _, taint in sorted(taints.items()))


def _describe_update(before: Node, after: Node) -> str:
    """Describe a node update for the event stream."""
    changes = []
    if before.cordoned != after.cordoned or before.drain != after.drain:
        changes.append("cordoned" if after.cordoned else "uncordoned")
    if before.labels != after.labels:
        changes.append("labels changed")
    if before.taints != after.taints:
        changes.append("taints changed")
    if before.ssh != after.ssh:
        changes.append("SSH destination changed")
    return ", ".join(changes) or "no change"
