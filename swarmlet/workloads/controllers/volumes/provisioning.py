"""Build the records of new volumes, and the transaction with which a node reports that it has created them.

A volume is assigned to a node together with its first task, and may be reassigned until it is provisioned. The node
creates no container before that commit, so an unprovisioned volume holds no data.
"""

import hashlib
from collections import defaultdict
from collections.abc import Collection, Container, Iterable, Iterator
from posixpath import normpath

from swarmlet.model.ids import NO_NODE, NodeId, ServiceId, TaskId, VolumeId
from swarmlet.model.objects import TASKS, Service, Task
from swarmlet.model.spec import TaskTemplate
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, build_write
from swarmlet.model.volume_claims import (
    VolumeClaim,
    VolumeUsage,
    anonymous_claim,
    blocking_operation,
    claims_of,
    keeps_anonymous_volumes,
    list_replicas,
    volume_problem,
)
from swarmlet.model.volumes import (
    SURVIVING_COPIES,
    Delivery,
    OperationKind,
    OperationStep,
    Volume,
    VolumeClass,
    VolumeOperation,
    VolumeOptions,
)
from swarmlet.workloads.admission import AdmissionError, AdmissionRefusal, RefusalKind

IMAGE_VOLUMES_MAX = 32
"""The limit on an image's VOLUME declarations per task. A node reports them, and must not be able to fill the store."""
TARGET_CHARACTERS_MAX = 1024
VOLUME_ID_CHARACTERS = 16


def build_volume(service: Service, claim: VolumeClaim, node: NodeId, now: float) -> Volume:
    """Return the record of a new volume for a mount. It is assigned to `node`, which has yet to create it on disk.

    `claim` is one mount of one of the service's replicas, with the name of the volume behind it.
    """
    mount = claim.mount
    options = find_declared_options(service, claim) or VolumeOptions()
    if mount.volume_class is VolumeClass.LOCAL:
        volume_class = options.volume_class  # the settings choose between a plain volume and btrfs
    else:
        volume_class = mount.volume_class or VolumeClass.HOST  # the mount of a read-only host path has no class
    is_network = volume_class is VolumeClass.NETWORK

    # A volume's name can be reused after its removal. The id must then differ, or a copy of the old volume that is left
    # on some node would be mistaken for the new volume.
    digest = hashlib.sha256(f"{claim.name} {node} {now!r}".encode()).hexdigest()
    return Volume(
        name=claim.name,
        id=VolumeId(digest[:VOLUME_ID_CHARACTERS]),
        stack=service.stack,
        volume_class=volume_class,
        node=NO_NODE if is_network else node,
        created_at=now,
        is_provisioned=is_network,  # a network share exists already, so no node has to create it
        service=service.id if claim.is_anonymous else ServiceId(""),
        slot=claim.slot,  # the replica index if each replica has its own volume, otherwise 0
        target=normpath(mount.target) if claim.is_anonymous else "",
        path=claim.host_path,
        driver_options=mount.driver_options,
        options=options,
    )


def find_declared_options(service: Service, claim: VolumeClaim) -> VolumeOptions | None:
    """Return the storage settings that the service declares for a mount's volume, or None.

    An anonymous volume inherits them from the service's named volumes. Applications often keep their data in the
    image's VOLUME rather than in the named volume, and that data must be replicated too for a failover to work.
    """
    spec = service.spec
    if not claim.is_anonymous:
        return spec.volume_options.get(claim.mount.source)

    # Only btrfs volumes can be replicated to other nodes. Among those that the service writes to, inherit from the
    # volume with the most replicas.
    btrfs_options = []
    for mount in spec.template.mounts:
        options = spec.volume_options.get(mount.source)
        if not mount.read_only and options is not None and options.volume_class is VolumeClass.BTRFS:
            btrfs_options.append(options)
    if not btrfs_options:
        return VolumeOptions(replicas=SURVIVING_COPIES) if spec.replicates_anonymous_volumes else None
    most_replicated = max(btrfs_options, key=lambda options: options.replicas)

    # The named volume's size, opt-outs and backup settings are not inherited. A size limit implies btrfs, so without
    # the limit, btrfs must be requested explicitly.
    overrides = {"backup": None, "is_left_out_of_backups": False, "has_snapshots": True, "size_bytes": 0, "btrfs": True}
    return most_replicated.model_copy(update=overrides)


def lease_anonymous_volumes(service: Service, template: TaskTemplate, claims: Iterable[VolumeClaim]) -> TaskTemplate:
    """Return the template for a task of a service, with a lease if it writes to replicated anonymous volumes.

    Admission adds the lease for a named volume. It cannot know whether an image declares volumes, and a lease for
    every service would delay the replacement of those without data.
    """
    if template.needs_lease or not service.spec.replicates_anonymous_volumes:
        return template
    mounts = {mount.target: mount for mount in template.mounts}
    for claim in claims:
        if claim.is_anonymous and not claim.mount.read_only:
            mounts[claim.mount.target] = claim.mount.model_copy(update={"needs_lease": True})
    return template.model_copy(update={"mounts": tuple(mounts.values())})


