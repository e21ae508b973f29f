"""Maps each mount of a service's replica to the cluster volume behind it (a "claim"), and each volume to its users.

Volume names (`~` cannot occur in a Compose name, so derived names never collide with declared ones):

    shop_data                        a named volume; also its first copy if there is one per replica or per node
    shop_data~2                      the copy of replica 2
    shop_data~node-1f2e3d4c5b6a7980  the copy of a global service on a further node
    shop.db~var-lib-mysql-3fa1c2     an anonymous volume: service, mount point and a digest
    shop~host-srv-db-9b04e7          a host path: stack, path and a digest

Because the first copy always has the plain name, a service keeps it when its mode or its `volume_mode` changes.
"""

import hashlib
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator
from posixpath import normpath
from typing import NamedTuple

from msgspec import Struct

from swarmlet.model.databases import DatabaseConversion
from swarmlet.model.ids import NO_NODE, NodeId, ServiceId, StackName, VolumeId, service_id
from swarmlet.model.objects import Service, Task
from swarmlet.model.revision_links import is_init_service
from swarmlet.model.spec import Mount, MountKind, ServiceMode, TaskTemplate, VolumeMode
from swarmlet.model.state import ClusterState
from swarmlet.model.volumes import MANAGED_CLASSES, VOLUMES, Volume, VolumeClass

SLOT_PLACEHOLDER = re.compile(r"\{\{\s*\.Task\.Slot\s*\}\}")
PATH_CHARACTERS_MAX = 40
"""How much of a path appears in a derived name."""


class VolumeClaim(Struct, frozen=True):
    """One mount of a replica, and the name of the volume that backs it. The volume may not exist yet."""

    name: str
    mount: Mount
    """The mount in the service's template. For a VOLUME that the image declares, an equivalent anonymous mount."""
    slot: int = 0
    """The replica index if each replica has its own volume, otherwise 0."""
    first_copy: str = ""
    """For a global service whose volume does not exist on any node yet: the plain name, which the first node gets.

    All other nodes use `name`, which ends in `~node-ID`.
    """

    @property
    def is_anonymous(self) -> bool:
        """Whether the mount names no volume, so that the volume belongs to this service alone."""
        return not self.mount.source

    @property
    def host_path(self) -> str:
        """The host path of a bind mount or of a volume that binds one; otherwise empty."""
        return host_path_of(self.mount, self.slot)

    def as_first_copy(self) -> "VolumeClaim":
        """Return the claim under the volume's plain name, if no node of a global service has taken that name yet."""
        return VolumeClaim(self.first_copy, self.mount) if self.first_copy else self


class Replica(NamedTuple):
    """A replica of a service or a completion of a job; for a global service, slot 0 on one node."""

    service: ServiceId
    slot: int
    node: NodeId = NO_NODE


class VolumeUsers(Struct, frozen=True):
    """The services whose current spec mounts a volume, and the stored tasks that were created with it."""

    services: tuple[Service, ...]
    tasks: tuple[Task, ...]
    """Includes stopping and stopped tasks, and tasks of removed services."""


class PlacementGroup(Struct, frozen=True):
    """The volumes and replicas that must be on one node, because they are connected by mounts and pods."""

    volumes: tuple[str, ...]
    """Sorted names, including volumes that do not exist yet. Network volumes connect nothing and are left out."""
    replicas: tuple[Replica, ...]

    @property
    def services(self) -> tuple[ServiceId, ...]:
        """The sorted ids of the group's services and jobs."""
        return tuple(sorted({replica.service for replica in self.replicas}))


def claims_of(
    state: ClusterState, service: Service, slot: int, node: NodeId = NO_NODE, template: TaskTemplate | None = None
) -> list[VolumeClaim]:
    """Return the cluster volumes that a replica mounts. This is the single definition of "has data".

    Args:
        state: Needed because an image's VOLUME is known only from the volumes that nodes have registered, and because
            a read-only mount follows the service that writes the same volume or path.
        service: The service, which need not be stored yet.
        slot: The replica index or job completion, starting at 1. Ignored for a global service.
        node: The node of a global service's task. Ignored for other services.
        template: The template of an existing task, if it may differ from the service's.
    """
    mounts = (template or service.spec.template).mounts
    claims = [_build_claim(state, service, mount, slot, node) for mount in mounts if _is_claimed(state, service, mount)]

    # Add the VOLUMEs that the image declares, which nodes have registered as anonymous volumes of the service. A path
    # at which the service mounts something itself is skipped.
    anonymous_volumes = state.tables[VOLUMES].by["service"].get(service.id)
    if anonymous_volumes and keeps_anonymous_volumes(service):
        image_targets = {volume.value.target for volume in anonymous_volumes.values()}
        mounted_targets = {normpath(mount.target) for mount in mounts}
        targets = image_targets - mounted_targets
        anonymous_claims = (anonymous_claim(state, service, target, slot, node) for target in sorted(targets))
        claims += [claim for claim in anonymous_claims if claim.name in state.volumes]
    return claims


