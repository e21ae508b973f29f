"""Say what a restore loses and what it leaves as it is, so that the user knows both before confirming it."""

from collections.abc import Iterator, Mapping
from typing import NamedTuple

from swarmlet.features.databases.table import find_periodic_saves, has_unlogged_tables
from swarmlet.features.deployments.undo.timeline import RestorePoint
from swarmlet.features.deployments.undo.traffic import Examination
from swarmlet.features.volumes.losses import describe_replacement_loss, list_unlogged_losses
from swarmlet.model.databases import identify_image
from swarmlet.model.deployments import DeploymentStatus, RestorePointKind, RiskKind
from swarmlet.model.git import GIT_SOURCES
from swarmlet.model.ids import ServiceId, StackName
from swarmlet.model.losses import Loss, LossKind
from swarmlet.model.objects import Service
from swarmlet.model.quantities import format_duration, format_name_list, format_time
from swarmlet.model.revision_links import is_init_service
from swarmlet.model.secrets import SECRETS
from swarmlet.model.stack_memory import LoginChange
from swarmlet.model.state import ClusterState
from swarmlet.model.volume_claims import VolumeUsage, list_stack_volumes, list_written_volumes
from swarmlet.model.volumes import Volume
from swarmlet.network.routing.opened_routes import list_protection_losses
from swarmlet.workloads.controllers.census import list_services
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.services.login_changes import find_login_change
from swarmlet.workloads.controllers.volumes.data_nodes import is_data_lost

Examinations = Mapping[ServiceId, Examination]
"""What the database servers that run now have said about themselves."""


class UncoveredData(NamedTuple):
    """The data that the restored services write to, but that is no part of the restore point."""

    unchanged: list[str]
    """The volumes, host paths and shares that keep their present content."""
    absent: list[str]
    """The volumes that no longer exist, and are created empty."""
    emptied: list[Volume]
    """The lost volumes that were empty or have opted out. They get an empty copy, so that their services can start."""
    lost: list[Volume]
    """The other lost volumes, for which their services will wait."""
    later: list[Volume]
    """The anonymous volumes that a later image has declared. They stay with their services."""
    names: list[str]
    """The names of all these volumes, including those of the host paths."""


def find_uncovered_data(inputs: ReconcileInput, after: ClusterState, point: RestorePoint) -> UncoveredData:
    """Return the data that a restore point lacks. `after` is the state with the restored services."""
    state = inputs.state
    present_names = set[str]()
    for claims in VolumeUsage(state).claims.values():
        present_names.update(claim.name for claim in claims)

    written_claims = {}
    for replica, claims in VolumeUsage(after).claims.items():
        service = after.services[replica.service].value
        for claim in claims if service.stack == point.stack else ():
            # A migration that uses its database's image has an anonymous volume, but no data in it.
            is_scratch = claim.is_anonymous and is_init_service(service.spec)
            if not (claim.mount.read_only or is_scratch or claim.name in point.volumes):
                written_claims[claim.name] = claim

    uncovered = UncoveredData([], [], [], [], [], sorted(written_claims))
    for name, claim in sorted(written_claims.items()):
        volume = state.volumes[name].value if name in state.volumes else None
        if claim.host_path or claim.mount.is_shared:
            uncovered.unchanged.append(claim.host_path or name)
        elif volume is None or not volume.is_provisioned:
            # A present service may never have run, as a scheduled job. Its volume has then lost nothing.
            if name not in present_names:
                uncovered.absent.append(name)
        elif claim.is_anonymous and volume.created_at > point.taken_at and not is_data_lost(inputs, volume):
            uncovered.later.append(volume)
        elif volume.stack != point.stack or not is_data_lost(inputs, volume):
            uncovered.unchanged.append(name)
        elif _was_removed_empty(state, volume) or _has_opted_out(volume, point.kind):
            uncovered.emptied.append(volume)
        else:
            uncovered.lost.append(volume)
    return uncovered


