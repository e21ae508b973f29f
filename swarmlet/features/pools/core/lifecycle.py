"""Track each machine of a node pool, from the request for its cloud server until that server is confirmed deleted.

Invariants:
- A machine gets one create call. If the result is lost, the provider's server listings show whether the server exists.
  A retry uses a new machine record.
- A server is deleted only if its machine ID is in a committed record of this pool: a deleting or a retired machine.
- A machine's node and join token are revoked in the transaction that starts its deletion.
"""

from collections.abc import Iterable

from swarmlet.features.machines.providers.interface import CREATE_TIMEOUT_MAX_S, ProviderRefused, Server, SoldOut
from swarmlet.features.pools.core.context import PROVISIONING_STATES, AutoscalerPass, PoolView, format_offer
from swarmlet.features.pools.core.effects import CREATE_START_S, MACHINE_LABEL, DeleteServer, ListServers, ProblemKind
from swarmlet.features.pools.core.provider_log import IDLE_POLL_S, CallRecord
from swarmlet.features.pools.core.safety import build_data_guards, find_removal_obstacle
from swarmlet.model.activity import ActivityKind, build_activity
from swarmlet.model.authority import JOIN_TOKENS
from swarmlet.model.ids import NO_NODE, NodeId
from swarmlet.model.machines import Machine, MachineState, PurchaseFailure
from swarmlet.model.observed import Liveness
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Delete, Transaction, Versioned
from swarmlet.workloads.controllers.nodes.roles import build_node_removal
from swarmlet.workloads.controllers.volumes.data_nodes import absence_s, is_available

UNCONFIRMED_S = 90.0
"""How long to wait for a server to appear in a listing when the result of its create call is unknown."""
LATE_CREATE_WINDOW_S = CREATE_START_S + CREATE_TIMEOUT_MAX_S
"""How long an abandoned create call may still produce a server.

A server that appears even later is deleted too, but the pool may exceed its caps until then.
"""
DEAD_AFTER_S = 600.0
"""How long a machine's node may be down before the machine is deleted."""
RETIRED_KEPT_MAX = 500
"""How many IDs of former machines a pool remembers, in order to delete servers that appear late."""
DELETES_RUNNING_MAX = 5
FAILURES_TOLERATED = 2
"""Consecutive failures of a provider call that raise no alert."""


def advance_pool(run: AutoscalerPass, pool: PoolView) -> None:
    """Record what became of a pool's machines, remove the failed ones, and call the provider as needed."""
    # Whether some machine can only progress with a fresh server listing from the provider.
    awaits_listing = False
    for stored in pool.machines:
        machine = stored.value
        if _record_creation(run, pool, stored):
            continue  # the machine's record is about to change, so the next pass continues with it
        if machine.state is MachineState.DELETING:
            awaits_listing |= _advance_deletion(run, pool, stored)
        elif machine.state in PROVISIONING_STATES:
            _await_join(run, pool, stored)
        else:
            _replace_if_dead(run, pool, stored)
        # Once its create call has ended, only listings show whether a new machine's server exists.
        awaits_listing |= machine.state in PROVISIONING_STATES and not _is_creating(pool, machine)
        # One listing may be wrong, so duplicate servers count only once two listings show them.
        latest_shows_duplicates = bool(pool.count_duplicates(machine))
        are_duplicates_confirmed = bool(pool.describe_duplicates(machine))
        do_listings_disagree = latest_shows_duplicates != are_duplicates_confirmed
        awaits_listing |= do_listings_disagree

    has_leftover_servers = _delete_leftover_servers(run, pool)
    _list_servers_if_due(run, pool, awaits_listing or has_leftover_servers)
    if pool.spec.is_removed and not (pool.machines or has_leftover_servers):
        _finish_removal(run, pool)


def start_deletion(
    run: AutoscalerPass, pool: PoolView, stored: Versioned[Machine], reason: str, *, is_failure: bool = False
) -> None:
    """Propose the transaction that marks a machine as deleting and removes its node, or explain why it must wait.

    With `is_failure`, the deletion also counts as a failed purchase, which delays the pool's next purchase.
    """
    state = run.inputs.state
    machine = stored.value
    node = machine.node or _find_node(state, machine)
    is_member = bool(state.role_of(node))
    if is_member and (obstacle := find_removal_obstacle(run.inputs, node)):
        run.explain(pool, f"{reason}, but it is kept because {obstacle}", machine, ProblemKind.REMOVAL_BLOCKED)
    elif pool.spec.is_dry_run:
        run.explain(pool, f"would be deleted (dry run): {reason}", machine)
    elif not run.may_remove:
        run.explain(pool, f"{reason}; its deletion waits until the cluster is stable", machine)
    else:
        transaction = run.build_transition(stored, MachineState.DELETING, reason, node=node)
        transaction = transaction.merge(_build_token_removal(state, machine)).with_preconditions(
            pool.stored.unchanged_precondition
        )
        if is_member:
            # No quorum needs checking, because being a voter is an obstacle to removal.
            node_removal = build_node_removal(state, run.inputs.observed, quorums=(), name=node, now=run.inputs.now)
            transaction = transaction.merge(node_removal)
            text = f"the autoscaler removed node {state.identities[node].value.name}: {reason}"
            transaction = transaction.merge(build_activity(run.inputs.now, "", text, kind=ActivityKind.NODE))
            transaction = transaction.with_preconditions(*build_data_guards(state, node))
        if is_failure:
            transaction = transaction.merge(
                pool.build_history_update(**_build_failure_fields(run, pool, machine, reason))
            )
        run.propose(transaction)


