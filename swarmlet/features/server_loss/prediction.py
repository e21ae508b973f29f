"""Predict what the sudden loss of each server would do to each stack. Pure.

The rules mirror those of `volumes.core.failover` and `controllers.services.silence`, and replacements are placed by the
real scheduler. Only a report from a live node counts as a ready task or as a replica: unknown is not safe.
`tests/system/test_server_loss.py` compares the prediction with real power cuts.
"""

from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from itertools import chain
from math import inf
from typing import NamedTuple

from msgspec import Struct, field
from msgspec.structs import replace

from swarmlet.features.server_loss.impact import ServerImpact
from swarmlet.features.server_loss.outcomes import LostWrites, Outage, Weakness
from swarmlet.model.backups import VOLUME_BACKUPS
from swarmlet.model.exclusive import LEADER_WAIT_FACTOR
from swarmlet.model.gated_volumes import is_gated, list_promotable_nodes
from swarmlet.model.ids import NO_NODE, NodeId, ServiceId, StackName, stack_of
from swarmlet.model.objects import Task
from swarmlet.model.volume_claims import PlacementGroup, is_scratch_volume, writes_to
from swarmlet.model.volumes import CopyRole, Volume, VolumeClass
from swarmlet.model.voting import majority
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.volumes.companions import list_databases_of
from swarmlet.workloads.controllers.volumes.data_nodes import (
    build_group_request,
    group_volumes_on_node,
    has_role,
    is_available,
    live_report,
    may_hold_data,
    node_name,
)
from swarmlet.workloads.scheduler import SuccessfulPlacement

DETECTION_S = 10.0
"""About how long the cluster takes to notice a loss, and to elect a leader if necessary."""


class Cause(NamedTuple):
    """A weakness, and the name of the service, volume or path that has it."""

    weakness: Weakness
    subject: str = ""


class WriteLoss(NamedTuple):
    """The writes that a volume loses. `data_at` is the time of the replica or the backup that is left."""

    kind: LostWrites
    data_at: float | None = None


class ServerLoss(Struct):
    """The effects of one server's loss on one stack."""

    node: NodeId
    downtime_s: dict[ServiceId, float] = field(default_factory=dict)
    """For each service that goes down, the time until it gets a new task; infinite if it gets none."""
    write_losses: list[WriteLoss] = field(default_factory=list)
    causes: list[Cause] = field(default_factory=list)

    @property
    def outage(self) -> Outage:
        """The longest outage of a service."""
        if not self.downtime_s:
            return Outage.NONE
        return Outage.UNTIL_RETURN if inf in self.downtime_s.values() else Outage.TEMPORARY

    @property
    def write_loss(self) -> WriteLoss:
        """The worst loss of a volume."""
        return max(self.write_losses, key=_rank_write_loss, default=WriteLoss(LostWrites.NONE))

    @property
    def cause(self) -> Cause | None:
        """The weakness to remove first."""
        return max(self.causes, key=lambda cause: list(Weakness).index(cause.weakness), default=None)

    @property
    def is_apart(self) -> bool:
        """Whether a database outlives its files."""
        return any(cause.weakness is Weakness.APART for cause in self.causes)

    @property
    def severity(self) -> tuple[object, ...]:
        """A key that is highest for the worst loss. Lost data is worse than any outage."""
        lasting_loss = _rank_write_loss(self.write_loss) if not self.write_loss.kind.is_brief else (0, 0.0)
        downtime_s = max(self.downtime_s.values(), default=0.0)
        return lasting_loss, downtime_s == inf, self.is_apart, downtime_s, _rank_write_loss(self.write_loss)


class _Failover(Struct):
    """A placement group on the lost server, and the nodes that could take it over."""

    group: PlacementGroup
    volumes: list[Volume]
    targets: list[NodeId]
    obstacle: Cause | None


