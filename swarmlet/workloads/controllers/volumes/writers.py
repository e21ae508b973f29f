"""Decide which tasks must stop because of their volumes, and which old tasks a new writer of a volume must wait for.

- A task stops outside any disruption budget if an operation needs its volumes or if they are no longer the
  ones that it must mount. Its slot is then refilled like that of a lost task, so no failure is counted.
- A task that writes a volume is not created while an earlier writer may run. Replicas in `shared` mode, other services
  and jobs that mount the same volume, and one-off commands are intended writers and run side by side.
"""

from collections.abc import Container, Iterable

from swarmlet.model.ids import TaskId
from swarmlet.model.objects import Service, Task
from swarmlet.model.spec import ServiceMode
from swarmlet.model.volume_claims import (
    Replica,
    VolumeClaim,
    blocking_operation,
    claims_of,
    host_path_of,
    is_node_local,
    volume_problem,
)
from swarmlet.model.volumes import CopyRole, OperationKind, Volume, VolumeClass
from swarmlet.workloads.controllers.dependencies import find_dependencies
from swarmlet.workloads.controllers.view.cluster import ClusterView
from swarmlet.workloads.controllers.view.pods import pod_key_of
from swarmlet.workloads.controllers.view.task import TaskReadiness, TaskRecord
from swarmlet.workloads.controllers.volumes.provisioning import lease_anonymous_volumes


def volume_stop_reason(view: ClusterView, service: Service, record: TaskRecord) -> str:
    """Return why a task must stop because of a volume; empty if it may go on."""
    task = record.task
    state = view.state
    involves_volumes = bool(task.volumes) or view.volumes.concerns(service.id)
    if not involves_volumes or record.readiness is TaskReadiness.ENDED:
        return ""

    # The task must stop if one of its volumes has changed, or if an operation such as a move needs exclusive access.
    if problem := volume_problem(state, task):
        return problem
    if _must_stop_for_operations(view, record):
        volume_names = [ref.name for ref in task.volumes.values()]
        if operation := blocking_operation(state, volume_names):
            return operation

    was_created_as_global = task.slot == 0  # replicas are numbered from 1
    is_global_now = service.spec.mode is ServiceMode.GLOBAL
    has_mode_changed = was_created_as_global != is_global_now
    if task.run or has_mode_changed:
        # A job's task or a one-off command ends by itself, and a task of the former mode is replaced anyway.
        return ""

    # The task must also stop if one of its mounts (claims) now resolves to a different volume than when it was created.
    for claim in claims_of(state, service, task.slot, task.node, task.template):
        mounted = task.volumes.get(claim.mount.target)
        has_other_volume = mounted is not None and mounted.name != claim.name
        lacks_volume = mounted is None and claim.name in state.volumes
        if has_other_volume or lacks_volume:
            return f"volume {claim.name} must be mounted at {claim.mount.target}"
        # A volume that is not on btrfs yet will stop the task for its conversion anyway.
        stored = state.volumes.get(claim.name)
        is_on_btrfs = stored is not None and stored.value.volume_class is VolumeClass.BTRFS
        if is_on_btrfs and lease_anonymous_volumes(service, task.template, [claim]) != task.template:
            return f"volume {claim.name} is replicated, so its writer needs a lease"
    if task.volumes:
        return ""
    # A task without volumes of its own must still follow those of its pod.
    return _pod_volume_elsewhere(view, task) or _pod_volume_leaving(view, service, task)


def _must_stop_for_operations(view: ClusterView, record: TaskRecord) -> bool:
    """Return whether the task must stop when an operation blocks one of its volumes.

    The one exception is a failover, which promotes a volume's copy on another node. A task keeps running until the
    failover has committed, because it may still be abandoned. A task with a lease, which must never run twice, stops
    even then.
    """
    if record.task.template.needs_lease:
        return True

    operation_kinds = set()
    for ref in record.task.volumes.values():
        stored = view.state.volumes.get(ref.name)
        operation = view.state.operation_of(stored.value) if stored else None
        if operation is not None:
            operation_kinds.add(operation.kind)
    is_only_failover_running = operation_kinds == {OperationKind.FAILOVER}
    if not is_only_failover_running:
        return True

    # Even during a failover, the task stops if its node reports that it has lost the data of any volume.
    node = record.node.observed if record.node else None
    return node is not None and any(report.role is CopyRole.MISSING for report in node.volumes.values())


def _pod_volume_elsewhere(view: ClusterView, task: Task) -> str:
    """Return a reason to stop a pod member if the other members' volumes are on a different node; otherwise empty."""
    volumes = _list_pod_volumes(view, task)
    # If the pod's volumes are on several nodes, moving the task would not help.
    data_nodes = {volume.node for volume in volumes}
    if len(data_nodes) != 1 or task.node in data_nodes:
        return ""
    return f"volume {volumes[0].name} of its pod is on {view.node_name(volumes[0].node)}"