def list_written_volumes(state: ClusterState, service: Service) -> set[str]:
    """Return the names of the cluster volumes that a service writes to: those of its first replica, or of each node."""
    replicas = list_replicas(state, service)
    if service.spec.mode is not ServiceMode.GLOBAL:
        replicas = replicas[:1]

    names = set()
    for replica in replicas:
        for claim in claims_of(state, service, replica.slot, replica.node):
            if not claim.mount.read_only:
                names.add(claim.name)
    return names


def find_converted_volume(state: ClusterState, stack: StackName, conversion: DatabaseConversion) -> str:
    """Return the name of the volume that a conversion of a stack's current deployment is for; empty if it is gone."""
    service = state.services[service_id(stack, conversion.service)].value
    replica = list_replicas(state, service)[0]
    claims = claims_of(state, service, replica.slot, replica.node)
    return next((claim.name for claim in claims if normpath(claim.mount.target) == conversion.new.target), "")


def anonymous_claim(state: ClusterState, service: Service, target: str, slot: int, node: NodeId) -> VolumeClaim:
    """Return a replica's claim for a VOLUME that its image declares."""
    return _build_claim(state, service, Mount(kind=MountKind.VOLUME, target=normpath(target)), slot, node)


def keeps_anonymous_volumes(service: Service) -> bool:
    """Return whether a service's anonymous volumes persist. Otherwise they are deleted with each task."""
    return service.spec.pin_to_data and service.spec.job is None


def host_path_of(mount: Mount, slot: int) -> str:
    """Return the host path that a mount of a replica binds, directly or through `driver_opts`; otherwise empty."""
    if mount.kind is MountKind.BIND:
        return normpath(SLOT_PLACEHOLDER.sub(str(slot), mount.source))
    mount_flags = mount.driver_options.get("o", "").split(",")
    is_bind = "bind" in mount_flags or "rbind" in mount_flags
    return normpath(mount.driver_options.get("device", "/")) if is_bind else ""


def volume_problem(state: ClusterState, task: Task) -> str:
    """Return why a task must not run on the volumes that it was created with; empty if they are all current.

    Operations in progress are not considered (see `blocking_operation`).
    """
    for ref in task.volumes.values():
        stored = state.volumes.get(ref.name)
        if stored is None or stored.value.id != ref.id:
            return f"volume {ref.name} was removed or reassigned"
        # The epoch rises whenever a volume moves to another node or its content is replaced.
        if stored.value.epoch != ref.epoch or not stored.value.is_mountable_on(task.node):
            return f"volume {ref.name} was moved or restored"
    return ""


def blocking_operation(state: ClusterState, names: Iterable[str]) -> str:
    """Describe the operation that keeps tasks from running on one of the volumes; empty if there is none."""
    for name in names:
        stored = state.volumes.get(name)
        if not stored:
            continue
        volume = stored.value
        if volume.lock:
            return f"volume {name} is locked by a migration (see 'swarmlet kubernetes unlock --help')"
        operation = state.operation_of(volume)
        # Early steps of an operation let tasks run, unless the volume has no copy yet that they could mount.
        if operation and (operation.blocks_tasks or not volume.is_provisioned):
            return f"volume {name} has a {operation.kind} in progress"
    return ""