def predict_losses(inputs: ReconcileInput) -> dict[StackName, list[ServerLoss]]:
    """Return for each stack, except clones, the servers whose loss would affect it, the worst first."""
    state = inputs.state
    impact = ServerImpact(inputs)
    losses = {stack: list[ServerLoss]() for stack in sorted(state.stacks) if not state.is_copy(stack)}
    # A volume may still be on a node that was removed.
    data_nodes = {stored.value.node for stored in state.volumes.values()} - {NO_NODE}
    for node in sorted(state.nodes.keys() | data_nodes):
        for stack, loss in _predict_loss(inputs, impact, node).items():
            if stack in losses:
                losses[stack].append(loss)
    for stack_losses in losses.values():
        stack_losses.sort(key=lambda loss: loss.severity, reverse=True)
    return losses


def _predict_loss(inputs: ReconcileInput, impact: ServerImpact, node: NodeId) -> dict[StackName, ServerLoss]:
    """Return the effects of one server's loss, by stack."""
    remaining_voters = [voter for voter in inputs.voters if voter != node and is_available(inputs, voter)]
    loses_quorum = len(remaining_voters) < majority(len(inputs.voters))
    tasks = [task for task in impact.list_active_tasks(node) if task.may_start and not task.run]
    failovers = list(_list_failovers(inputs, impact, node))

    # Unlike a reboot, a loss also interrupts the services that can move.
    down_services = set(impact.find_downtime(node, loses_quorum=loses_quorum))
    down_services.update(task.service for task in tasks if not impact.is_served_elsewhere(task.service, node))
    down_services &= impact.server_ids

    # Without a quorum, the cluster neither replaces a task nor promotes a replica.
    waits_s = dict[ServiceId, float]()
    if down_services and not loses_quorum:
        tasks.sort(key=lambda task: task.service not in down_services)  # those are replaced at once
        waits_s = _recover(inputs, impact, node, tasks, failovers)

    losses = defaultdict[StackName, ServerLoss](lambda: ServerLoss(node))
    services_with_data = set[ServiceId]()
    for failover in failovers:
        services_with_data.update(failover.group.services)
        volumes = [volume for volume in failover.volumes if not is_scratch_volume(impact.usage, volume)]
        for stack in set(map(stack_of, failover.group.services)) if volumes else ():
            losses[stack].write_losses += [_find_write_loss(inputs, volume) for volume in volumes]
            losses[stack].causes += filter(None, [failover.obstacle])
    for volume in _list_last_replicas(inputs, node):
        losses[volume.stack].write_losses.append(_find_loss_since_backup(inputs, volume, node))
    for service in sorted(down_services):
        loss = losses[stack_of(service)]
        loss.downtime_s[service] = DETECTION_S + waits_s.get(service, inf)
        if service not in services_with_data:
            loss.causes.append(Cause(Weakness.ONE_SERVER if service in waits_s else Weakness.NO_PLACE, service))
    for stack, loss in losses.items():
        loss.causes += _list_separated_files(inputs, stack, node)
    for loss in losses.values() if loses_quorum else ():
        loss.causes.append(Cause(Weakness.QUORUM))
    return losses


def _list_last_replicas(inputs: ReconcileInput, node: NodeId) -> Iterator[Volume]:
    """Yield the volumes whose primary is away, and of which a node has the only replica that is left."""
    for stored in inputs.state.volumes.values():
        volume = stored.value
        is_last_copy = node in volume.replica_nodes and not is_available(inputs, volume.node)
        if is_last_copy and _map_replica_times(inputs, volume).keys() == {node}:
            yield volume


def _list_separated_files(inputs: ReconcileInput, stack: StackName, node: NodeId) -> Iterator[Cause]:
    """Yield a cause for each gated volume on a node whose files a gated database on another node may name."""
    state = inputs.state
    gated = [volume for volume in state.volumes_of_stack(stack) if is_gated(state, volume)]
    for volume in gated if len({volume.node for volume in gated}) > 1 else ():
        for database in list_databases_of(state, volume) if volume.node == node else ():
            if database.node != node:
                yield Cause(Weakness.APART, f"{volume.name} {node_name(state, database.node)}")


