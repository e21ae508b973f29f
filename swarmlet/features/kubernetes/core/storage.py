"""Export a service's mounts as Kubernetes volumes and claims, with notes that warn the user about differences."""

import math
from collections.abc import Iterable, Sequence
from posixpath import normpath
from typing import NamedTuple

from msgspec import Struct, field

from swarmlet.features.kubernetes.core.document import (
    BREAKS,
    LOSES_PROTECTION,
    Document,
    format_byte_quantity,
    omit_empty,
)
from swarmlet.features.kubernetes.core.pod_groups import PodGroup, PodMember
from swarmlet.features.kubernetes.core.preparation import (
    DATA_DIRECTORY,
    SEED_SCRIPT,
    TARGET_PATH,
    TOOLS_VOLUME,
    build_script_containers,
)
from swarmlet.model.host_names import LABEL_CHARS_MAX, short_hash, to_dns_label
from swarmlet.model.kubernetes import ExportedFile, ExportedVolume
from swarmlet.model.service.job import ConcurrencyPolicy
from swarmlet.model.spec import Mount, MountKind, ServiceMode, ServiceSpec, VolumeMode
from swarmlet.model.volume_claims import SLOT_PLACEHOLDER, host_path_of, path_label
from swarmlet.model.volumes import VolumeOptions

CLAIM_KIND = "PersistentVolumeClaim"
SHARED_MEMORY = "/dev/shm"  # nosec B108 # a path in a manifest
_TEMPLATE_STEM_CHARS_MAX = 17
"""How much of a volume's name is kept in the name of its claim template."""
BIDIRECTIONAL = "Bidirectional"
HOST_TO_CONTAINER = "HostToContainer"
PROPAGATION = {
    **dict.fromkeys(("rshared", "shared"), BIDIRECTIONAL),
    **dict.fromkeys(("rslave", "slave"), HOST_TO_CONTAINER),
    **dict.fromkeys(("rprivate", "private"), "None"),
}


class _VolumeUse(NamedTuple):
    """A service and its mount of a volume."""

    user: PodMember
    mount: Mount


class PodVolumes(Struct):
    """Collects one pod's volumes and the manifests that back them."""

    group: PodGroup
    stack_members: Sequence[PodMember]
    """All services of the stack, including those in other pods."""
    volumes: dict[str, Document] = field(default_factory=dict)
    """Volumes by name or claim.

    Each claim gets a single volume, because the kubelet hangs on a second volume for the same claim
    (kubernetes/kubernetes#132921).
    """
    documents: list[Document] = field(default_factory=list)
    claim_templates: dict[str, Document] = field(default_factory=dict)
    init_containers: dict[str, Document] = field(default_factory=dict)
    files_to_copy: list[ExportedFile] = field(default_factory=list)
    volumes_to_copy: list[ExportedVolume] = field(default_factory=list)

    @property
    def has_single_writer(self) -> bool:
        """Whether the workload is one pod with a claim, which must have stopped before its replacement starts."""
        has_claim = any("persistentVolumeClaim" in volume for volume in self.volumes.values())
        return has_claim and not _has_several_pods(self.group.primary_member.spec)

    def add_volume(self, member: PodMember, name: str, source: Document) -> str:
        """Add a volume to the pod and return its name, prefixed with the service's name if services share the pod."""
        if len(self.group.members) > 1:
            name = f"{member.names.name}-{name}"[-LABEL_CHARS_MAX:].lstrip("-")
        claim = source.get("persistentVolumeClaim")
        key = f"claim {claim['claimName']}" if claim else name
        volume = self.volumes.setdefault(key, {"name": name, **source})
        return str(volume["name"])

    def add_mount(self, member: PodMember, name: str, source: Document, path: str) -> Document:
        """Add a volume to the pod and return the container's `volumeMounts` entry for it."""
        return {"name": self.add_volume(member, name, source), "mountPath": path}

    def add_script(self, member: PodMember, script: str, arguments: Iterable[str], volumes: dict[str, str]) -> None:
        """Run a script in a service's image before the pod's containers start."""
        for container in build_script_containers(member, script, arguments, volumes):
            self.init_containers.setdefault(container["name"], container)
        # An image without a shell gets BusyBox through a volume, from an init container that has the volume's name.
        if TOOLS_VOLUME in self.init_containers:
            self.volumes[TOOLS_VOLUME] = {"name": TOOLS_VOLUME, "emptyDir": {}}


def name_volume(stack: str, spec: ServiceSpec, mount: Mount) -> str:
    """Return swarmlet's name for a named or anonymous volume, without the suffix of a per-replica copy."""
    return mount.source or f"{stack}.{spec.name}~{path_label(normpath(mount.target))}"