def list_pending_conversions(state: ClusterState, services: Iterable[Service]) -> set[str]:
    """Return the names of existing plain volumes that these services declare as btrfs, and that need converting.

    The services need not be stored yet.
    """
    names = set()
    for service in services:
        if not service.spec.volume_options and not service.spec.replicates_anonymous_volumes:
            continue
        # Check the volume behind each mount (claim) of each replica. The class LOCAL is a plain volume.
        for replica in list_replicas(state, service):
            for claim in claims_of(state, service, replica.slot, replica.node):
                stored = state.volumes.get(claim.name)
                if stored is None or not _may_declare_options(service, claim, stored.value):
                    continue
                options = find_declared_options(service, claim)
                is_declared_btrfs = options is not None and options.volume_class is VolumeClass.BTRFS
                if is_declared_btrfs and stored.value.volume_class is VolumeClass.LOCAL:
                    names.add(claim.name)
    return names


def _may_declare_options(service: Service, claim: VolumeClaim, volume: Volume) -> bool:
    """Return whether the service's stack owns the claimed volume, and so decides on its settings."""
    return volume.stack == service.stack and not claim.mount.is_external


def sync_volume_options(state: ClusterState, usage: VolumeUsage, written_keys: Container[str]) -> Iterator[Transaction]:
    """Yield the transactions that update stored volumes to the settings that their services now declare.

    Volumes whose keys are in `written_keys` are skipped, because this pass already writes them.
    """
    # Collect the mounts (claims) of each stored volume. Its options come from the first mount that declares any and
    # belongs to the stack that owns the volume.
    claims_by_volume: dict[str, list[VolumeClaim]] = defaultdict(list)
    declared_options: dict[str, VolumeOptions | None] = {}  # None if the owning stack mounts it without options
    for replica, claims in usage.claims.items():
        service = state.services[replica.service].value
        for claim in claims:
            stored = state.volumes.get(claim.name)
            if stored is None:
                continue
            claims_by_volume[claim.name].append(claim)
            has_options_already = declared_options.get(claim.name) is not None
            if not has_options_already and _may_declare_options(service, claim, stored.value):
                declared_options[claim.name] = find_declared_options(service, claim)

    # Update each volume that differs from what its mounts declare.
    for name, volume_claims in claims_by_volume.items():
        stored = state.volumes[name]
        volume = stored.value
        # A volume keeps its stored options if none of its mounts may declare any, as when only other stacks mount it.
        options = declared_options.get(name, volume.options) or VolumeOptions()
        is_external = any(claim.mount.is_external for claim in volume_claims)
        # A volume that an operator created by hand has no replica index (`slot`) yet, and takes that of its mounts.
        slot = volume.slot or max(claim.slot for claim in volume_claims)

        is_changed = (options, is_external, slot) != (volume.options, volume.is_external, volume.slot)
        if is_changed and stored.key not in written_keys:
            yield stored.build_update(options=options, is_external=is_external, slot=slot)


def unregistered_targets(state: ClusterState, task: Task, image_volumes: Collection[str]) -> list[str]:
    """Return the paths that the task's image declares as VOLUME and for which no cluster volume is mounted yet.

    They must be registered as volumes before the container is created. The result is empty for jobs, one-off commands
    and services with disposable data, whose anonymous volumes the container engine manages.
    """
    stored = state.services.get(task.service)
    is_job_or_one_off = bool(task.run)
    if is_job_or_one_off or (stored is not None and not keeps_anonymous_volumes(stored.value)):
        return []
    targets = {normpath(target) for target in image_volumes}
    for target in task.volumes:
        targets.discard(normpath(target))
    for mount in task.template.mounts:
        targets.discard(normpath(mount.target))
    return sorted(targets)


