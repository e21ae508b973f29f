"""`swarmlet volume backup`: list and run backups, and manage their repositories."""

import sys
from functools import partial
from typing import Annotated

import typer

from swarmlet.api.client import ApiClient
from swarmlet.api.schema.volume_backups import (
    LATEST,
    BackupRestoreRequest,
    BackupRunRequest,
    RepositoryRequest,
    VolumeBackupsView,
)
from swarmlet.cli.connection import connect
from swarmlet.cli.listing import listing_command, show_table
from swarmlet.cli.options import DryRunOption, YesOption, confirm
from swarmlet.cli.output import ProgressPrinter, format_age, format_time, print_result
from swarmlet.cli.repository_options import (
    CaFileOption,
    KnownHostsOption,
    PasswordFileOption,
    SshKeyOption,
    read_access,
)
from swarmlet.cli.volume_operations import confirm_data_loss, describe_replacement, finish_operation
from swarmlet.cli.waiting import DetachOption, poll_until_timeout
from swarmlet.errors import ActionFailed, escape_unprintable
from swarmlet.model.quantities import format_size

app = typer.Typer(name="backup", no_args_is_help=True, help="Back up volumes to another node, S3 or SFTP.")
repository_app = typer.Typer(name="repository", no_args_is_help=True, help="Manage the places that hold backups.")
app.add_typer(repository_app)
RepositoryArgument = Annotated[str, typer.Argument(metavar="NAME", help="The repository's name, such as default.")]


@app.command("ls")
@listing_command
def list_backups(
    volume: Annotated[str | None, typer.Argument(metavar="VOLUME", help="List this volume's backups.")] = None,
) -> None:
    """Show each volume's last backup, or list one volume's backups."""
    client = connect()
    if volume is None:
        show_table(
            client.volume_backups.list(),
            "volume state last backups tested schedule problem | stack",
            empty="no volume has backups: declare 'x-swarmlet: {backup: {}}', or use 'swarmlet volume backup run'",
            last=lambda view: format_age(view.backups[-1].created_at) if view.backups else "never",
            backups=lambda view: len(view.backups),
            tested=_describe_test,
        )
        return
    view = client.volume_backups.get(volume)
    show_table(
        view.backups,
        "id created=created_at method size=size_bytes repository node volume=volume_id",
        empty=f"volume {volume} has no backups yet",
        whole=view,
        created=lambda backup: format_time(backup.created_at),
        volume=lambda backup: backup.volume_id + (" (removed)" if backup.id in view.unrelated else ""),
        size=lambda backup: format_size(backup.size_bytes),
    )
    if view.problem:
        print(f"warning: {escape_unprintable(view.problem)}", file=sys.stderr)


def _describe_test(view: VolumeBackupsView) -> str:
    if (test := view.last_test) is None:
        return "never"
    return format_age(test.finished_at) + (", FAILED" if test.error else ", read only" if test.is_read_only else "")


@app.command("run")
def run_backup(
    volume: Annotated[str, typer.Argument(metavar="VOLUME", help="The volume's name.")],
    repository: Annotated[str, typer.Option(help="Use this repository instead of the policy's.")] = "",
    test: Annotated[bool, typer.Option("--test", help="Also restore the new backup as a test.")] = False,
    detach: DetachOption = False,
    _dry_run: DryRunOption = False,
) -> None:
    """Back up a volume now.

    Unless it is replicated or holds a database that can be dumped, its services stop briefly.
    """
    client, progress = connect(), ProgressPrinter()
    reply = client.volume_backups.run(volume, BackupRunRequest(repository=repository, is_tested=test))
    if detach:
        print_result(reply, f"{volume}: backup requested, see 'swarmlet volume backup ls'")
        return
    for view in poll_until_timeout(partial(client.latest.volume_backups.get, volume), None, progress):
        if view.state in ("requested", "running", "restoring"):
            progress.update(f"{volume}: {view.state}")
        elif view.cluster_state == "saving":
            progress.update(f"{volume}: saving the cluster state")
        else:
            break
    if view.error or not view.backups:
        raise ActionFailed("BackupFailed", f"the backup of {volume} failed: {view.error or 'it was interrupted'}")
    backup = view.backups[-1]
    if view.last_test and view.last_test.error:
        raise ActionFailed("BackupFailed", f"the test restore of backup {backup.id} failed: {view.last_test.error}")
    if view.cluster_state == "failed":
        risk = "the cluster state is not saved, so a restored cluster may lack this backup"
        print(f"warning: {risk}: see 'swarmlet status'", file=sys.stderr)
    place = f"repository {backup.repository}" + (f" on {backup.node}" if backup.node else "")
    print_result(
        view, f"{volume}: backup {backup.id} ({backup.method}, {format_size(backup.size_bytes)}) is in {place}"
    )


