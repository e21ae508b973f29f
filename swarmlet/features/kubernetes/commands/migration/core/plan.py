"""What a migration copies, why it must not start, and what becomes of the data of earlier attempts.

Its state is in three places, so that any machine can resume it: the `Record` in the namespace, the lock on the source's
volumes, and a stamp beside each copy. A copy is current only if the volumes have been locked ever since it was made.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from enum import StrEnum
from typing import NamedTuple

from pydantic import Field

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

DEFAULT_CLASS_ANNOTATION = "storageclass.kubernetes.io/is-default-class"


class Record(CheckedModel):
    """The progress of a migration, stored in a ConfigMap."""

    id: str
    """The value of `OWNER_LABEL` on its objects."""
    run: str = ""
    """Identifies the command that is working on it. A new command takes over from an earlier one."""
    claims: list[str] = Field(default_factory=list)
    """The claims that may have a copy."""
    started: list[str] = Field(default_factory=list)
    """The stamps of the copies on which workloads have been started."""
    is_committed: bool = False
    """Kubernetes may have served clients. From then on no data is copied, and the source is not unlocked."""
    is_complete: bool = False


class Lock(NamedTuple):
    """The parts of the token with which the source's volumes are locked."""

    migration: str
    since: str
    """The run that found them unlocked."""
    run: str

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
    """Replace it but keep the files, since a pod may have written to them."""


class Plan(NamedTuple):
    """The state of both clusters when the command began."""

    export: ExportView
    volumes: Mapping[str, VolumeView]
    """The stack's own volumes, by name."""
    skipped: Collection[str]
    record: Record
    existing: Mapping[str, Object]
    """The exported objects that the namespace already has, by `name_of`."""

    @property
    def present_lock(self) -> str:
        """The lock that the source's volumes have."""
        return max((volume.lock for volume in self.volumes.values()), default="")

    @property
    def copies(self) -> list[VolumeCopy]:
        """The volumes to copy, provided that there are no problems."""
        copies = []
        for entry in self.export.volumes:
            if entry.volume not in self.skipped:
                copies.append(VolumeCopy(self.volumes[entry.volume], entry.claim, entry.sub_path))
        return copies


def find_problems(plan: Plan, storage_classes: Sequence[Object]) -> Iterator[str]:
    """Yield the reasons why the migration must not go on, each with its remedy."""
    stack = plan.export.stack
    is_own_lock = plan.present_lock.startswith(f"{plan.record.id}-")
    if plan.present_lock and not is_own_lock:
        yield (
            f"a migration to another cluster or namespace has locked {stack}, and may have newer data: "
            f"continue there, or run 'swarmlet stack unlock {stack}'"
        )
    if plan.record.is_committed:
        # Only the entry points are left to apply.
        if plan.record.started and not is_own_lock:
            yield (
                f"{stack} was migrated to this namespace and then unlocked, so both sides may have new data: "
                "to migrate again, use an empty namespace"
            )
        if not plan.record.is_complete:
            yield from find_foreign_objects(filter(is_entry_point, plan.existing.values()), plan.record)
        return

    yield from find_foreign_objects(plan.existing.values(), plan.record)
    yield from _check_volumes(plan)
    yield from dict.fromkeys(_check_storage(plan, storage_classes))


def _check_volumes(plan: Plan) -> Iterator[str]:
    exported_names = {entry.volume for entry in plan.export.volumes}
    for name in sorted(set(plan.skipped) - exported_names):
        yield f"--skip-volume {name}: the stack uses no such volume: see 'swarmlet volume ls {plan.export.stack}'"

    mounted_claims = set[str]()
    for _, claims in list_pods(plan.export.documents):
        mounted_claims |= claims
    refreshed_claims = set()
    for entry in plan.export.volumes:
        if entry.volume in plan.skipped:
            continue
        refreshed_claims.add(entry.claim)
        obstacle = _find_obstacle(plan.volumes.get(entry.volume), is_mounted=entry.claim in mounted_claims)
        if obstacle:
            yield f"volume {entry.volume} {obstacle}: to migrate without its data, pass --skip-volume {entry.volume}"

    # A workload would start on whatever an earlier attempt has left in a claim that this one does not fill.
    for claim in sorted(set(plan.record.claims) - refreshed_claims):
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
    if volume is None or any(not user.startswith(f"{volume.stack}.") for user in volume.used_by):
        return "is shared with another stack"
    if volume.volume_class not in ("local", "replicated"):
        return f"is a {volume.volume_class} volume, which swarmlet cannot copy"
    if volume.state in ("pending", "unavailable"):
        return f"is {volume.state} (see 'swarmlet volume ls')"
    return "" if is_mounted else "has no claim or no workload in the export (see 'swarmlet stack export')"


