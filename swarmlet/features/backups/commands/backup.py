"""`swarmlet backup`: back up stacks, list and test their backups, and manage their repositories."""

import sys
from functools import partial
from typing import Annotated, Any

import typer
from typer.core import TyperGroup

from swarmlet.cli.archive_output import open_archive_output
from swarmlet.cli.arguments import build_validated_request
from swarmlet.cli.connection import connect
from swarmlet.cli.listing import listing_command, show_table
from swarmlet.cli.losses import Destruction, ForceOption, destroy, destroy_all
from swarmlet.cli.options import DryRunOption, YesOption
from swarmlet.cli.output import (
    ProgressPrinter,
    format_age,
    format_count,
    format_time,
    heartbeat,
    print_result,
    print_warnings,
)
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
    GET_STACK_BACKUPS,
    GET_VOLUME_BACKUPS,
    LIST_REPOSITORIES,
    LIST_STACK_BACKUPS,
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
    BackupSetView,
    BackupTestRequest,
    RepositoryRequest,
    RepositoryView,
    StackBackupsView,
    VolumeBackupsView,
)
from swarmlet.features.projects.commands.compose_files import ProjectArgument, StackArgument
from swarmlet.features.projects.commands.default_stack import AllStacksOption, StackFilterArgument, choose_listed_target
from swarmlet.features.projects.commands.names import require_project
from swarmlet.features.volumes.commands.operations import (
    ByteCounter,
    VolumeArgument,
    finish_restore,
    print_repeated_restore,
)
from swarmlet.features.volumes.commands.transfers import ExportResult
from swarmlet.features.volumes.endpoints import GET_VOLUME, GET_VOLUME_OPERATION
from swarmlet.features.volumes.schema import BackupView, RestoreTestView
from swarmlet.model.backups import DEFAULT_REPOSITORY
from swarmlet.model.quantities import format_size
from swarmlet.model.warnings import WarningKind


