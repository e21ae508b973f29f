"""The leader's routine work on volumes: moves off draining nodes, conversions, replica assignment and pruning."""

from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import chain

from swarmlet._util.backoff import Backoff
from swarmlet.features.volumes.core.operations import deleted_volumes, find_origins, start_operation
from swarmlet.features.volumes.core.progress import Decisions
from swarmlet.features.volumes.core.reunions import find_database_to_join
from swarmlet.model.ids import NodeId
from swarmlet.model.volume_claims import PlacementGroup, VolumeUsage, find_initializing_volumes, is_scratch_volume
from swarmlet.model.volumes import CopyRole, OperationKind, Volume, VolumeClass, VolumeRef
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.volumes.companions import choose_conversion_node, list_other_companions
from swarmlet.workloads.controllers.volumes.data_nodes import (
    absence_s,
    find_refusals,
    group_volumes_on_node,
    has_role,
    is_available,
    live_report,
    may_hold_data,
    node_name,
    rank_targets,
    zone_of,
)
from swarmlet.workloads.controllers.volumes.provisioning import find_failures, list_pending_conversions
from swarmlet.workloads.controllers.volumes.waits import immovable_reason

MOVES_MAX = 2
"""The leader starts no move while this many are in progress."""
MOVE_BACKOFF = Backoff(30.0, 900.0)
REBUILD_AFTER_S = 60.0
"""How long a replica's node may be away before another node gets a full copy."""
FAILING_REPLICAS_MAX = 2
"""If this many replicas fail, the cause is probably the primary, and further nodes would fail too."""
FINISHED_KEPT_S = 3600.0
FINISHED_KEPT_MAX = 200
DELETIONS_KEPT_MAX = 2000
"""The most deletion records to keep. A node that has missed an older deletion keeps its copy and reports it."""
REPORTING_S = 600.0
"""After this time, a node that is up has certainly reported its copies."""


def maintain_volumes(inputs: ReconcileInput, decisions: Decisions) -> None:
    """Add the moves and replica changes that the volumes need, and prune finished operations."""
    running_move_count = 0
    for stored in inputs.state.volume_operations.values():
        if stored.value.kind is OperationKind.MOVE and not stored.value.is_finished:
            running_move_count += 1

    for group, volumes in _find_idle_groups(inputs):
        with decisions.isolate(f"volume {volumes[0].name}"):
            if running_move_count < MOVES_MAX and _start_move(inputs, group, volumes, decisions):
                running_move_count += 1
            else:
                _assign_replicas(inputs, group, volumes, decisions)
    _record_first_starts(inputs, decisions)
    _record_emptiness(inputs, decisions)
    _replace_lost_scratch_volumes(inputs, decisions)
    _prune_operations(inputs, decisions)


def _record_first_starts(inputs: ReconcileInput, decisions: Decisions) -> None:
    """Mark a volume as initialized once its primary reports that its services have finished their first start."""
    for name, stored in inputs.state.volumes.items():
        volume = stored.value
        if volume.is_initialized:
            continue
        report = live_report(inputs, volume.node, volume)
        if report and report.have_writers_started:
            decisions.transactions.append(stored.build_update(f"volume {name} is initialized", is_initialized=True))


def _record_emptiness(inputs: ReconcileInput, decisions: Decisions) -> None:
    """Commit whether each volume is empty, so that this is still known once its node is lost."""
    state = inputs.state
    for name, stored in state.volumes.items():
        volume = stored.value
        report = live_report(inputs, volume.node, volume)
        if report is None or report.is_empty is None or report.is_empty == volume.is_empty:
            continue
        is_current = volume.is_provisioned and has_role(inputs, volume.node, volume, CopyRole.PRIMARY)
        is_about_to_get_data = report.is_empty and volume.id in find_initializing_volumes(state)
        if is_current and not is_about_to_get_data and not state.operation_of(volume):
            reason = f"volume {name} {'is empty' if report.is_empty else 'has data'}"
            decisions.transactions.append(stored.build_update(reason, is_empty=report.is_empty))