def list_losses(
    inputs: ReconcileInput,
    after: ClusterState,
    point: RestorePoint,
    uncovered: UncoveredData,
    examinations: Examinations,
) -> Iterator[Loss]:
    """Yield everything that a restore in place loses or does not restore."""
    state = inputs.state
    stack = point.stack
    age = format_duration(inputs.now - point.taken_at)
    text = f"Everything written since {format_time(point.taken_at, 'second')} is lost. That is {age} of writes."
    yield Loss(kind=LossKind.WRITES, subject=stack, text=text)
    yield from _list_replacement_losses(inputs, point)
    yield from list_flaws(after, point, examinations)
    yield from list_unlogged_losses(after, _count_unlogged_tables(after, point, examinations))
    yield from _list_uncovered_losses(stack, uncovered)
    yield from list_protection_losses(state, after)

    # Without a digest, a release under the same name replaces the earlier image, as a build in a node's Podman does.
    reused_images = _list_images(after, point) & _list_images(state, point)
    if unpinned := sorted(image for image in reused_images if "@" not in image):
        text = f"These images are not pinned to a digest, so they may be NEWER than the data: {', '.join(unpinned)}."
        yield Loss(kind=LossKind.IMAGE, subject=stack, text=text)
    if mismatch := find_code_mismatch(inputs, point):
        yield Loss(kind=LossKind.SETTING, subject=stack, text=mismatch)

    restored_names = {service.spec.name for service in list_services(after, stack)}
    present_names = {service.spec.name for service in list_services(state, stack)}
    if removed_names := sorted(present_names - restored_names):
        yield Loss(kind=LossKind.STACK, subject=stack, text=f"These services are removed: {', '.join(removed_names)}.")

    usage = VolumeUsage(after)
    for volume in list_stack_volumes(state, stack):
        if volume.name not in point.volumes and not usage.services_of(volume):
            text = (
                f"The newer volume {volume.name} is detached and keeps its present data. A deploy that mounts it again "
                f"finds that data, unless you run 'swarmlet volume rm {volume.name}' first."
            )
            yield Loss(kind=LossKind.VOLUME, subject=volume.name, text=text)


def list_flaws(after: ClusterState, point: RestorePoint, examinations: Examinations) -> Iterator[Loss]:
    """Yield the ways in which a restore point differs from the data that its services saw. They affect a copy too."""
    if text := _describe_code_flaw(point):
        yield Loss(kind=LossKind.WORK, subject=point.stack, text=text)

    for name, part in point.volumes.items():
        if part.backup and part.backup.doubt:
            text = f"The backup {part.source} of {name} is suspect: {part.backup.doubt.rstrip('.')}."
            yield Loss(kind=LossKind.WRITES, subject=name, text=text)
        if part.may_lack_writes:
            text = f"The snapshot of {name} may lack writes, since a database had failed to save them to disk."
            yield Loss(kind=LossKind.WRITES, subject=name, text=text)

    dumped_names = [name for name, part in point.volumes.items() if part.backup and part.backup.method.is_dump]
    if dumped_names and len(point.volumes) > 1:
        text = f"The dump of {format_name_list(dumped_names)} is older than the other volumes, and lacks later writes."
        yield Loss(kind=LossKind.WRITES, subject=dumped_names[0], text=text)

    # A dump has everything, and replaced data is from stopped services. All else is like the disk after a power cut.
    copied_names = set() if point.kind is RestorePointKind.REPLACED else point.volumes.keys() - dumped_names
    for service in list_services(after, point.stack):
        is_copied = not copied_names.isdisjoint(list_written_volumes(after, service))
        text = _describe_recovery(after, service, point, examinations.get(service.id))
        if text and is_copied and not is_init_service(service.spec):
            yield Loss(kind=LossKind.WRITES, subject=service.id, text=text)


def describe_git_pause(state: ClusterState, stack: StackName) -> list[str]:
    """Say that a requested rollback or restore pauses the stack's deploys from Git, if it has those."""
    if stack not in state.tables[GIT_SOURCES].objects:
        return []
    return [f"This pauses deploys from Git until 'swarmlet git resume {stack}'."]