def _is_creating(pool: PoolView, machine: Machine) -> bool:
    """Return whether this leader's `create_server` call for the machine is still running."""
    results = pool.log.creates  # a call's result is None while it runs
    return machine.id in results and results[machine.id] is None


def _find_node(state: ClusterState, machine: Machine) -> NodeId:
    """Return the ID of the node that joined with the machine's token, or `NO_NODE`."""
    # The join token's machine label is copied to the node's identity, which outlives the token.
    for node_id, stored in state.identities.items():
        if stored.value.labels.get(MACHINE_LABEL) == machine.id:
            return node_id
    return NO_NODE


def _build_token_removal(state: ClusterState, machine: Machine) -> Transaction:
    """Return the transaction that deletes a machine's join token. It conflicts with a concurrent join."""
    token = state.tables[JOIN_TOKENS].objects.get(machine.join_token)
    return token.build_delete() if token else Transaction((), ())


def _build_failure_fields(
    run: AutoscalerPass, pool: PoolView, machine: Machine, reason: str, *, is_sold_out: bool = False
) -> dict[str, object]:
    """Return the fields of the pool's history that record a failed purchase, from which back-offs are computed."""

    def increment(previous_failure: PurchaseFailure | None) -> PurchaseFailure:
        purchase_began_at = machine.since
        if previous_failure is None:
            total = 1
        elif purchase_began_at >= previous_failure.at:
            total = previous_failure.count + 1
        else:
            total = previous_failure.count  # purchases that overlapped count as one failure
        return PurchaseFailure(count=total, at=run.inputs.now, reason=reason)

    history = pool.history
    offer = format_offer(machine.offer)
    return {
        # A sold-out size delays only that offer, not the whole pool.
        "failure": history.failure if is_sold_out else increment(history.failure),
        "offer_failures": {**history.offer_failures, offer: increment(history.offer_failures.get(offer))},
    }


def _append_retired_id(pool: PoolView, machine: Machine) -> tuple[str, ...]:
    """Return the pool's remembered IDs of former machines, with this machine's ID added."""
    return (*pool.history.retired, machine.id)[-RETIRED_KEPT_MAX:]


def _record_creation(run: AutoscalerPass, pool: PoolView, stored: Versioned[Machine]) -> bool:
    """Store a machine's new server ID, or delete its record if the provider refused to create the server.

    Return whether either change was proposed.
    """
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
        # The join timeout runs from `machine.since`. Keep that time, so that the timeout ends when the token expires.
        next_state = MachineState.CREATED if machine.state is MachineState.REQUESTED else machine.state
        run.propose(stored.build_update(f"machine {machine.name} has a server", state=next_state, server_id=server.id))
    elif isinstance(result, ProviderRefused) and not _find_node(state, machine):
        # No server was created and no node has joined, so the record can be deleted at once.
        is_sold_out = isinstance(result, SoldOut)
        outcome = "is sold out" if is_sold_out else f"was refused: {result}"
        reason = f"{format_offer(machine.offer)} {outcome}"
        failures = _build_failure_fields(run, pool, machine, reason, is_sold_out=is_sold_out)
        transaction = stored.build_delete(f"machine {machine.name}: {reason}").merge(
            _build_token_removal(state, machine)
        )
        run.propose(transaction.merge(pool.build_history_update(retired=_append_retired_id(pool, machine), **failures)))
    else:
        return False
    return True


