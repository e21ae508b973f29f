"""`swarmlet volume backup`: list and run backups, and manage their repositories."""

import sys
from functools import partial
from typing import Annotated

import typer

from swarmlet.cli.archive_output import open_archive_output
from swarmlet.cli.connection import connect
from swarmlet.cli.listing import listing_command, show_table
from swarmlet.cli.options import DryRunOption, YesOption, confirm
from swarmlet.cli.output import ProgressPrinter, format_age, format_count, format_time, heartbeat, print_result
from swarmlet.cli.waiting import DetachOption, poll_until_timeout
from swarmlet.client import ApiClient
from swarmlet.client.session import open_session
from swarmlet.errors import ActionFailed, escape_unprintable
from swarmlet.features.backups.commands.repository_options import (
    CaFileOption,
    KnownHostsOption,
    PasswordFileOption,
    SshKeyOption,
    read_access,
)
from swarmlet.features.backups.endpoints import (
    DOWNLOAD_BACKUP,
    EXPORT_REPOSITORY_PASSWORD,
    GET_VOLUME_BACKUPS,
    LIST_REPOSITORIES,
    LIST_VOLUME_BACKUPS,
    REMOVE_BACKUP,
    REMOVE_REPOSITORY,
    REQUEST_BACKUP,
    RESTORE_BACKUP,
    SET_REPOSITORY,
    TAKE_OVER_REPOSITORY,
    TEST_BACKUP,
)
from swarmlet.features.backups.schema import (
    LATEST,
    BackupDownloadRequest,
    BackupRestoreRequest,
    BackupRunRequest,
    BackupTestRequest,
    RepositoryRequest,
    VolumeBackupsView,
)
from swarmlet.features.volumes.backup_schema import BackupView, RestoreTestView
from swarmlet.features.volumes.commands.operations import (
    ByteCounter,
    VolumeArgument,
    confirm_data_loss,
    describe_replacement,
    finish_operation,
)
from swarmlet.features.volumes.commands.transfers import ExportResult
from swarmlet.features.volumes.endpoints import GET_VOLUME, GET_VOLUME_OPERATION
from swarmlet.model.quantities import format_size

app = typer.Typer(name="backup", no_args_is_help=True, help="Back up volumes to another node or disk, S3 or SFTP.")
repository_app = typer.Typer(name="repository", no_args_is_help=True, help="Manage the places that hold backups.")
app.add_typer(repository_app)
RepositoryArgument = Annotated[str, typer.Argument(metavar="NAME", help="The repository's name, such as default.")]
BackupOption = Annotated[str, typer.Option("--backup", metavar="ID", help="The backup, or 'latest'.")]


@app.command("ls")
@listing_command
def list_backups(
    volume: Annotated[str | None, typer.Argument(metavar="VOLUME", help="List this volume's backups.")] = None,
) -> None:
    """Show each volume's last backup, or list one volume's backups."""
    client = connect()
    if volume is None:
        show_table(
            client.call(LIST_VOLUME_BACKUPS),
            "volume state last backups tested schedule problem | stack",
            empty="no volume has backups: declare 'x-swarmlet: {backup: {}}', or use 'swarmlet volume backup run'",
            last=_describe_newest_backup_age,
            backups=lambda view: len(view.backups),
            tested=lambda view: _describe_test(view.last_test),
            problem=lambda view: view.problem or _describe_uncovered(view),
        )
        return

    view = client.call(GET_VOLUME_BACKUPS, volume)
    show_table(
        view.backups,
        "id created=created_at method size=size_bytes repository node volume=volume_id tested=test warning",
        empty=f"volume {volume} has no backups yet",
        whole=view,
        created=lambda backup: format_time(backup.created_at),
        volume=lambda backup: backup.volume_id + (" (removed)" if backup.id in view.unrelated else ""),
        size=lambda backup: format_size(backup.size_bytes),
        tested=lambda backup: _describe_test(backup.test),
        warning=lambda backup: "its repository no longer has it" if backup.id in view.missing else backup.warning,
    )
    _print_warnings(view.problem, _describe_uncovered(view))


def _print_warnings(*warnings: str) -> None:
    for warning in filter(None, warnings):
        print(f"warning: {escape_unprintable(warning)}", file=sys.stderr)


def _describe_uncovered(view: VolumeBackupsView) -> str:
    """Return a warning about the data that a volume's services write but its backups lack, or ""."""
    return f"its backups do not include {', '.join(view.uncovered)}" if view.uncovered else ""


