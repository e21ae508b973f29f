"""Decide whether a task may mount its volumes on this node, and what its container mounts. Pure.

The leader makes the same checks when it creates a task. The node repeats them before every start, because a container
restarts without the leader, and because only the node knows whether a container has really exited.
"""

from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from swarmlet.model.ids import ServiceId, service_id
from swarmlet.model.objects import Task
from swarmlet.model.policy import POLICIES, SecurityLevel
from swarmlet.model.spec import Mount, MountKind, TaskTemplate
from swarmlet.model.state import ClusterState
from swarmlet.model.volume_claims import SLOT_PLACEHOLDER, blocking_operation, host_path_of, volume_problem
from swarmlet.model.volumes import VOLUMES, Volume
from swarmlet.node.active_containers import ActiveContainer
from swarmlet.workloads.admission.policies.enforcement import effective_policy
from swarmlet.workloads.admission.policies.host_paths import HOST_PATHS, bound_path_of, find_outermost_prefix
from swarmlet.workloads.admission.policies.standards import breaks_host_paths_rule, is_clock_file


class Obstacle(NamedTuple):
    """Why a container must not be created or started now."""

    message: str
    is_writer: bool = False
    """Whether the obstacle is a stopping task that may still write to the same data."""


def find_obstacle(state: ClusterState, task: Task, active: Iterable[ActiveContainer] | None) -> Obstacle | None:
    """Return why a task's container must not be created or started now; None if the cluster state allows it.

    Args:
        state: The committed state, as far as this node has applied it.
        task: The task, which is assigned to this node.
        active: This node's active containers, or None if they have not been listed yet.
    """
    for mount in task.template.mounts:
        # A task that was created before one of its volumes was recorded has no reference to that volume.
        name = _source_of(mount, task.slot)
        if mount.volume_class and mount.target not in task.volumes and name in state.volumes:
            return Obstacle(f"it was created without volume {name}, and waits to be replaced: see 'swarmlet status'")
    if not task.volumes:
        return None

    names = sorted({ref.name for ref in task.volumes.values()})
    for name in names:
        if VOLUMES + name in state.unreadable:
            return Obstacle(f"volume {name} uses a feature that this version doesn't support: upgrade swarmlet")
    if problem := volume_problem(state, task) or blocking_operation(state, names):
        return Obstacle(f"{problem}: see 'swarmlet volume ls'")
    if active is None:
        return Obstacle("waiting for the list of this node's containers, which may still use its volumes")

    # Wait for the stopping containers that write to the same data.
    written_by_task = _written_data(task)
    for other in active:
        if not other.is_leaving or other.task_id == task.id:
            continue
        # A container whose task is unknown may write to anything.
        written_by_other = _written_data(other.task) if other.task else written_by_task
        if shared := written_by_task.keys() & written_by_other:
            message = (
                f"waiting for task {other.task_id} to stop, which may still write to {written_by_task[min(shared)]}"
            )
            return Obstacle(message, is_writer=True)
    return None


def volumes_by_target(state: ClusterState, task: Task) -> dict[str, Volume]:
    """Return a task's volumes by their mount targets. Call it only if `find_obstacle` has found no obstacle."""
    return {target: state.volumes[ref.name].value for target, ref in task.volumes.items()}


def resolve_mounts(template: TaskTemplate, slot: int, volumes: Mapping[str, Volume]) -> tuple[Mount, ...]:
    """Return a container's mounts: the template's with the slot filled in, and the volumes that its image declares.

    The engine may create a missing host path only if the path is not a volume.
    """
    mounts = {}
    for mount in template.mounts:
        is_volume = mount.target in volumes
        changes = {"source": _source_of(mount, slot), "create_source": mount.create_source and not is_volume}
        mounts[mount.target] = mount.model_copy(update=changes)
    for target in sorted(volumes.keys() - mounts.keys()):
        mounts[target] = Mount(kind=MountKind.VOLUME, target=target)
    return tuple(mounts.values())


