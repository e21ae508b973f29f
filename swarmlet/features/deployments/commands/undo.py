"""The output that `swarmlet rollback` and `swarmlet restore` share."""

import sys
from collections.abc import Iterable
from typing import Literal

from swarmlet.cli.output import ProgressPrinter, format_age, is_machine_readable, print_result
from swarmlet.cli.plan_output import print_plan
from swarmlet.client import ApiClient
from swarmlet.errors import escape_unprintable
from swarmlet.features.deployments.commands.watching import Watcher
from swarmlet.features.deployments.endpoints import DeploymentView, UndoReply
from swarmlet.model.warnings import WarningKind, format_warning


def print_remarks(lines: Iterable[str]) -> None:
    """Print sentences for the user to standard error, which leaves standard output to the result."""
    for line in lines:
        print(escape_unprintable(line), file=sys.stderr)


def format_notes(reply: UndoReply) -> list[str]:
    """Format the things that a rollback or a restore leaves as they are."""
    return [format_warning(WarningKind.UNDO_NOTE.describe(note)) for note in reply.notes]


def print_dry_run(reply: UndoReply, lines: Iterable[str]) -> None:
    """Print the reply to a dry run: as the given lines and its plan, or in the selected format."""
    print_result(reply, lines)
    if is_machine_readable():
        return
    if reply.plan is None:
        print("dry run: nothing was changed")
    else:
        print_plan(reply.plan)


def print_detached(reply: UndoReply) -> None:
    """Print the result of a request that the user does not wait for."""
    print_result(reply, f"{reply.stack}: watch it with 'swarmlet history {reply.stack} {reply.number} --follow'")


def wait_for_outcome(
    client: ApiClient,
    reply: UndoReply,
    verb: Literal["rollback", "restore"],
    progress: ProgressPrinter,
    timeout_s: float | None,
) -> DeploymentView:
    """Watch the deployment that a reply names until it has ended. Raises `NotConverged` after the timeout."""
    watcher = Watcher(client, reply.stack, reply.number, progress, undo=verb)
    if reply.is_repeat:  # its earlier progress would look as if it were happening again
        watcher.skip_earlier_lines()
    return watcher.wait(timeout_s)


def print_repeat(reply: UndoReply, view: DeploymentView) -> None:
    """Print the outcome of the deployment that a request has repeated. It says nothing of the stack's health now."""
    print_result(reply, f"{reply.stack}: deployment {view.number} ended {view.status} {format_age(view.ended_at)} ago")
