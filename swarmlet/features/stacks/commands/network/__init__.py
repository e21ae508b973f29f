"""`swarmlet network`: inspect service discovery and load balancing. The ingress feature adds its subcommands."""

from typing import Annotated

import typer

from swarmlet.api.common_endpoints import LIST_NODES
from swarmlet.cli.completion import complete_names
from swarmlet.cli.connection import connect
from swarmlet.cli.listing import listing_command, show_table
from swarmlet.features.nodes.endpoints import LIST_TRAFFIC, NodeQuery
from swarmlet.features.stacks.endpoints import LIST_NETWORKS

app = typer.Typer(name="network", no_args_is_help=True, help="Inspect networks, ports, ingress and HTTPS certificates.")


@app.command("ls")
@listing_command
def list_networks() -> None:
    """List the services in each network, with their IPs and DNS names."""
    show_table(
        connect().call(LIST_NETWORKS),
        "network service address names",
        empty="no service is in a network: see 'swarmlet service ls'",
        address=lambda member: f"{member.address} {member.fixed_address}".strip() or "-",
        names=lambda member: " ".join(member.names),
    )


@app.command()
@listing_command
def ports(
    node: Annotated[
        str | None,
        typer.Argument(
            metavar="NODE", help="Default: the node that serves the request.", autocompletion=complete_names(LIST_NODES)
        ),
    ] = None,
) -> None:
    """List the published ports and service IPs that a node proxies, with their backends."""
    show_table(
        connect().call(LIST_TRAFFIC, query=NodeQuery(node=node)),
        "port service clients task node open=active connected failed connect=connect_ms state",
        empty="no proxy traffic: no port is published, and no task on that node has connected to a service",
        connect=lambda carried: f"{carried.connect_ms:g} ms" if carried.connected else "-",
    )
