"""Nodes: what there are, what people change about them, who of them votes, and moving tasks so that they are even."""

import math
import sys
from typing import Annotated, Literal

import typer

from swarmlet.api.client import ApiClient
from swarmlet.api.schema import cluster as schema
from swarmlet.cli.completion import names_of
from swarmlet.cli.connection import connect
from swarmlet.cli.listing import WATCHING, listing, show_table
from swarmlet.cli.options import DryRunOption, YesOption, confirm
from swarmlet.cli.output import (
    ProgressLines,
    is_for_programs,
    report,
    tasks_counted,
    told_programs,
)
from swarmlet.cli.waiting import TIMEOUT_S, DetachOption, TimeoutOption, polls
from swarmlet.cli.words import BadWord, duration_s
from swarmlet.errors import Failed

DEADLINE_PATIENCE_S = 60.0
"""After a drain's deadline and the longest grace period: for the engine, and the word of it to get here."""
EFFECTS = {"noschedule": "no-schedule", "noexecute": "no-execute"}
"""As Kubernetes writes them, too; without the hyphen and in lower case."""

node_app = typer.Typer(
    no_args_is_help=True,
    help="Cordon, drain, label, taint, promote, demote, remove and forget nodes. `swarmlet nodes` lists them.",
)

NodeArgument = Annotated[
    str,
    typer.Argument(
        metavar="NODE", help="A node's name or id, as `swarmlet nodes` shows it.", autocompletion=names_of("nodes")
    ),
]


@listing
def nodes() -> None:
    """The cluster's nodes."""
    show_table(
        connect().nodes.list(),
        "name address liveness role tasks cpus memory=memory_bytes devices runtime scheduling taints id problems "
        "| version architecture labels",
        role=lambda node: "worker" if node.node_role == "node" else node.role,
        cpus=lambda node: f"{node.cpus:g}",
        memory=lambda node: f"{node.memory_bytes / 1024**3:.1f} GiB",
        devices=lambda node: " ".join(f"{kind}:{count}" for kind, count in sorted(node.devices.items())),
        scheduling=_scheduling,
        taints=lambda node: " ".join(map(_taint_text, node.taints)),
        problems=lambda node: "; ".join(node.problems),
    )


@listing
def proxy(
    node: Annotated[
        str | None,
        typer.Argument(metavar="NODE", help="Else the node that is asked.", autocompletion=names_of("nodes")),
    ] = None,
) -> None:
    """What a node's proxy carries: published ports and services' own addresses, and the tasks that they lead to."""
    show_table(
        connect().nodes.traffic(node),
        "port service clients task node open=active connected failed connect=connect_ms state",
        empty="the proxy carries nothing: no port is published, and no task there has connected to a service",
        connect=lambda carried: f"{carried.connect_ms:g} ms" if carried.connected else "-",
    )


def _scheduling(node: schema.NodeView) -> str:
    if node.drain is not None:
        left = sum(node.drain.left.values())
        return f"draining ({left} left)" if left else "drained"
    return "cordoned" if node.cordoned else ""


def _taint_text(taint: schema.TaintView) -> str:
    value = f"={taint.value}" if taint.value else ""
    return f"{taint.key}{value}:{taint.effect}"


@node_app.command()
def cordon(node: NodeArgument, _dry_run: DryRunOption = False) -> None:
    """Place no new tasks there. Those that run stay."""
    _change(node, schema.NodeChange(cordoned=True), "cordoned")


@node_app.command()
def uncordon(node: NodeArgument, _dry_run: DryRunOption = False) -> None:
    """Place tasks there again. Ends a drain."""
    _change(node, schema.NodeChange(cordoned=False), "uncordoned")


@node_app.command()
def drain(
    node: NodeArgument,
    deadline: Annotated[
        str | None,
        typer.Option(
            metavar="DURATION", help="Like 90s, 5m or 1h: then what is left is stopped, whatever that costs. 0 at once."
        ),
    ] = None,
    wait: Annotated[bool, typer.Option("--wait/--detach", help="Wait until nothing is left there, or return.")] = True,
    timeout: Annotated[
        float | None, typer.Option("--timeout", help="Seconds to wait; the drain itself goes on.")
    ] = None,
    _dry_run: DryRunOption = False,
    yes: YesOption = False,
) -> None:
    """Cordon a node and let everything leave it, under the services' `max_unavailable`. Ends by `node uncordon`.

    Tasks whose data is on the node cannot move: they keep running, unless --deadline stops them.
    """
    client = connect()
    deadline_s = None if deadline is None else duration_s(deadline)
    if deadline is not None:
        confirm(f"Stop all that is left on {node} after {deadline}, also without a replacement?", yes)
    reply = client.nodes.drain(node, deadline_s)
    if not wait:
        report(reply, f"{node}: drains")
        return
    progress = ProgressLines()
    _wait_drained(client, node, timeout, deadline_s, progress)
    report(reply, f"{node}: drained after {progress.passed_s:.1f} s")


