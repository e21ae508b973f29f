"""People's wishes about nodes as transactions: cordon, drain, labels, taints, and forgetting one that never returns.

Rules: a node is named by its name or its id; of several that share a name, the one that is up is meant. Each
transaction writes that node's object only and is guarded by the revision it was read at; with nothing to change it has
no operations. A drain cordons, and uncordoning ends the drain. Whether a node is up is the leader's word (see
`nodes.records`), which keeps everything that is decided here.
"""

from collections.abc import Collection, Iterable, Mapping

from msgspec import Struct

from swarmlet.model.objects import Drain, Node, NodeStatus
from swarmlet.model.service.placement import Taint, TaintEffect
from swarmlet.model.state import ClusterState, Versioned
from swarmlet.model.transaction import Delete, Transaction, put
from swarmlet.workloads.admission import DesiredChange, admitted, named_node


class UnwantedTaint(Struct, frozen=True):
    key: str
    effect: TaintEffect | None = None
    """None means every effect."""

    def meets(self, taint: Taint) -> bool:
        return taint.key == self.key and self.effect in (None, taint.effect)


def change(
    state: ClusterState,
    name: str,
    *,
    cordoned: bool | None = None,
    labels: Mapping[str, str | None] | None = None,
    taints: Collection[Taint] = (),
    untaint: Collection[UnwantedTaint] = (),
) -> Transaction:
    """A label of value None is removed; a taint replaces the one of the same key and effect. Raises `Refused`."""
    stored = find(state, name)
    before = stored.value
    after = before
    if cordoned is not None:
        after = after.model_copy(update={"cordoned": cordoned, "drain": after.drain if cordoned else None})
    if labels:
        wanted = sorted({**before.labels, **labels}.items())
        after = after.model_copy(update={"labels": {key: value for key, value in wanted if value is not None}})
    if taints or untaint:
        after = after.model_copy(update={"taints": _taints(before, taints, untaint)})
    return _write(state, stored, after, f"node {before.name}: {_what(before, after)}")


def drain(state: ClusterState, name: str, now: float, deadline_s: float | None) -> Transaction:
    """Let everything leave the node. Of a node that drains already, only the deadline changes."""
    stored = find(state, name)
    before = stored.value
    since = before.drain.since if before.drain else now
    wanted = Drain(since=since, deadline=None if deadline_s is None else now + deadline_s)
    after = before.model_copy(update={"cordoned": True, "drain": wanted})
    within = "" if deadline_s is None else f" within {deadline_s:g} s"
    return _write(state, stored, after, f"node {before.name}: drain{within}")


def forget(state: ClusterState, name: str) -> Transaction:
    """Delete the object of a node that is gone and has no tasks. If it does return, it is a new member."""
    node = find(state, name).value
    compares = admitted(state, DesiredChange(nodes={node.id: None})).compares
    return Transaction(compares, (Delete(node.key),), reason=f"node {node.name}: forgotten")


def find(state: ClusterState, name: str) -> Versioned[Node]:
    known = {id_: (node.value.name, node.value.status is NodeStatus.UP) for id_, node in state.nodes.items()}
    return state.nodes[named_node(name, known)]


def _write(state: ClusterState, stored: Versioned[Node], after: Node, reason: str) -> Transaction:
    if after == stored.value:
        return Transaction((), (), reason=f"{reason} (already so)")
    compares = admitted(state, DesiredChange(nodes={after.id: after})).compares
    return Transaction(compares, (put(after.key, after),), reason=reason)


def _taints(before: Node, wanted: Iterable[Taint], unwanted: Collection[UnwantedTaint]) -> tuple[Taint, ...]:
    kept = [taint for taint in before.taints if not any(each.meets(taint) for each in unwanted)]
    taints = {(taint.key, taint.effect): taint for taint in (*kept, *wanted)}
    return tuple(taint for _, taint in sorted(taints.items()))


def _what(before: Node, after: Node) -> str:
    """For people who read the event stream."""
    said = []
    if before.cordoned != after.cordoned or before.drain != after.drain:
        said.append("cordoned" if after.cordoned else "uncordoned")
    if before.labels != after.labels:
        said.append("labels changed")
    if before.taints != after.taints:
        said.append("taints changed")
    return ", ".join(said) or "no change"
