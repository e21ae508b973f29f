"""Decide which tasks must let go of their volumes, and which ones a new writer has to wait for.

- A task stops at once, outside any disruption budget, if an operation needs its volumes or if they are no longer the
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
from swarmlet.model.volumes import CopyRole, OperationKind
from swarmlet.workloads.controllers.view.cluster import ClusterView
from swarmlet.workloads.controllers.view.pods import pod_key_of
from swarmlet.workloads.controllers.view.task import TaskReadiness, TaskRecord


def volume_stop_reason(view: ClusterView, service: Service, record: TaskRecord) -> str:
    """Return why a task must stop because of a volume; empty if it may go on."""
    task = record.task
    state = view.state
    if not (task.volumes or view.volumes.concerns(service.id)) or record.readiness is TaskReadiness.ENDED:
        return ""

    # A mounted volume has changed, or an operation needs it.
    if problem := volume_problem(state, task):
        return problem
    if not _outlasts_failover(view, record):
        volume_names = [ref.name for ref in task.volumes.values()]
        if operation := blocking_operation(state, volume_names):
            return operation

    has_mode_changed = (task.slot == 0) != (service.spec.mode is ServiceMode.GLOBAL)
    if task.run or has_mode_changed:
        return ""  # it ends by itself, or with the change of mode

    # Its mounts now stand for other volumes than those that it was created with.
    for claim in claims_of(state, service, task.slot, task.node, task.template):
        mounted = task.volumes.get(claim.mount.target)
        has_other_volume = mounted is not None and mounted.name != claim.name
        lacks_volume = mounted is None and claim.name in state.volumes
        if has_other_volume or lacks_volume:
            return f"volume {claim.name} must be mounted at {claim.mount.target}"
    return "" if task.volumes else _pod_volume_elsewhere(view, task)


def _outlasts_failover(view: ClusterView, record: TaskRecord) -> bool:
    """Return whether a failover leaves a task without a lease alone until it commits, as it may yet be abandoned."""
    if record.task.template.needs_lease:
        return False

    operation_kinds = set()
    for ref in record.task.volumes.values():
        stored = view.state.volumes.get(ref.name)
        operation = view.state.operation_of(stored.value) if stored else None
        if operation is not None:
            operation_kinds.add(operation.kind)
    if operation_kinds != {OperationKind.FAILOVER}:
        return False

    # The task is spared only while its node still has the primary copies that it should hold.
    node = record.node.observed if record.node else None
    if node is None:
        return True
    return all(report.role is not CopyRole.MISSING for report in node.volumes.values())


def _pod_volume_elsewhere(view: ClusterView, task: Task) -> str:
    """Return why a pod member without volumes must follow the data of the other members; empty if it is there."""
    pod = pod_key_of(task)
    if pod is None:
        return ""
    volumes = []
    for member in view.pods.members.get((pod.stack, pod.pod), ()):
        for claim in view.volumes.usage.claims.get(Replica(member.id, task.slot), ()):
            stored = view.state.volumes.get(claim.name)
            if stored and stored.value.is_provisioned and is_node_local(view.state, claim):
                volumes.append(stored.value)

    # If the data is spread over several nodes, there is no node to follow it to.
    data_nodes = {volume.node for volume in volumes}
    if len(data_nodes) != 1 or task.node in data_nodes:
        return ""
    return f"volume {volumes[0].name} of its pod is on {view.node_name(volumes[0].node)}"


def find_earlier_writer(
    view: ClusterView,
    claim: VolumeClaim,
    replica: Replica | None,
    tasks: Iterable[TaskRecord],
    stops: Container[TaskId],
) -> TaskRecord | None:
    """Return a task that must be gone before a new task may write to a claim's volume.

    Args:
        view: The cluster as the pass found it.
        claim: A writable claim of the new task.
        replica: The replica that the new task fills; None for a job's task.
        tasks: The tasks that mount the claim's volume or its host path.
        stops: The tasks that this pass tells to stop.
    """
    for record in tasks:
        if record.readiness is TaskReadiness.ENDED or record.is_gone or view.is_task_dead(record):
            continue
        if not _writes(view, record.task, claim):
            continue
        # A task that was told to stop may write until it is gone, for example to flush a database.
        is_leaving = not record.should_run or record.id in stops or record.task.service not in view.state.services
        if is_leaving or _is_superseded(view, record.task, claim, replica):
            view.schedule_reconcile(record.lease_end)
            return record
    return None


def _writes(view: ClusterView, task: Task, claim: VolumeClaim) -> bool:
    """Return whether a task writes to the files of a claim, rather than to a stale copy or to another node's path."""
    stored = view.state.volumes.get(claim.name)
    if stored and stored.value.is_provisioned and not stored.value.is_mountable_on(task.node):
        return False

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
    """Return whether a running task is the new task's predecessor, or its service has given the volume up."""
    # Runs of jobs and one-off commands are intended writers.
    if task.run or all(ref.name != claim.name for ref in task.volumes.values()):
        return False

    service = view.state.services[task.service].value
    is_global = service.spec.mode is ServiceMode.GLOBAL
    task_replica = Replica(service.id, 0, task.node) if is_global else Replica(service.id, task.slot)
    if task_replica == replica:
        return True
    if service.spec.job is not None:
        return True  # the task is left over from before its service became a job
    if replica is not None and replica.service == service.id:
        return False  # another replica of the same service is an intended writer

    # So is another service, unless its current spec no longer writes to the volume.
    current_claims = view.volumes.usage.claims.get(task_replica, ())
    return not any(other.name == claim.name and not other.mount.read_only for other in current_claims)