def _replace_lost_scratch_volumes(inputs: ReconcileInput, decisions: Decisions) -> None:
    """Forget the empty, anonymous volumes of init services on removed nodes, so that those services get new ones.

    Other volumes are given up only on request, since they may have got data after their last measurement.
    """
    state = inputs.state
    for name, stored in state.volumes.items():
        volume = stored.value
        if not volume.is_empty or volume.node in state.nodes or state.operation_of(volume):
            continue
        if is_scratch_volume(VolumeUsage(state), volume):
            decisions.transactions.append(stored.build_delete(f"the empty volume {name} is lost with its node"))


def _find_idle_groups(inputs: ReconcileInput) -> Iterator[tuple[PlacementGroup, list[Volume]]]:
    """Yield the placement groups that may need a move or replicas, each with its volumes on the primary's node.

    A placement group is a set of volumes and services that must share a node. A group is skipped if an operation is
    running on it, or if its primary is not intact.
    """
    state = inputs.state
    usage = None
    handled_names = set[str]()
    for name, stored in sorted(state.volumes.items()):
        volume = stored.value
        is_replicated = volume.options.replicas > 1 or volume.replica_nodes
        needs_work = is_replicated or _needs_conversion(volume) or _is_draining(inputs, volume.node)
        if state.find_unsanitized_clone(volume.stack):
            # This is a clone whose private data has not been scrubbed yet. A move would interrupt the sanitizer, and
            # leave a copy that the sanitizer has not seen.
            continue
        # Without an intact primary, the replicas may be all that is left, and must not be reassigned.
        if needs_work and name not in handled_names and has_role(inputs, volume.node, volume, CopyRole.PRIMARY):
            usage = usage or VolumeUsage(state)  # built only once, and only if some volume needs work
            group = usage.group_of(volumes=(name,))
            volumes = group_volumes_on_node(state, group, volume.node)
            handled_names.update(member.name for member in volumes)
            if volumes and not any(map(state.operation_of, volumes)):
                yield group, volumes


def _needs_conversion(volume: Volume) -> bool:
    """Return whether a volume is a plain directory although its settings now require btrfs."""
    return volume.volume_class is VolumeClass.LOCAL and volume.options.volume_class is VolumeClass.BTRFS


def _is_draining(inputs: ReconcileInput, node: NodeId) -> bool:
    stored = inputs.state.nodes.get(node)
    return stored is not None and stored.value.drain is not None


def _start_move(inputs: ReconcileInput, group: PlacementGroup, volumes: Sequence[Volume], decisions: Decisions) -> bool:
    """Start the move that a drain, a failover or a conversion to btrfs needs, and return whether one was started."""
    state = inputs.state
    # A move would stop the services of a rehearsal or a test restore, and so falsify its result. A drain waits instead.
    if state.is_temporary_clone(volumes[0].stack):
        return False
    source = volumes[0].node
    is_leaving = _is_draining(inputs, source) and not immovable_reason(state, group)
    database = None if is_leaving else find_database_to_join(inputs, group, volumes)
    is_conversion = not is_leaving and database is None
    if is_conversion:
        # A drain moves the whole group, but a conversion concerns only the volumes that need it.
        services = [state.services[id_].value for id_ in group.services]
        declared_names = list_pending_conversions(state, services)
        # The volumes get their new settings one by one. Wait for all, since each conversion restarts the services.
        if any(volume.name in declared_names and not _needs_conversion(volume) for volume in volumes):
            return False
        volumes = list(filter(_needs_conversion, volumes))
    if not volumes:
        return False

    name = volumes[0].name
    failures = find_failures(state, OperationKind.MOVE, volumes[0])
    goal = f"leave {node_name(state, source)}" if is_leaving else "be converted to btrfs"
    if database is not None:
        goal = f"join volume {database.name}"
    if failures and inputs.now < failures[-1].step_since + MOVE_BACKOFF.delay_s(len(failures)):
        decisions.problems.append(f"volume {name} could not {goal}, which will be retried: {failures[-1].error}")
        return False

    if is_leaving:
        # A drain takes the best other node with the fewest failed moves.
        suitable = []
        for node, refusal in find_refusals(inputs, group).items():
            if not refusal and node != source:
                suitable.append(node)
        failures_by_target = Counter(failure.target for failure in failures)
        # The sort is stable, so nodes with equally many failures keep their rank.
        ranked = sorted(rank_targets(inputs, suitable, volumes), key=lambda node: failures_by_target[node])
        if not ranked:
            decisions.problems.append(f"volume {name} cannot {goal}: no other node can run its services")
            return False
        target = ranked[0]
        reason = f"{node_name(state, source)} is draining"
    elif database is not None:
        target = database.node
        reason = f"a failover has separated it from {database.name}"
    else:
        target = source if failures else choose_conversion_node(inputs, VolumeUsage(state), volumes[0])
        reason = "it needs btrfs"

    fields = {"target": target, "reason": reason, "converts_on_target": is_conversion and target != source}
    started = start_operation(state, OperationKind.MOVE, volumes, inputs.now, **fields)
    decisions.transactions.append(started.transaction)
    return True


