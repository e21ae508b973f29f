"""Follow each machine from its intent to the proof that its server is gone.

Invariants:
- A machine gets one create call. If the result is lost, listings decide, and another attempt is another machine.
- A server is deleted only if its machine ID is in a committed record of this pool: a deleting or a retired machine.
- A machine's node and join token are revoked in the transaction that starts its deletion.
"""

from collections.abc import Iterable

from swarmlet.features.machines.providers.interface import CREATE_TIMEOUT_MAX_S, ProviderRefused, Server, SoldOut
from swarmlet.features.pools.core.context import ON_THE_WAY, Pass, PoolView, name_offer
from swarmlet.features.pools.core.effects import CREATE_START_S, MACHINE_LABEL, DeleteServer, ListServers, ProblemKind
from swarmlet.features.pools.core.provider_log import IDLE_POLL_S, CallRecord
from swarmlet.features.pools.core.safety import build_data_guards, find_removal_obstacle
from swarmlet.features.volumes.core.cluster import absence_s, is_available
from swarmlet.model.activity import ActivityKind, build_activity
from swarmlet.model.authority import JOIN_TOKENS
from swarmlet.model.ids import NO_NODE, NodeId
from swarmlet.model.machines import Machine, MachineState, PurchaseFailure
from swarmlet.model.observed import Liveness
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Delete, Transaction, Versioned
from swarmlet.workloads.controllers.nodes.roles import build_node_removal

UNCONFIRMED_S = 90.0
"""How long a create without a result is expected to produce a node."""
SETTLE_S = CREATE_START_S + CREATE_TIMEOUT_MAX_S
"""How long an abandoned create may still take effect. A later server is deleted too, but may exceed the caps."""
DEAD_AFTER_S = 600.0
RETIRED_KEPT_MAX = 500
DELETES_RUNNING_MAX = 5
FAILURES_TOLERATED = 2
"""Consecutive failures of a provider call that raise no alert."""


def advance_pool(run: Pass, pool: PoolView) -> None:
    """Record what became of a pool's machines, remove the failed ones, and call the provider as needed."""
    awaits_listing = False
    for stored in pool.machines:
        machine = stored.value
        if _record_creation(run, pool, stored):
            continue
        if machine.state is MachineState.DELETING:
            awaits_listing |= _advance_deletion(run, pool, stored)
        elif machine.state in ON_THE_WAY:
            _await_join(run, pool, stored)
        else:
            _replace_if_dead(run, pool, stored)
        awaits_listing |= machine.state in ON_THE_WAY and not _is_creating(pool, machine)
        # A machine is replaced for duplicates only once two listings agree, so another listing settles a dispute.
        awaits_listing |= bool(pool.count_duplicates(machine)) != bool(pool.describe_duplicates(machine))

    strays = _delete_strays(run, pool)
    _poll(run, pool, awaits_listing or strays)
    if pool.spec.is_removed and not (pool.machines or strays):
        _finish_removal(run, pool)


def start_deletion(
    run: Pass, pool: PoolView, stored: Versioned[Machine], reason: str, *, is_failure: bool = False
) -> None:
    """Commit the intent to delete a machine and remove its node, or explain why that is not safe."""
    state = run.inputs.state
    machine = stored.value
    node = machine.node or _find_node(state, machine)
    if state.role_of(node) and (obstacle := find_removal_obstacle(run.inputs, node)):
        run.explain(pool, f"{reason}, but it is kept because {obstacle}", machine, ProblemKind.REMOVAL_BLOCKED)
    elif pool.spec.is_dry_run:
        run.explain(pool, f"would be deleted (dry run): {reason}", machine)
    elif not run.may_remove:
        run.explain(pool, f"{reason}; its deletion waits until the cluster is stable", machine)
    else:
        step = run.build_transition(stored, MachineState.DELETING, reason, node=node)
        step = step.merge(_build_token_removal(state, machine)).with_preconditions(pool.stored.unchanged_precondition)
        if state.role_of(node):
            step = step.merge(build_node_removal(state, run.inputs.observed, (), node, run.inputs.now))
            text = f"the autoscaler removed node {state.identities[node].value.name}: {reason}"
            step = step.merge(build_activity(run.inputs.now, "", text, kind=ActivityKind.NODE))
            step = step.with_preconditions(*build_data_guards(state, node))
        if is_failure:
            step = step.merge(pool.build_history_update(**_count_failure(run, pool, machine, reason)))
        run.propose(step)


def _is_creating(pool: PoolView, machine: Machine) -> bool:
    return machine.id in pool.log.creates and pool.log.creates[machine.id] is None


def _find_node(state: ClusterState, machine: Machine) -> NodeId:
    # The identity keeps the token's labels, whereas the token itself is deleted after it expires.
    for node_id, stored in state.identities.items():
        if stored.value.labels.get(MACHINE_LABEL) == machine.id:
            return node_id
    return NO_NODE


