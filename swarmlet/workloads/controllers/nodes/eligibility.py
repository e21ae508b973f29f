"""Decide which nodes may run a service's tasks, and which running tasks must be evicted.

Capacity, and rules that apply only to new tasks, belong to the scheduler.

- Tasks leave a draining node. Those pinned by volumes stay until these have moved, or until the drain's deadline.
- A no-execute taint evicts tasks that do not tolerate it. A cordon or a no-schedule taint evicts nothing.
- A task leaves a node that no longer matches its constraints or platform, unless its data is there. Tasks of other
  revisions are left to the rollout, except pod members, which leave together, and global tasks, which get no
  replacement.
- A global service runs on every matching node that is up and would not evict it. Like a Kubernetes DaemonSet, it
  ignores cordons.
- A node whose facts have not arrived yet is assumed to match. Voters can change automatically, so `node.role` affects
  placement but never causes an eviction. Nor does a missing device, since its task may still be of use without it.
"""

from collections.abc import Container, Mapping

from msgspec.structs import replace

from swarmlet.model.host_devices import list_missing_devices, list_required_devices
from swarmlet.model.ids import NodeId, ServiceId
from swarmlet.model.image_cache import image_name_hash
from swarmlet.model.objects import Node, NodeStatus, Service, Task
from swarmlet.model.observed import Liveness, TaskStatus
from swarmlet.model.service.placement import ROLE, Taint, TaintEffect
from swarmlet.model.service.rollout import UpdateOrder
from swarmlet.model.spec import ServiceMode, ServiceSpec, TaskTemplate
from swarmlet.workloads.controllers.nodes.records import NodeRecord, build_placement_request
from swarmlet.workloads.scheduler import ClusterTopology, SchedulerNode
from swarmlet.workloads.scheduler.filters import DISK_FAILED, ELIGIBILITY_FILTERS, ENGINE_DAMAGED, LACKS_LOG
from swarmlet.workloads.scheduler.rules import PreparedRules, SchedulerRules

_RULES = SchedulerRules(ELIGIBILITY_FILTERS, ())
_NO_CLUSTER = ClusterTopology(())
"""A placeholder: the eligibility filters look only at a node's own attributes, not at other nodes or tasks."""
_NO_SERVICE = ServiceId("")
"""A placeholder: the eligibility filters do not depend on the service's id."""


