"""`swarmlet machine reboot`: reboot hosts, one at a time."""

import time
from functools import partial
from itertools import chain
from typing import Annotated

import typer

from swarmlet.api.common_endpoints import LIST_NODES
from swarmlet.cli.arguments import parse_duration_s, translate_validation_errors
from swarmlet.cli.completion import complete_names
from swarmlet.cli.connection import connect
from swarmlet.cli.losses import ForceOption
from swarmlet.cli.options import DryRunOption, YesOption, confirm
from swarmlet.cli.output import (
    ProgressPrinter,
    is_machine_readable,
    print_losses,
    print_result,
    print_text,
)
from swarmlet.cli.waiting import DetachOption, poll_until_timeout
from swarmlet.client import ApiClient, is_transient_error
from swarmlet.errors import ActionFailed, SwarmletError
from swarmlet.features.machines.endpoints import ABORT_REBOOT, GET_REBOOT, PLAN_REBOOT, START_REBOOT
from swarmlet.features.machines.schema.reboots import RebootPlanView, RebootRequest, RebootView
from swarmlet.features.nodes.endpoints import GET_NODE
from swarmlet.model.losses import check_losses
from swarmlet.model.quantities import format_duration

POLL_PAUSE_S = 0.8
app = typer.Typer()


@app.command()
def reboot(
    nodes: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[NODE]...",
            help="Names or IDs of nodes.",
            show_default="the hosts that need a reboot",
            autocompletion=complete_names(LIST_NODES),
        ),
    ] = None,
    all_nodes: Annotated[bool, typer.Option("--all", help="Reboot every host.")] = False,
    health_timeout: Annotated[
        str, typer.Option(metavar="DURATION", help="How long each host may take to empty, to return, and to recover.")
    ] = "10m",
    abort: Annotated[bool, typer.Option("--abort", help="Reboot no further host, or dismiss a failure.")] = False,
    detach: DetachOption = False,
    yes: YesOption = False,
    force: ForceOption = False,
    dry_run: DryRunOption = False,
) -> None:
    """Reboot hosts one at a time, and stop if one does not recover.

    Tasks without volumes move first, which needs --force if they have files of their own. Volumes stay, and their
    services wait for the host. The reboot continues if this command is interrupted. Run it again to follow it.
    """
    if [bool(nodes), all_nodes, abort].count(True) > 1:
        raise ActionFailed("ConflictingOptions", "NODE, --all and --abort are mutually exclusive")
    client = connect()
    view = client.call(GET_REBOOT)
    if view.is_active and (nodes or all_nodes):
        raise ActionFailed("RebootInProgress", "a reboot is in progress: follow it with 'swarmlet machine reboot'")
    if dry_run and (abort or view.is_active):
        print_result(view, f"dry run: {_describe(view)}")
        return

    if abort:
        view = client.call(ABORT_REBOOT)
    elif not view.is_active:
        timeout_s = parse_duration_s(health_timeout)
        plan = _plan(client, nodes or [], all_nodes)
        if not plan.nodes:
            print_result(plan, "No host needs a reboot. To reboot one anyway, name it or pass --all.")
            return
        request = _build_request(plan, timeout_s, force=force)
        if not is_machine_readable():
            print_text("\n".join(_describe_plan(plan)))
        losses = list(chain.from_iterable(node.lost for node in plan.nodes))
        check_losses(losses, is_forced=force)
        print_losses(losses)
        if dry_run:
            print_result(plan, "dry run: nothing was changed")
            return
        confirm(f"Reboot {', '.join(node.name for node in plan.nodes)}?", yes)
        view = client.call(START_REBOOT, body=request)

    if view.is_active and not detach:
        view = follow_reboot(client, view)
    if view.problem:
        raise ActionFailed("RebootFailed", f"{view.problem}. {_describe(view)}")
    if view.is_aborted and view.remaining and not abort:
        raise ActionFailed("RebootAborted", f"the reboot was aborted. {_describe(view)}")
    print_result(view, _describe(view))