def _check_storage(plan: Plan, storage_classes: Sequence[Object]) -> Iterator[str]:
    classes = {}
    for storage_class in storage_classes:
        metadata = storage_class["metadata"]
        classes[metadata["name"]] = metadata.get("annotations", {})
    has_default = any(annotations.get(DEFAULT_CLASS_ANNOTATION) == "true" for annotations in classes.values())
    remedy = f"pass --storage-class with one of: {', '.join(classes)}" if classes else "install a storage provisioner"

    for claim in plan.export.documents:
        if claim["kind"] != CLAIM:
            continue
        requested = claim["spec"].get("storageClassName")
        existing = plan.existing.get(name_of(claim))
        if requested is None and not has_default:
            yield f"Kubernetes has no default storage class: {remedy}"
        elif requested and requested not in classes:
            yield f"Kubernetes has no storage class '{requested}': {remedy}"
        elif requested and existing and is_bound(existing) and existing["spec"].get("storageClassName") != requested:
            yield f"{name_of(claim)} already has another storage class: delete it, or keep that class"


def choose_lock(plan: Plan, run: str) -> Lock:
    """Return a run's lock. It continues the present one if that covers every volume to copy."""
    is_held = plan.present_lock and all(copy.volume.lock for copy in plan.copies)
    since = plan.present_lock.split("-")[1] if is_held else run
    return Lock(plan.record.id, since, run)


def stamp_of(volume: VolumeView, lock: Lock) -> str:
    """Identify the content of a locked volume. A restore or a failover changes its epoch."""
    return f"{lock.migration}-{lock.since}-{volume.id}-{volume.epoch}"


def choose_copy_action(claim: str, found: str, expected: str, record: Record) -> CopyAction:
    """Decide on a claim from the stamp of its data, which is empty if it has none. Raises `ActionFailed`."""
    if found and not found.startswith(f"{record.id}-"):
        raise ActionFailed("ForeignData", f"claim {claim} has data that is not from this migration: delete the claim")
    if found == expected:
        return CopyAction.KEEP
    return CopyAction.SET_ASIDE if found in record.started else CopyAction.REPLACE


def is_source_unchanged(plan: Plan, lock: Lock, export: ExportView, volumes: Sequence[VolumeView]) -> bool:
    """Return whether the stack still has the planned images and volumes, and these have the copied content."""
    stamps = {stamp_of(volume, lock) for volume in volumes if volume.lock == str(lock)}
    is_same = (export.images, export.volumes) == (plan.export.images, plan.export.volumes)
    return is_same and all(stamp_of(copy.volume, lock) in stamps for copy in plan.copies)


def describe_plan(plan: Plan) -> Iterator[str]:
    """Yield the lines that the user confirms."""
    export = plan.export
    if plan.record.is_committed:
        if not plan.record.is_complete:
            for document in filter(is_entry_point, export.documents):
                yield f"apply {name_of(document)}"
        return

    for image in export.images:
        source_without_digest = image.source.partition("@")[0]
        yield f"copy image {source_without_digest} to {image.target}"
    yield from dict.fromkeys(f"copy {file.source_kind} {file.source}" for file in export.files)

    users = set[str]()
    for volume in plan.volumes.values():
        users.update(user for user in volume.used_by if user.startswith(f"{export.stack}."))
    if users:
        yield f"lock the volumes and stop {', '.join(sorted(users))}: the downtime begins here"
    for volume, claim, _ in plan.copies:
        size = f" ({format_size(volume.used_bytes)})" if volume.used_bytes else ""
        yield f"copy volume {volume.name}{size} to claim {claim}"
    for name in plan.skipped:
        yield f"leave the data of volume {name} behind"

    for document in export.documents:
        yield f"apply {name_of(document)}"
    for note in export.notes:
        yield f"{note.severity}: {note}"