def build_volume_mounts(member: PodMember, storage: PodVolumes) -> list[Document]:
    """Return a container's `volumeMounts`, adding the backing volumes and manifests to `storage`."""
    template = member.spec.template
    notes = member.notes
    mounts = []
    for index, mount in enumerate(template.mounts):
        mounts.append(_build_volume_mount(member, storage, mount, f"volume-{index}"))

    for index, device in enumerate(template.options.devices):
        if device.is_cdi:
            notes.add("devices", f"{device.source} is omitted: use a device plugin and a reservation", BREAKS)
            continue
        mounts.append(
            storage.add_mount(member, f"device-{index}", {"hostPath": {"path": device.source}}, device.target)
        )
        notes.add(
            "devices",
            f"{device.source} is mounted, but is only accessible with `privileged` or a device plugin",
            BREAKS,
        )

    if memory_bytes := template.options.shm_size_bytes:
        if SHARED_MEMORY in {mount.target for mount in template.mounts}:
            notes.add("shm_size", f"is the size of the mount at {SHARED_MEMORY}")
        else:
            memory = {"emptyDir": {"medium": "Memory", "sizeLimit": format_byte_quantity(memory_bytes)}}
            mounts.append(storage.add_mount(member, "shm", memory, SHARED_MEMORY))
    return mounts


def _build_volume_mount(member: PodMember, storage: PodVolumes, mount: Mount, name: str) -> Document:
    """Add the pod volume for one mount to `storage`, and return the container's `volumeMounts` entry."""
    propagation = PROPAGATION.get(mount.propagation)
    if propagation == BIDIRECTIONAL and not member.spec.template.options.privileged:
        member.notes.add(
            "volumes", f"mounts below {mount.target} reach the node only from a privileged container", BREAKS
        )
        propagation = HOST_TO_CONTAINER

    if mount.kind is MountKind.VOLUME and not mount.driver_options:
        volume = _add_managed_volume(member, storage, mount, name)
        _add_seed_script(member, storage, mount, volume)
        sub_path = DATA_DIRECTORY  # the files are in this subdirectory, not in the volume's root
    else:
        volume = storage.add_volume(member, name, _build_unmanaged_source(member, storage, mount))
        sub_path = None
    settings = omit_empty(subPath=sub_path, readOnly=mount.read_only or None, mountPropagation=propagation)
    return {"name": volume, "mountPath": mount.target, **settings}


def _add_seed_script(member: PodMember, storage: PodVolumes, mount: Mount, volume: str) -> None:
    """Add the init container that gives a new volume the image's files, or else an empty directory with an owner."""
    # Pods start in any order, so all pods that share a volume must seed it from the same service's image.
    seeding_member, seed_mount = _list_volume_uses(member, storage, mount)[0]
    uid, gid = seeding_member.image.resolve_user(seeding_member.spec.template.user or seeding_member.image.user)
    has_files = seed_mount.copies_from_image and normpath(seed_mount.target) not in seeding_member.image.missing_volumes
    image_directory = seed_mount.target if has_files else ""
    storage.add_script(seeding_member, SEED_SCRIPT, [image_directory, f"{uid or 0}:{gid or 0}"], {TARGET_PATH: volume})


def _list_volume_uses(member: PodMember, storage: PodVolumes, mount: Mount) -> list[_VolumeUse]:
    """Return all mounts of a volume in the stack, starting with the best one from which to seed the volume.

    Writers come before readers. Within each group, a service that depends on another of these services comes last.
    """
    if not mount.source:  # an anonymous volume has no other users
        return [_VolumeUse(member, mount)]
    uses = []
    for user in storage.stack_members:
        for user_mount in user.spec.template.mounts:
            if user_mount.source == mount.source:
                uses.append(_VolumeUse(user, user_mount))

    user_names = {use.user.spec.name for use in uses}

    def rank(use: _VolumeUse) -> tuple[bool, bool]:
        waits_for_other_user = not user_names.isdisjoint(use.user.spec.depends_on)
        return use.mount.read_only, waits_for_other_user

    return sorted(uses, key=rank) or [_VolumeUse(member, mount)]