class NodeEligibility:
    """Cached checks of whether a node matches a service's constraints, platform and tolerations."""

    def __init__(self, nodes: Mapping[NodeId, SchedulerNode], pinned_services: Container[ServiceId] = ()) -> None:
        """Prepare the checks. `pinned_services` are the services that local volumes tie to particular nodes."""
        self._nodes = nodes
        self._pinned_services = pinned_services
        self._cache: dict[tuple[int, NodeId], tuple[ServiceSpec, str]] = {}
        """Maps (Python `id()` of a spec, node) to (that spec, why the node does not match it).

        Storing the spec keeps it alive, so that Python cannot reuse its id for another object.
        """

    def update_cached_images(self, nodes: Mapping[NodeId, SchedulerNode]) -> None:
        """Replace the given nodes, which may differ only in their images, so that the cached results stay valid."""
        self._nodes = {**self._nodes, **nodes}

    def ineligibility_reason(self, spec: ServiceSpec, node: NodeId) -> str:
        """Return why the node violates the service's constraints or platform; empty if it matches."""
        scheduler_node = self._nodes.get(node)
        if scheduler_node is None or scheduler_node.capacity is None:
            # The node has not reported its platform and labels yet. Assume that it matches, so that no task is evicted
            # on missing information.
            return ""

        # Fast path: without constraints or a platform, only the image's architectures can rule the node out.
        placement = spec.placement
        can_run_image = placement.architectures is None or scheduler_node.architecture in placement.architectures
        if can_run_image and not placement.constraints and not placement.platform:
            return ""

        key = (id(spec), node)
        if key not in self._cache:
            self._cache[key] = spec, _run_eligibility_filters(spec, scheduler_node)
        _, reason = self._cache[key]
        return reason

    def allows_service(self, node: Node, spec: ServiceSpec, *, has_task: bool = False) -> bool:
        """Return whether the node's constraints, taints and drain state allow a task of the service."""
        # No-schedule taints, `node.role` constraints and missing devices keep new tasks away, but remove none.
        if not has_task:
            is_tainted = any(_is_untolerated(taint, spec) for taint in node.taints)
            if is_tainted or not self._has_role_for(spec, node.id) or self._lacks_device_for(spec, node.id):
                return False
        return not must_leave_node(node, spec) and not self.ineligibility_reason(spec, node.id)

    def _has_role_for(self, spec: ServiceSpec, node: NodeId) -> bool:
        """Return whether the node satisfies the service's `node.role` constraints."""
        scheduler_node = self._nodes.get(node)
        if scheduler_node is None:
            return True
        for constraint in spec.placement.constraints:
            if constraint.attribute == ROLE and not constraint.is_satisfied_by(scheduler_node.role):
                return False
        return True

    def _lacks_device_for(self, spec: ServiceSpec, node: NodeId) -> bool:
        """Return whether the node is known to lack one of the service's host devices."""
        scheduler_node = self._nodes.get(node)
        if scheduler_node is None:
            return False
        return bool(list_missing_devices(list_required_devices(spec.template), scheduler_node.reported_paths))

    def is_pinned_by_data(self, service: ServiceId) -> bool:
        """Return whether local volumes tie the service, or another member of its pod, to particular nodes."""
        return service in self._pinned_services

    def misplacement_reason(self, service: ServiceId, spec: ServiceSpec, node: NodeId) -> str:
        """Return why a task must leave a node that no longer matches its service; empty if it may stay."""
        if service in self._pinned_services:
            # The task cannot run anywhere else, because its volumes are on this node.
            return ""
        return self.ineligibility_reason(spec, node)

    def accepts_new_tasks(self, node: NodeId, spec: ServiceSpec) -> bool:
        """Return whether the node accepts new tasks of the service, ignoring capacity."""
        scheduler_node = self._nodes[node]
        if scheduler_node.status is not NodeStatus.UP or scheduler_node.liveness is not Liveness.ALIVE:
            return False
        if scheduler_node.cordoned or scheduler_node.disk_failed or scheduler_node.lacks_log:
            return False
        if _is_damaged_for(scheduler_node, spec.template) or self._lacks_device_for(spec, node):
            return False
        if any(_is_untolerated(taint, spec) for taint in scheduler_node.taints):
            return False
        return not self.ineligibility_reason(spec, node)

    def cannot_start_reason(self, task: Task, spec: ServiceSpec, status: TaskStatus | None) -> str:
        """Return why a task should move off a node that cannot start it; empty if it should stay.

        The causes are a failed image pull, a failed disk, a damaged engine, or a node that does not receive the Raft
        log. A task stays if no other node would do better, and so do pod members and global tasks. The caller must
        check whether volumes tie the task to its node.
        """
        node = self._nodes.get(task.node)
        if node is None or spec.mode is ServiceMode.GLOBAL or task.template.pod:
            return ""

        if status is None:
            # The node has not reported the task. If it does not receive the Raft log, it will never learn of it.
            is_alive_but_uninformed = node.lacks_log and node.liveness is Liveness.ALIVE
            if is_alive_but_uninformed and self._is_accepted_anywhere(spec):
                return f"{node.name} {LACKS_LOG}"
            return ""

        # A failed disk moves only the tasks that still wait for their container.
        if node.disk_failed and status.is_awaiting_container and self._is_accepted_anywhere(spec):
            return f"{node.name} {DISK_FAILED}"

        if status.is_engine_damaged and _is_damaged_for(node, task.template) and self._is_accepted_anywhere(spec):
            return f"{node.name} {ENGINE_DAMAGED}"

        # The pull might fail on every node, so the task moves only if a live node has the image already.
        if status.missing_image and status.missing_image not in node.images:
            for other_node in self._nodes.values():
                if other_node.liveness is Liveness.ALIVE and status.missing_image in other_node.images:
                    return f"{node.name} cannot pull the image, which other nodes have"
        return ""

    def _is_accepted_anywhere(self, spec: ServiceSpec) -> bool:
        """Return whether any node accepts new tasks of the service, ignoring capacity."""
        return any(self.accepts_new_tasks(node, spec) for node in self._nodes)


