"""Decide where a new task's volumes allow it to run, and assign them in the transaction that creates it.

- A replica whose volumes are assigned goes to their node or waits, and so does its pod.
- A replica whose volumes are not assigned follows the rest of its placement group. The first member placed picks a node
  that suits the whole group. If the group has host paths, it picks a node on which they have content.
- A volume is assigned once it is provisioned, and before that as long as a task that should run was created with it.
- A pass assigns a volume at most once. Other tasks of its group follow in the next pass, which that write triggers.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from functools import cache, cached_property

from msgspec import Struct, field

from swarmlet.model.ids import NO_NODE, NodeId, ServiceId, TaskId
from swarmlet.model.objects import Service
from swarmlet.model.spec import ServiceMode
from swarmlet.model.transaction import Transaction, build_write
from swarmlet.model.volume_claims import (
    PlacementGroup,
    Replica,
    VolumeClaim,
    blocking_operation,
    claims_of,
    host_path_of,
    is_node_local,
)
from swarmlet.model.volumes import Volume, VolumeClass, VolumeRef
from swarmlet.workloads.controllers.nodes.records import build_placement_request
from swarmlet.workloads.controllers.placement.groups import group_refusals
from swarmlet.workloads.controllers.placement.reservations import CapacityReservations
from swarmlet.workloads.controllers.services.plan import MissingTask, Plan
from swarmlet.workloads.controllers.view.cluster import ClusterView
from swarmlet.workloads.controllers.view.pods import PodKey
from swarmlet.workloads.controllers.view.task import TaskReadiness, TaskRecord
from swarmlet.workloads.controllers.view.volumes import excludes_earlier_writers
from swarmlet.workloads.controllers.volumes import waits
from swarmlet.workloads.controllers.volumes.provisioning import build_volume
from swarmlet.workloads.controllers.volumes.writers import find_earlier_writer
from swarmlet.workloads.scheduler import PlacementRequest


class VolumeNeeds(Struct):
    """The volumes of a vacancy, and how they restrict its node."""

    service: Service
    claims: Sequence[VolumeClaim]
    group: PlacementGroup
    assigned: Sequence[Volume] = ()
    """The volumes whose node the task must run on."""
    refusals: Mapping[NodeId, str] = field(default_factory=dict)
    """The nodes on which the group's volumes must not be created, with reasons."""