def _describe_newest_backup_age(view: VolumeBackupsView) -> str:
    """Return the age of a volume's newest backup, ignoring lost backups and those of a removed volume."""
    own_backups = [backup for backup in view.backups if backup.id not in (*view.unrelated, *view.missing)]
    return format_age(own_backups[-1].created_at) if own_backups else "never"


def _describe_test(test: RestoreTestView | None) -> str:
    """Return the age and outcome of a test restore, for a table cell."""
    if test is None:
        return "never"
    age = format_age(test.finished_at)
    if test.error:
        return f"{age}, FAILED"
    return age if test.has_started_services else f"{age}, data only"


@app.command("run")
def run_backup(
    volume: VolumeArgument,
    repository: Annotated[str, typer.Option(help="Use this repository instead of the policy's.")] = "",
    test: Annotated[bool, typer.Option("--test", help="Also restore the new backup as a test.")] = False,
    detach: DetachOption = False,
    _dry_run: DryRunOption = False,
) -> None:
    """Back up a volume now, together with the other volumes of its services.

    Unless it holds a database that can be dumped, or is their only volume and replicated, they are frozen briefly.
    """
    client = connect()
    reply = client.call(REQUEST_BACKUP, volume, body=BackupRunRequest(repository=repository, is_tested=test))
    if detach:
        print_result(reply, f"{volume}: backup requested, see 'swarmlet volume backup ls'")
        return

    view = _wait_until_idle(client, volume)
    if view.error or not view.backups:
        raise ActionFailed("BackupFailed", f"the backup of {volume} failed: {view.error or 'it was interrupted'}")

    # The volumes of a service are backed up together, so check and report the new backup of each.
    backup_by_volume = _fetch_newest_backup_set(client, view)
    for name, backup in backup_by_volume.items():
        if backup.warning:
            raise ActionFailed("BackupFailed", f"backup {backup.id} of {name} is stored, but suspect: {backup.warning}")
    _require_passed_test(view.backups[-1].test)

    if view.dump_error:
        print(f"its files were backed up in place of a dump: {escape_unprintable(view.dump_error)}", file=sys.stderr)
    state_warning = "the cluster state is not saved: see 'swarmlet status'" if view.cluster_state == "failed" else ""
    _print_warnings(state_warning, view.problem, _describe_uncovered(view))
    print_result(view, [f"{name}: {_describe_backup(backup)}" for name, backup in backup_by_volume.items()])


def _fetch_newest_backup_set(client: ApiClient, view: VolumeBackupsView) -> dict[str, BackupView]:
    """Return by volume name a volume's newest backup, and the backups of other volumes that were taken with it."""
    volume_views = [view]
    for name in view.group[1:]:  # the first entry is the volume itself
        volume_views.append(client.latest.call(GET_VOLUME_BACKUPS, name))

    set_id = view.backups[-1].set_id
    backup_by_volume = {}
    for volume_view in volume_views:
        for backup in volume_view.backups:
            if backup.set_id == set_id:
                backup_by_volume[volume_view.volume] = backup
    return backup_by_volume


def _describe_backup(backup: BackupView) -> str:
    pause = f", frozen for {backup.pause_s:.1f} s" if backup.pause_s else ""
    place = f"repository {backup.repository}" + (f" on {backup.node}" if backup.node else "")
    return f"backup {backup.id} ({backup.method}, {format_size(backup.size_bytes)}{pause}) is in {place}"


def _wait_until_idle(client: ApiClient, volume: str) -> VolumeBackupsView:
    """Show progress until the volume has no backup, test or restore under way and the cluster state is saved."""
    progress = ProgressPrinter()
    # Without a timeout (None), the polling ends only at the `break`.
    for view in poll_until_timeout(partial(client.latest.call, GET_VOLUME_BACKUPS, volume), None, progress):
        if view.state in ("requested", "running", "testing", "restoring"):
            progress.update(f"{volume}: {view.state}")
        elif view.cluster_state == "saving":
            progress.update(f"{volume}: saving the cluster state")
        else:
            break
    return view


def _require_passed_test(test: RestoreTestView | None) -> None:
    if test and test.error:
        raise ActionFailed("BackupFailed", f"the test restore of backup {test.backup} failed: {test.error}")


