"""Wait until a restored cluster has its volumes back and its stacks serve, and say what is missing if it does not."""

from collections.abc import Hashable, Sequence
from enum import Enum, auto
from functools import partial
from typing import NamedTuple

from swarmlet.api.common_endpoints import LIST_STACKS
from swarmlet.api.schema.services import Convergence, ServiceState, ServiceView
from swarmlet.api.schema.stacks import StackView
from swarmlet.cli.output import ProgressPrinter
from swarmlet.cli.waiting import STALL_TIMEOUT_S, poll_until_timeout
from swarmlet.client import ApiClient
from swarmlet.errors import ActionFailed
from swarmlet.features.backups.endpoints import LIST_VOLUME_BACKUPS
from swarmlet.features.backups.schema import VolumeBackupsView
from swarmlet.features.volumes.endpoints import LIST_VOLUMES
from swarmlet.features.volumes.schema import VolumeView
from swarmlet.model.clone_purposes import TEMPORARY_PURPOSES, find_reserved_purpose
from swarmlet.model.quantities import format_name_list


class Stage(Enum):
    """How far a volume or a service is."""

    DONE = auto()
    WORKING = auto()
    """The cluster does work that it limits itself."""
    WAITING = auto()
    """It has failed if nothing changes for a while."""
    FAILED = auto()


class Part(NamedTuple):
    """The progress of one volume or service."""

    name: str
    stack: str
    stage: Stage
    status: str
    next_step: str = ""
    amount: str = ""
    milestone: Hashable = None
    """A value that it has not had before is progress. Its status is not, since a cause can count failures."""
    is_limited: bool = False
    """It is done, but `status` says what it lacks."""

    @property
    def is_open(self) -> bool:
        """Whether it may still change by itself."""
        return self.stage in (Stage.WORKING, Stage.WAITING)

    def describe(self) -> str:
        """Return its status and the next step as sentences."""
        return f"{self.name} {self.status.rstrip('.')}. {self.next_step}".strip()


def wait_until_restored(client: ApiClient) -> list[str]:
    """Show the progress of a restored cluster until its stacks serve, and return a report with a line for each.

    Raises:
        ActionFailed: If a volume cannot be restored, or a service does not start.
    """
    progress = ProgressPrinter()
    parts: list[Part] = []
    awaited_names: list[str] = []
    stacks: Sequence[StackView] = ()
    for stacks, volumes, backups in poll_until_timeout(partial(_fetch_views, client), None, progress):
        parts = judge_parts(stacks, volumes, backups)
        for part in parts:
            progress.update_row(part.name, part.status, part.amount, is_done=part.stage is Stage.DONE)
            progress.measure((part.name, part.stage, part.milestone))
            if part.stage is Stage.WORKING:
                progress.measure(part.name, progress.elapsed_s)
        if has_ended(parts, progress.stalled_s):
            break
        open_names = [part.name for part in parts if part.is_open]
        if open_names != awaited_names:
            awaited_names = open_names
            progress.update(f"waiting for {format_name_list(open_names)}")

    if unfinished := [part for part in parts if part.stage is not Stage.DONE]:
        causes = " ".join(part.describe() for part in unfinished)
        outcome = "The machines are set up, but the restore is incomplete."
        raise ActionFailed("NotRestored", f"{outcome} {causes} Repeat this command to wait again.")
    return describe_stacks(stacks, parts)


def judge_parts(
    stacks: Sequence[StackView], volumes: Sequence[VolumeView], backups: Sequence[VolumeBackupsView]
) -> list[Part]:
    """Return the progress of all volumes and services, except those of clones, whose data is in no backup."""
    clones = {stack.name for stack in stacks if stack.parent}
    backups_by_volume = {view.volume: view for view in backups}
    parts = []
    services_without_data = set[str]()
    services_awaiting_data = set[str]()
    for volume in volumes:
        if volume.stack in clones or _is_temporary(volume.stack):
            continue
        part = _judge_volume(volume, backups_by_volume.get(volume.name))
        parts.append(part)
        if part.stage is Stage.FAILED:
            services_without_data.update(volume.used_by)
        elif part.stage is Stage.WAITING:
            services_awaiting_data.update(volume.used_by)

    for stack in stacks:
        if stack.name in clones or _is_temporary(stack.name):
            continue
        for service in stack.services:
            if service.id in services_without_data and not service.is_stopped:
                parts.append(Part(service.id, stack.name, Stage.FAILED, "cannot start without its data"))
            else:
                parts.append(_describe_service(service, awaits_data=service.id in services_awaiting_data))
    return parts


