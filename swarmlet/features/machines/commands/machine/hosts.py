"""`swarmlet machine init`, `add`, `restore` and `rm`: set up existing servers over SSH."""

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from swarmlet.api.common_endpoints import LIST_NODES
from swarmlet.cli.completion import complete_names
from swarmlet.cli.connection import connect
from swarmlet.cli.options import DryRunOption, YesOption
from swarmlet.cli.output import print_result
from swarmlet.errors import ActionFailed
from swarmlet.features.backups.commands.repository_options import (
    CaFileOption,
    KnownHostsOption,
    SshKeyOption,
    StateOption,
    read_access,
)
from swarmlet.features.machines.commands.installation import merge_settings
from swarmlet.features.nodes.endpoints import GET_STATUS
from swarmlet.model.identity import NodeRole

if TYPE_CHECKING:
    from swarmlet.features.machines.ssh.declaration import Declaration

app = typer.Typer()
HostsArgument = Annotated[
    list[str],
    typer.Argument(metavar="HOST", help="An SSH destination, such as root@host. NAME=root@host also names the node."),
]
NetworkOption = Annotated[
    str | None,
    typer.Option(
        metavar="CIDR",
        help="The only subnet in which the nodes communicate, such as 10.0.0.0/16.",
        show_default="all of their addresses",
    ),
]
ReleaseOption = Annotated[
    Path | None, typer.Option(exists=True, dir_okay=False, help="Install this prebuilt release archive.")
]
UnsupportedOsOption = Annotated[
    bool,
    typer.Option(
        "--allow-unsupported-os", help="Accept other distributions that have systemd, Podman and Python installed."
    ),
]
ProviderOption = Annotated[
    Path | None,
    typer.Option(
        exists=True,
        dir_okay=False,
        help="Create the servers with this pool file's provider. Each HOST is then [USER@]NAME, such as prod-1.",
    ),
]
SizeOption = Annotated[str | None, typer.Option(help="The size of the new servers.", show_default="the cheapest")]
PasswordOption = Annotated[
    Path | None,
    typer.Option(
        "--sudo-password-file", help="Read the sudo password from a file, or - for standard input.", show_default="ask"
    ),
]
SettingsOption = Annotated[
    list[str] | None,
    typer.Option(
        "--set", metavar="KEY=VALUE", help="Set a key of each new node, or a new cluster's setting. Repeatable."
    ),
]


@app.command()
def init(
    hosts: HostsArgument,
    provider: ProviderOption = None,
    size: SizeOption = None,
    network: NetworkOption = None,
    acme_email: Annotated[
        str,
        typer.Option(metavar="ADDRESS", help="Get certificates from Let's Encrypt, and accept its terms of service."),
    ] = "",
    settings: SettingsOption = None,
    release: ReleaseOption = None,
    allow_unsupported_os: UnsupportedOsOption = False,
    password_file: PasswordOption = None,
    _dry_run: DryRunOption = False,  # takes effect through the context variable `DRY_RUN`
    yes: YesOption = False,
) -> None:
    """Create a cluster on a server over SSH, and save a context for it.

    Installs Podman and swarmlet. Further hosts join the first. The context is named 'default' unless you pass
    --context. If the command is interrupted, run it again.
    """
    from swarmlet.features.machines.commands.provisioning.setup import SetupOptions, set_up_hosts

    # `--acme-email` is short for `--set ingress.acme.email=ADDRESS`.
    merged_settings = merge_settings(settings, **{"ingress.acme.email": acme_email})
    settings = _check_settings(merged_settings, allows_cluster_settings=True)
    options = SetupOptions(release, password_file, yes, creates_cluster=True, settings=settings)
    set_up_hosts(_declare_hosts(hosts, network, provider, size, yes, allow_unsupported_os), options)


@app.command()
def add(
    hosts: HostsArgument,
    role: Annotated[
        NodeRole | None,
        typer.Option(
            help="A node only runs tasks. A voter also takes part in Raft and can read all secrets.",
            show_default="voter, until there are three",
        ),
    ] = None,
    provider: ProviderOption = None,
    size: SizeOption = None,
    network: NetworkOption = None,
    settings: SettingsOption = None,
    release: ReleaseOption = None,
    allow_unsupported_os: UnsupportedOsOption = False,
    password_file: PasswordOption = None,
    _dry_run: DryRunOption = False,  # takes effect through the context variable `DRY_RUN`
    yes: YesOption = False,
) -> None:
    """Add servers to the cluster over SSH, in parallel.

    Checks all hosts before it changes any. If the command is interrupted, run it again.
    """
    from swarmlet.features.machines.commands.provisioning.setup import SetupOptions, set_up_hosts

    options = SetupOptions(release, password_file, yes, settings=_check_settings(settings))
    if provider:
        connect().call(GET_STATUS)  # fail before buying servers if the cluster is unreachable
    declaration = _declare_hosts(hosts, network, provider, size, yes, allow_unsupported_os)
    with_role = tuple(host.model_copy(update={"role": role}) for host in declaration.hosts)
    set_up_hosts(declaration.model_copy(update={"hosts": with_role}), options)


