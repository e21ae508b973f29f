"""Plan a stack's migration to Kubernetes: what to copy, what prevents it, and how to treat earlier attempts' data.

A migration's state is in three places, so that any machine can resume it: the `Record` in the namespace, the lock on
the source's volumes, and a stamp file in each claim, which identifies the copied data (`stamp_of`). A copy is current
only if the volumes have been locked ever since it was made.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from enum import StrEnum
from typing import NamedTuple

from pydantic import Field

from swarmlet.api.schema.services import ServiceState, ServiceView
from swarmlet.errors import ActionFailed
from swarmlet.features.kubernetes.commands.migration.core.objects import (
    CLAIM,
    OWNER_LABEL,
    Object,
    is_bound,
    is_entry_point,
    list_pods,
    name_of,
)
from swarmlet.features.kubernetes.schema import ExportView
from swarmlet.features.volumes.schema import VolumeView
from swarmlet.model.frozen import CheckedModel
from swarmlet.model.quantities import format_size
from swarmlet.model.spec import DependencyCondition

DEFAULT_CLASS_ANNOTATION = "storageclass.kubernetes.io/is-default-class"
DEFAULT_INGRESS_ANNOTATION = "ingressclass.kubernetes.io/is-default-class"
CONDITION_PHRASES = {
    DependencyCondition.STARTED: "has started",
    DependencyCondition.HEALTHY: "is ready",
    DependencyCondition.COMPLETED: "has succeeded",
}


class Record(CheckedModel):
    """The progress of a migration, stored in a ConfigMap."""

    id: str
    """Identifies the migration. The objects that it creates have this value in `OWNER_LABEL`."""
    run: str = ""
    """Identifies the invocation of `kubernetes migrate` that is in charge. A new one takes over from an earlier one."""
    claims: list[str] = Field(default_factory=list)
    """The names of the claims into which any attempt may have copied data."""
    started: list[str] = Field(default_factory=list)
    """The copies on which workloads were started, and which may thus have been modified.

    Each is identified by its stamp, a string that names the version of the volume that was copied (`stamp_of`).
    """
    is_committed: bool = False
    """Whether Kubernetes may have served clients. From then on no data is copied, and the source stays locked."""
    is_complete: bool = False
    """Whether the last step, applying the objects that admit clients, has succeeded."""


class Lock(NamedTuple):
    """The parts of the token with which the source's volumes are locked."""

    migration: str
    """The ID of the migration."""
    since: str
    """The ID of the run (invocation of `migrate`) since which the volumes have been locked without a break."""
    run: str
    """The ID of the run that holds the lock now."""

    def __str__(self) -> str:
        return "-".join(self)


class VolumeCopy(NamedTuple):
    """A volume, and the directory of a claim that receives it."""

    volume: VolumeView
    claim: str
    sub_path: str


class CopyAction(StrEnum):
    """What to do with the content of a claim."""

    KEEP = "keep"
    REPLACE = "replace"
    SET_ASIDE = "set-aside"
    """Move the existing files to a backup directory before copying, since a pod may have written to them."""


class Plan(NamedTuple):
    """The state of both clusters when the command began."""

    export: ExportView
    volumes: Mapping[str, VolumeView]
    """The stack's own volumes, by name."""
    skipped: Collection[str]
    """The names of the volumes that the user has excluded with `--skip-volume`."""
    record: Record
    existing: Mapping[str, Object]
    """The exported objects that the namespace already has, by `name_of`."""
    services: Sequence[ServiceView]
    """The stack's services in swarmlet."""
    scheduled_jobs: Sequence[str] = ()
    """The names of the jobs that swarmlet still starts on a schedule."""

    @property
    def current_lock(self) -> str:
        """The token with which the source's volumes are locked, or "" if none of them is locked."""
        # All locked volumes have the same token, and `max` prefers it to the "" of an unlocked volume.
        return max((volume.lock for volume in self.volumes.values()), default="")

    @property
    def previous_run(self) -> str:
        """The ID of the run that holds `current_lock`, or "" if none does."""
        return self.current_lock.rpartition("-")[2]

    @property
    def copies(self) -> list[VolumeCopy]:
        """The volumes to copy. Valid only if `find_problems` reports nothing."""
        copies = []
        for entry in self.export.volumes:
            if entry.volume not in self.skipped:
                copies.append(VolumeCopy(self.volumes[entry.volume], entry.claim, entry.sub_path))
        return copies


def find_problems(plan: Plan, storage_classes: Sequence[Object]) -> Iterator[str]:
    """Yield the reasons why the migration must not go on, each with its remedy."""
    stack = plan.export.stack
    is_own_lock = plan.current_lock.startswith(f"{plan.record.id}-")
    if plan.current_lock and not is_own_lock:
        yield (
            f"a migration to another cluster or namespace has locked {stack}, and may have newer data: "
            f"continue there, or run 'swarmlet kubernetes unlock {stack}'"
        )
    if plan.record.is_committed:
        # After the commit, only the objects that admit clients (`is_entry_point`) are left to apply.
        has_copied_volumes = bool(plan.record.started)  # `started` lists the copies that workloads were started on
        if has_copied_volumes and not is_own_lock:
            yield (
                f"{stack} was migrated to this namespace and then unlocked, so both sides may have new data: "
                "to migrate again, use an empty namespace"
            )
        if not plan.record.is_complete:
            yield from find_foreign_objects(filter(is_entry_point, plan.existing.values()), plan.record)
        return

    yield from find_foreign_objects(plan.existing.values(), plan.record)
    yield from _check_workloads(plan)
    yield from _check_volumes(plan)
    yield from dict.fromkeys(_check_storage(plan, storage_classes))  # several claims may have the same problem


