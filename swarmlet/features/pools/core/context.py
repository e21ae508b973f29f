"""The inputs of an autoscaler pass, indexed by pool, and the collector of its results."""

from collections.abc import Iterable
from math import inf

from msgspec import Struct, field

from swarmlet.features.pools.core.effects import Decision, DeleteServer, ListServers, ProblemKind, Purchase
from swarmlet.features.pools.core.provider_log import ProviderLog
from swarmlet.model.frozen import FieldOf
from swarmlet.model.machines import (
    MACHINES,
    NODE_POOL_HISTORIES,
    Machine,
    MachineOffer,
    MachineState,
    NodePool,
    NodePoolHistory,
)
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, Versioned, build_write
from swarmlet.workloads.controllers.outcome import ReconcileInput

PROVISIONING_STATES = (MachineState.REQUESTED, MachineState.CREATED)
"""The states of a machine that has been purchased, but whose node has not joined the cluster yet."""
COST_ROUNDING = 1e-9
"""The tolerance for floating-point error when a sum of prices is compared with a cost cap."""


class PoolView(Struct, frozen=True):
    """A pool with its machines, its history and the results of its provider calls."""

    stored: Versioned[NodePool]
    spec: NodePool
    machines: list[Versioned[Machine]]
    history: NodePoolHistory
    stored_history: Versioned[NodePoolHistory] | None
    log: ProviderLog

    @classmethod
    def from_state(cls, state: ClusterState, name: str, log: ProviderLog) -> "PoolView":
        """Build the view of a pool. Failures that were recorded before the pool was last saved are dropped."""
        stored = state.node_pools[name]
        stored_history = state.tables[NODE_POOL_HISTORIES].objects.get(name)
        history = stored_history.value if stored_history else None
        # The history records the pool's revision, so another revision means that the pool was saved since.
        if history is None or history.pool_revision != stored.revision:
            # Saving the pool resets its failures. The IDs of former ("retired") machines are carried over, because
            # their servers may still appear at the provider and must then be deleted.
            retired = history.retired if history else ()
            history = NodePoolHistory(name=name, pool_revision=stored.revision, retired=retired)

        machines_by_key = state.tables[MACHINES].by["pool"].get(name, {})
        machines = [machines_by_key[key] for key in sorted(machines_by_key)]
        return cls(stored, stored.value, machines, history, stored_history, log)

    def select(self, *states: MachineState) -> list[Machine]:
        """Return the machines that are in one of these states."""
        return [stored.value for stored in self.machines if stored.value.state in states]

    def build_history_update(self, reason: str = "", /, **fields: FieldOf[NodePoolHistory]) -> Transaction:
        """Return the transaction that updates the history, provided that the pool is unchanged."""
        update = build_write(self.history.model_copy(update=fields), self.stored_history, reason)
        return update.with_preconditions(self.stored.unchanged_precondition)

    def count_duplicates(self, machine: Machine) -> int:
        """Return how many extra servers carry a machine's ID in the provider's latest server listing."""
        return max(len(self.log.latest.servers.get(machine.id, ())) - 1, 0)

    def describe_duplicates(self, machine: Machine) -> str:
        """Return a message if the provider created several servers for one machine; otherwise an empty string.

        A single server listing may be wrong, so two recent listings must show the same servers.
        """
        ids_per_listing = []
        for listing in self.log.listings:
            servers = listing.servers.get(machine.id, ())
            ids_per_listing.append(sorted(server.id for server in servers))

        for server_ids in ids_per_listing:
            has_duplicates = len(server_ids) > 1
            is_confirmed_by_another_listing = ids_per_listing.count(server_ids) > 1
            if has_duplicates and is_confirmed_by_another_listing:
                return f"the provider created several servers for it ({', '.join(server_ids)}), of which one can join"
        return ""

    def describe_excess(self) -> str:
        """Return why the pool must shrink (it is being removed, or exceeds a cap); otherwise an empty string."""
        spec = self.spec
        live_machines = self.select(*PROVISIONING_STATES, MachineState.JOINED, MachineState.DRAINING)
        if spec.is_removed:
            return "the pool is being removed"
        if len(live_machines) > spec.max_count:
            return f"the pool has more than its maximum of {spec.max_count} machines"
        cost = sum(machine.offer.hourly_cost or 0.0 for machine in live_machines)
        if spec.max_hourly_cost is not None and cost > spec.max_hourly_cost + COST_ROUNDING:
            return f"the pool costs more than its cap of {spec.max_hourly_cost:g} an hour"
        return ""


class AutoscalerPass(Struct):
    """One run of the autoscaler: its inputs, and the results so far."""

    inputs: ReconcileInput
    cluster_id: str
    pools: list[PoolView]
    may_remove: bool = False
    """Whether servers may be drained or deleted: no election or outage was recent, and no upgrade is running."""
    transactions: list[Transaction] = field(default_factory=list)
    calls: list[ListServers | DeleteServer] = field(default_factory=list)
    purchase: Purchase | None = None
    decisions: list[Decision] = field(default_factory=list)
    wake_at: float = inf
    """The earliest time at which a pending timer needs another pass."""

    def is_due(self, time: float) -> bool:
        """Return whether `time` has been reached. If it has not, schedule another pass for that time."""
        if time > self.inputs.now:
            self.wake_at = min(self.wake_at, time)
        return time <= self.inputs.now

    def has_elapsed(self, since: float, duration_s: float) -> bool:
        """Return whether `duration_s` has passed after `since`. If it has not, schedule another pass for then.

        A jump of the clock restarts the duration, so that the jump cannot make a timeout expire.
        """
        return self.is_due(max(since, self.inputs.clock_jumped_at) + duration_s)

    def explain(
        self,
        pool: PoolView,
        message: str,
        machine: Machine | None = None,
        problem: ProblemKind | None = None,
        service: str = "",
    ) -> None:
        """Record a message for the operator, prefixed with the machine's name if it concerns a machine."""
        text = f"{machine.name}: {message}" if machine else message
        self.decisions.append(Decision(pool.spec.name, text, machine.id if machine else "", problem, service))

    def propose(self, transaction: Transaction) -> None:
        """Queue a transaction for commit, unless an already queued one writes a key that it depends on.

        Such a transaction would fail its preconditions, so it is dropped and the next pass decides again.
        """
        precondition_keys = {precondition.key for precondition in transaction.compares}
        for earlier in self.transactions:
            for operation in earlier.operations:
                if operation.key in precondition_keys:
                    return
        self.transactions.append(transaction)

    def build_transition(
        self, stored: Versioned[Machine], state: MachineState, reason: str, **fields: FieldOf[Machine]
    ) -> Transaction:
        """Return the transaction that moves a machine to another state."""
        summary = f"machine {stored.value.name} is {state}: {reason}"
        return stored.build_update(summary, state=state, since=self.inputs.now, reason=reason, **fields)


def format_offer(offer: MachineOffer) -> str:
    """Return an offer's size and location, which identify it within its pool."""
    return f"{offer.size} in {offer.location}" if offer.location else offer.size


def sum_costs(offers: Iterable[MachineOffer]) -> float:
    """Return the total hourly cost, which is infinite if a price is unknown."""
    return sum(inf if offer.hourly_cost is None else offer.hourly_cost for offer in offers)