@node_app.command()
def label(
    node: NodeArgument,
    labels: Annotated[list[str], typer.Argument(metavar="KEY=VALUE|KEY-", help="To set; with a '-' to remove.")],
    _dry_run: DryRunOption = False,
) -> None:
    """Set labels on a node or remove them. They win over those in its own configuration."""
    wanted: dict[str, str | None] = {}
    for word in labels:
        key, equals, value = word.partition("=")
        if equals:
            wanted[key] = value
        elif word.endswith("-"):
            wanted[word[:-1]] = None
        else:
            raise BadWord(word, "KEY=VALUE to set a label, KEY- to remove it")
    _change(node, schema.NodeChange(labels=wanted), "labelled")


@node_app.command()
def taint(
    node: NodeArgument,
    taints: Annotated[
        list[str],
        typer.Argument(metavar="TAINT", help="KEY[=VALUE]:no-schedule or :no-execute. KEY[:EFFECT]- removes one."),
    ],
    _dry_run: DryRunOption = False,
) -> None:
    """Keep away what does not tolerate it: new tasks (no-schedule), or those that run there, too (no-execute)."""
    wanted = schema.NodeChange()
    for word in taints:
        named, _, effect = word.removesuffix("-").partition(":")
        if word.endswith("-"):
            unwanted = {"key": named.partition("=")[0], "effect": _effect(word, effect) if effect else None}
            wanted.untaint.append(schema.UnwantedTaintView.model_validate(unwanted))
        else:
            key, _, value = named.partition("=")
            added = {"key": key, "value": value, "effect": _effect(word, effect)}
            wanted.taints.append(schema.TaintView.model_validate(added))
    _change(node, wanted, "tainted" if wanted.taints else "untainted")


def _effect(word: str, effect: str) -> str:
    plain = effect.lower().replace("-", "")
    if plain not in EFFECTS:
        raise BadWord(word, "KEY:no-schedule or KEY=VALUE:no-execute, and KEY- to remove it")
    return EFFECTS[plain]


@node_app.command()
def forget(node: NodeArgument, _dry_run: DryRunOption = False, yes: YesOption = False) -> None:
    """Strike a node off whose host never returns. It must be down, and nothing assigned to it."""
    client = connect()
    loss = _data_loss(client, node)
    confirm(" ".join([*loss, f"Forget the node {node}, with its labels and taints?"]), yes)
    reply = client.nodes.forget(node)
    report(reply, [f"{node}: forgotten", *loss])


@node_app.command()
def remove(node: NodeArgument, _dry_run: DryRunOption = False, yes: YesOption = False) -> None:
    """Cut a node off at once and for good, also a stolen one. Drain a healthy node first."""
    client = connect()
    loss = _data_loss(client, node)
    confirm(" ".join([*loss, f"Cut the node {node} off for good?"]), yes)
    reply = client.nodes.remove(node)
    report(reply, [f"{node}: removed; its certificate and its join token are useless now", *loss, *reply.warnings])


def _data_loss(client: ApiClient, node: str) -> list[str]:
    """Return a warning that names the data which removing the node gives up; empty if it holds none."""
    data = client.nodes.get(node).data
    return (
        [f"This gives up the data on {node} ({', '.join(data)}): its services start empty elsewhere."] if data else []
    )


@node_app.command()
def promote(node: NodeArgument, _dry_run: DryRunOption = False) -> None:
    """Give a node the role voter: it may then vote, lead, change the cluster and open all secrets."""
    _set_role(node, "voter")


@node_app.command()
def demote(node: NodeArgument, _dry_run: DryRunOption = False) -> None:
    """Make a node a worker: it only runs tasks and carries traffic."""
    _set_role(node, "node")


def _set_role(node: str, role: Literal["node", "voter"]) -> None:
    reply = connect().nodes.set_role(node, role)
    report(reply, [f"{node}: has the role {role}", *reply.warnings])


def _change(node: str, change: schema.NodeChange, what: str) -> None:
    report(connect().nodes.update(node, change), f"{node}: {what}")