def _run_eligibility_filters(spec: ServiceSpec, node: SchedulerNode) -> str:
    """Return why the scheduler's filters for constraints and platform reject the node; empty if they accept it."""
    # `node.role` constraints are left out. A node's role changes whenever the leader picks other Raft voters, and that
    # must not evict tasks. The same goes for a device that is unplugged.
    constraints = tuple(constraint for constraint in spec.placement.constraints if constraint.attribute != ROLE)
    placement = spec.placement.model_copy(update={"constraints": constraints})
    spec_without_roles = spec.model_copy(update={"placement": placement})
    request = build_placement_request(_NO_SERVICE, spec.template, spec_without_roles)
    request = replace(request, device_paths=())
    refusal = PreparedRules.for_request(request, _NO_CLUSTER, _RULES).rejection_reason(node)
    return f"{node.name}: {refusal}" if refusal else ""


def find_eviction_reason(
    task: Task, record: NodeRecord | None, service: Service | None, eligibility: NodeEligibility, now: float
) -> str:
    """Return why the task must be evicted from its node; empty if it may stay."""
    # An eviction may have been requested explicitly, for example by rebalancing. Other causes take precedence.
    requested_reason = task.relocate  # the reason given with the request; empty without one
    if record is None:
        return requested_reason  # the node was removed from the cluster
    node = record.node

    # A drain evicts all tasks, except that a task with local volumes stays until these have moved to another node or
    # the drain's deadline has passed.
    if node.drain is not None and (node.drain.is_overdue(now) or not eligibility.is_pinned_by_data(task.service)):
        return f"{node.name} is drained"
    taint = find_evicting_taint(node, service.spec if service else None)
    if taint is not None:
        return f"{node.name} has the taint {taint.key}"
    if service is None:
        return requested_reason  # the service was removed, so there are no constraints to check

    # A task of an older revision needs no eviction, because the rollout puts its replacement on a suitable node. But a
    # rollout cannot move a global task, nor a pod member without the rest of its pod.
    is_outdated = task.revision != service.revision
    can_rollout_move_it = service.spec.mode is not ServiceMode.GLOBAL and not task.template.pod
    if is_outdated and can_rollout_move_it:
        return requested_reason

    # Evict the task if the node no longer matches the service's constraints.
    return eligibility.misplacement_reason(service.id, service.spec, node.id) or requested_reason


def is_stop_first(spec: ServiceSpec) -> bool:
    """Return whether the spec requires a replica's old task to stop before its replacement starts.

    `ClusterView.requires_stop_first` also considers the volumes that exist in the cluster.
    """
    is_requested = spec.rollout.update.order is UpdateOrder.STOP_FIRST and not spec.rollout.blue_green
    # Whatever the rollout's order, an exclusive task must never run twice, nor two tasks use a replica's local data.
    has_local_data = any(mount.has_node_local_data for mount in spec.template.mounts)
    return is_requested or spec.template.exclusive or has_local_data


def must_leave_node(node: Node, spec: ServiceSpec | None) -> bool:
    """Return whether a drain or taint evicts the service's tasks even if no other node accepts them."""
    return node.drain is not None or find_evicting_taint(node, spec) is not None


def find_evicting_taint(node: Node, spec: ServiceSpec | None) -> Taint | None:
    """Return the node's first no-execute taint that the service does not tolerate."""
    for taint in node.taints:
        if taint.effect is TaintEffect.NO_EXECUTE and _is_untolerated(taint, spec):
            return taint
    return None


def _is_damaged_for(node: SchedulerNode, template: TaskTemplate) -> bool:
    return bool(node.damaged_images) and image_name_hash(template.image) in node.damaged_images


def _is_untolerated(taint: Taint, spec: ServiceSpec | None) -> bool:
    return spec is None or not spec.placement.tolerates(taint)
