"""`swarmlet join`: add this host to a cluster."""

from typing import Annotated

import typer

from swarmlet._util.platform import require_agent_platform
from swarmlet._util.text_files import read_input_line
from swarmlet.cli.config_options import PlannedConfigOption
from swarmlet.errors import ActionFailed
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
def join(
    token: Annotated[str, typer.Argument(metavar="TOKEN", help="A join token, or - to read it from standard input.")],
    addresses: Annotated[
        list[str], typer.Argument(metavar="ADDRESS", help="Addresses of existing nodes. The default port is 8421.")
    ],
    name: NameOption = "",
    address: AddressOption = "",
    config: PlannedConfigOption = None,
    settings: KeysOption = None,
    start: StartOption = True,
) -> None:
    """Join this host to a cluster.

    'swarmlet init' and 'swarmlet cluster join-token create' print the complete command.
    """
    require_agent_platform()
    import asyncio

    from swarmlet.cluster.identity.join_client import JoinUnanswered
    from swarmlet.cluster.pki.join_tokens import ParsedJoinToken
    from swarmlet.features.machines.install.joining import fetch_cluster_name, join_cluster
    from swarmlet.model.ids import PEER_PORT, describe_peer_ports
    from swarmlet.node.config import check_host, is_agent_running
    from swarmlet.node.config.planned import PlannedConfig, default_config_path
    from swarmlet.node.config.values import parse_address

    parsed_token = ParsedJoinToken.parse(read_input_line() if token == "-" else token)
    try:
        peers = [parse_address(peer, PEER_PORT) for peer in addresses]
    except ValueError as error:
        raise ActionFailed("BadAddress", f"ADDRESS {error}") from error
    try:
        cluster = asyncio.run(fetch_cluster_name(parsed_token, peers))
    except JoinUnanswered as error:
        remedy = f"use a voter's address that this host can reach, and allow {describe_peer_ports(peers[0].port)} there"
        raise JoinUnanswered(f"{error}: {remedy}") from error
    planned = PlannedConfig(
        config or default_config_path(), merge_settings(settings, name=name, address=address), cluster, peers
    )
    node_config = planned.config
    if is_agent_running(node_config):
        raise ActionFailed(
            "AgentRuns", "this host's agent is already running (`swarmlet status`): to join again, stop it first"
        )
    check_host(node_config, skips_membership=True)
    role = asyncio.run(join_cluster(node_config, parsed_token, peers)).role
    planned.write()
    finish_installation(
        node_config,
        start,
        f"{node_config.name} has joined cluster {node_config.cluster} with the role {role}",
        role=role,
    )
