"""`swarmlet restore`: return a stack's data to an earlier time, together with the deployment that ran then.

The cluster chooses the data and states the losses in a dry run. The real request then names that very restore point,
so that the user gets what they have confirmed even if newer data was saved meanwhile.
"""

import time
from functools import partial
from typing import Annotated, NamedTuple, NoReturn

import typer

from swarmlet.api.common_endpoints import LIST_STACKS
from swarmlet.api.queries import LossQuery
from swarmlet.cli.arguments import build_validated_request, parse_timestamp
from swarmlet.cli.completion import complete_names
from swarmlet.cli.connection import connect
from swarmlet.cli.convergence import summarize_health
from swarmlet.cli.losses import confirm_losses
from swarmlet.cli.options import DRY_RUN, DryRunOption, YesOption
from swarmlet.cli.output import ProgressPrinter, format_losses, format_time, print_result
from swarmlet.cli.remedies import retry_after_remedies
from swarmlet.cli.waiting import DetachOption, TimeoutOption
from swarmlet.client import ApiClient
from swarmlet.errors import ActionFailed
from swarmlet.features.backups.commands import volume_restore
from swarmlet.features.backups.endpoints import GET_VOLUME_BACKUPS
from swarmlet.features.backups.schema import LATEST
from swarmlet.features.clones.commands.clone import split_service_command, wait_until_created
from swarmlet.features.deployments.commands.refresh import refresh
from swarmlet.features.deployments.commands.timeline import show_timeline
from swarmlet.features.deployments.commands.undo import (
    format_notes,
    print_detached,
    print_dry_run,
    print_remarks,
    print_repeat,
    wait_for_outcome,
)
from swarmlet.features.deployments.commands.watching import require_success
from swarmlet.features.deployments.endpoints import (
    GET_TIMELINE,
    RESTORE_STACK,
    RefreshRequest,
    RestoreReply,
    RestoreRequest,
    TimelineQuery,
)
from swarmlet.features.projects.commands.names import require_own_project
from swarmlet.features.stacks.commands.endpoints_output import format_endpoints
from swarmlet.features.stacks.endpoints import GET_STACK
from swarmlet.features.volumes.commands.operations import NodeOption
from swarmlet.features.volumes.endpoints import LIST_VOLUMES
from swarmlet.model.deployments import DeploymentStatus, RestorePointKind, name_saved_data
from swarmlet.model.losses import fingerprint_losses
from swarmlet.model.snapshot_names import name_replaced_data

NOW = "now"

app = typer.Typer()


class NothingChosen(ActionFailed):
    """The command has only listed the data that could be restored."""

    is_usage_error = True

    def __init__(self, next_step: str) -> None:
        super().__init__("NothingChosen", f"Nothing was restored. {next_step}")


class _VolumeSource(NamedTuple):
    """A snapshot or a backup of one volume."""

    name: str
    is_backup: bool