def _await_join(run: AutoscalerPass, pool: PoolView, stored: Versioned[Machine]) -> None:
    """Mark a new machine as joined once its node is ready, or delete the machine if it failed or is unwanted."""
    inputs = run.inputs
    machine = stored.value
    node = _find_node(inputs.state, machine)
    observed_node = inputs.observed.nodes.get(node)
    # A node gets no tasks until it receives the Raft log. Counted as joined earlier, it would look like a node that
    # refuses the tasks that it was bought for.
    if (
        is_available(inputs, node)
        and observed_node
        and observed_node.facts
        and not observed_node.connectivity.lacks_log
    ):
        # A successful join ends the back-off of the pool and of this offer.
        failures = dict(pool.history.offer_failures)
        failures.pop(format_offer(machine.offer), None)
        transaction = run.build_transition(stored, MachineState.JOINED, machine.reason, node=node)
        run.propose(transaction.merge(pool.build_history_update(failure=None, offer_failures=failures)))
    elif run.has_elapsed(machine.since, pool.spec.join_timeout_s):
        reason = f"its server did not join within {pool.spec.join_timeout_s:g} s: check its console and its network"
        start_deletion(run, pool, stored, reason, is_failure=True)
    elif node:  # the node has used its join token, but is not ready yet
        run.explain(pool, "is joining", machine)
    elif excess := pool.describe_excess():
        start_deletion(run, pool, stored, excess)
    elif duplicates := pool.describe_duplicates(machine):
        start_deletion(run, pool, stored, duplicates, is_failure=True)
    elif problem := _find_server_problem(pool, machine):
        start_deletion(run, pool, stored, f"its server has failed ({problem})", is_failure=True)
    elif machine.server_id or _is_creating(pool, machine) or pool.log.latest.started_at < machine.since + UNCONFIRMED_S:
        # The server exists, is being created, or may still show up in a listing, so keep waiting.
        run.explain(pool, f"is {machine.state} as {format_offer(machine.offer)}, {machine.reason}", machine)
    else:
        # Even a listing that began `UNCONFIRMED_S` after the request shows no server. The cause is the create call's
        # error. If this leader has no such call, an earlier leader made it.
        cause = pool.log.creates.get(machine.id) or "the leader changed"
        start_deletion(run, pool, stored, f"its server did not appear ({cause})", is_failure=True)


def _find_server_problem(pool: PoolView, machine: Machine) -> str:
    """Return why a server that the provider has accepted will not boot, or an empty string if it still may."""
    if not machine.server_id or _is_creating(pool, machine):
        return ""
    result = pool.log.creates.get(machine.id)
    if isinstance(result, Server) and result.problem:
        return result.problem
    return pool.log.find_lasting_problem(machine.id, machine.since)


def _replace_if_dead(run: AutoscalerPass, pool: PoolView, stored: Versioned[Machine]) -> None:
    """Delete a joined machine whose node was removed or has been down for too long. Scale-up replaces it."""
    inputs = run.inputs
    machine = stored.value
    node = inputs.state.nodes.get(machine.node)
    if node is None:
        start_deletion(run, pool, stored, "its node was removed")
    elif absence_s(inputs, machine.node) is None or inputs.observed.liveness(machine.node) is Liveness.ALIVE:
        return  # the node is up, according to its committed status or to gossip
    elif node.value.cordoned and machine.state is MachineState.JOINED:
        run.explain(pool, f"is {node.value.status}, and is kept because an operator cordoned it", machine)
    elif run.has_elapsed(node.value.status_since, DEAD_AFTER_S):
        start_deletion(run, pool, stored, f"its node has been away for more than {DEAD_AFTER_S:g} s")
    elif obstacle := find_removal_obstacle(inputs, machine.node):
        run.explain(pool, f"is {node.value.status}, and is kept because {obstacle}", machine)
    else:
        run.explain(
            pool, f"is {node.value.status}, and is deleted unless it returns within {DEAD_AFTER_S:g} s", machine
        )