def _list_failovers(inputs: ReconcileInput, impact: ServerImpact, node: NodeId) -> Iterator[_Failover]:
    """Yield each placement group that has data on a node."""
    tasks = [task for task in impact.list_active_tasks(node) if task.volumes]
    other_nodes = inputs.state.nodes.keys() - {node}
    handled_names = set[str]()
    for volume in sorted(inputs.state.volumes_on(node), key=lambda volume: volume.name):
        if volume.name in handled_names or not volume.is_provisioned:
            continue
        group = impact.usage.group_of(volumes=(volume.name,))
        handled_names.update(group.volumes)
        volumes = group_volumes_on_node(inputs.state, group, node)
        # A group fails over as a whole, so its target needs a replica of every volume.
        targets = set.intersection(*(_find_synced_replicas(inputs, member) for member in volumes))
        obstacle = _find_obstacle(group, volumes, tasks, has_target=bool(targets))
        # A node that the placement rules exclude gets no replica, so waiting for one would not help.
        is_behind = obstacle is not None and obstacle.weakness is Weakness.REPLICA_BEHIND
        if is_behind and group.services and not any(may_hold_data(inputs, group, other) for other in other_nodes):
            obstacle = Cause(Weakness.NO_PLACE, group.services[0])
        yield _Failover(group, volumes, sorted(targets), obstacle)


def _find_synced_replicas(inputs: ReconcileInput, volume: Volume) -> set[NodeId]:
    # A replica that keeps up reports its time only every third of `max_lag_s`. The rest is needed for the lease.
    oldest_at = inputs.now - volume.options.max_lag_s / 2 - volume.options.sync_interval_s
    recent_nodes = {node for node, synced_at in _map_replica_times(inputs, volume).items() if synced_at >= oldest_at}
    return recent_nodes.intersection(list_promotable_nodes(inputs.state, volume))


def _map_replica_times(inputs: ReconcileInput, volume: Volume) -> dict[NodeId, float]:
    """Return the time of each complete replica that an available node reports."""
    times = {}
    for node in volume.replica_nodes:
        report = live_report(inputs, node, volume)
        if report and has_role(inputs, node, volume, CopyRole.REPLICA):
            times[node] = report.synced_at
    return times


def _find_obstacle(
    group: PlacementGroup, volumes: Sequence[Volume], tasks: Collection[Task], *, has_target: bool
) -> Cause | None:
    """Return why a group's volumes would not fail over by themselves, apart from the room for its services."""
    is_global = any(replica.node for replica in group.replicas)
    for volume in volumes:
        has_one_copy = volume.options.replicas == 1
        if volume.volume_class is VolumeClass.HOST or is_global or (has_one_copy and volume.is_external):
            return Cause(Weakness.UNREPLICABLE, volume.path or volume.name)
        if has_one_copy:
            return Cause(Weakness.ONE_COPY, volume.name)

    for volume in volumes:
        options = volume.options
        if not has_target:
            return Cause(Weakness.REPLICA_BEHIND, volume.name)
        if options.max_lag_s <= options.sync_interval_s + options.lease_s * LEADER_WAIT_FACTOR:
            return Cause(Weakness.MAX_LAG, volume.name)
        for task in tasks:
            if volume.ref in task.volumes.values() and writes_to(task, volume.id) and not task.template.needs_lease:
                return Cause(Weakness.NO_LEASE, task.service)
    return None


