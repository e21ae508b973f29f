"""`swarmlet node`: list nodes, and change their scheduling state, labels, taints and roles."""

from typing import Annotated, Literal

import typer

from swarmlet.api.common_endpoints import LIST_NODES
from swarmlet.api.schema.nodes import NodeView, TaintView
from swarmlet.cli.arguments import InvalidArgument, declare_timeout, parse_duration_s
from swarmlet.cli.completion import complete_names
from swarmlet.cli.connection import connect
from swarmlet.cli.listing import listing_command, show_table
from swarmlet.cli.options import DryRunOption, YesOption, confirm
from swarmlet.cli.output import ProgressPrinter, print_document, print_result
from swarmlet.client import ApiClient
from swarmlet.features.nodes.commands.draining import wait_until_drained
from swarmlet.features.nodes.endpoints import CHANGE_NODE, DRAIN_NODE, FORGET_NODE, GET_NODE, REMOVE_NODE, SET_NODE_ROLE
from swarmlet.features.nodes.schema import cluster as schema
from swarmlet.features.nodes.schema.cluster import DrainRequest, RoleChange
from swarmlet.model.quantities import format_size

TAINT_EFFECTS = {"noschedule": "no-schedule", "noexecute": "no-execute"}
"""Taint effects by their lowercase name without hyphens, so that the Kubernetes spelling works too."""

app = typer.Typer(name="node", no_args_is_help=True, help="Manage nodes.")
NodeArgument = Annotated[
    str,
    typer.Argument(metavar="NODE", help="A node's name or ID.", autocompletion=complete_names(LIST_NODES)),
]


@app.command("ls")
@listing_command
def list_nodes() -> None:
    """List nodes."""
    show_table(
        connect().call(LIST_NODES),
        "name address liveness rtt=round_trip_ms role tasks cpus memory=memory_bytes devices runtime scheduling taints "
        "id problems | other_addresses version architecture labels",
        address=lambda node: node.address + (" (outbound only)" if node.is_outbound_only else ""),
        rtt=lambda node: f"{node.round_trip_ms} ms" if node.round_trip_ms else "",
        role=lambda node: "worker" if node.node_role == "node" else node.role,
        cpus=lambda node: f"{node.cpus:g}",
        memory=lambda node: format_size(node.memory_bytes),
        devices=lambda node: " ".join(f"{kind}:{count}" for kind, count in sorted(node.devices.items())),
        scheduling=_format_scheduling_state,
        taints=lambda node: " ".join(map(_taint_text, node.taints)),
        problems=lambda node: "; ".join(node.problems),
    )


def _format_scheduling_state(node: NodeView) -> str:
    if node.drain is not None:
        remaining_count = sum(node.drain.left.values()) + len(node.drain.moving_volumes) + node.drain.moving_blobs
        return f"draining ({remaining_count} left)" if remaining_count else "drained"
    return "cordoned" if node.cordoned else node.reboot_step


def _taint_text(taint: TaintView) -> str:
    value = f"={taint.value}" if taint.value else ""
    return f"{taint.key}{value}:{taint.effect}"


@app.command()
def inspect(node: NodeArgument) -> None:
    """Print a node's details as JSON."""
    print_document(connect().call(GET_NODE, node).model_dump(exclude_none=True))


@app.command()
def cordon(node: NodeArgument, _dry_run: DryRunOption = False) -> None:
    """Stop scheduling new tasks on a node. Running tasks stay."""
    _update_node(node, schema.NodeChange(cordoned=True), "cordoned")


@app.command()
def uncordon(node: NodeArgument, _dry_run: DryRunOption = False) -> None:
    """Resume scheduling on a node, and end its drain."""
    _update_node(node, schema.NodeChange(cordoned=False), "uncordoned")


@app.command()
def drain(
    node: NodeArgument,
    deadline: Annotated[
        str | None,
        typer.Option(
            metavar="DURATION", help="Force-stop remaining tasks after this time, such as 5m; 0 is immediately."
        ),
    ] = None,
    wait: Annotated[
        bool, typer.Option("--wait/--detach", help="Wait until the node is empty, or return immediately.")
    ] = True,
    timeout: Annotated[float | None, declare_timeout("How long to wait. The drain continues afterwards.")] = None,
    _dry_run: DryRunOption = False,
    yes: YesOption = False,
) -> None:
    """Cordon a node and move its tasks and volumes elsewhere.

    Respects each service's max_unavailable. Tasks whose data cannot move, such as a host path, keep running unless
    --deadline stops them. 'swarmlet node uncordon' ends the drain.
    """
    client = connect()
    deadline_s = None if deadline is None else parse_duration_s(deadline)
    if deadline is not None:
        confirm(f"Stop all remaining tasks on {node} after {deadline}, even without a replacement?", yes)
    reply = client.call(DRAIN_NODE, node, body=DrainRequest(deadline_s=deadline_s))
    if not wait:
        print_result(reply, f"{node}: draining")
        return
    progress = ProgressPrinter()
    wait_until_drained(client, node, timeout, deadline_s, progress)
    print_result(reply, f"{node}: drained after {progress.elapsed_s:.1f} s")