def build_provisioning(
    state: ClusterState, caller: NodeId, task_id: TaskId, now: float, image_volumes: Collection[str] = ()
) -> Transaction:
    """Return the transaction for a node's next step towards mounting a task's volumes; empty if none is left.

    A volume is provisioned once its node has created it on disk. `image_volumes` are the paths that the task's image
    declares as VOLUME. There are two possible steps:

    1. If some of these paths have no volume yet, they are registered as anonymous volumes and added to `Task.volumes`.
       The node must then create them on its disk and call again.
    2. Otherwise all the task's volumes are marked as provisioned, so the node must have created them before the call.

    Raises:
        AdmissionError: If the task is not the caller's or should not run, or if one of its volumes has changed.
    """
    # Validate the request, because the calling node may be acting on outdated state.
    stored = state.tasks.get(task_id)
    if stored is None or stored.value.node != caller:
        raise _refusal(task_id, "it is not assigned to this node")
    task = stored.value
    service = state.services.get(task.service)
    if service is None or not task.may_start:
        raise _refusal(task_id, "it is being stopped")
    volume_names = sorted({ref.name for ref in task.volumes.values()})
    problem = volume_problem(state, task) or blocking_operation(state, volume_names)
    if problem:
        raise _refusal(task_id, problem)

    # If the image declares VOLUME paths that have no volume yet, register those first. The node then calls again.
    new_targets = unregistered_targets(state, task, image_volumes)
    if new_targets:
        registration = _register_image_volumes(state, service.value, task, new_targets, now)
        return registration.with_preconditions(service.unchanged_precondition)

    # Otherwise the node has created all the task's volumes, so mark them as provisioned.
    step = Transaction((stored.unchanged_precondition,), (), reason=f"{task.service}: volumes provisioned")
    for name in volume_names:
        volume = state.volumes[name]
        if not volume.value.is_provisioned:
            step = step.merge(volume.build_update(is_provisioned=True))
    return step


def build_delivery(state: ClusterState, caller: NodeId, task_id: TaskId, target: str, result: Delivery) -> Transaction:
    """Return the transaction that records which deployed files a node has copied into a task's volume.

    Raises `AdmissionError`.
    """
    stored = state.tasks.get(task_id)
    if stored is None or stored.value.node != caller or target not in stored.value.volumes:
        raise _refusal(task_id, "it is not assigned to this node")
    if problem := volume_problem(state, stored.value):
        raise _refusal(task_id, problem)
    name = stored.value.volumes[target].name
    return state.volumes[name].build_update(f"volume {name}: files delivered", delivery=result)


def _register_image_volumes(
    state: ClusterState, service: Service, task: Task, targets: list[str], now: float
) -> Transaction:
    """Return the transaction that creates an anonymous volume for each VOLUME path and adds it to the task."""
    declared_targets = {mount.target for mount in task.template.mounts}
    # The task's volumes that its spec does not declare are those registered earlier for its image.
    registered_count = len(task.volumes.keys() - declared_targets)
    if registered_count + len(targets) > IMAGE_VOLUMES_MAX:
        raise _refusal(task.id, f"its image declares more than {IMAGE_VOLUMES_MAX} volumes")

    step = Transaction((), (), reason=f"{task.service}: volumes of the image registered")
    refs_by_target = dict(task.volumes)
    for target in targets:
        if not target.startswith("/") or len(target) > TARGET_CHARACTERS_MAX:
            raise _refusal(task.id, "its image declares a VOLUME that is not an absolute path")

        # Derive the volume's name, and check whether a volume of that name exists already.
        claim = anonymous_claim(state, service, target, task.slot, task.node)
        stored = state.volumes.get(claim.name)
        if stored and not stored.value.service and stored.value.stack == service.stack:
            # The stack has this volume, but no service owns it: it was imported before the service existed. Assign it
            # to this service. The leader then replaces this task with one that mounts it.
            return stored.build_update(service=service.id, slot=claim.slot, target=target)
        if stored:
            # Another task has registered the volume first. Once no other task writes to it, the leader replaces this
            # task with one that mounts it from the start.
            raise _refusal(task.id, f"another task has registered volume {claim.name}")

        # A global service has a copy of the volume on each node. The first copy gets a name without the node's id.
        volume = build_volume(service, claim.as_first_copy(), task.node, now)
        step = step.merge(build_write(volume, None))
        refs_by_target[target] = volume.ref
    if service.spec.replicates_anonymous_volumes and not task.template.needs_lease:
        # The leader replaces this task, which has not started, with one that has a lease (`lease_anonymous_volumes`).
        return step.with_preconditions(state.tasks[task.id].unchanged_precondition)
    return step.merge(state.tasks[task.id].build_update(volumes=refs_by_target))


def _refusal(task: TaskId, reason: str) -> AdmissionError:
    message = f"cannot provision the volumes of task {task}: {reason}"
    return AdmissionError(AdmissionRefusal("volume-provisioning", TASKS + task, message, RefusalKind.CONFLICT))


def find_failures(state: ClusterState, kind: OperationKind, volume: Volume) -> list[VolumeOperation]:
    """Return the failed operations of a kind on a volume's current epoch, oldest first."""
    failures = []
    for stored in sorted(state.volume_operations.values(), key=lambda stored: stored.revision):
        operation = stored.value
        if operation.step is OperationStep.FAILED and operation.kind is kind and volume.ref in operation.volumes:
            failures.append(operation)
    return failures
