"""`swarmlet init`: create a cluster on this host."""

import shlex
from typing import Annotated

import typer

from swarmlet._util.platform import require_agent_platform
from swarmlet.cli.config_options import PlannedConfigOption
from swarmlet.cli.output import is_machine_readable
from swarmlet.features.machines.commands.installation import (
    AddressOption,
    KeysOption,
    NameOption,
    StartOption,
    finish_installation,
    merge_settings,
)

app = typer.Typer()


@app.command()
def init(
    name: NameOption = "",
    address: AddressOption = "",
    config: PlannedConfigOption = None,
    settings: KeysOption = None,
    start: StartOption = True,
    with_token: Annotated[
        bool, typer.Option("--token/--no-token", help="Create a join token for the next two hosts.")
    ] = True,
) -> None:
    """Create a cluster on this host and print the join command."""
    require_agent_platform()
    from swarmlet.cluster.identity.bootstrap import FIRST_TOKEN, AlreadyMember, bootstrap_cluster
    from swarmlet.model.ids import describe_peer_ports, is_private_address
    from swarmlet.node.config import advertised_address, check_host, is_agent_running
    from swarmlet.node.config.cluster_keys import extract_values, select_host_overrides
    from swarmlet.node.config.planned import PlannedConfig, default_config_path

    overrides = merge_settings(settings, name=name, address=address)
    # A copy of a cluster setting in the file would contradict the cluster after its first change.
    host_overrides = select_host_overrides(overrides)
    planned = PlannedConfig(config or default_config_path(), host_overrides)
    own = planned.config.with_overrides([text for text in overrides if text not in host_overrides])
    if is_agent_running(own):
        raise AlreadyMember(own.data_dir)
    check_host(own, is_joining=True)
    planned.write()
    terms = [FIRST_TOKEN] if with_token else []
    token = "".join(bootstrap_cluster(own.data_dir, own.cluster, own.name, terms, settings=extract_values(own)))
    at = str(advertised_address(own))
    finish_installation(own, start, f"{own.name} is the first node of a new cluster", token=token, address=at)
    if token and not is_machine_readable():
        hours = FIRST_TOKEN.ttl_s // 3_600
        print(f"\nRun this on the next {FIRST_TOKEN.uses} hosts within {hours:g} hours, and keep it secret:")
        print(f"\n  swarmlet join {token} {shlex.quote(at)}\n")
        print("`swarmlet cluster join-token create` prints a line for further hosts.")
        if is_private_address(advertised_address(own).host):
            print(
                f"{at} is a private address. Hosts in other networks can join through a public address from which "
                f"{describe_peer_ports(own.address.port)} lead to this host: put that address in the command."
            )