def _build_token_removal(state: ClusterState, machine: Machine) -> Transaction:
    """Delete a machine's join token. The transaction conflicts with a concurrent join."""
    token = state.tables[JOIN_TOKENS].objects.get(machine.join_token)
    return token.build_delete() if token else Transaction((), ())


def _count_failure(
    run: Pass, pool: PoolView, machine: Machine, reason: str, *, is_sold_out: bool = False
) -> dict[str, object]:
    """Return the history's fields after a failed purchase. Purchases that overlapped count as one failure."""

    def count(before: PurchaseFailure | None) -> PurchaseFailure:
        if before is None:
            total = 1
        elif machine.since >= before.at:
            total = before.count + 1
        else:
            total = before.count
        return PurchaseFailure(count=total, at=run.inputs.now, reason=reason)

    history = pool.history
    offer = name_offer(machine.offer)
    return {
        "failure": history.failure if is_sold_out else count(history.failure),
        "offer_failures": {**history.offer_failures, offer: count(history.offer_failures.get(offer))},
    }


def _retire(pool: PoolView, machine: Machine) -> tuple[str, ...]:
    return (*pool.history.retired, machine.id)[-RETIRED_KEPT_MAX:]


def _record_creation(run: Pass, pool: PoolView, stored: Versioned[Machine]) -> bool:
    """Store a machine's server ID, or drop the machine if its create was refused. Return whether it changes."""
    state = run.inputs.state
    machine = stored.value
    if machine.server_id:
        return False

    # If the result of the create was lost, a listing reveals the server.
    result = pool.log.creates.get(machine.id)
    listed_servers = pool.log.latest.servers.get(machine.id)
    server = None
    if isinstance(result, Server):
        server = result
    elif listed_servers:
        server = listed_servers[0]

    if server:
        # `since` stays, so that the join timeout ends with the token.
        after = MachineState.CREATED if machine.state is MachineState.REQUESTED else machine.state
        run.propose(stored.build_update(f"machine {machine.name} has a server", state=after, server_id=server.id))
    elif isinstance(result, ProviderRefused) and not _find_node(state, machine):
        is_sold_out = isinstance(result, SoldOut)
        outcome = "is sold out" if is_sold_out else f"was refused: {result}"
        reason = f"{name_offer(machine.offer)} {outcome}"
        failures = _count_failure(run, pool, machine, reason, is_sold_out=is_sold_out)
        step = stored.build_delete(f"machine {machine.name}: {reason}").merge(_build_token_removal(state, machine))
        run.propose(step.merge(pool.build_history_update(retired=_retire(pool, machine), **failures)))
    else:
        return False
    return True


def _await_join(run: Pass, pool: PoolView, stored: Versioned[Machine]) -> None:
    inputs = run.inputs
    machine = stored.value
    node = _find_node(inputs.state, machine)
    report = inputs.observed.nodes.get(node)
    # Until it has the log, a node takes no tasks, and would look like a failed purchase.
    if is_available(inputs, node) and report and report.facts and not report.connectivity.lacks_log:
        failures = dict(pool.history.offer_failures)
        failures.pop(name_offer(machine.offer), None)
        step = run.build_transition(stored, MachineState.JOINED, machine.reason, node=node)
        run.propose(step.merge(pool.build_history_update(failure=None, offer_failures=failures)))
    elif run.has_elapsed(machine.since, pool.spec.join_timeout_s):
        reason = f"its server did not join within {pool.spec.join_timeout_s:g} s: check its console and its network"
        start_deletion(run, pool, stored, reason, is_failure=True)
    elif node:
        run.explain(pool, "is joining", machine)
    elif excess := pool.describe_excess():
        start_deletion(run, pool, stored, excess)
    elif duplicates := pool.describe_duplicates(machine):
        start_deletion(run, pool, stored, duplicates, is_failure=True)
    elif machine.server_id or _is_creating(pool, machine) or pool.log.latest.started_at < machine.since + UNCONFIRMED_S:
        run.explain(pool, f"is {machine.state} as {name_offer(machine.offer)}, {machine.reason}", machine)
    else:
        cause = pool.log.creates.get(machine.id) or "the leader changed"
        start_deletion(run, pool, stored, f"its server did not appear ({cause})", is_failure=True)


def _replace_if_dead(run: Pass, pool: PoolView, stored: Versioned[Machine]) -> None:
    inputs = run.inputs
    machine = stored.value
    node = inputs.state.nodes.get(machine.node)
    if node is None:
        start_deletion(run, pool, stored, "its node was removed")
    elif absence_s(inputs, machine.node) is None or inputs.observed.liveness(machine.node) is Liveness.ALIVE:
        return
    elif node.value.cordoned and machine.state is MachineState.JOINED:
        run.explain(pool, f"is {node.value.status}, and is kept because an operator cordoned it", machine)
    elif run.has_elapsed(node.value.status_since, DEAD_AFTER_S):
        start_deletion(run, pool, stored, f"its node has been away for more than {DEAD_AFTER_S:g} s")
    else:
        run.explain(
            pool, f"is {node.value.status}, and is deleted unless it returns within {DEAD_AFTER_S:g} s", machine
        )