def _check_workloads(plan: Plan) -> Iterator[str]:
    """Yield a problem for each workload that is not going to become ready, judging by its services in swarmlet."""
    stack = plan.export.stack
    # While an earlier attempt's lock stops some services, the state of the others says nothing about them.
    services = {} if plan.current_lock else {service.name: service for service in plan.services}
    for workload in plan.export.workloads:
        for dependency in workload.dependencies:
            if not dependency.workload:
                remedy = f"see 'swarmlet kubernetes export {stack}'"
                yield f"{workload.name} depends on {dependency.pod}, which the export omits: {remedy}"

        is_job = workload.name.startswith("job/")
        for service in filter(None, map(services.get, workload.services)):
            if service.is_stopped:
                continue
            if service.crash_looping or service.is_down or service.state is ServiceState.FAILING:
                remedy = f"repair or remove it first (see 'swarmlet diagnose {stack}')"
                yield f"{service.id} does not work in swarmlet ({service.status}): {remedy}"
            elif service.status == "succeeded" and not is_job:
                remedy = 'deploy it with `restart: "no"`, outside a shared pod and not as a global service'
                yield f"{service.id} exits when it is done, and Kubernetes would keep restarting it: {remedy}"


def _check_volumes(plan: Plan) -> Iterator[str]:
    """Yield a problem for each volume that cannot be copied or skipped, and for each claim with outdated data."""
    exported_names = {entry.volume for entry in plan.export.volumes}
    for name in sorted(set(plan.skipped) - exported_names):
        yield f"--skip-volume {name}: the stack uses no such volume: see 'swarmlet volume ls {plan.export.stack}'"

    # Each volume that is not skipped must be copyable, into a claim that some exported pod mounts.
    mounted_claims = set[str]()
    for _, claims in list_pods(plan.export.documents):
        mounted_claims |= claims
    claims_to_fill = set()
    for entry in plan.export.volumes:
        if entry.volume in plan.skipped:
            continue
        claims_to_fill.add(entry.claim)
        obstacle = _find_obstacle(plan.volumes.get(entry.volume), is_mounted=entry.claim in mounted_claims)
        if obstacle:
            yield f"volume {entry.volume} {obstacle}: to migrate without its data, pass --skip-volume {entry.volume}"

    # If an earlier attempt filled a claim that this attempt skips, a workload would start on the outdated copy.
    for claim in sorted(set(plan.record.claims) - claims_to_fill):
        name = f"{CLAIM.lower()}/{claim}"
        if name in plan.existing:
            yield f"{name} may have an outdated copy from an earlier attempt: delete it"


def find_foreign_objects(existing: Iterable[Object], record: Record) -> Iterator[str]:
    """Yield a problem for each object that the migration must not overwrite."""
    remedy = "delete it" if record.is_committed else "delete it, or pass another --namespace"
    for document in existing:
        if document["metadata"].get("labels", {}).get(OWNER_LABEL) != record.id:
            yield f"{name_of(document)} exists and is not from this migration: {remedy}"


def _find_obstacle(volume: VolumeView | None, *, is_mounted: bool) -> str:
    """Return why a volume cannot be copied, or "" if it can. `volume` is None if the stack does not own it."""
    if volume is None or any(not user.startswith(f"{volume.stack}.") for user in volume.used_by):
        return "is shared with another stack"
    if volume.volume_class not in ("local", "replicated"):
        return f"is a {volume.volume_class} volume, which swarmlet cannot copy"
    if volume.state in ("pending", "unavailable"):
        return f"is {volume.state} (see 'swarmlet volume ls')"
    return "" if is_mounted else "has no claim or no workload in the export (see 'swarmlet kubernetes export')"


def _check_storage(plan: Plan, storage_classes: Sequence[Object]) -> Iterator[str]:
    """Yield a problem for each claim whose StorageClass does not exist, or differs from the class it is bound with."""
    annotations_by_class = {}
    for storage_class in storage_classes:
        metadata = storage_class["metadata"]
        annotations_by_class[metadata["name"]] = metadata.get("annotations", {})
    has_default = any(
        annotations.get(DEFAULT_CLASS_ANNOTATION) == "true" for annotations in annotations_by_class.values()
    )
    remedy = (
        f"pass --storage-class with one of: {', '.join(annotations_by_class)}"
        if annotations_by_class
        else "install a storage provisioner"
    )

    for claim in plan.export.documents:
        if claim["kind"] != CLAIM:
            continue
        requested_class = claim["spec"].get("storageClassName")
        existing_claim = plan.existing.get(name_of(claim))
        if requested_class is None and not has_default:
            yield f"Kubernetes has no default storage class: {remedy}"
        elif requested_class and requested_class not in annotations_by_class:
            yield f"Kubernetes has no storage class '{requested_class}': {remedy}"
        elif (
            requested_class
            and existing_claim
            and is_bound(existing_claim)
            and existing_claim["spec"].get("storageClassName") != requested_class
        ):
            yield f"{name_of(claim)} already has another storage class: delete it, or keep that class"