def _advance_deletion(run: AutoscalerPass, pool: PoolView, stored: Versioned[Machine]) -> bool:
    """Delete a machine's cloud servers, and its record once the provider's server listings show that they are gone.

    Return True if the machine now waits for a new listing, which the caller then requests.
    """
    machine = stored.value
    provider_calls = pool.log
    # Check for data again: a volume may have been created on the node while the deletion was being committed. The node
    # is removed by now, so no further data can arrive.
    if obstacle := find_removal_obstacle(run.inputs, machine.node):
        run.explain(pool, f"its server is kept because {obstacle}", machine, ProblemKind.REMOVAL_BLOCKED)
        return False
    run.explain(pool, f"is being deleted: {machine.reason}", machine)

    # `latest` is the provider's last listing of this cluster's servers.
    listed_servers = provider_calls.latest.servers.get(machine.id, ())
    # The server's ID is empty if neither the create call nor a listing has revealed it.
    recorded_server = Server(machine.server_id, run.cluster_id, machine.id)
    delete_call = provider_calls.deletes.get(recorded_server)
    is_deleted = delete_call is not None and not delete_call.is_running and delete_call.error is None
    # Listings may lag, so the server in the machine's record is deleted even if no listing shows it.
    remaining_servers = set(listed_servers)
    if recorded_server.id and not is_deleted:
        remaining_servers.add(recorded_server)
    _delete_servers(run, pool, remaining_servers)

    # Decide whether the server is gone. Until then the record stays, so that the server counts towards the pool's caps.
    is_delete_refused = delete_call is not None and isinstance(delete_call.error, ProviderRefused)
    if delete_call is not None and is_deleted:
        # The delete has succeeded, so it takes only one later listing without the server.
        is_gone = not listed_servers and provider_calls.latest.started_at >= delete_call.ended_at
    elif not recorded_server.id or is_delete_refused:
        # No server is known, or the provider refused the delete because the server is not this machine's. The record
        # stays until a late create can no longer take effect, and several listings show no server.
        waiting_since = max(machine.since, run.inputs.clock_jumped_at)  # a jump of the clock restarts the wait
        late_create_deadline = waiting_since + LATE_CREATE_WINDOW_S
        is_gone = not _is_creating(pool, machine) and provider_calls.has_been_absent(machine.id, late_create_deadline)
    else:
        return False  # the delete call has not succeeded yet, so a listing would not help

    if is_gone:
        transaction = stored.build_delete(f"machine {machine.name} is gone")
        # The pool remembers the machine's ID as "retired", so that a server that still appears later is deleted too.
        run.propose(transaction.merge(pool.build_history_update(retired=_append_retired_id(pool, machine))))
    return not is_gone  # until the server is gone, another listing is needed


def _delete_leftover_servers(run: AutoscalerPass, pool: PoolView) -> bool:
    """Delete the listed servers of former ("retired") machines, and return whether there are any.

    A server whose machine ID no pool knows may belong to another cluster, so it is only reported.
    """
    has_leftovers = False
    for machine_id, servers in pool.log.latest.servers.items():
        if machine_id in run.inputs.state.machines:
            continue
        if machine_id in pool.history.retired:
            has_leftovers = True
            _delete_servers(run, pool, servers)
        elif not any(machine_id in other.history.retired for other in run.pools):
            message = (
                f"server {servers[0].id} has this cluster's tag but no record, so it is left alone: delete it at the "
                "provider, unless it belongs to a cluster that was restored from the same backup, or to the original"
            )
            run.explain(pool, message, problem=ProblemKind.UNKNOWN_SERVER)
    return has_leftovers


def _delete_servers(run: AutoscalerPass, pool: PoolView, servers: Iterable[Server]) -> None:
    """Queue a delete call for each server, within the concurrency limit and the back-off between attempts."""
    if not run.may_remove or pool.spec.is_dry_run:
        return
    deletes = pool.log.deletes
    for server in sorted(servers, key=lambda server: server.id):
        call = deletes.get(server) or CallRecord()
        if call.error and call.repeats > FAILURES_TOLERATED:
            run.explain(pool, f"cannot delete server {server.id}: {call.error}", problem=ProblemKind.DELETION_FAILING)

        # Call again after a failure. After a success, call again only if a newer listing still shows the server.
        is_needed = call.error is not None or pool.log.latest.started_at >= call.ended_at
        has_room = sum(other.is_running for other in deletes.values()) < DELETES_RUNNING_MAX
        if is_needed and has_room and run.is_due(call.retry_at):
            call.is_running = True
            deletes[server] = call
            run.calls.append(DeleteServer(pool.spec.name, server))


def _list_servers_if_due(run: AutoscalerPass, pool: PoolView, is_awaited: bool) -> None:
    """Queue a call that lists the pool's servers: soon if a machine waits for it or the last failed, else rarely."""
    call = pool.log.listing_call
    if call.error and call.repeats > FAILURES_TOLERATED:
        run.explain(pool, f"cannot list its servers: {call.error}", problem=ProblemKind.PROVIDER_FAILING)
    is_urgent = is_awaited or call.error is not None
    due_at = call.retry_at if is_urgent else max(call.retry_at, call.ended_at + IDLE_POLL_S)
    if run.is_due(due_at):
        call.is_running = True
        run.calls.append(ListServers(pool.spec.name, run.inputs.now))


def _finish_removal(run: AutoscalerPass, pool: PoolView) -> None:
    """Delete the record of a pool that is being removed and has no machines left."""
    # The credentials are deleted with the pool, so first look once for leftover servers, unless the provider keeps
    # failing.
    has_had_machines = bool(pool.history.retired)
    is_provider_failing = pool.log.listing_call.repeats > FAILURES_TOLERATED
    if has_had_machines and not pool.log.listings and not is_provider_failing:
        run.explain(pool, "the pool is removed once its provider confirms that no server is left")
        return
    transaction = pool.stored.build_delete(f"node pool {pool.spec.name} is removed")
    run.propose(transaction.merge(Transaction((), (Delete(pool.history.key),))))
