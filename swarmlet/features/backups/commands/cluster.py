"""`swarmlet cluster restore`, which works on the data directory of a stopped agent."""

import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from swarmlet._util import strict_paths
from swarmlet.cli.config_options import IdentityOption, PlannedConfigOption, SettingsOption
from swarmlet.cli.options import DryRunOption
from swarmlet.cli.output import print_warnings
from swarmlet.features.backups.commands.repository_options import (
    CaFileOption,
    KnownHostsOption,
    PasswordFileOption,
    SshKeyOption,
    StateOption,
    read_access,
)
from swarmlet.model.quantities import format_time
from swarmlet.model.warnings import WarningKind

if TYPE_CHECKING:
    from swarmlet.features.backups.core.recovery import ClusterRestore

app = typer.Typer()


@app.command()
def restore(
    source: Annotated[str, typer.Argument(metavar="SOURCE", help="A backup file, or a backup repository's URL.")],
    config: PlannedConfigOption = None,
    settings: SettingsOption = None,
    other_cluster: Annotated[
        bool, typer.Option("--other-cluster", help="Accept a backup of a cluster with a different name.")
    ] = False,
    identity: IdentityOption = None,
    without_secrets: Annotated[
        bool, typer.Option("--without-secrets", help="Restore without a decryption key. All encrypted values are lost.")
    ] = False,
    password_file: PasswordFileOption = None,
    ca_file: CaFileOption = None,
    ssh_key: SshKeyOption = None,
    known_hosts: KnownHostsOption = None,
    state: StateOption = "",
    dry_run: DryRunOption = False,
) -> None:
    """Restore a backup onto an empty node, as the first node of a new cluster.

    Start the node's agent afterwards. From a repository, which needs --password-file, it then restores the volumes too.
    """
    from swarmlet.features.backups.commands.cluster_restore import (
        prepare_config,
        restore_from_file,
        restore_from_repository,
    )

    with prepare_config(config, settings or [], dry_run=dry_run) as node_config:
        if password_file:
            access = read_access(source, password_file, ca_file, ssh_key, known_hosts)
            header, volumes = restore_from_repository(
                node_config, access, state, other_cluster=other_cluster, dry_run=dry_run
            )
        elif source.startswith(("s3:", "sftp:")) or strict_paths.is_dir(Path(source)):
            raise typer.BadParameter("a repository needs --password-file")
        else:
            header = restore_from_file(
                node_config, Path(source), other_cluster, identity, without_secrets, dry_run=dry_run
            )
            volumes = None
    node = f"{node_config.data_dir}: node '{node_config.name}'"
    if dry_run:
        print(f"dry run: {node} would hold cluster '{header.cluster}'")
    else:
        print(
            f"{node} holds cluster '{header.cluster}', which does not serve yet; start its agent, then join the others "
            "with empty data directories (and new tokens: `swarmlet cluster join-token create`)"
        )
    print(f"services, secrets and images: as of {format_time(header.taken_at, 'second')}")
    if volumes:
        _print_volumes(volumes)
    print("API tokens and client certificates are not restored: issue them again", file=sys.stderr)
    if without_secrets:
        lost = "secrets, configs, environments, commands and labels that no available key decrypts"
        print_warnings(
            WarningKind.RESTORED_WITHOUT_SECRETS.describe(
                f"{lost} {'would be' if dry_run else 'are'} lost: rotate and deploy them again"
            )
        )


def _print_volumes(volumes: "ClusterRestore") -> None:
    """Print the time of each volume's data, or why it has none. Times are in UTC, since this may run over SSH."""
    from swarmlet.features.backups.core.recovery import describe_suspect_backup

    warnings = []
    for volume, backup in sorted(volumes.backups.items()):
        if backup:
            taken_at = format_time(backup.created_at, "second")
            print(f"volume {volume}: the running cluster restores backup {backup.set_id}, as of {taken_at}")
            warnings.append(WarningKind.RESTORED_SUSPECT_BACKUP.describe(describe_suspect_backup(volume, backup)))
        else:
            warnings.append(
                WarningKind.RESTORED_WITHOUT_BACKUP.describe(
                    f"volume {volume} has no backup, so its services wait for its data"
                )
            )
    for volume, reason in sorted(volumes.emptied.items()):
        print(f"volume {volume}: starts empty, because {reason}")
    for stack, backup in sorted(volumes.newer_code.items()):
        warnings.append(
            WarningKind.RESTORED_NEWER_CODE.describe(
                f"{stack} was deployed after its backup. If that code does not work on the older data, "
                f"'swarmlet restore {stack} --from {backup.set_id}' brings back the code that ran then."
            )
        )
    print_warnings(*warnings)