class _BackupGroup(TyperGroup):
    """A group that runs its subcommand `run` unless another one is named."""

    default_command = "run"

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Parse `backup [STACK]` as `backup run [STACK]`."""
        names_subcommand = bool(args) and args[0] in (*self.commands, *ctx.help_option_names)
        is_shell_completion = ctx.resilient_parsing
        if not names_subcommand and not is_shell_completion:
            args = [self.default_command, *args]
        return super().parse_args(ctx, args)


app = typer.Typer(
    name="backup",
    cls=_BackupGroup,
    help="Back up a stack now, and manage backups.\n\n'swarmlet backup [STACK]' is short for 'swarmlet backup run'.",
)
repository_app = typer.Typer(name="repository", no_args_is_help=True, help="Manage the places that hold backups.")
app.add_typer(repository_app)
RepositoryArgument = Annotated[str, typer.Argument(metavar="NAME", help="The repository's name, such as default.")]
BackupOption = Annotated[str, typer.Option("--backup", metavar="ID", help="The backup, or 'latest'.")]


@app.command("run")
def run_backup(
    stack: ProjectArgument = None,
    volume: Annotated[
        str, typer.Option(show_default=False, help="Back up only this volume, which no service may mount.")
    ] = "",
    repository: Annotated[
        str, typer.Option(show_default=False, help="Use this repository instead of the stack's.")
    ] = "",
    test: Annotated[bool, typer.Option("--test", help="Also restore the new backup as a test.")] = False,
    detach: DetachOption = False,
    _dry_run: DryRunOption = False,
) -> None:
    """Back up all volumes of a stack now, from one instant.

    Its services are frozen briefly, unless its only volume is on btrfs or holds a database that can be dumped.
    """
    client = connect()
    if stack is None:
        stack = client.latest.call(GET_VOLUME, volume).stack if volume else require_project()
    request = build_validated_request(BackupRunRequest, repository=repository, volume=volume, is_tested=test)
    earlier_ids = {backup_set.id for backup_set in client.latest.call(GET_STACK_BACKUPS, stack).sets}
    reply = client.call(REQUEST_BACKUP, stack, body=request)
    if detach:
        print_result(reply, f"{stack}: backup requested, see 'swarmlet backup ls'")
        return

    view = _wait_until_idle(client, stack)
    new_sets = [backup_set for backup_set in view.sets if backup_set.id not in earlier_ids]
    if view.error or not new_sets:
        raise ActionFailed("BackupFailed", f"the backup of {stack} failed: {view.error or 'it was interrupted'}")
    new_set = new_sets[-1]
    if new_set.warning:
        raise ActionFailed("BackupFailed", f"backup {new_set.id} of {stack} is stored, but suspect: {new_set.warning}")
    _require_passed_test(new_set.test)

    if view.dump_error:
        print(f"its files were backed up in place of a dump: {escape_unprintable(view.dump_error)}", file=sys.stderr)
    if not new_set.size_bytes:
        print_warnings(
            WarningKind.EMPTY_BACKUP.describe("the backup is empty: if the services have written any data, check where")
        )
    if view.cluster_state == "failed":
        print_warnings(WarningKind.UNSAVED_STATE.describe("the cluster state is not saved: see 'swarmlet status'"))
    _print_shortcomings(view, is_whole_stack=not volume)
    lines = [f"{stack}: backup {new_set.id} is in repository {new_set.repository}"]
    for name, backup in new_set.backups.items():
        lines.append(f"  {name} {_describe_backup(backup)}")
    if not new_set.is_one_instant:
        lines.append("Its volumes are not from one instant. The dumps were taken first, and any files afterwards.")
    print_result(view, lines)


def _describe_backup(backup: BackupView) -> str:
    pause = f", frozen for {backup.pause_s:.1f} s" if backup.pause_s else ""
    place = f", stored on {' and '.join(backup.nodes)}" if backup.nodes else ""
    return f"({backup.method}, {format_size(backup.size_bytes)}{pause}{place})"


@app.command("ls")
@listing_command
def list_backups(
    stack: StackFilterArgument = None,
    all_stacks: AllStacksOption = False,
) -> None:
    """Show each stack's last backup, or list one stack's backups."""
    client = connect()
    stack = choose_listed_target(client, stack, all_stacks)
    if stack is None:
        show_table(
            client.call(LIST_STACK_BACKUPS),
            "stack state last backups tested schedule problem | repository volumes",
            empty="no stack has volumes or backups",
            last=_describe_newest_backup_age,
            backups=lambda view: len(view.sets),
            tested=lambda view: _describe_test(view.last_test),
            problem=lambda view: view.problem or _describe_uncovered(view),
            volumes=lambda view: ", ".join(view.volumes),
        )
        return

    view = client.call(GET_STACK_BACKUPS, stack)
    show_table(
        view.sets,
        "id taken=taken_at volumes size=size_bytes repository tested=test warning | nodes",
        empty=f"stack {stack} has no backups yet",
        whole=view,
        taken=lambda backup_set: format_time(backup_set.taken_at),
        volumes=_describe_volumes,
        size=lambda backup_set: format_size(backup_set.size_bytes),
        tested=lambda backup_set: _describe_test(backup_set.test),
        warning=_describe_limits,
        nodes=_describe_nodes,
    )
    _print_shortcomings(view, is_whole_stack=True)


def _describe_uncovered(view: StackBackupsView) -> str:
    """Return a sentence about the data that a stack's services write but its backups lack, or ""."""
    return f"its backups do not include {', '.join(view.uncovered)}" if view.uncovered else ""


def _print_shortcomings(view: StackBackupsView, *, is_whole_stack: bool) -> None:
    """Print the problem of a stack's backups, and the data that its services write but the backups lack."""
    print_warnings(WarningKind.BACKUP_PROBLEM.describe(view.problem))
    if is_whole_stack:
        print_warnings(WarningKind.UNCOVERED_BY_BACKUP.describe(_describe_uncovered(view)))


def _describe_newest_backup_age(view: StackBackupsView) -> str:
    return format_age(_find_set(view, LATEST).taken_at) if view.latest else "never"


def _describe_volumes(backup_set: BackupSetView) -> str:
    phrases = []
    for name, backup in backup_set.backups.items():
        remark = ", removed" if name in backup_set.removed_volumes else ""
        phrases.append(f"{name} ({backup.method}{remark})")
    return ", ".join(phrases)


def _describe_nodes(backup_set: BackupSetView) -> str:
    names = set[str]()
    for backup in backup_set.backups.values():
        names.update(backup.nodes)
    return ", ".join(sorted(names))


def _describe_limits(backup_set: BackupSetView) -> str:
    """Return why a set is less than the stack's data at one instant, for a table cell."""
    applies_by_remark = {
        "it has lost a volume": not backup_set.is_complete,
        "only a volume that no service mounted": backup_set.is_standalone,
        "not from one instant": not backup_set.is_one_instant,
        backup_set.warning: bool(backup_set.warning),
    }
    return "; ".join(remark for remark, applies in applies_by_remark.items() if applies)