@app.command()
def restore(
    stack: Annotated[
        str | None,
        typer.Argument(
            metavar="STACK", help="The stack. Default: this directory's.", autocompletion=complete_names(LIST_STACKS)
        ),
    ] = None,
    before: Annotated[
        int | None, typer.Option(metavar="N", min=1, help="Use the data from just before this deployment.")
    ] = None,
    at: Annotated[
        str, typer.Option(metavar="TIME", show_default=False, help="Use the last data up to '2h ago', 'now' or a date.")
    ] = "",
    id_: Annotated[
        str, typer.Option("--from", metavar="ID", show_default=False, help="Use this snapshot or backup.")
    ] = "",
    name: Annotated[
        str, typer.Option("--as", metavar="NAME", show_default=False, help="Restore a copy, and replace nothing.")
    ] = "",
    into: Annotated[
        str,
        typer.Option(
            metavar="STACK",
            show_default=False,
            help="Replace the data of this other stack, such as staging. Needs --sanitize.",
            autocompletion=complete_names(LIST_STACKS),
        ),
    ] = "",
    sanitize: Annotated[
        str | None,
        typer.Option(metavar="'SERVICE COMMAND'", help="With --into: remove personal data first, in a new container."),
    ] = None,
    volume: Annotated[
        str,
        typer.Option(
            metavar="NAME",
            show_default=False,
            help="Restore only this volume and its placement group, and no code.",
            autocompletion=complete_names(LIST_VOLUMES),
        ),
    ] = "",
    node: NodeOption = "",
    repository: Annotated[
        str, typer.Option(metavar="NAME", show_default=False, help="Use only the backups in this repository.")
    ] = "",
    again: Annotated[bool, typer.Option("--again", help="Repeat a restore, and lose the writes since.")] = False,
    force: Annotated[
        bool,
        typer.Option("--force", help="Give up the data on a node that is off, or accept a changed secret or image."),
    ] = False,
    detach: DetachOption = False,
    timeout: TimeoutOption = None,
    yes: YesOption = False,
    _dry_run: DryRunOption = False,
) -> None:
    """Return a stack's data to an earlier time, with the code that ran then.

    It finds the snapshot, point in time or backup, states what will be lost, and asks. The replaced data is kept.
    Repeating the command changes nothing. Without --before, --at or --from, it lists the choices.

    With --as, the copy is an isolated clone: it has no outbound network, published ports or schedules. With --volume,
    --from also takes the name of a snapshot or 'latest' for the newest backup, and --node moves the volume.

    With --into, the other stack gets the data, by default the present one, once the sanitizer has succeeded on an
    isolated copy. It keeps its own code, variables and database passwords.
    """
    choice_count = [before is not None, bool(at), bool(id_)].count(True)
    if choice_count > 1:
        raise typer.BadParameter("pass only one of --before, --at and --from")
    if node and not volume:
        raise typer.BadParameter("--node needs --volume")
    if volume and (repository or timeout is not None):
        raise typer.BadParameter("--repository and --timeout apply to a whole stack, not to --volume")
    query = TimelineQuery(before=before, at=_parse_past_time(at) if at else None, force=force)

    if into or sanitize:
        if name or volume or repository or again or force:
            raise typer.BadParameter("--into takes neither --as, --volume, --repository, --again nor --force")
        if not (into and sanitize):
            raise typer.BadParameter(
                "--into and --sanitize need each other. If nothing is personal, pass 'SERVICE true'"
            )
        selection = {"before": before, "at": None if at == NOW else query.at, "id": id_}
        source_stack = stack or require_own_project()
        sanitizer = split_service_command(sanitize)
        refreshing = build_validated_request(RefreshRequest, source=source_stack, sanitizer=sanitizer, **selection)
        refresh(into, refreshing, detach=detach, timeout_s=timeout, yes=yes)
        return

    if volume:
        client = connect()
        if not choice_count:
            _list_volume_choices(client, volume, force=force)
        is_moving_choice = id_ == LATEST or _is_relative_time(at)
        if is_moving_choice and not (again or name):
            _refuse_possible_repeat(client, volume)
        source = _find_volume_source(client, stack, volume, query, id_)
        _restore_volume(client, volume, source, name=name, node=node, again=again, force=force, detach=detach, yes=yes)
        return

    stack = stack or require_own_project()
    client = connect()
    if not choice_count:
        _list_stack_choices(client, stack)
    request = build_validated_request(
        RestoreRequest,
        before=before,
        at=query.at,
        at_words=at,
        id=id_,
        name=name,
        again=again,
        force=force,
        repository=repository,
    )
    reply = _request_restore(client, stack, request, yes=yes)
    if detach:
        print_detached(reply)
    else:
        _watch_restore(client, reply, timeout, is_copy=bool(name))


def _parse_past_time(argument: str) -> float:
    now = time.time()
    if argument.isdecimal() and len(argument) < len("YYYYMMDD"):
        remedy = f"write a time such as {argument}m, or '--before {argument}' for a deployment"
        raise typer.BadParameter(f"{argument} has no unit: {remedy}", param_hint="'--at'")
    at = now if argument == NOW else parse_timestamp(argument, now)
    if at > now:
        raise typer.BadParameter(f"{argument} is in the future, in this machine's time zone", param_hint="'--at'")
    return at