class VolumeUsage:
    """An index of which replicas claim which volumes. Build one per state to look up many volumes."""

    def __init__(self, state: ClusterState) -> None:
        self._state = state
        self.claims: dict[Replica, list[VolumeClaim]] = {}
        """The claims of every replica that has any. A service that is scaled to 0 counts with its first replica."""
        self._claimants: dict[str, list[tuple[Replica, VolumeClaim]]] = defaultdict(list)
        """For each volume name, the replicas that mount it, each with its claim."""
        self._pods: dict[tuple[StackName, str], list[ServiceId]] = defaultdict(list)
        """The member services of each pod, by stack and pod name."""
        anonymous_volumes_by_service = state.tables[VOLUMES].by["service"]
        for id_, stored in sorted(state.services.items()):
            service = stored.value
            template = service.spec.template
            if template.pod and service.spec.job is None:
                self._pods[service.stack, template.pod].append(id_)
            if not template.mounts and id_ not in anonymous_volumes_by_service:
                continue
            for replica in list_replicas(state, service):
                for claim in claims_of(state, service, replica.slot, replica.node):
                    self.claims.setdefault(replica, []).append(claim)
                    self._claimants[claim.name].append((replica, claim))

    def services_of(self, volume: Volume) -> list[Service]:
        """Return the services that mount a volume, or would mount it again if they were scaled up."""
        ids = {replica.service for replica, _ in self._claimants.get(volume.name, ())}
        services = self._state.services
        # The volume of replica 2 or higher has no claimant while its service is scaled down. So check which services
        # would claim it if they had that replica again.
        if volume.slot > 1:
            other_ids = {replica.service for replica in self.claims} - ids
            for id_ in other_ids:
                claims = claims_of(self._state, services[id_].value, volume.slot)
                if any(claim.name == volume.name for claim in claims):
                    ids.add(id_)
        return [services[id_].value for id_ in sorted(ids)]

    def group_of(self, volumes: Iterable[str] = (), replicas: Iterable[Replica] = ()) -> PlacementGroup:
        """Return all volumes and replicas that must be on the same node as the given ones.

        A replica must be with its node-local volumes and its pod, and a volume with the replicas that mount it.
        """
        volume_names = set(volumes)
        pending = list(replicas)
        for name in volume_names:
            pending += self._list_pinned_replicas(name)

        members: set[Replica] = set()
        # This ends, because each replica and each volume is expanded at most once.
        while pending:
            replica = pending.pop()
            if replica in members:
                continue
            members.add(replica)
            local_names = {claim.name for claim in self.claims.get(replica, ()) if is_node_local(self._state, claim)}
            for name in local_names - volume_names:
                pending += self._list_pinned_replicas(name)
            pending += self._list_pod_members(replica)
            volume_names |= local_names
        return PlacementGroup(tuple(sorted(volume_names)), tuple(sorted(members)))

    def _list_pinned_replicas(self, name: str) -> Iterator[Replica]:
        """Yield the replicas that must run on the node that has the named volume."""
        for replica, claim in self._claimants.get(name, ()):
            # A global service that only reads the volume runs on every node anyway, so it is not pinned.
            is_global = replica.node != NO_NODE
            is_global_reader = is_global and claim.mount.read_only
            if is_node_local(self._state, claim) and not is_global_reader:
                yield replica

    def _list_pod_members(self, replica: Replica) -> list[Replica]:
        """Return the replicas in the same pod as a replica, including itself; empty if it is in no pod."""
        stored = self._state.services.get(replica.service)
        if not stored:
            return []
        members = self._pods.get((stored.value.stack, stored.value.spec.template.pod), [])
        if replica.service not in members:
            return []
        return [replica._replace(service=member) for member in members]


def list_stack_volumes(state: ClusterState, stack: StackName, usage: VolumeUsage | None = None) -> list[Volume]:
    """Return a stack's data, sorted by name: its volumes that exist on a node, are managed, and are mounted.

    Snapshots, points in time and backups cover these together, except for those that have opted out.
    """
    usage = usage or VolumeUsage(state)
    volumes = []
    for volume in sorted(state.volumes_of_stack(stack), key=lambda volume: volume.name):
        if not volume.is_provisioned or volume.volume_class not in MANAGED_CLASSES:
            continue
        if usage.services_of(volume) and not is_scratch_volume(usage, volume):
            volumes.append(volume)
    return volumes


def is_scratch_volume(usage: VolumeUsage, volume: Volume) -> bool:
    """Return whether a volume is anonymous and mounted only by init services, so that no lasting service can read it.

    A migration that uses its database's image gets such a volume.
    """
    users = usage.services_of(volume)
    return bool(volume.service and users) and all(is_init_service(user.spec) for user in users)


