"""The cluster's feature level: when the leader raises it, who holds it down, and who is too old for it.

Rules: it is the least level of all members, dead and absent ones included, since they may come back and read what was
written meanwhile; only who is forgotten no longer counts. It never sinks: what it allows may have been written by then.
"""

from collections.abc import Collection

from swarmlet.model.ids import NodeId
from swarmlet.model.observed import Liveness, ObservedState
from swarmlet.model.releases.features import FeatureLevel
from swarmlet.model.releases.versions import FIRST_LEVEL, LEVEL
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, write


def raised(state: ClusterState, observed: ObservedState, members: Collection[NodeId]) -> Transaction | None:
    """The change to the level that all understand by now; None where it is that. `members`: of the consensus."""
    everybody = _known(state, observed) | set(members)
    level = min((level_of(observed, node) for node in everybody), default=FIRST_LEVEL)
    if state.feature_level is not None and min(level, LEVEL) <= state.level:
        return None
    raised = FeatureLevel(level=min(level, LEVEL))
    return write(raised, state.feature_level, f"all nodes understand feature level {level}")


def level_of(observed: ObservedState, node: NodeId) -> int:
    found = observed.nodes.get(node)
    return found.level if found else FIRST_LEVEL


def behind(state: ClusterState, observed: ObservedState) -> list[str]:
    """By name, the nodes that are to be upgraded before all that this release has can be used.

    Not those that live and have not said anything yet: they may have just come.
    """
    names = {id_: node.value.name for id_, node in state.nodes.items()}
    names |= {id_: node.name for id_, node in observed.nodes.items()}
    silent = {id_ for id_, node in observed.nodes.items() if node.liveness is Liveness.ALIVE and node.facts is None}
    return sorted(names[node] for node in _known(state, observed) - silent if level_of(observed, node) < LEVEL)


def problems(state: ClusterState, observed: ObservedState) -> list[str]:
    """For people: who is too old for what the cluster has agreed on; and who is absent and keeps it from agreeing."""
    alive = {node.name: node for node in observed.nodes.values() if node.liveness is Liveness.ALIVE}
    too_old = sorted(name for name, node in alive.items() if node.facts is not None and node.level < state.level)
    told = [
        f"{name} runs an older version than the cluster has agreed on, and can't read all that is written: upgrade it"
        for name in too_old
    ]
    absent = behind(state, observed) if state.level < LEVEL else []
    if absent and alive.keys().isdisjoint(absent):
        told.append(
            f"what is new in this version waits for {', '.join(absent)}, last seen with an older one: upgrade them, or "
            "`swarmlet node forget` those that never return"
        )
    return told


def _known(state: ClusterState, observed: ObservedState) -> set[NodeId]:
    alive = (id_ for id_, node in observed.nodes.items() if node.liveness is Liveness.ALIVE)
    return {*state.nodes, *filter(state.role_of, alive)}
