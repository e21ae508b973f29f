"""The inputs and results of a reconcile pass: settings, state, transactions to propose and problems to report."""

from collections.abc import Iterator, Mapping
from itertools import islice

from msgspec import Struct, field
from msgspec.structs import replace

from swarmlet.model.exclusive import NO_LEASES, ExclusiveTaskLeases
from swarmlet.model.ids import NodeId, ServiceId
from swarmlet.model.objects import NODES
from swarmlet.model.observed import ObservedState, ServiceProblem, UnplaceableTasks
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction


class ControllerSettings(Struct, frozen=True):
    """Timeouts, retention limits and address ranges of the leader's controllers."""

    agent_grace_s: float = 60.0
    """How long tasks stay on a node whose agent has stopped or crashed before they are replaced."""
    replace_after_s: float = 20.0
    """How long a node may be silent before its tasks are replaced, unless their service says otherwise."""
    unseen_after_s: float = 30.0
    """How long an UP node may stay unseen, once the leader has reached other peers, before it is down.

    This covers nodes that never return after a full cluster restart.
    """
    unknown_after_s: float = 30.0
    """A task that its node has not reported for this long after the stop request is considered gone."""
    dead_kept_max: int = 3
    """Dead tasks kept per slot, for their logs and reasons."""
    dead_kept_s: float = 900.0
    rebalance: bool = False
    """Whether the leader automatically moves tasks to even out the cluster (see `rebalance`)."""
    service_addresses: str = ""
    """The CIDR range of service IPs; empty disables them."""
    task_addresses: str = ""
    """The CIDR range of the nodes' container subnets; empty disables them."""


DEFAULT_SETTINGS = ControllerSettings()
LINES_MAX = 8
"""Messages per service problem, which is gossiped and must stay readable."""
NODES_SHOWN_MAX = 50
"""Nodes whose refusals a service problem lists."""


class ReconcileInput(Struct, frozen=True):
    """All inputs of a reconcile pass. `now`, `listening_since` and `clock_jumped_at` are wall-clock times."""

    state: ClusterState
    observed: ObservedState
    now: float
    gone: frozenset[NodeId] = frozenset()
    """Nodes that a majority of voters reports as failed (`deaths.quorum_failed_nodes`)."""
    hosts_without_agent: frozenset[NodeId] = frozenset()
    """Nodes whose host is up although their agent is down (`deaths.HostReachabilityTracker`)."""
    voters: frozenset[NodeId] = frozenset()
    """The Raft voters, for `node.role` constraints."""
    listening_since: float | None = None
    """Since when this peer could have heard from every node. If None, unseen nodes are never marked down."""
    leases: ExclusiveTaskLeases = NO_LEASES
    """Until when exclusive tasks may still run (`lease_table`)."""
    settings: ControllerSettings = DEFAULT_SETTINGS
    idle_s: Mapping[ServiceId, float] = field(default_factory=dict)
    """Idle time of each scale-to-zero service (`scaling.scale_to_zero.IdleTracker`)."""
    aside: Mapping[ServiceId, str] = field(default_factory=dict)
    """Quarantined services, which the pass leaves unchanged, with their errors."""
    clock_jumped_at: float = 0.0
    """The time after the last clock jump (`cluster_time`). Running deadlines restart from here."""


def quarantine_unreadable(inputs: ReconcileInput) -> ReconcileInput:
    """Quarantine services with objects that a newer version wrote and this leader cannot decode.

    As with a fault (`isolation`), none of their tasks is started, stopped or deleted. Services with a task on an
    undecodable node are quarantined too, because that node is left out and its tasks would count as lost.
    """
    state = inputs.state
    if not state.unreadable:
        return inputs

    reasons: dict[ServiceId, str] = {}
    unreadable_nodes: set[NodeId] = set()
    for key, unreadable in state.unreadable.items():
        if unreadable.service:
            reasons[unreadable.service] = f"a newer version wrote it: {unreadable.problem}"
        if key.startswith(NODES):
            unreadable_nodes.add(NodeId(key.removeprefix(NODES)))
    unreadable_nodes -= state.nodes.keys()

    if unreadable_nodes:
        for stored in state.tasks.values():
            task = stored.value
            if task.node in unreadable_nodes:
                reasons.setdefault(task.service, f"it has tasks on {task.node}, which a newer version wrote")

    # Hide those nodes from gossip too. Otherwise the pass would take them for new nodes and try to create them.
    readable_nodes = {id_: node for id_, node in inputs.observed.nodes.items() if id_ not in unreadable_nodes}
    observed = replace(inputs.observed, nodes=readable_nodes)
    return replace(inputs, aside={**inputs.aside, **reasons}, observed=observed)