def _build_unmanaged_source(member: PodMember, storage: PodVolumes, mount: Mount) -> Document:
    """Build the volume source for a mount whose data swarmlet does not store: a host path, tmpfs or driver volume."""
    spec = member.spec
    notes = member.notes
    # A host path may contain the replica's number (slot). Kubernetes cannot vary it, so the first replica's is used.
    if path := host_path_of(mount, slot=1):
        has_data = mount.has_node_local_data and spec.pin_to_data and spec.mode is not ServiceMode.GLOBAL
        message = f"pods are not pinned to the node that has the data in {path}: use a named volume"
        notes.add_if(has_data, "x-swarmlet.pin_to_data", message, BREAKS)
        notes.add_if(SLOT_PLACEHOLDER.search(mount.source), "volumes", f"all replicas mount {path}", BREAKS)
        notes.add("volumes", f"{path} must exist on every node that runs one of its pods")
        # Require the directory to exist. Otherwise the runtime would create it on a node without the data, and a
        # database would start empty.
        is_directory = mount.may_create_source_directory or mount.driver_options  # other sources may be files
        must_exist = has_data and is_directory
        return {"hostPath": omit_empty(path=path, type="Directory" if must_exist else None)}

    # Of the remaining mounts, only a tmpfs has no volume class. It becomes an emptyDir in memory.
    if mount.volume_class is None:
        has_options = mount.mode or mount.options or mount.driver_options
        notes.add_if(has_options, "tmpfs", f"mode and options of {mount.target} are not supported", LOSES_PROTECTION)
        size = format_byte_quantity(mount.size_bytes) if mount.size_bytes else None
        return {"emptyDir": omit_empty(medium="Memory", sizeLimit=size)}

    # A volume with `driver_opts`, such as NFS, becomes a claim for a PersistentVolume that the user must create.
    name = member.names.volumes[mount.source]
    notes.add("volumes", f"create the PersistentVolume {name} from the driver_opts of {mount.source}", BREAKS)
    claim = _build_claim(member, name, mount.source, is_shared=mount.is_shared)
    claim["spec"] |= {"storageClassName": "", "volumeName": name}
    storage.documents.append(claim)
    return {"persistentVolumeClaim": {"claimName": name}}


def _add_managed_volume(member: PodMember, storage: PodVolumes, mount: Mount, name: str) -> str:
    """Add a volume whose data swarmlet stores, and return its name in the pod."""
    spec = member.spec
    names = member.names
    notes = member.notes
    volume_name = name_volume(names.stack, spec, mount)
    uses = _list_volume_uses(member, storage, mount)
    claim = names.volumes[volume_name]
    is_global = spec.mode is ServiceMode.GLOBAL

    # An anonymous volume is temporary if it belongs to a job, or to a service that is not pinned to its data.
    if not mount.source and (storage.group.is_job or not spec.pin_to_data):
        return storage.add_volume(member, name, {"emptyDir": {}})
    _note_lost_volume_options(member, mount, volume_name)

    # The kind of storage depends on whether other pods mount the volume, and on whether each replica has its own.
    is_used_by_other_pods = any(use.user.names.pod_selector() != names.pod_selector() for use in uses)
    # A volume is per replica if it is anonymous, or if its name has the replica's number.
    is_per_replica = not mount.source or bool(SLOT_PLACEHOLDER.search(volume_name))
    # So is a volume of a service with `volume_mode: per-replica`, provided that one of its writers has that mode.
    if spec.volume_mode is VolumeMode.PER_REPLICA:
        for use in uses:
            if use.user.spec.volume_mode is VolumeMode.PER_REPLICA and not use.mount.read_only:
                is_per_replica = True
    loses_sharing = is_used_by_other_pods and (is_per_replica or is_global)
    notes.add_if(
        loses_sharing, "volumes", f"its copies of {volume_name} are no longer shared with other services", BREAKS
    )

    # A global service gets a directory on each node, a per-replica volume gets a StatefulSet's claim template, and any
    # other volume gets a single claim.
    if is_global:
        path = f"/var/lib/{names.stack}/{claim}"
        notes.add("volumes", f"{volume_name} is a path on each node, {path}: a claim would be shared by all nodes")
        return storage.add_volume(member, name, {"hostPath": {"path": path, "type": "DirectoryOrCreate"}})
    if is_per_replica and not storage.group.is_job:
        return _add_claim_template(member, storage, volume_name)

    notes.add_if(
        is_per_replica, "x-swarmlet.volume_mode", f"all pods of a Job share one claim for {volume_name}", BREAKS
    )
    is_shared = is_used_by_other_pods or _has_several_pods(spec)
    notes.add_if(is_shared, "volumes", f"pods share {claim}, which needs a storage class for ReadWriteMany", BREAKS)
    _add_claim(member, storage, claim, volume_name, is_shared=is_shared)
    return storage.add_volume(member, name, {"persistentVolumeClaim": {"claimName": claim}})