def find_ingress_problems(requested_class: str, ingress_classes: Sequence[Object]) -> Iterator[str]:
    """Yield a problem if Kubernetes has IngressClasses, and none of them would take the exported Ingresses."""
    names = []
    has_default = False
    for ingress_class in ingress_classes:
        metadata = ingress_class["metadata"]
        names.append(metadata["name"])
        has_default |= metadata.get("annotations", {}).get(DEFAULT_INGRESS_ANNOTATION) == "true"
    is_taken = requested_class in names if requested_class else has_default
    if names and not is_taken:
        missing_class = f"ingress class '{requested_class}'" if requested_class else "default ingress class"
        yield f"Kubernetes has no {missing_class}: pass --ingress-class with one of: {', '.join(names)}"


def choose_lock(plan: Plan, run: str) -> Lock:
    """Return the lock token for this run of the command.

    If every volume to copy is still locked by an earlier run, the token keeps that run's `since`, so that the copies
    made in the meantime remain valid.
    """
    is_still_locked = plan.current_lock and all(copy.volume.lock for copy in plan.copies)
    # A token has the form `migration-since-run`.
    since = plan.current_lock.split("-")[1] if is_still_locked else run
    return Lock(plan.record.id, since, run)


def stamp_of(volume: VolumeView, lock: Lock) -> str:
    """Return the stamp of a locked volume: a string that changes whenever its content may have changed.

    It includes the volume's epoch, which a restore or a failover changes even while the volume is locked.
    """
    return f"{lock.migration}-{lock.since}-{volume.id}-{volume.epoch}"


def choose_copy_action(claim: str, actual_stamp: str, expected_stamp: str, record: Record) -> CopyAction:
    """Decide whether to keep or replace a claim's data by comparing its stamp with that of the source volume.

    `actual_stamp` is empty if the claim has no data. Raises `ActionFailed` if the data is not from this migration.
    """
    if actual_stamp and not actual_stamp.startswith(f"{record.id}-"):
        raise ActionFailed("ForeignData", f"claim {claim} has data that is not from this migration: delete the claim")
    if actual_stamp == expected_stamp:
        return CopyAction.KEEP
    may_have_been_written_to = actual_stamp in record.started  # a workload was started on this copy
    return CopyAction.SET_ASIDE if may_have_been_written_to else CopyAction.REPLACE


def is_source_unchanged(plan: Plan, lock: Lock, export: ExportView, volumes: Sequence[VolumeView]) -> bool:
    """Return whether the stack still has the planned images and volumes, and no volume has changed since its copy."""
    current_stamps = {stamp_of(volume, lock) for volume in volumes if volume.lock == str(lock)}
    is_export_unchanged = (export.images, export.volumes) == (plan.export.images, plan.export.volumes)
    return is_export_unchanged and all(stamp_of(copy.volume, lock) in current_stamps for copy in plan.copies)


def describe_plan(plan: Plan) -> Iterator[str]:
    """Yield one line for each remaining step of the migration, for the user to confirm."""
    export = plan.export
    schedule_steps = [f"stop the schedule of {name} in swarmlet" for name in plan.scheduled_jobs]
    if plan.record.is_committed:
        if not plan.record.is_complete:
            yield from schedule_steps
            for document in filter(is_entry_point, export.documents):
                yield f"apply {name_of(document)}"
        return

    for image in export.images:
        source_without_digest = image.source.partition("@")[0]
        yield f"copy image {source_without_digest} to {image.target}"
    yield from dict.fromkeys(f"copy {file.source_kind} {file.source}" for file in export.files)

    services_to_stop = set[str]()
    for volume in plan.volumes.values():
        services_to_stop.update(user for user in volume.used_by if user.startswith(f"{export.stack}."))
    if services_to_stop:
        yield f"lock the volumes and stop {', '.join(sorted(services_to_stop))}: the downtime begins here"
    for volume, claim, _ in plan.copies:
        size = f" ({format_size(volume.used_bytes)})" if volume.used_bytes else ""
        yield f"copy volume {volume.name}{size} to claim {claim}"
    for name in plan.skipped:
        yield f"leave the data of volume {name} behind"

    dependencies_by_name = {workload.name: workload.dependencies for workload in export.workloads}
    for name in map(name_of, export.documents):
        dependencies = dependencies_by_name.get(name, ())
        conditions = [f"{entry.workload} {CONDITION_PHRASES[entry.condition]}" for entry in dependencies]
        yield f"apply {name} once {' and '.join(conditions)}" if conditions else f"apply {name}"
    yield from schedule_steps
    for note in export.notes:
        yield f"{note.severity}: {note}"