def _assign_replicas(
    inputs: ReconcileInput, group: PlacementGroup, volumes: Sequence[Volume], decisions: Decisions
) -> None:
    """Give the replicated volumes of a group the same replica nodes, so that they can fail over together."""
    state = inputs.state
    volumes = [volume for volume in volumes if volume.volume_class is VolumeClass.BTRFS]
    chosen = _choose_replica_nodes(inputs, group, volumes) if volumes else []
    for volume in volumes:
        count = volume.options.replicas - 1  # the setting `replicas` includes the primary
        nodes = chosen[:count]
        if len(nodes) < count:
            decisions.problems.append(
                f"volume {volume.name} has nodes for only {len(nodes) + 1} of its {count + 1} copies: add a node that "
                f"its placement constraints allow, or see 'swarmlet volume inspect {volume.name}'"
            )
        if len(nodes) < count or not all(_has_current_replica(inputs, node, volume) for node in nodes):
            # An old replica may be the last good one until its successors are complete.
            for node in volume.replica_nodes:
                if node not in chosen[:count] and _may_keep_replica(inputs, group, node):
                    nodes.append(node)
        if set(nodes) != set(volume.replica_nodes):
            node_names = ", ".join(node_name(state, node) for node in nodes)
            reason = f"volume {volume.name}: replicas on {node_names or 'no node'}"
            decisions.transactions.append(state.volumes[volume.name].build_update(reason, replica_nodes=tuple(nodes)))


def _choose_replica_nodes(inputs: ReconcileInput, group: PlacementGroup, volumes: Sequence[Volume]) -> list[NodeId]:
    """Return the nodes that should have a group's replicas: its healthy replica nodes first, then new nodes."""
    state = inputs.state
    primary = volumes[0].node
    count = max(volume.options.replicas for volume in volumes) - 1  # the setting includes the primary
    # Companions choose from the same nodes by the same reports, so that they are still together after a failover.
    joint_volumes = sorted([*volumes, *_list_companions_beside(inputs, group, volumes)], key=lambda volume: volume.name)
    assigned = list(dict.fromkeys(chain.from_iterable(volume.replica_nodes for volume in joint_volumes)))

    # Keep the present replica nodes where possible, and prefer the nodes with the most up-to-date replicas.
    failing_count = 0
    healthy_nodes = []
    for node in assigned:
        if any(_has_error(inputs, node, volume) for volume in joint_volumes):
            failing_count += 1
        elif _may_keep_replica(inputs, group, node) and not _is_draining(inputs, node):
            away_s = absence_s(inputs, node) or 0
            if away_s < REBUILD_AFTER_S or state.is_rebooting(node):
                healthy_nodes.append(node)
    healthy_nodes.sort(key=lambda node: -sum(_has_current_replica(inputs, node, volume) for volume in joint_volumes))
    chosen = healthy_nodes[:count]

    candidates = []
    for node, stored_node in state.nodes.items():
        if node not in (primary, *assigned) and is_available(inputs, node) and not stored_node.value.cordoned:
            candidates.append(node)
    # Add no replicas to the volumes of a removed stack, because its placement constraints are no longer known.
    has_services = bool(group.replicas)  # these are replicas of services, not of volumes
    belongs_to_stack = any(not volume.is_external for volume in volumes)
    is_orphaned = belongs_to_stack and not has_services
    # If several replicas fail, the cause is probably the primary, and further nodes would fail too.
    is_primary_suspect = failing_count >= FAILING_REPLICAS_MAX
    if len(chosen) == count or not candidates or is_primary_suspect or is_orphaned:
        return chosen

    # Fill the remaining places one at a time, since each choice changes the zones that are taken.
    candidates = [node for node in candidates if may_hold_data(inputs, group, node)]
    refusals = find_refusals(inputs, group)
    copies_per_node = Counter[NodeId]()
    for stored in state.volumes.values():
        copies_per_node.update((stored.value.node, *stored.value.replica_nodes))
    # Companions with the same replica nodes are still together after a failover.
    companion_nodes = set[NodeId]()
    for companion in list_other_companions(state, volumes[0].stack, group):
        companion_nodes.update(companion.replica_nodes if companion.node == primary else (companion.node,))

    def rank(node: NodeId) -> tuple[bool, bool, bool, int, str]:
        # A node without room for the services is a last resort: it protects the data, but cannot take over.
        zones = {zone_of(inputs, holder) for holder in (primary, *chosen)}
        refuses_services = bool(refusals[node])
        is_zone_taken = zone_of(inputs, node) in zones
        return (
            refuses_services,
            is_zone_taken,
            node not in companion_nodes,
            copies_per_node[node],
            node_name(state, node),
        )

    while candidates and len(chosen) < count:
        best = min(candidates, key=rank)
        chosen.append(best)
        candidates.remove(best)
    return chosen