def list_git_losses(state: ClusterState, stack: StackName) -> list[Loss]:
    """Return the pause of a stack's deploys from Git as a loss of a requested restore, if it has those."""
    return [Loss(kind=LossKind.SETTING, subject=f"{stack} git", text=text) for text in describe_git_pause(state, stack)]


def find_code_mismatch(inputs: ReconcileInput, point: RestorePoint) -> str:
    """Return sentences that name what the restored data depends on, and what a restore cannot bring back.

    An external secret may have been revoked, and an image without a digest is gone once its name has moved.
    """
    state = inputs.state
    deployment = point.deployment
    if deployment is None or point.has_present_code:
        return ""
    changed_secrets = set[str]()
    for spec in deployment.services.values():
        # A database keeps the password that it was initialized with, and an application encrypts with its key.
        for file in spec.template.files if spec.template.writes_data else ():
            stored = state.tables[SECRETS].objects.get(file.secret_id) if file.is_external and file.secret else None
            if stored is not None and stored.value.current != file.value:
                changed_secrets.add(file.source)

    rebuilt_images = []
    for image, present_ids in list_unpinned_image_ids(inputs, point.stack).items():
        if image in deployment.image_ids and not set(present_ids) <= set(deployment.image_ids[image]):
            rebuilt_images.append(image)

    sentences = []
    if changed_secrets:
        names = format_name_list(sorted(changed_secrets))
        sentences.append(f"The data may still expect the earlier value of the secret {names}, which is not restored.")
    if rebuilt_images:
        names = format_name_list(sorted(rebuilt_images))
        sentences.append(f"The image {names} was replaced under the same name, so NEWER code would run on the data.")
    successor = state.deployments.get(point.stack, {}).get(point.before_deployment)
    changes_password = successor and any(risk.kind is RiskKind.CHANGES_PASSWORD for risk in successor.value.risks)
    if successor and changes_password and find_following_login_change(state, point) is None:
        number = successor.value.number
        sentences.append(f"The database may already have the password of deployment {number}, which the code lacks.")
    return " ".join(sentences)


def find_following_login_change(state: ClusterState, point: RestorePoint) -> LoginChange | None:
    """Return the change of a login for whose deployment the data was saved. Users first change it in the database."""
    change = find_login_change(state, point.stack, 0.0)
    successor = state.deployments.get(point.stack, {}).get(point.before_deployment)
    return change if change and successor and successor.value.activated_at == change.at else None


def list_unpinned_image_ids(inputs: ReconcileInput, stack: StackName) -> dict[str, tuple[str, ...]]:
    """Return the ids that the nodes report for the images without a digest that a stack's tasks are to run."""
    ids_by_image = dict[str, set[str]]()
    for service in list_services(inputs.state, stack):
        for task in (stored.value for stored in inputs.state.tasks_of(service.id)):
            status = inputs.observed.status_of(task)
            if task.may_start and status and status.image_id and "@" not in task.template.image:
                ids_by_image.setdefault(task.template.image, set()).add(status.image_id)
    return {image: tuple(sorted(ids)) for image, ids in ids_by_image.items()}


def _describe_code_flaw(point: RestorePoint) -> str:
    assert point.deployment is not None
    number = point.deployment.number
    if point.has_present_code:
        return "The code that ran on this data is not known. It gets the present code, whose migrations run again."
    if point.is_mid_rollout:
        return f"Deployment {number} had not finished its rollout then, so the data may be half migrated."
    if point.status is DeploymentStatus.FAILED:
        return f"Deployment {number} had failed by then, so it may fail again, and the data may be half migrated."
    return ""


def _count_unlogged_tables(
    after: ClusterState, point: RestorePoint, examinations: Examinations
) -> dict[str, int | None]:
    """Return by volume the number of unlogged tables with rows in a restore point, or None where it is not known."""
    findings = dict[str, Examination]()
    for service in list_services(after, point.stack):
        if service.id in examinations:
            findings |= dict.fromkeys(list_written_volumes(after, service), examinations[service.id])

    counts = dict[str, int | None]()
    for name, part in point.volumes.items():
        examination = findings.get(name, Examination(error="it is not running"))
        if part.backup is not None:
            counts[name] = part.backup.manifest.unlogged_table_count
        elif part.unlogged_table_count is not None:
            counts[name] = part.unlogged_table_count
        elif examination.error or examination.volatile:  # a node of an older release cannot count
            counts[name] = None
    return counts


