"""`swarmlet machine ls`."""

import typer

from swarmlet.api.common_endpoints import LIST_NODES
from swarmlet.api.schema import RaftRole
from swarmlet.api.schema.nodes import NodeView, TaintView
from swarmlet.cli.connection import connect
from swarmlet.cli.listing import listing_command, show_table
from swarmlet.features.machines.client import fetch_node_pools
from swarmlet.model.quantities import format_size

app = typer.Typer()


@app.command("ls")
@listing_command
def list_machines() -> None:
    """List the nodes, and the pools' servers that are not nodes yet."""
    client = connect()
    pools = fetch_node_pools(client)
    nodes = client.call(LIST_NODES)
    node_names = {node.name for node in nodes}

    pool_by_machine = {}
    unjoined_servers = []
    for pool in pools:
        for machine in pool.machines:
            pool_by_machine[machine.name] = pool.name
            if machine.name not in node_names:
                row = NodeView(
                    id="", name=machine.name, address="", liveness=machine.state, status="", role=RaftRole.NONE
                )
                unjoined_servers.append(row)

    show_table(
        [*nodes, *unjoined_servers],
        "name address liveness rtt=round_trip_ms role tasks cpus memory=memory_bytes devices runtime scheduling taints "
        "version ssh pool reboot id problems | other_addresses architecture labels",
        address=lambda node: node.address + (" (outbound only)" if node.is_outbound_only else ""),
        rtt=lambda node: f"{node.round_trip_ms} ms" if node.round_trip_ms else "",
        role=lambda node: "worker" if node.node_role == "node" else node.role,
        cpus=lambda node: f"{node.cpus:g}",
        memory=lambda node: format_size(node.memory_bytes),
        devices=lambda node: " ".join(f"{kind}:{count}" for kind, count in sorted(node.devices.items())),
        scheduling=_format_scheduling_state,
        taints=lambda node: " ".join(map(_taint_text, node.taints)),
        pool=lambda node: pool_by_machine.get(node.name),
        reboot=lambda node: node.reboot_step or ("needed" if node.reboot_reason else ""),
        problems=lambda node: "; ".join(node.problems),
    )


def _format_scheduling_state(node: NodeView) -> str:
    if node.drain is not None:
        remaining_count = sum(node.drain.left.values()) + len(node.drain.moving_volumes) + node.drain.moving_blobs
        return f"draining ({remaining_count} left)" if remaining_count else "drained"
    return "cordoned" if node.cordoned else ""


def _taint_text(taint: TaintView) -> str:
    value = f"={taint.value}" if taint.value else ""
    return f"{taint.key}{value}:{taint.effect}"