def _note_lost_volume_options(member: PodMember, mount: Mount, volume: str) -> None:
    """Warn about the volume's swarmlet features that a claim lacks, and about data that the user must copy."""
    notes = member.notes
    options = member.spec.volume_options.get(volume, VolumeOptions())
    message = f"{volume} is replicated only if its storage class does that"
    is_replicated = options.replicas > 1 or mount.needs_lease  # a lease lets another node take the volume over
    is_replicated |= not mount.source and member.spec.replicates_anonymous_volumes
    notes.add_if(is_replicated, "volumes.x-swarmlet.replicas", message, LOSES_PROTECTION)
    notes.add_if(options.btrfs, "volumes.x-swarmlet.btrfs", f"{volume} no longer has points in time", LOSES_PROTECTION)
    notes.add_if(
        options.size_bytes, "volumes.x-swarmlet.size", f"{volume} is limited by its claim instead", LOSES_PROTECTION
    )
    notes.add_if(options.backup, "volumes.x-swarmlet.backup", f"{volume} is no longer backed up", LOSES_PROTECTION)
    lacks_data = (mount.seed or mount.is_external) and volume not in member.facts.volumes
    notes.add_if(lacks_data, "volumes", f"copy the files of {volume} to `{DATA_DIRECTORY}` in its claim", BREAKS)


def _add_claim_template(member: PodMember, storage: PodVolumes, volume: str) -> str:
    """Add a StatefulSet's claim template for a per-replica volume, and return the template's name.

    The claims that the StatefulSet would create are added too, so that data can be copied into them before it starts.
    """
    # Claims are named `template-workload-ordinal`. Without the hash, the volume `a-b` of the service `c` and the volume
    # `a` of the service `b-c` would get the same claims.
    name = f"{to_dns_label(volume)[:_TEMPLATE_STEM_CHARS_MAX].rstrip('-')}-{short_hash(volume)}"
    workload = storage.group.primary_member.names.name
    # The template is sized after the first replica's volume.
    storage.claim_templates[name] = _build_claim(member, name, SLOT_PLACEHOLDER.sub("1", volume), is_shared=False)

    # A slot is a replica's number, starting at 1. The candidates are the current replicas' slots, and those of all
    # existing volumes. A slot beyond the replica count gets a claim only if this volume has a copy for it.
    slots = set(range(1, member.spec.replicas + 1))
    slots.update(existing.slot or 1 for existing in member.facts.volumes.values())
    for slot in sorted(slots):
        # The slot replaces the placeholder in the volume's name. Without one, the names are `data`, `data~2`, `data~3`.
        slot_volume, has_placeholder = SLOT_PLACEHOLDER.subn(str(slot), volume)
        if not has_placeholder and slot != 1:
            slot_volume = f"{volume}~{slot}"
        if slot <= member.spec.replicas or slot_volume in member.facts.volumes:
            _add_claim(member, storage, f"{name}-{workload}-{slot}", slot_volume, is_shared=False)
    return name


def _add_claim(member: PodMember, storage: PodVolumes, name: str, volume: str, *, is_shared: bool) -> None:
    """Add a claim for a volume, and list the volume's data to be copied if the volume exists."""
    member.notes.add("volumes", "a claim has a fixed size: twice the volume's known usage, and at least 1Gi")
    storage.documents.append(_build_claim(member, name, volume, is_shared=is_shared))
    if volume in member.facts.volumes:
        storage.volumes_to_copy.append(ExportedVolume(volume=volume, claim=name, sub_path=DATA_DIRECTORY))


def _build_claim(member: PodMember, name: str, volume: str, *, is_shared: bool) -> Document:
    """Build a PersistentVolumeClaim for twice the volume's known usage, and at least 1 GiB."""
    size_gib = max(1, math.ceil(2 * member.facts.used_bytes.get(volume, 0) / 1024**3))
    return member.names.build_manifest(
        f"v1 {CLAIM_KIND}",
        name,
        accessModes=["ReadWriteMany" if is_shared else "ReadWriteOnce"],
        storageClassName=member.options.storage_class or None,
        resources={"requests": {"storage": f"{size_gib}Gi"}},
    )


def _has_several_pods(spec: ServiceSpec) -> bool:
    """Return whether several pods of the service can run at the same time."""
    job = spec.job
    if job is None:
        return spec.replicas > 1 or spec.autoscale is not None
    may_overlap = bool(job.schedule) and job.concurrency is ConcurrencyPolicy.ALLOW
    return job.max_parallel_tasks(job.completions) > 1 or may_overlap