@app.command("test")
def test_backup(
    volume: VolumeArgument, backup: BackupOption = LATEST, detach: DetachOption = False, _dry_run: DryRunOption = False
) -> None:
    """Restore a backup into an isolated copy of its stack, and wait until the services that use it are healthy."""
    client = connect()
    tested_backup = _find_backup(client.latest.call(GET_VOLUME_BACKUPS, volume), backup)
    reply = client.call(TEST_BACKUP, volume, body=BackupTestRequest(backup=tested_backup.id))
    if detach:
        print_result(reply, f"{volume}: test requested, see 'swarmlet volume backup ls'")
        return

    view = _wait_until_idle(client, volume)
    test = _find_backup(view, tested_backup.id).test
    # No new result means that the queued test was replaced before it began.
    if test is None or test == tested_backup.test:
        raise ActionFailed("BackupFailed", f"the test of backup {tested_backup.id} gave way to that of a newer backup")
    _require_passed_test(test)
    service_outcome = "its services have started on it" if test.has_started_services else "no service was started"
    print_result(view, f"{volume}: backup {tested_backup.id} matches its source, and {service_outcome}")


@app.command("download")
def download_backup(
    volume: VolumeArgument,
    file: Annotated[str, typer.Argument(help="The file to write, or - for stdout.")],
    backup: BackupOption = LATEST,
    path: Annotated[str, typer.Option(show_default=False, help="Only this file or directory of the volume.")] = "",
) -> None:
    """Write a backup to a local file: a dump or a single file as it is, and a directory as a tar archive."""
    client = connect()
    received = ByteCounter(ProgressPrinter(), f"{volume}: received")
    view = client.latest.call(GET_VOLUME_BACKUPS, volume)
    request = BackupDownloadRequest(backup=_find_backup(view, backup).id, path=path)
    with (
        open_archive_output(file) as output,
        heartbeat(f"receiving {volume}"),
        open_session(client, DOWNLOAD_BACKUP, volume, body=request) as session,
    ):
        session.communicate((), lambda chunk: output.write(received.count(chunk)))
    if file != "-":
        result = ExportResult(volume=volume, file=file, size_bytes=received.total_bytes)
        print_result(result, f"{volume}: wrote {format_size(result.size_bytes)} of backup {request.backup} to {file}")


@app.command("rm")
def remove_backups(
    volume: VolumeArgument,
    backups: Annotated[list[str], typer.Argument(metavar="ID...", help="The backups to delete.")],
    _dry_run: DryRunOption = False,
    yes: YesOption = False,
) -> None:
    """Delete backups of a volume, with those that its services' other volumes got at the same time."""
    client = connect()
    view = client.latest.call(GET_VOLUME_BACKUPS, volume)
    chosen = [_find_backup(view, backup) for backup in dict.fromkeys(backups)]
    group = ", ".join(view.group)
    losses = []
    for backup in chosen:
        losses.append(f"backup {backup.id} of {group}, from {format_time(backup.created_at)}, will be deleted")
    confirm_data_loss(losses, f"Permanently delete {format_count(len(chosen), 'backup')}?", yes)

    replies = []
    lines = []
    for backup in chosen:
        replies.append(client.call(REMOVE_BACKUP, volume, backup.id))
        lines.append(f"{volume}: backup {backup.id} removed")
    print_result(replies, lines)


def _find_backup(view: VolumeBackupsView, backup_id: str) -> BackupView:
    """Return the volume's backup with an id, which may be `latest`. Raises `ActionFailed`."""
    id_ = view.latest if backup_id == LATEST else backup_id
    for backup in view.backups:
        if backup.id == id_:
            return backup
    remedy = f"see 'swarmlet volume backup ls {view.volume}'"
    raise ActionFailed("NoBackup", f"{view.volume} has no backup {backup_id!r}: {remedy}")


def restore_backup(client: ApiClient, volume: str, request: BackupRestoreRequest, *, detach: bool, yes: bool) -> None:
    """Confirm and restore one of a volume's backups, for `restore --volume`."""
    view = client.latest.call(GET_VOLUME_BACKUPS, volume)
    backup = _find_backup(view, request.backup)
    if not request.name:  # a restore under a new name replaces nothing
        confirm_data_loss(_describe_restore(client, view, backup), f"Restore the backup {backup.id}?", yes)
    reply = client.call(RESTORE_BACKUP, volume, body=request.model_copy(update={"backup": backup.id}))
    started = client.latest.call(GET_VOLUME_OPERATION, reply.operation)
    finish_operation(client, started, f"backup {backup.id} restored on {started.target}", detach=detach)


