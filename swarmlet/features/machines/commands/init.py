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
    # Cluster-wide settings go into the cluster's state, not into the file, where a copy would soon be outdated.
    host_overrides = select_host_overrides(overrides)
    planned = PlannedConfig(config or default_config_path(), host_overrides)
    node_config = planned.config.with_overrides([text for text in overrides if text not in host_overrides])
    if is_agent_running(node_config):
        raise AlreadyMember(node_config.data_dir)
    check_host(node_config, skips_membership=True)  # like a joining node, this one is not a member yet
    planned.write()
    token_options = [FIRST_TOKEN] if with_token else []
    tokens = bootstrap_cluster(
        node_config.data_dir, node_config.cluster, node_config.name, token_options, settings=extract_values(node_config)
    )
    token = tokens[0] if tokens else ""
    join_address = str(advertised_address(node_config))
    finish_installation(
        node_config, start, f"{node_config.name} is the first node of a new cluster", token=token, address=join_address
    )
    if token and not is_machine_readable():
        hours = FIRST_TOKEN.ttl_s // 3_600
        print(f"\nRun this on the next {FIRST_TOKEN.uses} hosts within {hours:g} hours, and keep it secret:")
        print(f"\n  swarmlet join {token} {shlex.quote(join_address)}\n")
        print("`swarmlet cluster join-token create` prints a line for further hosts.")
        if is_private_address(advertised_address(node_config).host):
            print(
                f"{join_address} is a private address. "
                "Hosts in other networks can join through a public address from which "
                f"{describe_peer_ports(node_config.address.port)} lead to this host: put that address in the command."
            )
