"""The commands of `swarmlet machine` that inspect a node, or change its scheduling state, labels, taints and roles."""

from typing import Annotated, Literal

import typer

from swarmlet.api.common_endpoints import LIST_NODES
from swarmlet.api.schema.nodes import TaintView
from swarmlet.cli.arguments import InvalidArgument, declare_timeout, parse_duration_s
from swarmlet.cli.completion import complete_names
from swarmlet.cli.connection import connect
from swarmlet.cli.losses import Destruction, ForceOption, destroy
from swarmlet.cli.options import DryRunOption, YesOption
from swarmlet.cli.output import ProgressPrinter, print_document, print_result
from swarmlet.features.nodes.commands.draining import wait_until_drained
from swarmlet.features.nodes.endpoints import CHANGE_NODE, DRAIN_NODE, GET_NODE, SET_NODE_ROLE
from swarmlet.features.nodes.schema import cluster as schema
from swarmlet.features.nodes.schema.cluster import DrainRequest, RoleChange

TAINT_EFFECTS = {"noschedule": "no-schedule", "noexecute": "no-execute"}
"""Taint effects by their lowercase name without hyphens, so that the Kubernetes spelling works too."""

app = typer.Typer()
NodeArgument = Annotated[
    str,
    typer.Argument(metavar="NODE", help="A node's name or ID.", autocompletion=complete_names(LIST_NODES)),
]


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
    force: ForceOption = False,
) -> None:
    """Cordon a node and move its tasks and volumes elsewhere.

    Respects each service's max_unavailable. Tasks whose data cannot move, such as a host path, keep running unless
    --deadline stops them. Files outside volumes do not move, so they need --force.
    'swarmlet machine uncordon' ends the drain.
    """
    client = connect()
    deadline_s = None if deadline is None else parse_duration_s(deadline)
    request = Destruction(DRAIN_NODE, node, body=DrainRequest(deadline_s=deadline_s))
    question = f"Drain {node}?" if deadline is None else f"Drain {node} within {deadline}?"
    reply = destroy(client, request, question, yes=yes, force=force, asks_if_lossless=False)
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


def _set_role(node: str, role: Literal["node", "voter"]) -> None:
    reply = connect().call(SET_NODE_ROLE, node, body=RoleChange(role=role))
    print_result(reply, [f"{node}: has the role {role}", *reply.warnings])


def _update_node(node: str, change: schema.NodeChange, outcome: str) -> None:
    print_result(connect().call(CHANGE_NODE, node, body=change), f"{node}: {outcome}")
