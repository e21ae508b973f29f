"""`swarmlet cluster restore`, which works on the data directory of a stopped agent."""

import sys
from pathlib import Path
from typing import Annotated

import typer

from swarmlet._util import strict_paths
from swarmlet.cli.config_options import IdentityOption, PlannedConfigOption, SettingsOption
from swarmlet.cli.options import DryRunOption
from swarmlet.features.backups.commands.repository_options import (
    CaFileOption,
    KnownHostsOption,
    PasswordFileOption,
    SshKeyOption,
    StateOption,
    read_access,
)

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
    from swarmlet.features.backups.core.recovery import describe_doubt

    with prepare_config(config, settings or [], dry_run=dry_run) as loaded:
        if password_file:
            access = read_access(source, password_file, ca_file, ssh_key, known_hosts)
            head, backups = restore_from_repository(loaded, access, state, other_cluster=other_cluster, dry_run=dry_run)
        elif source.startswith(("s3:", "sftp:")) or strict_paths.is_dir(Path(source)):
            raise typer.BadParameter("a repository needs --password-file")
        else:
            head = restore_from_file(loaded, Path(source), other_cluster, identity, without_secrets, dry_run=dry_run)
            backups = {}
    node = f"{loaded.data_dir}: node '{loaded.name}'"
    held = f"cluster '{head.cluster}' as of store revision {head.revision}"
    if dry_run:
        print(f"dry run: {node} would hold {held}")
    else:
        print(
            f"{node} holds {held}; start its agent, then join the others with empty data directories "
            "(and new tokens: `swarmlet cluster join-token create`)"
        )
    for volume, backup in sorted(backups.items()):
        if backup:
            print(f"volume {volume}: the running cluster restores backup {backup.id}")
            if doubt := describe_doubt(volume, backup):
                print(f"warning: {doubt}", file=sys.stderr)
        else:
            print(f"warning: volume {volume} has no backup, so its services wait for its data", file=sys.stderr)
    print("API tokens and client certificates are not restored: issue them again", file=sys.stderr)
    if without_secrets:
        lost = "secrets, configs, environments, commands and labels that no available key decrypts"
        print(
            f"warning: {lost} {'would be' if dry_run else 'are'} lost: rotate and deploy them again",
            file=sys.stderr,
        )