class VolumeAssigner:
    """The assigner of volumes to the new tasks of one reconcile pass."""

    def __init__(self, view: ClusterView, reservations: CapacityReservations, pods: Mapping[PodKey, NodeId]) -> None:
        """`pods` is the placer's live record of the node of each pod instance."""
        self._view, self._reservations, self._pods = view, reservations, pods
        self._taken: set[str] = set()
        """The names and host paths of the unprovisioned volumes that this pass has given to a task."""
        # All replicas of a service may share one group. Finding it anew for each would take quadratic time.
        self._group_of = cache(view.volumes.usage.group_of)
        self._host_paths = cache(self._find_host_paths)

    def needs_of(self, plan: Plan, vacancy: MissingTask) -> VolumeNeeds | None:
        """Return what a vacancy's volumes require, or None if it has to wait, in which case the plan reports why."""
        view, state = self._view, self._view.state
        # Only the template belongs to the vacancy's revision. The other settings apply to all revisions.
        service, (slot, node) = state.services[vacancy.service.id].value, vacancy.key
        replica = Replica(service.id, 0, node) if service.spec.mode is ServiceMode.GLOBAL else Replica(service.id, slot)
        claims = claims_of(state, service, slot, node, vacancy.service.spec.template)
        claims = [claim for claim in claims if not (plan.run_id and claim.is_anonymous)]
        local = [claim.name for claim in claims if is_node_local(state, claim)]
        group = self._group_of(tuple(local))
        if replica not in group.replicas:
            group = self._group_of(tuple(local), (replica,))
        needs = VolumeNeeds(service, claims, group)
        names = (*needs.group.volumes, *(claim.name for claim in claims))
        if not self._taken.isdisjoint(key for name in names for key in (name, name.partition("~node-")[0])):
            return None
        if obstacle := waits.describe_unusable_claim(state, claims):
            plan.blocked_reason = f"{describe_vacancy(view, vacancy)} waits, {obstacle}"
            plan.report.add_message(plan.blocked_reason)
            return None
        pod_claims = (view.volumes.usage.claims.get(Replica(id_, slot), ()) for id_ in self._pod_partners(vacancy))
        needs.assigned = self._assigned([*local, *(claim.name for own in pod_claims for claim in own)])
        wait = blocking_operation(state, names) or self._earlier_writer(claims, None if plan.run_id else replica)
        if not wait and replica.node:
            needs.claims = [self._first_copy_if_suitable(claim, node) for claim in claims]
        elif not wait and not needs.assigned and needs.group.volumes:
            if not self._taken.isdisjoint(self._host_paths(needs.group)):
                return None
            wait = self._restrict_to_group(needs)
        if wait:
            plan.report.add_message(f"{describe_vacancy(view, vacancy)} waits: {wait}")
        return None if wait else needs

    def assign(self, needs: VolumeNeeds, node: NodeId) -> tuple[dict[str, VolumeRef], Transaction]:
        """Return a new task's volumes by target, and the step that creates or guards them."""
        state, step, volumes = self._view.state, Transaction((), ()), dict[str, Volume]()
        for claim in {claim.name: claim for claim in needs.claims}.values():
            stored = state.volumes.get(claim.name)
            if stored and (stored.value.is_provisioned or self._assigned([claim.name])):
                volumes[claim.name] = stored.value
                # An operation changes its step without writing the volume.
                operation = state.volume_operations.get(stored.value.operation)
                step = step.with_preconditions(
                    stored.unchanged_precondition, *([operation.unchanged_precondition] if operation else [])
                )
                continue
            volume = volumes[claim.name] = build_volume(needs.service, claim, node, self._view.now)
            step = step.merge(build_write(volume, stored))
            self._taken.update(filter(None, (claim.name, claim.host_path)))
        if not needs.assigned and len(needs.group.replicas) > 1 and step.operations:
            self._hold_capacity(needs, node)
        return {claim.mount.target: volumes[claim.name].ref for claim in needs.claims}, step

    def _restrict_to_group(self, needs: VolumeNeeds) -> str:
        """Restrict a vacancy without assigned volumes to the nodes that suit its group. Return why it must wait."""
        view, group = self._view, needs.group
        if followed := self._assigned(group.volumes):
            needs.assigned = [volume for volume in followed if volume.node == followed[0].node]
        elif (pod_node := self._node_of_pods(group)) is not None:
            others = view.nodes.keys() - {pod_node}
            needs.refusals = dict.fromkeys(others, "does not run the pod that needs its volumes")
        else:
            refusals, wait = self._host_path_refusals(group)
            needs.refusals = refusals if wait else self._capacity_refusals(group, refusals)
            return wait
        return ""

    def _capacity_refusals(self, group: PlacementGroup, refusals: dict[NodeId, str]) -> dict[NodeId, str]:
        """Add the nodes that cannot run the whole group to `refusals`. Preemption is the last resort."""
        if len(group.replicas) == 1:
            return refusals
        view, ledger = self._view, self._reservations.ledger
        existing = self._reservations.allocations.all(view)
        crowded = group_refusals(view.state, group, ledger, existing, may_preempt=False) | refusals
        if len(crowded) < len(view.nodes):
            return crowded
        return group_refusals(view.state, group, ledger, existing, may_preempt=True) | refusals

    def _host_path_refusals(self, group: PlacementGroup) -> tuple[dict[NodeId, str], str]:
        """Return the nodes that must not get the group's host paths, and why that cannot be decided yet."""
        view, paths = self._view, self._host_paths(group)
        if not paths:
            return {}, ""
        specs = [view.state.services[id_].value.spec for id_ in group.services]
        refusals = self._nodes_with_another_copy(group, paths)
        candidates = {
            id_: record.observed.host_paths if record.observed else {}
            for id_, record in view.nodes.items()
            if record.is_up and id_ not in refusals
            if not any(view.eligibility.ineligibility_reason(spec, id_) for spec in specs)
        }
        silent = [view.node_name(id_) for id_, answers in candidates.items() if not answers.keys() >= paths]
        if silent and len(candidates) > 1:
            return {}, f"{waits.list_names(silent)} must first report whether {min(paths)} has content there"
        counts = {id_: sum(answers.get(path, False) for path in paths) for id_, answers in candidates.items()}
        if most := max(counts.values(), default=0):
            holders = waits.list_names(view.node_name(id_) for id_, count in counts.items() if count == most)
            reason = f"lacks the content of {waits.list_names(sorted(paths))}, which is on {holders}"
            refusals |= {id_: reason for id_, count in counts.items() if count < most}
        return refusals, ""

    def _nodes_with_another_copy(self, group: PlacementGroup, paths: frozenset[str]) -> dict[NodeId, str]:
        """Return the nodes on which one of the paths is another replica's copy, which two replicas must not share."""
        first_copies = {
            name.rpartition("~")[0] if name.rpartition("~")[2].isdigit() else name for name in group.volumes
        }
        copies = (
            stored.value
            for name, stored in self._view.state.volumes.items()
            if stored.value.path in paths and name not in group.volumes
            if name in first_copies or (stored.value.slot > 1 and name.rpartition("~")[0] in first_copies)
        )
        return {volume.node: f"has {volume.path} as the copy of another replica" for volume in copies}

    def _find_host_paths(self, group: PlacementGroup) -> frozenset[str]:
        claims = (claim for replica in group.replicas for claim in self._view.volumes.usage.claims.get(replica, ()))
        return frozenset(claim.host_path for claim in claims if claim.host_path)

    def _first_copy_if_suitable(self, claim: VolumeClaim, node: NodeId) -> VolumeClaim:
        """Give a global task the plain volume name, unless the other services that mount it cannot run on its node."""
        view = self._view
        others = view.volumes.usage.group_of([claim.first_copy]).services if claim.first_copy else ()
        suits = all(view.eligibility.accepts_new_tasks(node, view.state.services[id_].value.spec) for id_ in others)
        return claim.as_first_copy() if suits else claim

    def _hold_capacity(self, needs: VolumeNeeds, node: NodeId) -> None:
        """Keep the rest of this pass from filling the node before the group's other members follow."""
        for replica in needs.group.replicas:
            template = self._view.state.services[replica.service].value.spec.template
            if replica.service != needs.service.id and not template.pod:  # a pod holds its own capacity
                request = build_placement_request(replica.service, template)
                room = PlacementRequest(replica.service, request.reservations, host_ports=request.host_ports)
                self._reservations.hold_capacity((replica.service, replica.slot), node, room)

    def _pod_partners(self, vacancy: MissingTask) -> list[ServiceId]:
        members = self._view.pods.members.get((vacancy.pod.stack, vacancy.pod.pod), ()) if vacancy.pod else ()
        return [member.id for member in members if member.id != vacancy.service.id]

    def _node_of_pods(self, group: PlacementGroup) -> NodeId | None:
        """Return the node of a pod instance in the group that already has tasks, if any."""
        for replica in group.replicas:
            service = self._view.state.services[replica.service].value
            key = PodKey(service.stack, service.spec.template.pod, replica.slot)
            anchor = self._view.pods.anchors.get(key)
            if key not in self._view.pods.leaving and (node := anchor.task.node if anchor else self._pods.get(key)):
                return node
        return None

    def _assigned(self, names: Iterable[str]) -> list[Volume]:
        """Return the named volumes that must stay on their node."""
        stored = (self._view.state.volumes.get(name) for name in dict.fromkeys(names))
        return [
            volume
            for volume in (other.value for other in stored if other)
            if volume.volume_class is not VolumeClass.NETWORK
            if volume.is_provisioned
            or volume.operation
            or any(_awaits(task, volume) for task in self._users[volume.name])
        ]

    def _earlier_writer(self, claims: Iterable[VolumeClaim], replica: Replica | None) -> str:
        view = self._view
        for claim in (claim for claim in claims if excludes_earlier_writers(view.state, claim)):
            tasks = [*self._users[claim.name], *self._users[claim.host_path]]
            if replica is not None and replica.node and is_node_local(view.state, claim):
                tasks = [record for record in tasks if record.task.node == replica.node]
            if writer := find_earlier_writer(view, claim, replica, tasks, self._stopping):
                where = f"{writer.task.service} on {view.node_name(writer.task.node)}"
                return f"task {writer.id} of {where} may still write to volume {claim.name}"
        return ""

    @cached_property
    def _users(self) -> Mapping[str, list[TaskRecord]]:
        """The tasks that mount each volume, by its name and by its host path."""
        users = defaultdict[str, list[TaskRecord]](list)
        records = (
            record for tasks in (self._view.tasks, self._view.run_tasks) for task in tasks.values() for record in task
        )
        for record in sorted((record for record in records if record.task.volumes), key=lambda record: record.id):
            paths = {host_path_of(mount, record.task.slot) for mount in record.task.template.mounts} - {""}
            for key in paths | {ref.name for ref in record.task.volumes.values()}:
                users[key].append(record)
        return users

    @cached_property
    def _stopping(self) -> frozenset[TaskId]:
        plans = self._reservations.plans
        return frozenset(task for plan in (*plans.services.values(), *plans.runs.values()) for task in plan.stops)


def node_for_one_off(view: ClusterView, service: Service) -> NodeId:
    """Choose the node, and thus the volumes, for a one-off command of a global service, preferring one with a task."""
    with_task = {record.task.node for record in view.tasks_of(service.id) if record.should_run}
    nodes = sorted(
        view.nodes, key=lambda id_: (not view.eligibility.accepts_new_tasks(id_, service.spec), id_ not in with_task)
    )
    return nodes[0] if nodes else NO_NODE


def _awaits(record: TaskRecord, volume: Volume) -> bool:
    """Return whether a task is still expected to provision the volume."""
    is_desired = record.should_run and record.readiness is not TaskReadiness.LOST
    return is_desired and any(ref.id == volume.id for ref in record.task.volumes.values())


def describe_vacancy(view: ClusterView, vacancy: MissingTask) -> str:
    """Name a vacancy in a message."""
    slot, node = vacancy.key
    return f"the task on {view.node_name(node)}" if node else f"replica {slot}"