def _is_relative_time(argument: str) -> bool:
    """Return whether an argument of `--at` means another time when it is repeated."""
    if not argument:
        return False
    now = time.time()
    return argument == NOW or parse_timestamp(argument, now) != parse_timestamp(argument, now + 1)


def _refuse_possible_repeat(client: ApiClient, volume: str) -> None:
    """Raise `ActionFailed` if a volume holds restored data. The same words may now choose the data that it replaced."""
    for view in client.latest.call(LIST_VOLUMES):
        if view.name != volume or view.state == "unavailable" or not view.is_restored:
            continue
        for snapshot in view.snapshots:
            if snapshot.name == name_replaced_data(view.epoch):
                cause = f"The content of {volume} was already replaced at {format_time(snapshot.created_at, 'second')}"
                remedy = "To replace it once more, name an exact time or ID, or pass --again"
                raise ActionFailed("AlreadyRestored", f"Nothing was restored. {cause}. {remedy}.")


def _list_stack_choices(client: ApiClient, stack: str) -> NoReturn:
    points = client.latest.call(GET_TIMELINE, stack, query=TimelineQuery())
    if not points:
        raise NothingChosen(f"The cluster knows no snapshot, point in time or backup of {stack}.")
    show_timeline(stack, points)
    raise NothingChosen("Choose the data with --before, --at or --from.")


def _request_restore(client: ApiClient, stack: str, request: RestoreRequest, *, yes: bool) -> RestoreReply:
    """Show what a restore would do, ask, and start it. With `--dry-run`, exit before the question."""

    def send(body: RestoreRequest, *, dry_run: bool, consent: LossQuery | None = None) -> RestoreReply:
        call = partial(client.call, RESTORE_STACK, stack, body=body, dry_run=dry_run, consent=consent)
        return retry_after_remedies(client, request.name or stack, call)

    preview = send(request, dry_run=True)
    if DRY_RUN.get():
        print_dry_run(preview, [*_describe_restore(preview), *format_losses(preview.lost)])
        raise typer.Exit
    print_remarks(_describe_restore(preview))
    if preview.is_repeat:
        return preview
    is_copy = bool(request.name)  # which replaces nothing
    confirm_losses(preview.lost, f"Restore {stack}?", yes=yes or is_copy, force=request.force)

    # `before` and `at_words` stay. They identify a repeat even after this restore point has expired.
    confirmed = request.model_copy(update={"at": None, "id": preview.point.permanent_id or preview.point.id})
    consent = None if yes or is_copy else LossQuery(confirmed=fingerprint_losses(preview.lost))
    try:
        reply = send(confirmed, dry_run=False, consent=consent)
    except KeyboardInterrupt:
        print_remarks(["", f"swarmlet: The restore may have begun. See 'swarmlet history {preview.stack}'."])
        raise
    if reply.is_repeat:  # someone else was faster
        print_remarks([reply.summary])
    return reply


def _describe_restore(reply: RestoreReply) -> list[str]:
    if reply.is_repeat:
        return [reply.summary]
    # The cluster's sentences have times in UTC, since only the CLI knows the reader's time zone.
    local_time = f"The data is from {format_time(reply.point.taken_at, 'second')} in your time zone."
    return [reply.summary, local_time, *format_notes(reply)]