def _list_companions_beside(inputs: ReconcileInput, group: PlacementGroup, volumes: Sequence[Volume]) -> list[Volume]:
    """Return the companions on a group's node, unless any of them may not have a replica where another has one."""
    state = inputs.state
    companions = list_other_companions(state, volumes[0].stack, group)
    companions = [companion for companion in companions if companion.node == volumes[0].node]
    placements = {frozenset(volume.replica_nodes) for volume in (*volumes, *companions)}
    if len(placements) == 1:
        return companions
    whole = VolumeUsage(state).group_of(volumes=[volume.name for volume in (*volumes, *companions)])
    for node in frozenset().union(*placements) & state.nodes.keys():
        if state.nodes[node].value.cordoned or not _may_keep_replica(inputs, whole, node):
            return []
    return companions


def _may_keep_replica(inputs: ReconcileInput, group: PlacementGroup, node: NodeId) -> bool:
    """Return whether the placement constraints let a node keep its replica.

    A member whose attributes are not known at the moment keeps it.
    """
    observed_node = inputs.observed.nodes.get(node)
    if observed_node and observed_node.facts:
        return may_hold_data(inputs, group, node)
    return node in inputs.state.nodes


def _has_error(inputs: ReconcileInput, node: NodeId, volume: Volume) -> bool:
    report = live_report(inputs, node, volume)
    return report is not None and bool(report.error)


def _has_current_replica(inputs: ReconcileInput, node: NodeId, volume: Volume) -> bool:
    return has_role(inputs, node, volume, CopyRole.REPLICA) and not _has_error(inputs, node, volume)


def _is_reported(inputs: ReconcileInput, ref: VolumeRef) -> bool:
    """Return whether any node still reports a copy of a volume."""
    return any(ref.id in node.volumes for node in inputs.observed.nodes.values())


def _prune_operations(inputs: ReconcileInput, decisions: Decisions) -> None:
    """Delete old operations, except those that a node may still need when it returns."""
    state = inputs.state
    now = inputs.now
    # Nodes need the operation that began a volume's current epoch in order to activate or retire their copies.
    origins = {operation.id for operation in find_origins(state).values()}
    finished = [stored for stored in state.volume_operations.values() if stored.value.is_finished]
    # A node that has been up for `REPORTING_S` has had enough time to report all its copies.
    have_all_reported = all(
        is_available(inputs, node) and now - stored.value.status_since >= REPORTING_S
        for node, stored in state.nodes.items()
    )

    newest_first = sorted(finished, key=lambda stored: -stored.revision)
    for newer_count, stored in enumerate(newest_first):
        deleted = deleted_volumes(stored.value)
        is_reported = any(_is_reported(inputs, ref) for ref in deleted)
        # The record of a deletion is a tombstone: a node that returns deletes its copy only if it finds the record.
        is_tombstone_needed = (
            bool(deleted) and (is_reported or not have_all_reported) and newer_count < DELETIONS_KEPT_MAX
        )
        is_old = now - stored.value.step_since >= FINISHED_KEPT_S or newer_count >= FINISHED_KEPT_MAX
        if is_old and not is_tombstone_needed and stored.value.id not in origins:
            decisions.transactions.append(stored.build_delete("finished volume operation pruned"))