def _advance_deletion(run: Pass, pool: PoolView, stored: Versioned[Machine]) -> bool:
    """Delete a machine's servers, and its record once they are gone. Return whether a listing would help."""
    machine = stored.value
    log = pool.log
    # A transaction cannot guard against new objects, such as a volume. None can arrive now that the node is removed.
    if obstacle := find_removal_obstacle(run.inputs, machine.node):
        run.explain(pool, f"its server is kept because {obstacle}", machine, ProblemKind.REMOVAL_BLOCKED)
        return False
    run.explain(pool, f"is being deleted: {machine.reason}", machine)

    # The recorded server is deleted even if no listing shows it.
    listed_servers = log.latest.servers.get(machine.id, ())
    recorded_server = Server(machine.server_id, run.cluster_id, machine.id)
    call = log.deletes.get(recorded_server)
    is_deleted = call is not None and not call.is_running and call.error is None
    remaining_servers = set(listed_servers)
    if recorded_server.id and not is_deleted:
        remaining_servers.add(recorded_server)
    _delete_servers(run, pool, remaining_servers)

    # After a successful delete, one listing confirms that the server is gone. Otherwise it takes several.
    if call is not None and is_deleted:
        is_gone = not listed_servers and log.latest.started_at >= call.ended_at
    elif not recorded_server.id or (call is not None and isinstance(call.error, ProviderRefused)):
        # A provider refuses to delete a server that a listing attributed to this machine by mistake.
        since = max(machine.since, run.inputs.clock_jumped_at) + SETTLE_S
        is_gone = not _is_creating(pool, machine) and log.has_been_absent(machine.id, since)
    else:
        return False

    if is_gone:
        step = stored.build_delete(f"machine {machine.name} is gone")
        run.propose(step.merge(pool.build_history_update(retired=_retire(pool, machine))))
    return not is_gone


def _delete_strays(run: Pass, pool: PoolView) -> bool:
    """Delete the listed servers of retired machines, report unknown ones, and return whether there are the former."""
    has_strays = False
    for machine_id, servers in pool.log.latest.servers.items():
        if machine_id in run.inputs.state.machines:
            continue
        if machine_id in pool.history.retired:
            has_strays = True
            _delete_servers(run, pool, servers)
        elif not any(machine_id in other.history.retired for other in run.pools):
            message = (
                f"server {servers[0].id} has this cluster's tag but no record, so it is left alone: delete it at the "
                "provider, unless it belongs to a cluster that was restored from the same backup, or to the original"
            )
            run.explain(pool, message, problem=ProblemKind.UNKNOWN_SERVER)
    return has_strays


def _delete_servers(run: Pass, pool: PoolView, servers: Iterable[Server]) -> None:
    if not run.may_remove or pool.spec.is_dry_run:
        return
    deletes = pool.log.deletes
    for server in sorted(servers, key=lambda server: server.id):
        call = deletes.get(server) or CallRecord()
        if call.error and call.repeats > FAILURES_TOLERATED:
            run.explain(pool, f"cannot delete server {server.id}: {call.error}", problem=ProblemKind.PROVIDER_FAILING)

        # After a successful delete, only a newer listing shows that the server has survived.
        is_needed = call.error is not None or pool.log.latest.started_at >= call.ended_at
        has_room = sum(other.is_running for other in deletes.values()) < DELETES_RUNNING_MAX
        if is_needed and has_room and run.is_due(call.retry_at):
            call.is_running = True
            deletes[server] = call
            run.calls.append(DeleteServer(pool.spec.name, server))


def _poll(run: Pass, pool: PoolView, is_awaited: bool) -> None:
    call = pool.log.listing_call
    if call.error and call.repeats > FAILURES_TOLERATED:
        run.explain(pool, f"cannot list its servers: {call.error}", problem=ProblemKind.PROVIDER_FAILING)
    is_urgent = is_awaited or call.error is not None
    due_at = call.retry_at if is_urgent else max(call.retry_at, call.ended_at + IDLE_POLL_S)
    if run.is_due(due_at):
        call.is_running = True
        run.calls.append(ListServers(pool.spec.name, run.inputs.now))


def _finish_removal(run: Pass, pool: PoolView) -> None:
    """Delete an empty pool, whose credentials go with it, after a last look for strays if the provider responds."""
    if pool.history.retired and not pool.log.listings and pool.log.listing_call.repeats <= FAILURES_TOLERATED:
        run.explain(pool, "the pool is removed once its provider confirms that no server is left")
        return
    step = pool.stored.build_delete(f"node pool {pool.spec.name} is removed")
    run.propose(step.merge(Transaction((), (Delete(pool.history.key),))))