def _plan(client: ApiClient, names: list[str], all_nodes: bool) -> RebootPlanView:
    """Return the plan for the chosen nodes. Raises `ActionFailed` if one cannot be rebooted."""
    named_ids = {client.call(GET_NODE, name).id for name in names}
    chosen_nodes = []
    for node in client.call(PLAN_REBOOT).nodes:
        if names and node.id not in named_ids:
            continue
        # A node that does not respond may need a reboot too, so it must not be passed over in silence.
        may_need_reboot = bool(node.reboot_reason) or not node.is_responding
        if not (names or all_nodes or may_need_reboot):
            continue
        if node.obstacle:
            advice = "" if names else " To go on without it, name the other hosts."
            raise ActionFailed("CannotReboot", f"{node.name} cannot be rebooted: {node.obstacle}.{advice}")
        chosen_nodes.append(node)
    return RebootPlanView(nodes=chosen_nodes)


def _build_request(plan: RebootPlanView, health_timeout_s: float, *, force: bool) -> RebootRequest:
    """Return the request that accepts exactly the consequences that the plan states."""
    downtime: set[str] = set()
    for node in plan.nodes:
        downtime.update(node.downtime)
    with translate_validation_errors():
        return RebootRequest(
            nodes=[node.id for node in plan.nodes],
            accepted_downtime=sorted(downtime),
            accepts_quorum_loss=any(node.loses_quorum for node in plan.nodes),
            force=force,
            health_timeout_s=health_timeout_s,
        )


def _describe_plan(plan: RebootPlanView) -> list[str]:
    lines = []
    for node in plan.nodes:
        lines.append(f"Reboot {node.name} ({node.reboot_reason})." if node.reboot_reason else f"Reboot {node.name}.")
        if node.downtime:
            lines.append(f"  Down until it is back: {', '.join(node.downtime)}.")
        if node.stacks_at_risk:
            lines.append(f"  At risk if it does not return: {', '.join(node.stacks_at_risk)}. See 'swarmlet status'.")
        if node.loses_quorum:
            lines.append("  The cluster has no quorum meanwhile, so it accepts no changes and holds no floating IP.")
            lines.append("  If this host does not return, do not count on an alert.")
    lines.append("A host's own address does not respond while it reboots.")
    return lines


def follow_reboot(client: ApiClient, started: RebootView) -> RebootView:
    """Print a reboot's progress until it ends, and return its final state. Raises `ActionFailed`."""
    progress = ProgressPrinter()
    last_response_s = 0.0
    for view in poll_until_timeout(partial(_fetch_if_reachable, client), None, progress):
        if view is None:
            if progress.elapsed_s - last_response_s > started.health_timeout_s:
                silence = f"the cluster has not responded for {format_duration(started.health_timeout_s)}"
                raise ActionFailed("RebootFailed", f"{silence}: check the console of the host that was rebooting")
            progress.update("waiting for the cluster to respond again")
        elif view.id != started.id:
            raise ActionFailed("RebootReplaced", "this reboot was dismissed or followed by another")
        elif not view.is_active:
            return view
        else:
            last_response_s = progress.elapsed_s
            progress.update(view.activity or "checking the next host")
        time.sleep(POLL_PAUSE_S)
    raise AssertionError("a poll without a timeout does not end")


def _fetch_if_reachable(client: ApiClient) -> RebootView | None:
    """Return the reboot's state, or None while the host that this command talks to, or the quorum, is away."""
    try:
        return client.call(GET_REBOOT)
    except SwarmletError as error:
        if is_transient_error(error):
            return None
        raise


def _describe(view: RebootView) -> str:
    """Summarize a reboot's state in one line."""
    sentences = []
    if view.rebooted:
        sentences.append(f"Rebooted and healthy: {', '.join(view.rebooted)}.")
    if view.remaining:
        sentences.append(f"{'In progress' if view.is_active else 'Not done'}: {', '.join(view.remaining)}.")
    return " ".join(sentences) or "There is no reboot."