@app.command()
def label(
    node: NodeArgument,
    labels: Annotated[
        list[str], typer.Argument(metavar="KEY=VALUE|KEY-", help="KEY=VALUE sets a label; KEY- removes it.")
    ],
    _dry_run: DryRunOption = False,
) -> None:
    """Set or remove labels. They override those in the node's configuration file."""
    label_changes: dict[str, str | None] = {}
    for argument in labels:
        key, equals, value = argument.partition("=")
        if equals:
            label_changes[key] = value
        elif argument.endswith("-"):
            label_changes[argument.removesuffix("-")] = None
        else:
            raise InvalidArgument(argument, "KEY=VALUE to set a label, KEY- to remove it")
    _update_node(node, schema.NodeChange(labels=label_changes), "labelled")


@app.command()
def taint(
    node: NodeArgument,
    taints: Annotated[
        list[str],
        typer.Argument(metavar="TAINT", help="KEY[=VALUE]:no-schedule or :no-execute. KEY[:EFFECT]- removes a taint."),
    ],
    _dry_run: DryRunOption = False,
) -> None:
    """Add or remove taints.

    no-schedule keeps new tasks away unless they tolerate the taint; no-execute also evicts running ones.
    """
    request = schema.NodeChange()
    for argument in taints:
        key_and_value, _, effect = argument.removesuffix("-").partition(":")
        if argument.endswith("-"):
            removal = {
                "key": key_and_value.partition("=")[0],
                "effect": _parse_taint_effect(argument, effect) if effect else None,
            }
            request.untaint.append(schema.TaintRemoval.model_validate(removal))
        else:
            key, _, value = key_and_value.partition("=")
            addition = {"key": key, "value": value, "effect": _parse_taint_effect(argument, effect)}
            request.taints.append(TaintView.model_validate(addition))
    _update_node(node, request, "tainted" if request.taints else "untainted")


def _parse_taint_effect(argument: str, effect: str) -> str:
    normalized = effect.lower().replace("-", "")
    if normalized not in TAINT_EFFECTS:
        raise InvalidArgument(argument, "KEY:no-schedule or KEY=VALUE:no-execute, and KEY- to remove it")
    return TAINT_EFFECTS[normalized]


@app.command()
def promote(node: NodeArgument, _dry_run: DryRunOption = False) -> None:
    """Make a node a voter, which can lead the cluster and decrypt all secrets."""
    _set_role(node, "voter")


@app.command()
def demote(node: NodeArgument, _dry_run: DryRunOption = False) -> None:
    """Make a node a worker, which only runs tasks and proxies traffic."""
    _set_role(node, "node")


@app.command("rm")
def remove(node: NodeArgument, _dry_run: DryRunOption = False, yes: YesOption = False) -> None:
    """Remove a node and revoke its certificate immediately. Drain a healthy node first."""
    client = connect()
    loss_warnings = _data_loss_warning(client, node)
    confirm(" ".join([*loss_warnings, f"Permanently remove the node {node} from the cluster?"]), yes)
    reply = client.call(REMOVE_NODE, node)
    print_result(
        reply, [f"{node}: removed; its certificate and its join token are revoked", *loss_warnings, *reply.warnings]
    )


@app.command()
def forget(node: NodeArgument, _dry_run: DryRunOption = False, yes: YesOption = False) -> None:
    """Delete the record of a host that is gone. It must be down and have no tasks."""
    client = connect()
    loss_warnings = _data_loss_warning(client, node)
    confirm(" ".join([*loss_warnings, f"Forget the node {node}, with its labels and taints?"]), yes)
    reply = client.call(FORGET_NODE, node)
    print_result(reply, [f"{node}: forgotten", *loss_warnings, *reply.warnings])


def _set_role(node: str, role: Literal["node", "voter"]) -> None:
    reply = connect().call(SET_NODE_ROLE, node, body=RoleChange(role=role))
    print_result(reply, [f"{node}: has the role {role}", *reply.warnings])


def _data_loss_warning(client: ApiClient, node: str) -> list[str]:
    """Return warnings about the volumes, backups and images that the cluster would lose with the node."""
    view = client.call(GET_NODE, node)
    volume_warning = (
        f"{node} holds the data of {', '.join(view.data)}. Services that mount it wait until you run "
        "'swarmlet restore --volume', 'volume promote' or 'volume rm'."
    )
    image_warning = f"{node} holds the only copy of some pushed images, which must then be pushed again."
    retained_warning = f"{node} holds {', '.join(view.retained_data)}, which the cluster loses with it."
    warnings = []
    if view.data:
        warnings.append(volume_warning)
    if view.last_blob_copies:
        warnings.append(image_warning)
    if view.retained_data:
        warnings.append(retained_warning)
    return warnings


def _update_node(node: str, change: schema.NodeChange, outcome: str) -> None:
    print_result(connect().call(CHANGE_NODE, node, body=change), f"{node}: {outcome}")