def _pod_volume_leaving(view: ClusterView, service: Service, task: Task) -> str:
    """Return a reason to stop a pod member that depends on another one, if the pod's volumes are about to leave.

    It would have to follow them anyway, and by then its dependency would have stopped.
    """
    for volume in _list_pod_volumes(view, task):
        operation = view.state.operation_of(volume)
        if operation is None or operation.kind is not OperationKind.MOVE or not operation.blocks_tasks:
            continue
        dependency_pods = {dependency.spec.template.pod for dependency in find_dependencies(view.state, [service])}
        if operation.target != task.node and task.template.pod in dependency_pods:
            return f"volume {volume.name} of its pod has a move in progress"
    return ""


def _list_pod_volumes(view: ClusterView, task: Task) -> list[Volume]:
    """Return the existing local volumes that the members of a task's pod instance mount."""
    pod = pod_key_of(task)
    if pod is None:
        return []
    volumes = []
    for member in view.pods.members.get((pod.stack, pod.pod), ()):
        for claim in view.volumes.usage.claims.get(Replica(member.id, task.slot), ()):
            stored = view.state.volumes.get(claim.name)
            if stored and stored.value.is_provisioned and is_node_local(view.state, claim):
                volumes.append(stored.value)
    return volumes


def find_earlier_writer(
    view: ClusterView,
    claim: VolumeClaim,
    replica: Replica | None,
    tasks: Iterable[TaskRecord],
    stops: Container[TaskId],
) -> TaskRecord | None:
    """Return an old task that must have stopped before a new task may write to a volume, or None.

    Args:
        view: The cluster's state at the start of the reconcile pass.
        claim: A writable mount of the new task.
        replica: The replica that the new task fills; None for a job's task.
        tasks: The tasks that mount the claim's volume or its host path.
        stops: The tasks that this pass has decided to stop.
    """
    for record in tasks:
        if record.readiness is TaskReadiness.ENDED or record.is_gone or view.is_task_dead(record):
            continue  # the task has exited, has stopped, or counts as lost
        if not _can_write_to(view, record.task, claim):
            continue
        # A task that was told to stop may write until it is gone, for example to flush a database.
        is_service_removed = record.task.service not in view.state.services
        is_leaving = not record.should_run or record.id in stops or is_service_removed
        if is_leaving or _is_superseded(view, record.task, claim, replica):
            # A task with a lease is killed when the lease expires. No event announces that, so check again then.
            view.schedule_reconcile(record.lease_end)
            return record
    return None


def _can_write_to(view: ClusterView, task: Task, claim: VolumeClaim) -> bool:
    """Return whether the task can write to the same files that `claim` mounts."""
    stored = view.state.volumes.get(claim.name)
    # A task on a node where the volume is no longer mountable can only be writing to an outdated copy.
    if stored and stored.value.is_provisioned and not stored.value.is_mountable_on(task.node):
        return False

    # Look for a writable mount of the volume by its name.
    read_only_targets = {mount.target for mount in task.template.mounts if mount.read_only}
    for target, ref in task.volumes.items():
        if ref.name == claim.name and target not in read_only_targets:
            return True

    # A task can also reach the same files through a bind mount of their host path.
    if not claim.host_path:
        return False
    writable_paths = (host_path_of(mount, task.slot) for mount in task.template.mounts if not mount.read_only)
    return claim.host_path in writable_paths


def _is_superseded(view: ClusterView, task: Task, claim: VolumeClaim, replica: Replica | None) -> bool:
    """Return whether a running task must stop before the new task for `replica` may write to the volume.

    That is so if the new task replaces it, or if its service should no longer write to the volume.
    """
    # Job runs and one-off commands may write concurrently with other tasks. So may a task that reaches the files only
    # through their host path.
    mounts_volume_by_name = any(ref.name == claim.name for ref in task.volumes.values())
    is_job_or_one_off = bool(task.run)
    if is_job_or_one_off or not mounts_volume_by_name:
        return False

    # Identify the running task's replica: by its node in a global service, and otherwise by its index (`slot`).
    service = view.state.services[task.service].value
    is_global = service.spec.mode is ServiceMode.GLOBAL
    task_replica = Replica(service.id, slot=0, node=task.node) if is_global else Replica(service.id, task.slot)
    if task_replica == replica:
        return True  # the new task replaces this one
    if service.spec.job is not None:
        return True  # the task is left over from before its service became a job
    if replica is not None and replica.service == service.id:
        # Replicas of one service that share a volume are meant to write concurrently.
        return False

    # Another service may write concurrently too, but only if its current spec still mounts the volume as writable.
    current_claims = view.volumes.usage.claims.get(task_replica, ())
    return not any(other.name == claim.name and not other.mount.read_only for other in current_claims)