def users_of(state: ClusterState, volume: Volume) -> VolumeUsers:
    """Return the services and tasks that use a volume."""
    return VolumeUsers(tuple(VolumeUsage(state).services_of(volume)), tuple(tasks_using(state, (volume.name,))))


def tasks_using(state: ClusterState, names: Iterable[str]) -> list[Task]:
    """Return the stored tasks that were created with any of the named volumes, even if it has since been moved."""
    volume_names = frozenset(names)
    tasks = []
    for stored in state.tasks.values():
        task = stored.value
        if task.volumes and any(ref.name in volume_names for ref in task.volumes.values()):
            tasks.append(task)
    return sorted(tasks, key=lambda task: task.id)


def writes_to(task: Task, volume: VolumeId) -> bool:
    """Return whether a task has a writable mount of a volume."""
    read_only = {mount.target for mount in task.template.mounts if mount.read_only}
    return any(ref.id == volume and target not in read_only for target, ref in task.volumes.items())


def find_initializing_volumes(state: ClusterState) -> set[VolumeId]:
    """Return the volumes on which a service is starting for the first time."""
    uninitialized_ids = {stored.value.id for stored in state.volumes.values() if not stored.value.is_initialized}
    if not uninitialized_ids:
        return set()

    initializing_ids = set()
    for stored in state.tasks.values():
        task = stored.value
        if not task.volumes:
            continue
        belongs_to_job = bool(task.run)
        is_active_service_task = task.may_start and not belongs_to_job and task.final_exit_code is None
        if not is_active_service_task:
            continue
        for ref in task.volumes.values():
            if ref.id in uninitialized_ids and writes_to(task, ref.id):
                initializing_ids.add(ref.id)
    return initializing_ids


def placement_group(state: ClusterState, volume: Volume) -> PlacementGroup:
    """Return the volumes and replicas that are placed and moved together with a volume."""
    return VolumeUsage(state).group_of(volumes=(volume.name,))


def is_node_local(state: ClusterState, claim: VolumeClaim) -> bool:
    """Return whether a claim's volume is stored on one node, as all volumes but network shares are."""
    stored = state.volumes.get(claim.name)
    return (stored.value.volume_class if stored else claim.mount.volume_class) is not VolumeClass.NETWORK


def unassigned_host_paths(state: ClusterState) -> frozenset[str]:
    """Return the bind-mounted host paths that no node has been chosen for yet.

    Nodes report whether they have content at these paths (`ObservedNode.host_paths`) before the leader chooses.
    """
    paths = set()
    for replica, claims in VolumeUsage(state).claims.items():
        # A global service uses the path on every node, so there is nothing to choose.
        is_global = replica.node != NO_NODE
        if is_global:
            continue
        for claim in claims:
            is_provisioned = claim.name in state.volumes and state.volumes[claim.name].value.is_provisioned
            if claim.host_path and not is_provisioned:
                paths.add(claim.host_path)
    return frozenset(paths)


def list_replicas(state: ClusterState, service: Service) -> list[Replica]:
    """Return the replicas that claim a service's volumes: at least one, and one per node for a global service."""
    if service.spec.mode is ServiceMode.GLOBAL:
        return [Replica(service.id, 0, node) for node in sorted(state.nodes)]
    spec = service.spec
    if not spec.job:
        slot_count = max(spec.replicas, 1)
    elif spec.volume_mode is VolumeMode.PER_REPLICA:
        slot_count = spec.job.completions
    else:
        slot_count = 1  # the job's completions share their volumes
    return [Replica(service.id, slot) for slot in range(1, slot_count + 1)]


def _is_claimed(state: ClusterState, service: Service, mount: Mount) -> bool:
    """Return whether the cluster manages a mount's data as a volume, rather than leaving it to the container engine."""
    if mount.kind is MountKind.BIND:
        if not service.spec.pin_to_data or mount.is_system_path:
            return False
        # A read-only host path counts only if it is another service's data.
        return not mount.read_only or _has_volume(state, service, mount)
    if mount.volume_class is None:  # it has no persistent data, like a tmpfs
        return False
    if not mount.source:  # an anonymous volume
        return keeps_anonymous_volumes(service)
    if mount.seed:
        return True  # only the cluster can fill a volume with the files of a project directory
    # A service with disposable data (`pin_to_data: false`) creates no cluster volume. But if a volume of that name
    # exists, the service uses it, rather than getting a second one from the engine.
    return service.spec.pin_to_data or mount.is_external or _has_volume(state, service, mount)


