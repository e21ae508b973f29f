"""`swarmlet cluster`: operate the cluster as a whole."""

import sys
import time
from collections.abc import Callable
from functools import partial
from typing import Annotated

import typer

from swarmlet.api.common_endpoints import LIST_TASKS
from swarmlet.api.queries import LossQuery
from swarmlet.cli.arguments import declare_timeout
from swarmlet.cli.connection import connect
from swarmlet.cli.convergence import is_move_stalled
from swarmlet.cli.listing import WATCHING, listing_command, show_table
from swarmlet.cli.losses import Destruction, ForceOption, destroy
from swarmlet.cli.options import DryRunOption, YesOption
from swarmlet.cli.output import (
    ProgressPrinter,
    is_machine_readable,
    print_if_machine_readable,
    print_losses,
    print_record,
    print_result,
    print_warnings,
)
from swarmlet.cli.waiting import STALL_TIMEOUT_S, DetachOption, TimeoutOption, poll_until_timeout
from swarmlet.client import ApiClient, is_transient_error
from swarmlet.errors import ActionFailed, SwarmletError
from swarmlet.features.nodes.commands.cluster import backup, ca, join_token, recovery, settings
from swarmlet.features.nodes.commands.draining import measure_voters
from swarmlet.features.nodes.endpoints import GET_VOTERS, REBALANCE_CLUSTER, SET_VOTERS
from swarmlet.features.nodes.event_cursor import EventCursor
from swarmlet.features.nodes.schema import cluster as schema
from swarmlet.features.nodes.schema.cluster import EventView, RebalanceRequest, VotersRequest

app = typer.Typer(name="cluster", no_args_is_help=True, help="Manage settings, upgrades, voters, CA and backups.")
app.add_typer(recovery.app)
app.add_typer(settings.app)
app.add_typer(backup.app)
app.add_typer(join_token.app)
app.add_typer(ca.app)


@app.command()
@listing_command
def voters(
    chosen: Annotated[
        str | None,
        typer.Option("--set", metavar="NODE,NODE,…", help="Make exactly these nodes the voters, by name or ID."),
    ] = None,
    auto: Annotated[bool, typer.Option("--auto", help="Let the cluster choose its voters.")] = False,
    timeout: TimeoutOption = None,
    _dry_run: DryRunOption = False,
) -> None:
    """List Raft members and their lag, or set the voters."""
    if chosen is not None and auto:
        raise ActionFailed("ConflictingOptions", "--set and --auto are mutually exclusive: pass only one")
    client = connect()
    if chosen is not None or auto:
        if WATCHING.get():
            raise typer.BadParameter("--watch is read-only: omit --set and --auto")
        # None lets the cluster choose its voters (--auto).
        names = None if chosen is None else [name.strip() for name in chosen.split(",") if name.strip()]
        reply = client.call(SET_VOTERS, body=VotersRequest(voters=names))
        print_warnings(*reply.warnings)
        if names is not None:
            _wait_voters_applied(client, timeout, ProgressPrinter())
    view = client.call(GET_VOTERS)
    if not is_machine_readable():
        print(f"chosen by  {'the cluster' if view.automatic else 'a list: ' + ', '.join(view.listed)}")
        if view.problem:
            print(f"problem    {view.problem}")
    show_table(
        view.items,
        "node=name role zone health lag index=match_index id | votes listed",
        whole=view,
        zone=lambda voter: voter.zone or "-",
    )


def _wait_voters_applied(client: ApiClient, timeout_s: float | None, progress: ProgressPrinter) -> None:
    """Wait until the actual voters match the configured list, as seen by the responding node."""
    for view in poll_until_timeout(partial(client.latest.call, GET_VOTERS), timeout_s, progress, STALL_TIMEOUT_S):
        measure_voters(view, progress)
        # Exactly the listed members must have a vote.
        if not view.changing and all(member.votes == member.listed for member in view.items):
            return
    cause = view.problem or "see swarmlet cluster voters"
    raise ActionFailed(
        "NotFollowed", f"committed, but not in effect after {timeout_s or round(progress.elapsed_s):g} s: {cause}"
    )


@app.command()
def rebalance(
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Show the moves without making them.")] = False,
    moves: Annotated[
        int, typer.Option("--moves", min=1, max=schema.MOVES_MAX, help="Maximum number of tasks to move.")
    ] = schema.MOVES_MAX,
    detach: DetachOption = False,
    timeout: TimeoutOption = None,
    yes: YesOption = False,
    force: ForceOption = False,
) -> None:
    """Move tasks to even out the load across nodes.

    Each task stops only after its replacement is ready. Files outside volumes do not move, so they need --force.
    """
    client = connect()
    body = RebalanceRequest(moves_max=moves)
    if dry_run:
        reply = client.call(REBALANCE_CLUSTER, body=body, dry_run=True, consent=LossQuery(force=force))
        print_losses(reply.lost)
    else:
        request = Destruction(REBALANCE_CLUSTER, body=body)
        reply = destroy(client, request, "Move these tasks?", yes=yes, force=force, asks_if_lossless=False)
    if not reply.moves:
        print_result(reply, "the cluster is balanced: nothing to move")
    elif not print_if_machine_readable(reply):
        show_table(reply.moves, "task service from=source to=target reason=why")
    if reply.moves and not dry_run and not detach:
        _wait_tasks_moved(client, [move.task for move in reply.moves], timeout, ProgressPrinter())
        print(f"{len(reply.moves)} moved", file=sys.stderr)


def _wait_tasks_moved(client: ApiClient, tasks: list[str], timeout_s: float | None, progress: ProgressPrinter) -> None:
    """Wait until the moved tasks have been replaced and no longer exist. Raises `ActionFailed` if that stalls."""
    for current_tasks in poll_until_timeout(partial(client.latest.call, LIST_TASKS), timeout_s, progress):
        current_ids = {task.id for task in current_tasks}
        unmoved_ids = [task_id for task_id in tasks if task_id in current_ids]
        if not unmoved_ids:
            return
        # A rising value counts as progress, so the number of remaining tasks is negated.
        progress.measure("moved", -len(unmoved_ids))
        services = {task.service for task in current_tasks if task.id in unmoved_ids}
        if timeout_s is None and is_move_stalled(client, services, progress):
            break
    raise ActionFailed(
        "NotMoved",
        (
            f"not moved after {progress.elapsed_s:.0f} s: {', '.join(unmoved_ids)}; "
            "they keep running on their current nodes, and 'swarmlet service ls' shows what they are waiting for"
        ),
    )