@app.command()
def restore(
    url: Annotated[str, typer.Argument(metavar="URL", help="The S3 or SFTP URL of a backup repository.")],
    hosts: HostsArgument,
    repository_password: Annotated[
        Path, typer.Option("--password-file", exists=True, dir_okay=False, help="File with the repository's password.")
    ],
    ca_file: CaFileOption = None,
    ssh_key: SshKeyOption = None,
    known_hosts: KnownHostsOption = None,
    state: StateOption = "",
    network: NetworkOption = None,
    settings: SettingsOption = None,
    release: ReleaseOption = None,
    allow_unsupported_os: UnsupportedOsOption = False,
    password_file: PasswordOption = None,
    _dry_run: DryRunOption = False,  # takes effect through the context variable `DRY_RUN`
    yes: YesOption = False,
) -> None:
    """Restore a cluster from its backups onto new servers over SSH.

    Works like 'swarmlet machine init'. It ends when the volumes are restored and the stacks serve, and fails if they do
    not.
    """
    from swarmlet.features.machines.commands.provisioning.setup import SetupOptions, set_up_hosts

    if not url.startswith(("s3:", "sftp:")):
        remedy = "for a file or a directory, run 'swarmlet cluster restore' on the first host"
        raise ActionFailed("BadOption", f"the URL must start with s3: or sftp: ({remedy})")
    access = read_access(url, repository_password, ca_file, ssh_key, known_hosts)
    # `password_file` has the hosts' sudo password, and not the repository's.
    options = SetupOptions(release, password_file, yes, creates_cluster=True, settings=_check_settings(settings))
    declaration = _declare_hosts(
        hosts, network, provider=None, size=None, yes=yes, allow_unsupported_os=allow_unsupported_os
    )
    set_up_hosts(declaration, options._replace(repository=access, state_id=state))


@app.command("rm")
def remove(
    node: Annotated[
        str, typer.Argument(metavar="NODE", help="A node's name or ID.", autocompletion=complete_names(LIST_NODES))
    ],
    force: Annotated[
        bool, typer.Option("--force", help="Remove it at once, without a drain, and give up the data on it.")
    ] = False,
    password_file: PasswordOption = None,
    dry_run: DryRunOption = False,
    yes: YesOption = False,
) -> None:
    """Drain a node, uninstall swarmlet from its host over SSH, and remove it from the cluster.

    A pool's node has its server deleted instead. Any other host without an SSH destination is left as it is. Refuses
    if the host has the only copy of data that a drain cannot move, such as a snapshot that you have named.

    If the command is interrupted, run it again.
    """
    from swarmlet.features.machines.commands.provisioning.logins import Logins
    from swarmlet.features.machines.commands.provisioning.removal import evict_node, remove_machine

    with Logins(password_file) as logins:
        if force:
            evict_node(connect(), node, logins, yes)
            return
        removal = remove_machine(node, logins, yes)

    removal.node.lost = removal.losses
    print_result(removal.node, f"dry run: {removal.plan}" if dry_run else removal.describe_result())


def _check_settings(settings: list[str] | None, *, allows_cluster_settings: bool = False) -> list[str]:
    """Validate `--set` before any server is bought or changed. Only a new cluster takes cluster settings."""
    if not settings:
        return []
    from swarmlet.node.config.cluster_keys import format_set_command, parse_cluster_overrides
    from swarmlet.node.config.loader import key_parts

    for setting in settings:
        key = setting.partition("=")[0]
        if key_parts(key) in (["name"], ["address"]):
            raise ActionFailed("BadOption", "--set cannot give a name or an address: use NAME=HOST and --network")

    cluster_overrides = parse_cluster_overrides(settings)
    if cluster_overrides and not allows_cluster_settings:
        remedy = f"leave that out, and change it for all nodes with: {format_set_command(cluster_overrides)}"
        raise ActionFailed(
            "BadOption", f"--set gives {', '.join(cluster_overrides)}, which the cluster stores: {remedy}"
        )
    return settings


def _declare_hosts(
    hosts: list[str],
    network: str | None,
    provider: Path | None,
    size: str | None,
    yes: bool,
    allow_unsupported_os: bool,
) -> "Declaration":
    """Validate the arguments, and with a provider create the servers."""
    from swarmlet.features.machines.ssh.declaration import Declaration, validate_document

    # The arguments are validated before any server is bought, and again below with the new servers' addresses.
    declaration = validate_document(Declaration, {"hosts": hosts, "network": network})
    if provider is not None:
        from swarmlet.features.machines.commands.provisioning.servers import create_servers

        created_hosts = create_servers(hosts, provider, size, yes)
        declaration = validate_document(Declaration, {"hosts": created_hosts, "network": network})
    elif size is not None:
        raise ActionFailed("BadOption", "--size applies to new servers: pass --provider too")
    updated_hosts = (
        host.model_copy(update={"allow_unsupported_os": allow_unsupported_os}) for host in declaration.hosts
    )
    return declaration.model_copy(update={"hosts": tuple(updated_hosts)})