def _describe_test(test: RestoreTestView | None) -> str:
    """Return the age and outcome of a test restore, for a table cell."""
    if test is None:
        return "never"
    age = format_age(test.finished_at)
    if test.is_inconclusive:
        return f"{age}, NOT COMPLETED"
    if test.error:
        return f"{age}, FAILED"
    return age if test.has_started_services else f"{age}, data only"


def _wait_until_idle(client: ApiClient, stack: str) -> StackBackupsView:
    """Show progress until the stack has no backup, test or restore under way and the cluster state is saved."""
    progress = ProgressPrinter()
    # Without a timeout (None), the polling ends only at the `break`.
    for view in poll_until_timeout(partial(client.latest.call, GET_STACK_BACKUPS, stack), None, progress):
        if view.state in ("requested", "running", "testing", "restoring"):
            progress.update(
                f"{stack}: {view.state}, but {view.progress}" if view.progress else f"{stack}: {view.state}"
            )
        elif view.cluster_state == "saving":
            progress.update(f"{stack}: saving the cluster state")
        else:
            break
    return view


def _require_passed_test(test: RestoreTestView | None) -> None:
    if test and test.error:
        raise ActionFailed("BackupFailed", f"the test restore of backup {test.backup} failed: {test.error}")


@app.command("test")
def test_backup(
    stack: ProjectArgument = None,
    backup: BackupOption = LATEST,
    detach: DetachOption = False,
    _dry_run: DryRunOption = False,
) -> None:
    """Restore a backup into an isolated copy of its stack, and wait until the services that use it are healthy."""
    stack = stack or require_project()
    client = connect()
    tested_set = _find_set(client.latest.call(GET_STACK_BACKUPS, stack), backup)
    reply = client.call(TEST_BACKUP, stack, body=BackupTestRequest(backup=tested_set.id))
    if detach:
        print_result(reply, f"{stack}: test requested, see 'swarmlet backup ls'")
        return

    view = _wait_until_idle(client, stack)
    test = _find_set(view, tested_set.id).test
    # No new result means that the queued test was replaced before it began.
    if test is None or test == tested_set.test:
        raise ActionFailed("BackupFailed", f"the test of backup {tested_set.id} gave way to that of a newer backup")
    _require_passed_test(test)
    service_outcome = "no service was started"
    if test.has_started_services:
        service_outcome = "the services that write to its volumes have started on it"
    print_result(view, f"{stack}: backup {tested_set.id} matches its source, and {service_outcome}")


@app.command("download")
def download_backup(
    volume: VolumeArgument,
    file: Annotated[str, typer.Argument(help="The file to write, or - for stdout.")],
    backup: BackupOption = LATEST,
    path: Annotated[str, typer.Option(show_default=False, help="Only this file or directory of the volume.")] = "",
) -> None:
    """Write a volume's backup to a local file: a dump or one file as it is, and a directory as a tar archive."""
    client = connect()
    received = ByteCounter(ProgressPrinter(), f"{volume}: received")
    view = client.latest.call(GET_VOLUME_BACKUPS, volume)
    request = BackupDownloadRequest(backup=_find_backup(view, backup).set_id, path=path)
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
    stack: StackArgument,
    backups: Annotated[list[str], typer.Argument(metavar="ID...", help="The backups to delete.")],
    force: ForceOption = False,
    _dry_run: DryRunOption = False,
    yes: YesOption = False,
) -> None:
    """Delete backups of a stack, each with all its volumes."""
    client = connect()
    view = client.latest.call(GET_STACK_BACKUPS, stack)
    chosen = [_find_set(view, backup) for backup in dict.fromkeys(backups)]
    requests = [Destruction(REMOVE_BACKUP, stack, backup_set.id) for backup_set in chosen]
    question = f"Permanently delete {format_count(len(chosen), 'backup')}?"
    replies = list(destroy_all(client, requests, question, yes=yes, force=force))
    lines = [f"{stack}: backup {backup_set.id} removed" for backup_set in chosen]
    print_result(replies, lines)


def _find_set(view: StackBackupsView, set_id: str) -> BackupSetView:
    """Return the stack's backup with an id, which may be `latest`. Raises `ActionFailed`."""
    id_ = view.latest if set_id == LATEST else set_id
    for backup_set in view.sets:
        if backup_set.id == id_:
            return backup_set
    raise ActionFailed("NoBackup", f"{view.stack} has no backup {set_id!r}: see 'swarmlet backup ls {view.stack}'")