def _watch_restore(client: ApiClient, reply: RestoreReply, timeout_s: float | None, *, is_copy: bool) -> None:
    """Wait for the outcome of a restore, and print it. Raises `SwarmletError` unless the stack becomes healthy."""
    stack = reply.stack
    progress = ProgressPrinter()
    if is_copy:
        try:
            wait_until_created(client, stack, timeout_s, progress)
        except KeyboardInterrupt:
            print_remarks(["", "swarmlet: The restore continues. Watch it with 'swarmlet preview ls --watch'."])
            raise
    view = wait_for_outcome(client, reply, "restore", progress, timeout_s)

    # The data may have been replaced although the services have failed on it, so this comes before the outcome.
    if view.snapshots and view.activated_at:
        command = f"swarmlet restore {stack} --from {name_saved_data(view.number, view.created_at)}"
        if not reply.replaces_lost_data:
            print_remarks([f"The replaced data is kept. '{command}' brings it back."])
        print_remarks(["Your Compose files were not restored, so check them before the next deploy."])
    data_time = format_time(reply.point.taken_at, "second")
    # A careful user stops the stack first. It then stays stopped, which is no failure of the restore.
    if view.status is DeploymentStatus.NOT_STARTED:
        print_result(reply, f"{stack}: restored to {data_time}, and still stopped. Run 'swarmlet start {stack}'.")
        return
    require_success(client, view)
    if reply.is_repeat:
        print_repeat(reply, view)
        return
    stack_view = client.latest.call(GET_STACK, stack)
    lines = [f"{stack}: restored to {data_time}, {summarize_health(stack_view.services, progress)}"]
    if is_copy:
        lines += format_endpoints(client, stack_view)
    print_result(reply, lines)


def _list_volume_choices(client: ApiClient, volume: str, *, force: bool) -> NoReturn:
    """List a volume's own snapshots and backups. A timeline lacks those that cover only a part of the stack."""
    entries = []
    for snapshot in volume_restore.fetch_snapshots(client, volume):
        if snapshot.is_available:
            entries.append((snapshot.created_at, "snapshot", snapshot.name))
    for backup in client.latest.call(GET_VOLUME_BACKUPS, volume).backups:
        entries.append((backup.created_at, "backup", backup.set_id))
    if not entries:
        raise NothingChosen(f"{volume} has no available snapshot or backup. For a point in time, pass --at.")
    for taken_at, kind, id_ in sorted(entries, reverse=True):
        command = f"swarmlet restore --volume {volume} --from {id_}{' --force' if force else ''}"
        print_remarks([f"{format_time(taken_at, 'second')}  {kind:8}  {command}"])
    raise NothingChosen("Choose the data with one of these commands, or with --at.")


def _find_volume_source(
    client: ApiClient, stack: str | None, volume: str, query: TimelineQuery, id_: str
) -> _VolumeSource:
    """Return the snapshot or backup of a volume that `id_` names, or else that the query chooses."""
    if id_:
        for snapshot in volume_restore.fetch_snapshots(client, volume):
            if snapshot.name == id_:
                return _VolumeSource(id_, is_backup=False)
    backups = client.latest.call(GET_VOLUME_BACKUPS, volume)
    if id_ == LATEST or any(id_ in (backup.id, backup.set_id) for backup in backups.backups):
        return _VolumeSource(id_, is_backup=True)

    points = client.latest.call(GET_TIMELINE, stack or backups.stack, query=query)
    for point in points:
        if volume in point.volumes and (not id_ or id_ in (point.id, point.permanent_id)):
            return _VolumeSource(point.volumes[volume], point.kind is RestorePointKind.BACKUP)
    remedy = f"'swarmlet restore --volume {volume}' lists the choices, each with its command"
    raise ActionFailed("NoSource", f"{volume} has no such snapshot or backup. {remedy}.")


def _restore_volume(
    client: ApiClient,
    volume: str,
    source: _VolumeSource,
    *,
    name: str,
    node: str,
    again: bool,
    force: bool,
    detach: bool,
    yes: bool,
) -> None:
    if name and not source.is_backup:
        raise typer.BadParameter(f"--volume with --as needs a backup, but {source.name} is a snapshot")
    if not name:
        print_remarks(["The rest of the stack is not restored. Its code and its other data stay as they are."])
    try:
        if source.is_backup:
            volume_restore.restore_volume_backup(
                client, volume, source.name, name=name, node=node, again=again, force=force, detach=detach, yes=yes
            )
        else:
            volume_restore.restore_volume_snapshot(
                client, volume, source.name, node=node, again=again, force=force, detach=detach, yes=yes
            )
    except KeyboardInterrupt:
        print_remarks(["", "swarmlet: A restore that was confirmed continues. Watch it with 'swarmlet volume ls'."])
        raise
    if not (name or detach):
        print_remarks([f"To bring replaced data back, see 'swarmlet restore --volume {volume}'."])