def _describe_recovery(
    after: ClusterState, service: Service, point: RestorePoint, examination: Examination | None
) -> str:
    """Say what a server lacks when it starts on a copy of its files; empty if that is nothing."""
    name = service.spec.name
    kind = identify_image(service.spec.template.image)
    parts = [point.volumes[volume] for volume in list_written_volumes(after, service) if volume in point.volumes]
    if has_unlogged_tables(kind) and all(part.unlogged_table_count == 0 for part in parts):
        return ""
    if examination is not None and examination.volatile:
        return f"{name} recovers as after a power cut, and LOSES {', '.join(examination.volatile)}."
    # The server has been asked about its present tables, which need not be those of that time.
    if has_unlogged_tables(kind):
        is_clean = examination is not None and not examination.error
        finding = " It has none with rows now." if is_clean else ""
        return f"{name} recovers as after a power cut, which EMPTIES any unlogged tables.{finding}"
    # Such a server is asked to save before a snapshot or a backup, but not before each point in time.
    if find_periodic_saves(kind) and point.kind is RestorePointKind.POINT:
        return f"{name} gets only the keys that it had saved to disk by then."
    return ""


def _list_uncovered_losses(stack: StackName, uncovered: UncoveredData) -> Iterator[Loss]:
    if uncovered.unchanged:
        text = f"This data is NOT restored, and may not fit the restored data: {', '.join(uncovered.unchanged)}."
        yield Loss(kind=LossKind.FILES, subject=stack, text=text)
    for volume in uncovered.later:
        text = (
            f"The volume {volume.name} did not exist then. It stays mounted at {volume.target}, with what it has now."
        )
        yield Loss(kind=LossKind.VOLUME, subject=volume.name, text=text)
    if empty_names := [*uncovered.absent, *(volume.name for volume in uncovered.emptied)]:
        text = f"These volumes were not saved, and start EMPTY: {', '.join(empty_names)}."
        yield Loss(kind=LossKind.VOLUME, subject=", ".join(empty_names), text=text)
    for volume in uncovered.lost:
        text = (
            f"The volume {volume.name} was not saved, and its data is lost, so its services will wait. "
            f"See 'swarmlet volume inspect {volume.name}'."
        )
        yield Loss(kind=LossKind.VOLUME, subject=volume.name, text=text)


def _list_replacement_losses(inputs: ReconcileInput, point: RestorePoint) -> Iterator[Loss]:
    """Yield what the replacement means for a node that is away, and for other stacks that mount the volumes."""
    state = inputs.state
    usage = VolumeUsage(state)
    for name in point.volumes:
        if name not in state.volumes:
            continue
        volume = state.volumes[name].value
        if is_data_lost(inputs, volume):
            yield describe_replacement_loss(inputs, volume)
        other_services = [service.id for service in usage.services_of(volume) if service.stack != point.stack]
        if other_services:
            text = f"The volume {name} is also replaced for {format_name_list(other_services)}, whose code stays."
            yield Loss(kind=LossKind.VOLUME, subject=name, text=text)


def _list_images(state: ClusterState, point: RestorePoint) -> set[str]:
    return {service.spec.template.image for service in list_services(state, point.stack)}


def _was_removed_empty(state: ClusterState, volume: Volume) -> bool:
    """Return whether a volume was empty, and its node is gone for good. A node that returns may have later writes."""
    return volume.is_empty and volume.node not in state.nodes


def _has_opted_out(volume: Volume, kind: RestorePointKind) -> bool:
    if kind is RestorePointKind.BACKUP:
        return volume.options.is_left_out_of_backups
    return not volume.options.has_snapshots