class ProblemCollector(Struct):
    """A collector of the reasons why a service has not reached its desired state."""

    lines: list[str] = field(default_factory=list)
    per_node: dict[str, str] = field(default_factory=dict)
    """Why each node, by name, refuses the service's tasks."""
    unplaceable: list[UnplaceableTasks] = field(default_factory=list)
    awaited: set[str] = field(default_factory=set)

    def add_message(self, line: str) -> None:
        """Add a message, unless it is empty, a duplicate or over the limit."""
        if line and line not in self.lines and len(self.lines) < LINES_MAX:
            self.lines.append(line)

    def to_problem(self, service: ServiceId) -> ServiceProblem:
        """Build the service's `ServiceProblem` from the collected messages."""
        shown_refusals = dict(islice(self.per_node.items(), NODES_SHOWN_MAX))
        omitted_count = len(self.per_node) - len(shown_refusals)
        lines = list(self.lines)
        if omitted_count:
            lines.append(f"{omitted_count} more nodes are not shown")
        return ServiceProblem(
            service=service,
            message="; ".join(lines),
            per_node=shown_refusals,
            unplaceable=tuple(self.unplaceable),
            awaited=tuple(sorted(self.awaited)),
        )


class ServiceDecisions(Struct):
    """The transactions and problems that a reconcile pass produced for services and jobs."""

    asked: frozenset[ServiceId]
    """The services that an incremental pass covered, even without changes; empty after a full pass."""
    requesting_capacity: frozenset[ServiceId] = frozenset()
    """The services that requested capacity, whether or not they got it."""
    with_nodes: list[Transaction] = field(default_factory=list)
    """Steps that must commit together with the node updates they depend on."""
    service_transactions: dict[ServiceId, list[Transaction]] = field(default_factory=dict)
    problems: dict[ServiceId, ServiceProblem] = field(default_factory=dict)


BATCH_OPERATIONS_MAX = 100
"""Operations proposed concurrently. Each node applies them in one event loop iteration, about 10 ms."""


class ReconcileResult(Struct, frozen=True):
    """The result of a reconcile pass: transactions to propose and problems to report.

    Propose the node transactions first, then each service's, then the others. A failed node transaction aborts
    everything; any other failure aborts only that service's transactions.
    """

    node_transactions: list[Transaction]
    """Node updates and their consequences. All other transactions depend on these."""
    service_transactions: Mapping[ServiceId, list[Transaction]]
    others: list[Transaction] = field(default_factory=list)
    """Independent transactions: cleanup and new replica counts."""
    problems: Mapping[ServiceId, ServiceProblem] = field(default_factory=dict)
    wake_at: float | None = None
    """The wall-clock time at which a timer requires the next pass, or None."""

    @property
    def transactions(self) -> list[Transaction]:
        """All transactions, in the order in which they must be proposed."""
        ordered = list(self.node_transactions)
        for transactions in self.service_transactions.values():
            ordered += transactions
        return ordered + self.others

    def batches(self) -> Iterator[list[ServiceId]]:
        """Yield groups of services to propose concurrently, so that a node failure costs one Raft round trip."""
        batch: list[ServiceId] = []
        batch_operation_count = 0
        for service, transactions in self.service_transactions.items():
            operation_count = sum(len(transaction.operations) for transaction in transactions)
            if batch and batch_operation_count + operation_count > BATCH_OPERATIONS_MAX:
                yield batch
                batch = []
                batch_operation_count = 0
            batch.append(service)
            batch_operation_count += operation_count
        if batch:
            yield batch
