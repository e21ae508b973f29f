"""What a pass is made from, and what it results in: changes to propose, and what people should know."""

from collections.abc import Iterator, Mapping

from msgspec import Struct, field
from msgspec.structs import replace

from swarmlet.model.exclusive import NO_LEASES, Leases
from swarmlet.model.ids import NodeId, ServiceId
from swarmlet.model.objects import NODES
from swarmlet.model.observed import ObservedState, ServiceProblem, UnplaceableTasks
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction


class ControllerSettings(Struct, frozen=True):
    agent_grace_s: float = 60.0
    """How long the tasks of a node whose agent alone is gone, stopped or crashed, wait for its return before they are
    replaced."""
    unseen_after_s: float = 30.0
    """A node that is up on record, but that the leader's failure detector has not heard of at all for so long since
    it reached others, is down (it never came back after the whole cluster was restarted)."""
    unknown_after_s: float = 30.0
    """A stopped task of which its node says nothing for so long after it was told to stop is gone there."""
    dead_kept_max: int = 3
    """Dead tasks kept per slot, for their logs and reasons."""
    dead_kept_s: float = 900.0
    rebalance: bool = False
    """Whether the leader moves tasks by itself to make the cluster even again (see `rebalance`)."""
    virtual_addresses: str = ""
    """The range that services get their own ones from (`addresses`); empty: they have none."""
    task_addresses: str = ""
    """The one that nodes get subnets from, for their containers; empty: they have none."""


DEFAULT_SETTINGS = ControllerSettings()
LINES_MAX, NODES_SHOWN_MAX = 8, 50
"""Of one service's problem: it is gossiped, and people read no more."""


class Situation(Struct, frozen=True):
    """All that a pass decides from. `now`, `listening_since` and `leapt_at` are wall time."""

    state: ClusterState
    observed: ObservedState
    now: float
    gone: frozenset[NodeId] = frozenset()
    """Whom a majority of the voters holds for gone (`deaths.agreed_gone`)."""
    hosts_there: frozenset[NodeId] = frozenset()
    """Whose host is there all the same (`deaths.HostPresence`)."""
    voters: frozenset[NodeId] = frozenset()
    """What `node.role` tells apart."""
    listening_since: float | None = None
    """From when on this peer would have heard of every node. Without it silence about a node never makes it down."""
    leases: Leases = NO_LEASES
    """Until when exclusive tasks may still run (`lease_book`)."""
    settings: ControllerSettings = DEFAULT_SETTINGS
    unused_s: Mapping[ServiceId, float] = field(default_factory=dict)
    """For how long nobody has used each service that may sleep (`scaling.sleep.Uses`)."""
    aside: Mapping[ServiceId, str] = field(default_factory=dict)
    """Services that are left as they are, and what went wrong with them."""
    leapt_at: float = 0.0
    """Where the time last leapt to (`cluster_time`): deadlines that were running count from here."""


def legible(situation: Situation) -> Situation:
    """Keeps the leader's hands off what it can't read whole, because a newer agent has written it.

    A service of which anything can't be read is set aside, as one whose fault ends a pass (`isolation`): nothing of it
    is started, stopped, replaced or cleared away, and all others are looked after as ever. So is one with a task on a
    node of which nothing at all can be read: such a node is left out, and its tasks would count as lost.
    """
    state, observed = situation.state, situation.observed
    if not state.unreadable:
        return situation
    unreadable = state.unreadable.values()
    aside = {each.service: f"a newer version wrote it: {each.problem}" for each in unreadable if each.service}
    hidden = {NodeId(key.removeprefix(NODES)) for key in state.unreadable if key.startswith(NODES)} - state.nodes.keys()
    for task in state.tasks.values() if hidden else ():
        if task.value.node in hidden:
            aside.setdefault(task.value.service, f"it has tasks on {task.value.node}, which a newer version wrote")
    nodes = {id_: node for id_, node in observed.nodes.items() if id_ not in hidden}
    return replace(situation, aside={**situation.aside, **aside}, observed=replace(observed, nodes=nodes))


class Report(Struct):
    """Why a service is not as declared, as a pass finds it out."""

    lines: list[str] = field(default_factory=list)
    per_node: dict[str, str] = field(default_factory=dict)
    unplaceable: list[UnplaceableTasks] = field(default_factory=list)

    def say(self, line: str) -> None:
        if line and line not in self.lines and len(self.lines) < LINES_MAX:
            self.lines.append(line)

    def problem(self, service: ServiceId) -> ServiceProblem:
        shown = dict(list(self.per_node.items())[:NODES_SHOWN_MAX])
        left = len(self.per_node) - len(shown)
        lines = [*self.lines, f"{left} more nodes are not shown"] if left else self.lines
        return ServiceProblem(
            service=service, message="; ".join(lines), per_node=shown, unplaceable=tuple(self.unplaceable)
        )


class Decisions(Struct):
    """About the services and jobs that were asked about."""

    asked: frozenset[ServiceId]
    """Which these are, with those that have nothing to decide about; empty after a whole pass."""
    wanting: frozenset[ServiceId] = frozenset()
    """Those that asked for room, whether they got it or not."""
    with_nodes: list[Transaction] = field(default_factory=list)
    """To be one commit with changes of nodes that they rest on."""
    of_services: dict[ServiceId, list[Transaction]] = field(default_factory=dict)
    problems: dict[ServiceId, ServiceProblem] = field(default_factory=dict)


BATCH_OPERATIONS_MAX = 100
"""Of transactions that are proposed at once: every node applies them in one turn of its event loop, some 10 ms."""


class Outcome(Struct, frozen=True):
    """Transactions are to be proposed in their order: the nodes' first, then each service's, then the others.

    When one of the nodes' fails nothing else is proposed. One that fails otherwise ends its own service's turn.
    """

    of_nodes: list[Transaction]
    """Changes of nodes, with what follows from them: all others rest on these."""
    of_services: Mapping[ServiceId, list[Transaction]]
    others: list[Transaction] = field(default_factory=list)
    """What is tidied up, and new numbers of replicas: each right by itself."""
    problems: Mapping[ServiceId, ServiceProblem] = field(default_factory=dict)
    wake_at: float | None = None
    """The wall time at which the passing of time alone may change the outcome; None if never."""

    @property
    def transactions(self) -> list[Transaction]:
        return [*self.of_nodes, *(each for turn in self.of_services.values() for each in turn), *self.others]

    def batches(self) -> Iterator[list[ServiceId]]:
        """Services whose turns go side by side: a lost node's tasks then take one round of the log, not one each."""
        batch, operations = list[ServiceId](), 0
        for service, turn in self.of_services.items():
            count = sum(len(transaction.operations) for transaction in turn)
            if batch and operations + count > BATCH_OPERATIONS_MAX:
                yield batch
                batch, operations = [], 0
            batch.append(service)
            operations += count
        if batch:
            yield batch