def _describe_restore(client: ApiClient, view: VolumeBackupsView, backup: BackupView) -> list[str]:
    """Return the lines of the confirmation prompt: where a backup comes from, and which data it will replace."""
    volume = view.volume
    # `view.unrelated` lists the backups of earlier, removed volumes that had the same name.
    origin = f"{'the REMOVED ' if backup.id in view.unrelated else ''}volume {volume} (id {backup.volume_id})"
    lines = [f"Backup {backup.id} was taken at {format_time(backup.created_at)} from {origin} of stack {view.stack}."]
    if view.unrelated and backup.id not in view.unrelated:
        lines.append(f"A removed volume of this name has other backups: see 'swarmlet volume backup ls {volume}'.")
    if backup.warning:
        lines.append(f"It is suspect: {backup.warning}.")
    if backup.test and backup.test.error:
        lines.append(f"Its test restore failed: {backup.test.error}.")
    if view.state == "removed":
        return lines

    # The volumes that were backed up together with this volume are restored together with it.
    for name in view.group:
        member = client.latest.call(GET_VOLUME_BACKUPS, name)
        if any(other.set_id == backup.set_id for other in member.backups):
            lines.append(describe_replacement(client.latest.call(GET_VOLUME, member.volume)))
        else:
            lines.append(f"{member.volume} is not part of this backup, and keeps its present content.")
    return lines


@repository_app.command("ls")
@listing_command
def list_repositories() -> None:
    """List repositories."""
    show_table(
        connect().call(LIST_REPOSITORIES),
        "name url access=is_read_only password=is_password_exported saved=state_saved_at problem=state_error",
        empty="no repository yet: the first backup creates 'default', on the cluster's nodes",
        access=lambda view: "READ-ONLY" if view.is_read_only else "read-write",
        password=lambda view: "exported" if view.is_password_exported else "NOT EXPORTED",
        saved=lambda view: format_age(view.state_saved_at),
    )


@repository_app.command("set")
def set_repository(
    name: RepositoryArgument,
    url: Annotated[
        str, typer.Argument(help="s3:HOST/BUCKET/PATH, sftp://USER@HOST:PORT//PATH, a /PATH on the node, or nodes.")
    ],
    password_file: PasswordFileOption = None,
    ca_file: CaFileOption = None,
    ssh_key: SshKeyOption = None,
    known_hosts: KnownHostsOption = None,
    _dry_run: DryRunOption = False,
) -> None:
    """Add a repository, or change its location or credentials.

    S3 keys are read from AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY. A new repository gets a random password, unless
    you pass one.
    """
    access = read_access(url, password_file, ca_file, ssh_key, known_hosts)
    client = connect()
    reply = client.call(SET_REPOSITORY, name, body=RepositoryRequest(access=access))
    print_result(reply, f"repository {name} is at {access.url}")

    for view in client.latest.call(LIST_REPOSITORIES):
        if view.name == name and view.is_read_only:
            command = f"swarmlet volume backup repository take-over {name}"
            _print_warnings(f"it holds another cluster's backups, so it is read-only until you run '{command}'")
    if access.url.startswith(("s3:", "sftp:")):
        print(
            "every node that backs up a volume gets these credentials: enable versioning or snapshots there",
            file=sys.stderr,
        )
    if password_file is None:
        command = f"swarmlet volume backup repository password {name}"
        print(f"keep the output of '{command}' outside the cluster: a restore needs it", file=sys.stderr)


@repository_app.command("take-over")
def take_over_repository(name: RepositoryArgument, yes: YesOption = False, _dry_run: DryRunOption = False) -> None:
    """Let this cluster write to a repository that it has only restored from.

    Do this when it replaces the cluster that used the repository, and not in a drill: both would delete each other's
    backups as expired.
    """
    risk = f"This cluster will write to {name} and delete expired backups there. No other cluster may still use it."
    confirm_data_loss([risk], f"Take over the repository {name}?", yes)
    print_result(connect().call(TAKE_OVER_REPOSITORY, name), f"this cluster now backs up to repository {name}")


@repository_app.command("password")
def export_password(name: RepositoryArgument) -> None:
    """Print a repository's password. It opens all backups, and the cluster's secrets in them."""
    view = connect().call(EXPORT_REPOSITORY_PASSWORD, name)
    print_result(view, view.password)


@repository_app.command("rm")
def remove_repository(name: RepositoryArgument, yes: YesOption = False, _dry_run: DryRunOption = False) -> None:
    """Forget a repository, its password and its backups. Its files are not deleted."""
    confirm(f"Forget the repository {name}, its password and its backups?", yes)
    print_result(connect().call(REMOVE_REPOSITORY, name), f"the repository {name} is removed")
