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
    """How long the leader waits for a first sign of life from a node that is stored as UP before it may be DOWN.

    This covers nodes that never return after a full cluster restart. The wait starts once the leader has reached other
    peers.
    """
    unknown_after_s: float = 30.0
    """How long after a stop request a task counts as gone if its node's reports do not mention it."""
    dead_kept_max: int = 3
    """The number of stopped tasks kept per replica, so that users can still read their logs and stop reasons."""
    dead_kept_s: float = 900.0
    """How long stopped tasks and finished one-off commands are kept."""
    rebalance: bool = False
    """Whether the leader automatically moves tasks to even out the cluster (see `rebalance`)."""
    service_addresses: str = ""
    """The CIDR range of service IPs; empty disables them."""
    task_addresses: str = ""
    """The CIDR range of the nodes' container subnets; empty disables them."""


DEFAULT_SETTINGS = ControllerSettings()
LINES_MAX = 8
"""The number of messages in one service's problem report, which is gossiped and must stay readable."""
NODES_SHOWN_MAX = 50
"""The number of nodes for which a service's problem report lists why they reject its tasks."""


class ReconcileInput(Struct, frozen=True):
    """All inputs of a reconcile pass. `now`, `listening_since` and `clock_jumped_at` are wall-clock times."""

    state: ClusterState
    observed: ObservedState
    now: float
    failed_nodes: frozenset[NodeId] = frozenset()
    """Nodes that a majority of voters reports as failed (`failure_detection.quorum_failed_nodes`)."""
    hosts_without_agent: frozenset[NodeId] = frozenset()
    """Nodes whose host is up although their agent is down (`failure_detection.HostReachabilityTracker`)."""
    voters: frozenset[NodeId] = frozenset()
    """The Raft voters, for `node.role` constraints."""
    listening_since: float | None = None
    """Since when this peer has been able to receive gossip. If None, nodes never heard from are not marked down."""
    leases: ExclusiveTaskLeases = NO_LEASES
    """The lease expiry of each task that must never run twice. Until then, the task may still be running."""
    settings: ControllerSettings = DEFAULT_SETTINGS
    idle_s: Mapping[ServiceId, float] = field(default_factory=dict)
    """For how long each scale-to-zero service has been idle so far (`scaling.scale_to_zero.IdleTracker`)."""
    quarantined: Mapping[ServiceId, str] = field(default_factory=dict)
    """The services that the pass must leave unchanged because reconciling them failed, each with its error."""
    clock_jumped_at: float = 0.0
    """The time just after the clock last jumped (`cluster_time`). Deadlines that were running restart from it."""
    leader: NodeId | None = None
    """The leader, if it is known. That saves the search for the node that gossips the services' problems."""


def quarantine_unreadable(inputs: ReconcileInput) -> ReconcileInput:
    """Exclude from the pass the services with stored objects that only a newer swarmlet version can decode.

    None of their tasks is started, stopped or deleted. Services with a task on an undecodable node are excluded too:
    the pass cannot see that node, and would otherwise replace its tasks as lost.
    """
    state = inputs.state
    if not state.unreadable:
        return inputs

    # Find the services and nodes to which the undecodable objects belong.
    reasons: dict[ServiceId, str] = {}
    unreadable_nodes: set[NodeId] = set()
    for key, unreadable in state.unreadable.items():
        if unreadable.service:
            reasons[unreadable.service] = f"this version cannot read it: {unreadable.problem}"
        if key.startswith(NODES):
            unreadable_nodes.add(NodeId(key.removeprefix(NODES)))
    unreadable_nodes -= state.nodes.keys()  # these remain usable, either partly decoded or with their old value

    if unreadable_nodes:
        for stored in state.tasks.values():
            task = stored.value
            if task.node in unreadable_nodes:
                reasons.setdefault(task.service, f"it has tasks on {task.node}, whose record this version cannot read")

    # Remove the undecodable nodes from the gossip data too. Otherwise the pass would take them for new members and try
    # to create them.
    readable_nodes = {id_: node for id_, node in inputs.observed.nodes.items() if id_ not in unreadable_nodes}
    observed = replace(inputs.observed, nodes=readable_nodes)
    quarantined = {**inputs.quarantined, **reasons}  # the pass leaves these services unchanged
    return replace(inputs, quarantined=quarantined, observed=observed)


class ProblemCollector(Struct):
    """A collector of the reasons why a service has not reached its desired state."""

    lines: list[str] = field(default_factory=list)
    per_node: dict[str, str] = field(default_factory=dict)
    """Why each node, by name, refuses the service's tasks."""
    unplaceable: list[UnplaceableTasks] = field(default_factory=list)
    """The tasks that found no node, with their requirements."""
    awaited: set[str] = field(default_factory=set)
    """The names in the service's `depends_on` that it is waiting for."""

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
    """The transactions and problems that a reconcile pass produced for services and jobs.

    A full pass reconciles all services, and an incremental pass only the services that a change may have affected.
    """

    covered_services: frozenset[ServiceId]
    """The services that an incremental pass reconciled, whether or not it changed them; empty after a full pass."""
    requesting_capacity: frozenset[ServiceId] = frozenset()
    """The services that needed a node for a new task in this pass, whether or not one was found."""
    deferring_stops: frozenset[ServiceId] = frozenset()
    """The services with a task whose stop waits for another service."""
    node_dependent_steps: list[Transaction] = field(default_factory=list)
    """Task changes that follow from a node update in this pass, and so must commit together with that update."""
    service_transactions: dict[ServiceId, list[Transaction]] = field(default_factory=dict)
    problems: dict[ServiceId, ServiceProblem] = field(default_factory=dict)


BATCH_OPERATIONS_MAX = 100
"""The limit on store operations that are proposed to Raft concurrently.

Each node applies such a batch without yielding to its event loop, which takes about 10 ms.
"""


class ReconcileResult(Struct, frozen=True):
    """The result of a reconcile pass: transactions to propose and problems to report.

    Propose the node transactions first, then each service's, then the others. A failed node transaction aborts
    everything; any other failure aborts only that service's transactions.
    """

    node_transactions: list[Transaction]
    """Node updates and their consequences. All other transactions depend on these."""
    service_transactions: Mapping[ServiceId, list[Transaction]]
    independent_transactions: list[Transaction] = field(default_factory=list)
    """Transactions that belong to no service's plan, such as garbage collection and autoscaling."""
    problems: Mapping[ServiceId, ServiceProblem] = field(default_factory=dict)
    wake_at: float | None = None
    """The wall-clock time at which a timer requires the next pass, or None."""

    @property
    def transactions(self) -> list[Transaction]:
        """All transactions, in the order in which they must be proposed."""
        ordered = list(self.node_transactions)
        for transactions in self.service_transactions.values():
            ordered += transactions
        return ordered + self.independent_transactions

    def batches(self) -> Iterator[list[ServiceId]]:
        """Yield groups of services whose transactions are proposed concurrently.

        A node failure affects many services. Grouping lets their changes share a Raft round trip.
        """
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