def select_confined_paths(state: ClusterState, service: ServiceId, mounts: Iterable[Mount]) -> dict[str, str]:
    """Return the host paths in which no symbolic link may be followed, by the targets of their mounts.

    Args:
        mounts: The container's mounts, as `resolve_mounts` returns them.
    """
    confined_paths = {}
    for mount in mounts:
        path = bound_path_of(mount)
        if path and _is_confined(state, service, mount, path):
            confined_paths[mount.target] = path
    return confined_paths


def _is_confined(state: ClusterState, service: ServiceId, mount: Mount, path: str) -> bool:
    """Return whether a host path must be mounted without following symbolic links."""
    if is_clock_file(mount):
        return False  # /etc/localtime is a link
    # A stack that a policy allows to mount a path can plant a link there, to escape or to trick a more trusted stack.
    # Every path that any policy allows is therefore confined.
    for stored in state.tables[POLICIES].objects.values():
        if find_outermost_prefix(stored.value.host_paths, path):
            return True
    # Links remain after a policy stops allowing a path. The path therefore stays confined, unless the service may mount
    # any path anyway.
    return breaks_host_paths_rule(mount) and not _may_mount_any_path(state, service)


def _may_mount_any_path(state: ClusterState, service: ServiceId) -> bool:
    """Return whether the security policy lets a service, or the service that it was cloned from, mount any path."""
    stack, _, service_name = service.partition(".")
    # A clone reads the files that its parent was allowed to mount, such as a certificate behind a link.
    clone = state.clones.get(stack)
    parent = state.find_parent(clone.value) if clone else None
    if parent is not None and _may_mount_any_path(state, service_id(parent, service_name)):
        return True
    policy = effective_policy(state, stack)
    if policy.level is SecurityLevel.PRIVILEGED:
        return True
    # An exception that names no service applies to all services of the stack.
    return any(
        exception.rule == HOST_PATHS and exception.service in ("", service_name) for exception in policy.exceptions
    )


def named_volumes_in_use(state: ClusterState, local_tasks: Iterable[Task]) -> frozenset[str]:
    """Return the names of the volumes that any service, or any task on this node, mounts."""
    names = set[str]()
    for task in local_tasks:
        names.update(_list_named_volumes(task.template, range(task.slot, task.slot + 1)))
    for stored in state.services.values():
        spec = stored.value.spec
        slots = range(spec.replicas + 1)  # slot 0, and the replicas' slots from 1 up
        names.update(_list_named_volumes(spec.template, slots))
    return frozenset(names)


def _list_named_volumes(template: TaskTemplate, slots: range) -> Iterator[str]:
    """Yield the names of a template's named volumes, once per slot if a name contains the slot number."""
    for mount in template.mounts:
        if mount.kind is MountKind.VOLUME and mount.source:
            distinct_slots = slots if SLOT_PLACEHOLDER.search(mount.source) else slots[:1]
            for slot in distinct_slots:
                yield _source_of(mount, slot)


def _source_of(mount: Mount, slot: int) -> str:
    """Return a mount's source with the replica's slot number filled in."""
    return SLOT_PLACEHOLDER.sub(str(slot), mount.source)


def _written_data(task: Task) -> dict[str, str]:
    """Return the data that a task may write only after earlier writers have stopped.

    Each key is a host path or a volume's name, and its value names that data in a message.
    """
    mounts = {mount.target: mount for mount in task.template.mounts}
    written = {}
    for target, ref in task.volumes.items():
        mount = mounts.get(target) or Mount(kind=MountKind.VOLUME, target=target)
        # A network share without a lease is meant for several writers at once, so it is left out.
        if not mount.read_only and (mount.needs_lease or not mount.is_shared):
            path = host_path_of(mount, task.slot)
            written[path or ref.name] = path or f"volume {ref.name}"
    return written