def restore_backup(client: ApiClient, volume: str, backup_id: str, node: str, *, detach: bool, yes: bool) -> None:
    """Confirm and restore one of a volume's backups, for `volume restore --backup`."""
    view = client.latest.volume_backups.get(volume)
    matching = [backup for backup in view.backups if backup.id == (view.latest if backup_id == LATEST else backup_id)]
    if not matching:
        raise ActionFailed(
            "NoBackup", f"{volume} has no backup {backup_id!r}: see 'swarmlet volume backup ls {volume}'"
        )
    backup = matching[-1]
    origin = f"{'the REMOVED ' if backup.id in view.unrelated else ''}volume {volume} (id {backup.volume_id})"
    lines = [f"Backup {backup.id} was taken at {format_time(backup.created_at)} from {origin} of stack {view.stack}."]
    if view.unrelated and backup.id not in view.unrelated:
        lines.append(f"A removed volume of this name has other backups: see 'swarmlet volume backup ls {volume}'.")
    if view.state != "removed":
        lines.append(describe_replacement(client.latest.volumes.get(volume)))
    confirm_data_loss(lines, f"Restore the backup {backup.id}?", yes)
    reply = client.volume_backups.restore(volume, BackupRestoreRequest(backup=backup.id, node=node))
    started = client.latest.volumes.operation(reply.operation)
    finish_operation(client, started, f"backup {backup.id} restored on {started.target}", detach=detach)


@repository_app.command("ls")
@listing_command
def list_repositories() -> None:
    """List repositories."""
    show_table(
        connect().volume_backups.repositories(),
        "name url password=is_password_exported saved=state_saved_at problem=state_error",
        empty="no repository yet: the first backup creates 'default', on the cluster's nodes",
        password=lambda view: "exported" if view.is_password_exported else "NOT EXPORTED",
        saved=lambda view: format_age(view.state_saved_at),
    )


@repository_app.command("set")
def set_repository(
    name: RepositoryArgument,
    url: Annotated[str, typer.Argument(help="s3:HOST/BUCKET/PATH, sftp://USER@HOST:PORT//PATH, or nodes.")],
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
    reply = connect().volume_backups.set_repository(name, RepositoryRequest(access=access))
    print_result(reply, f"repository {name} is at {access.url}")
    if password_file is None:
        command = f"swarmlet volume backup repository password {name}"
        print(f"keep the output of '{command}' outside the cluster: a restore needs it", file=sys.stderr)


@repository_app.command("password")
def export_password(name: RepositoryArgument) -> None:
    """Print a repository's password. It opens all backups, and the cluster's secrets in them."""
    view = connect().volume_backups.export_password(name)
    print_result(view, view.password)


@repository_app.command("rm")
def remove_repository(name: RepositoryArgument, yes: YesOption = False, _dry_run: DryRunOption = False) -> None:
    """Forget a repository, its password and its backups. Its files are not deleted."""
    confirm(f"Forget the repository {name}, its password and its backups?", yes)
    print_result(connect().volume_backups.remove_repository(name), f"the repository {name} is removed")