def _find_backup(view: VolumeBackupsView, backup_id: str) -> BackupView:
    """Return a volume's backup by the id of its set, by its own id, or as `latest`. Raises `ActionFailed`."""
    id_ = view.latest if backup_id == LATEST else backup_id
    for backup in view.backups:
        if id_ in (backup.id, backup.set_id):
            return backup
    raise ActionFailed("NoBackup", f"{view.volume} has no backup {backup_id!r}: see 'swarmlet backup ls {view.stack}'")


def restore_backup(client: ApiClient, volume: str, request: BackupRestoreRequest, *, detach: bool, yes: bool) -> None:
    """Confirm and restore one of a volume's backups, for `restore --volume`."""
    view = client.latest.call(GET_VOLUME_BACKUPS, volume)
    backup = _find_backup(view, request.backup)
    restore = Destruction(RESTORE_BACKUP, volume, body=request.model_copy(update={"backup": backup.id}))
    question = f"Restore the backup {backup.set_id}?"
    reply = destroy(client, restore, question, yes=yes, force=request.force, asks_if_lossless=False)
    started = client.latest.call(GET_VOLUME_OPERATION, reply.operation)
    if reply.is_repeat and started.is_finished:
        print_repeated_restore(started)
        return
    finish_restore(client, started, f"backup {backup.set_id} restored on {started.target}", detach=detach)


@repository_app.command("ls")
@listing_command
def list_repositories() -> None:
    """List repositories."""
    show_table(
        connect().call(LIST_REPOSITORIES),
        "name url access=is_read_only password=is_password_exported saved=state_saved_at problem=state_error",
        empty="no repository yet: add one with 'swarmlet backup repository set default URL'",
        url=lambda view: f"{view.url} (automatic)" if view.is_automatic else view.url,
        access=lambda view: "READ-ONLY" if view.is_read_only else "read-write",
        password=lambda view: "exported" if view.is_password_exported else "NOT EXPORTED",
        saved=_describe_saved_state,
    )


def _describe_saved_state(view: RepositoryView) -> str:
    """Return the age of a repository's saved cluster state, and whether it lacks changes, for a table cell."""
    age = format_age(view.state_saved_at)
    return f"{age}, changes pending" if view.state_changed_at else age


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

    Once 'default' exists, every stack with data and the cluster state are backed up to it hourly.

    S3 keys are read from AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY. A new repository gets a random password, unless
    you pass one.
    """
    access = read_access(url, password_file, ca_file, ssh_key, known_hosts)
    client = connect()
    reply = client.call(SET_REPOSITORY, name, body=RepositoryRequest(access=access))
    print_result(reply, f"repository {name} is at {access.url}")

    for view in client.latest.call(LIST_REPOSITORIES):
        if view.name == name and view.is_read_only:
            command = f"swarmlet backup repository take-over {name}"
            print_warnings(
                WarningKind.READ_ONLY_REPOSITORY.describe(
                    f"it holds another cluster's backups, so it is read-only until you run '{command}'"
                )
            )
        elif view.name == name == DEFAULT_REPOSITORY:
            print("every stack with data and the cluster state are backed up to it hourly", file=sys.stderr)
    if access.url.startswith(("s3:", "sftp:")):
        print(
            "every node that backs up a volume gets these credentials: enable versioning or snapshots there",
            file=sys.stderr,
        )
    if password_file is None:
        command = f"swarmlet backup repository password {name}"
        print(f"keep the output of '{command}' outside the cluster: a restore needs it", file=sys.stderr)


@repository_app.command("take-over")
def take_over_repository(name: RepositoryArgument, yes: YesOption = False, _dry_run: DryRunOption = False) -> None:
    """Let this cluster write to a repository that it has only restored from.

    Do this when it replaces the cluster that used the repository, and not in a drill: both would delete each other's
    backups as expired.
    """
    reply = destroy(connect(), Destruction(TAKE_OVER_REPOSITORY, name), f"Take over the repository {name}?", yes=yes)
    print_result(reply, f"this cluster now backs up to repository {name}")


@repository_app.command("password")
def export_password(name: RepositoryArgument) -> None:
    """Print a repository's password. It opens all backups, and the cluster's secrets in them."""
    view = connect().call(EXPORT_REPOSITORY_PASSWORD, name)
    print_result(view, view.password)


@repository_app.command("rm")
def remove_repository(name: RepositoryArgument, yes: YesOption = False, _dry_run: DryRunOption = False) -> None:
    """Forget a repository, its password and its backups. Its files are not deleted.

    If it holds backups, export its password first.
    """
    reply = destroy(connect(), Destruction(REMOVE_REPOSITORY, name), f"Remove the repository {name}?", yes=yes)
    print_result(reply, f"the repository {name} is removed")