def _wait_drained(
    client: ApiClient, node: str, timeout_s: float | None, deadline_s: float | None, progress: ProgressLines
) -> None:
    """Until nothing is left there, as the peer that answers hears of it. Without a time-out as long as the deadline and
    the tasks' grace periods allow, or for ever."""
    grace_s, left = 0.0, ""
    for view in polls(lambda: client.latest.nodes.get(node), timeout_s, progress):
        if view.drain is None:
            raise Failed("DrainEnded", f"{node}: the drain was ended, somebody has uncordoned the node")
        if not view.drain.left:
            return
        left = _left(view.drain)
        if view.drain.is_blocked:
            raise Failed(
                "DataOnNode",
                f"{node} is not drained: {', '.join(view.drain.held_by_data)} cannot move, because the data is there. "
                f"'swarmlet node drain {node} --deadline 0' stops the tasks until 'swarmlet node uncordon {node}'",
            )
        progress.say(f"left: {left}")
        grace_s = max(grace_s, view.drain.stop_grace_s)
        ended_by_s = math.inf if deadline_s is None else deadline_s + grace_s + DEADLINE_PATIENCE_S
        if timeout_s is None and progress.passed_s > ended_by_s:
            break
    raise Failed("NotDrained", f"{node} is not drained after {progress.passed_s:.0f} s, left there: {left}")


def _left(drain: schema.DrainView) -> str:
    reasons = {service: f" ({why})" for service, why in drain.waits_for.items()}
    left = sorted(drain.left.items())
    return ", ".join(tasks_counted(count, service) + reasons.get(service, "") for service, count in left)


def rebalance(
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only show what would be moved.")] = False,
    moves: Annotated[
        int, typer.Option("--moves", min=1, max=schema.MOVES_MAX, help="Move no more than so many.")
    ] = schema.MOVES_MAX,
    detach: DetachOption = False,
    timeout: TimeoutOption = TIMEOUT_S,
) -> None:
    """Make a lopsided cluster even again, in few moves: each task stops when its successor serves elsewhere."""
    client = connect()
    reply = client.cluster.rebalance(moves, dry_run=dry_run)
    if not reply.moves:
        report(reply, "the cluster is even: nothing to move")
    elif not told_programs(reply):
        show_table(reply.moves, "task service from=source to=target why")
    if reply.moves and not dry_run and not detach:
        _wait_moved(client, [move.task for move in reply.moves], timeout, ProgressLines())
        print(f"{len(reply.moves)} moved", file=sys.stderr)


def _wait_moved(client: ApiClient, tasks: list[str], timeout_s: float, progress: ProgressLines) -> None:
    for listed in polls(client.latest.tasks.list, timeout_s, progress):
        running = {task.id for task in listed}
        left = [task for task in tasks if task in running]
        if not left:
            return
    raise Failed(
        "NotMoved",
        f"not moved after {progress.passed_s:.0f} s: {', '.join(left)}; they go on serving where they are, and "
        "'swarmlet services' says what they wait for",
    )


@listing
def voters(
    chosen: Annotated[
        str | None,
        typer.Option("--set", metavar="NODE,NODE,…", help="Let exactly these nodes vote, by name or id."),
    ] = None,
    auto: Annotated[bool, typer.Option("--auto", help="Leave the choice to the cluster again.")] = False,
    timeout: Annotated[float, typer.Option("--timeout", help="Seconds to wait until a list is followed.")] = 60.0,
    _dry_run: DryRunOption = False,
) -> None:
    """Who votes and who only follows, with zone, health and how far each log is; or who is to vote."""
    if chosen is not None and auto:
        raise Failed("BothWays", "--set and --auto exclude each other: give one of them")
    client = connect()
    if chosen is not None or auto:
        if WATCHING.get():
            raise typer.BadParameter("--watch only looks: leave out --set and --auto")
        names = None if chosen is None else [name.strip() for name in chosen.split(",") if name.strip()]
        reply = client.voters.set(names)
        for warning in reply.warnings:
            print(f"warning: {warning}", file=sys.stderr)
        if names is not None:
            _wait_followed(client, timeout, ProgressLines())
    view = client.voters.get()
    if not is_for_programs():
        print(f"chosen by  {'the cluster' if view.automatic else 'a list: ' + ', '.join(view.listed)}")
        if view.problem:
            print(f"problem    {view.problem}")
    show_table(
        view.items,
        "node=name role zone health lag index=match_index id | votes listed",
        whole=view,
        zone=lambda voter: voter.zone or "-",
    )


def _wait_followed(client: ApiClient, timeout_s: float, progress: ProgressLines) -> None:
    """Until those who vote are those on the list, as the peer that answers knows it."""
    for view in polls(client.latest.voters.get, timeout_s, progress):
        if not view.changing and all(one.votes == one.listed for one in view.items):
            return
    why = view.problem or "see swarmlet voters"
    raise Failed("NotFollowed", f"committed, but not so after {timeout_s:g} s: {why}")