def _has_volume(state: ClusterState, service: Service, mount: Mount) -> bool:
    """Return whether a mount's volume exists, or will be created for another service of the stack."""
    return _base_name(service, mount, slot=1) in state.volumes or any(_writers_in_stack(state, service, mount))


def _writers_in_stack(state: ClusterState, service: Service, mount: Mount) -> Iterator[Service]:
    """Yield the services of the stack that keep data in the volume or host path of a mount."""
    stack = state.stacks.get(service.stack)
    source = normpath(mount.source)
    for name in stack.value.services if stack else ():
        stored = state.services.get(service_id(service.stack, name))
        if stored and stored.value.spec.pin_to_data:
            mounts = stored.value.spec.template.mounts
            if any(other.source and not other.read_only and normpath(other.source) == source for other in mounts):
                yield stored.value


def _build_claim(state: ClusterState, service: Service, mount: Mount, slot: int, node: NodeId) -> VolumeClaim:
    """Return the claim for one mount of a replica, with the name of the volume that this replica uses."""
    if service.spec.mode is ServiceMode.GLOBAL:
        return _build_global_claim(state, service, mount, node)
    name = _base_name(service, mount, slot)
    # With `{{.Task.Slot}}` in the source, the name already differs for each replica and needs no suffix.
    if SLOT_PLACEHOLDER.search(mount.source):
        return VolumeClaim(name, mount, slot)
    if not _is_per_replica(state, service, mount):
        return VolumeClaim(name, mount)
    return VolumeClaim(name if slot <= 1 else f"{name}~{slot}", mount, slot)


def _build_global_claim(state: ClusterState, service: Service, mount: Mount, node: NodeId) -> VolumeClaim:
    """Return the claim for one mount of a global service's task on a node.

    Each node has its own copy of the volume. The first copy has the plain name, and the others end in `~node-ID`.
    """
    name = _base_name(service, mount, slot=0)
    if mount.is_external or mount.is_shared:
        return VolumeClaim(name, mount)
    first_copy = state.volumes.get(name)
    per_node_name = f"{name}~node-{node}"
    is_first_copy_here = first_copy is not None and first_copy.value.node == node
    # The node that has the first copy uses it. Only a writer that already has a `~node-ID` copy there keeps that one.
    if is_first_copy_here and (mount.read_only or per_node_name not in state.volumes):
        return VolumeClaim(name, mount)
    # While no first copy exists, a writer's new volume may still get the plain name (`VolumeClaim.as_first_copy`).
    may_become_first_copy = first_copy is None and per_node_name not in state.volumes and not mount.read_only
    return VolumeClaim(per_node_name, mount, first_copy=name if may_become_first_copy else "")


def _is_per_replica(state: ClusterState, service: Service, mount: Mount) -> bool:
    """Return whether each replica has its own volume for a mount, which is always so for an anonymous volume."""
    if not mount.source:
        return True
    if service.spec.volume_mode is not VolumeMode.PER_REPLICA or mount.is_shared:
        return False
    if not mount.read_only:
        return True
    # A read-only mount is per replica only if a writer in the stack is too. Otherwise the copies would stay empty.
    return any(other.spec.volume_mode is VolumeMode.PER_REPLICA for other in _writers_in_stack(state, service, mount))


def _base_name(service: Service, mount: Mount, slot: int) -> str:
    """Return the name of a mount's volume, without the suffix for a further replica or node."""
    if mount.kind is MountKind.BIND:
        return f"{service.stack}~host-{path_label(host_path_of(mount, slot))}"
    if mount.source:
        return SLOT_PLACEHOLDER.sub(str(slot), mount.source)
    return f"{service.id}~{path_label(normpath(mount.target))}"


def path_label(path: str) -> str:
    """Return a URL-safe form of a path. The digest distinguishes paths that would otherwise look the same."""
    readable = re.sub(r"[^A-Za-z0-9_.]+", "-", path)[-PATH_CHARACTERS_MAX:].strip("-")
    return f"{readable}-{hashlib.sha256(path.encode()).hexdigest()[:6]}"