def has_ended(parts: Sequence[Part], stalled_s: float) -> bool:
    """Return whether further waiting is useless, given for how long nothing has changed."""
    open_parts = [part for part in parts if part.is_open]
    return all(part.stage is Stage.WAITING and stalled_s >= STALL_TIMEOUT_S for part in open_parts)


def describe_stacks(stacks: Sequence[StackView], parts: Sequence[Part]) -> list[str]:
    """Return a line for each stack of a finished restore, and one for each volume or service that lacks something."""
    lines = []
    for stack in stacks:
        if _is_temporary(stack.name):
            continue
        stopped_names = [service.name for service in stack.services if service.is_stopped]
        if stack.parent:
            status = f"is a clone, and was not waited for. See 'swarmlet ps {stack.name}'."
        elif stopped_names and len(stopped_names) == len(stack.services):
            status = f"is stopped, as it was when it was saved. 'swarmlet start {stack.name}' starts it."
        elif stopped_names:
            status = f"serves, except for its stopped services: {', '.join(stopped_names)}"
        else:
            status = "serves"
        lines.append(f"{stack.name}: {status}")
    return lines + [part.describe() for part in parts if part.is_limited]


def _fetch_views(client: ApiClient) -> tuple[Sequence[StackView], Sequence[VolumeView], Sequence[VolumeBackupsView]]:
    # In this order, a restore that ends between two requests looks unfinished, and never like a missing backup.
    backups = client.latest.call(LIST_VOLUME_BACKUPS)
    volumes = client.latest.call(LIST_VOLUMES)
    return client.latest.call(LIST_STACKS), volumes, backups


def _is_temporary(stack: str) -> bool:
    return find_reserved_purpose(stack) in TEMPORARY_PURPOSES


def _judge_volume(volume: VolumeView, backups: VolumeBackupsView | None) -> Part:
    build = partial(Part, f"volume {volume.name}", volume.stack)
    inspect = f"See 'swarmlet backup ls {volume.stack}'."
    operation = volume.operation
    if operation is not None and not operation.is_finished:
        if operation.error:
            return build(Stage.WAITING, f"is not restored yet: {operation.error}", inspect)
        return build(Stage.WORKING, "is being restored", amount=f"({operation.progress})")
    if volume.state not in ("unavailable", "unknown"):
        return build(Stage.DONE, "is restored" if volume.is_restored else "needs no restore")

    is_queued = backups is not None and backups.state == "restoring"
    if backups is not None and backups.restore_error:
        return build(Stage.WAITING if is_queued else Stage.FAILED, f"is not restored: {backups.restore_error}", inspect)
    if is_queued or volume.is_restored:
        return build(Stage.WAITING, "waits for its data", inspect)

    remedy = f"Import its data, or give it up with 'swarmlet volume rm {volume.name} --force'."
    if volume.used_by:
        return build(Stage.FAILED, "has no backup", remedy)
    return build(Stage.DONE, "has no backup, and no service uses it", remedy, is_limited=True)


def _describe_service(service: ServiceView, *, awaits_data: bool) -> Part:
    build = partial(Part, service.id, service.stack)
    if service.is_stopped:
        return build(Stage.DONE, "is stopped")
    if service.mode not in ("replicated", "global"):
        return build(Stage.DONE, "is a job")  # a service that depends on it waits for it
    if service.state is ServiceState.HEALTHY:
        return build(Stage.DONE, "serves" if service.ready else f"is {service.status}")

    cause = service.verdict or service.problem
    unplaceable_count = sum(tasks.count for tasks in service.unplaceable)
    add_machine = "Add a suitable machine with 'swarmlet machine add'."
    is_steady = service.ready > 0 and not service.crash_looping
    if is_steady and service.ready >= service.desired and not service.steps:
        return build(Stage.DONE, "serves")
    if is_steady and unplaceable_count and service.ready + unplaceable_count >= service.desired:
        status = f"serves with {service.ready} of {service.desired} tasks, because no machine can take the others"
        return build(Stage.DONE, status, add_machine, is_limited=True)

    status = f"is {service.status}" if service.ready else "does not serve yet"
    if cause:
        status += f": {cause}"
    next_step = add_machine if unplaceable_count else f"See 'swarmlet diagnose {service.id}'."
    is_paused = service.rollout is not None and service.rollout.awaits_resume
    if service.convergence.verdict is not Convergence.FAILED and not is_paused and not awaits_data:
        return build(Stage.WORKING, status, next_step)
    # It may only lack something that is still being restored, such as an image or another stack's database.
    return build(Stage.WAITING, status, next_step, milestone=service.ready)