def _recover(
    inputs: ReconcileInput, impact: ServerImpact, node: NodeId, tasks: Sequence[Task], failovers: Sequence[_Failover]
) -> dict[ServiceId, float]:
    """Place a lost node's tasks and groups elsewhere, and return how long each service that gets a task waits for it.

    They compete for room. The groups come last, since they wait for a lease. One that fits nowhere gets an obstacle.
    """
    capacity = impact.capacity
    waits_s = dict[ServiceId, float]()
    placements = list[SuccessfulPlacement]()
    placed_pods = set[tuple[StackName, str, int]]()
    for task in filter(impact.can_move, tasks):
        service = inputs.state.services[task.service].value
        pod = (service.stack, task.template.pod, task.slot)
        if not task.template.pod or pod not in placed_pods:
            placement = capacity.try_place(replace(impact.build_request(service), group_refusals={node: "is lost"}))
            if placement is None:
                continue
            placements.append(placement)
            placed_pods.add(pod)
        if task.template.needs_lease:
            waits_s[service.id] = task.template.lease_s * LEADER_WAIT_FACTOR
        elif task.volumes:  # a network share
            declared_s = service.spec.replace_after_s
            waits_s[service.id] = inputs.settings.replace_after_s if declared_s is None else declared_s
        else:
            waits_s[service.id] = 0.0

    for failover in failovers:
        if failover.obstacle:
            continue
        request = build_group_request(inputs.state, failover.group)
        attempts = (capacity.place_on(target, request) for target in failover.targets)
        if placement := next((attempt for attempt in attempts if isinstance(attempt, SuccessfulPlacement)), None):
            placements.append(placement)
            lease_s = max(volume.options.lease_s for volume in failover.volumes)
            waits_s |= dict.fromkeys(failover.group.services, lease_s * LEADER_WAIT_FACTOR)
        else:
            failover.obstacle = Cause(Weakness.NO_PLACE, request.service)

    for failover in _list_waiting_for_databases(inputs, failovers):
        waits_s |= dict.fromkeys(failover.group.services, inf)

    # The next server's loss is predicted from the same cluster.
    for placement in placements:
        capacity.release(placement.node, placement.request)
    return waits_s


def _list_waiting_for_databases(inputs: ReconcileInput, failovers: Sequence[_Failover]) -> Iterator[_Failover]:
    """Yield the failovers of files whose database is on the same server, and cannot fail over."""
    stuck_names = set[str]()
    for failover in failovers:
        stuck_names.update(failover.group.volumes if failover.obstacle else ())
    for failover in failovers if stuck_names else ():
        databases = chain.from_iterable(list_databases_of(inputs.state, volume) for volume in failover.volumes)
        if any(database.name in stuck_names for database in databases):
            yield failover


def _find_write_loss(inputs: ReconcileInput, volume: Volume) -> WriteLoss:
    """Return the writes that a volume loses if its primary never returns."""
    if _find_synced_replicas(inputs, volume):
        return WriteLoss(LostWrites.UNCONFIRMED if is_gated(inputs.state, volume) else LostWrites.LAST_SECONDS)
    if replica_times := _map_replica_times(inputs, volume):
        return WriteLoss(LostWrites.SINCE_REPLICA, max(replica_times.values()))
    return _find_loss_since_backup(inputs, volume, volume.node)


def _find_loss_since_backup(inputs: ReconcileInput, volume: Volume, lost_node: NodeId) -> WriteLoss:
    record = inputs.state.tables[VOLUME_BACKUPS].objects.get(volume.name)
    for backup in reversed(record.value.backups_of(volume.id) if record else ()):
        other_nodes = [node for node in backup.nodes if node != lost_node and is_available(inputs, node)]
        is_off_site = NO_NODE in backup.copies
        if (is_off_site or other_nodes) and not backup.doubt:
            return WriteLoss(LostWrites.SINCE_BACKUP, backup.created_at)
    return WriteLoss(LostWrites.ALL)


def _rank_write_loss(loss: WriteLoss) -> tuple[int, float]:
    return list(LostWrites).index(loss.kind), -(loss.data_at or 0.0)
