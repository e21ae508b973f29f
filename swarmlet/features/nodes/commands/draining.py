"""Waiting for a node's drain, for `machine drain` and `machine rm`."""

import math

from swarmlet.api.schema.nodes import DrainView
from swarmlet.cli.convergence import is_move_stalled
from swarmlet.cli.output import ProgressPrinter, format_task_count, print_warnings
from swarmlet.cli.waiting import poll_until_timeout
from swarmlet.client import ApiClient
from swarmlet.errors import ActionFailed
from swarmlet.features.nodes.endpoints import GET_NODE
from swarmlet.features.nodes.schema.cluster import VotersView
from swarmlet.model.warnings import WarningKind


def wait_until_drained(
    client: ApiClient, node: str, timeout_s: float | None, deadline_s: float | None, progress: ProgressPrinter
) -> None:
    """Wait until the node has no tasks, movable volumes or image blobs left.

    Without a timeout, this waits until the drain's deadline, and beyond that as long as there is progress.
    """
    longest_stop_grace_s = 0.0
    remaining = ""
    for view in poll_until_timeout(lambda: client.latest.call(GET_NODE, node), timeout_s, progress):
        drain = view.drain
        if drain is None:
            raise ActionFailed("DrainEnded", f"{node}: the drain was cancelled because the node was uncordoned")

        volume_notes = []
        for name, reason in drain.staying_volumes.items():
            volume_notes.append(f"volume {name} stays on {node}: {reason}")
        # `drain.left` counts the remaining tasks by service.
        if not (drain.left or drain.moving_volumes or drain.moving_blobs):
            for note in volume_notes:
                print_warnings(WarningKind.VOLUME_STAYS.describe(note))
            return

        remaining = _format_remaining_tasks(drain)
        if drain.is_blocked:
            cause = "; ".join(["the data is there", *volume_notes])
            raise ActionFailed(
                "DataOnNode",
                f"{node} is not drained: {', '.join(drain.pinned_by_data)} cannot move, because {cause}. "
                f"'swarmlet machine drain {node} --deadline 0' stops them until 'swarmlet machine uncordon {node}'",
            )

        progress.update(f"remaining: {remaining}")
        # A task that is using its stop grace period shows no progress, so the stall check allows for that time.
        longest_stop_grace_s = max(longest_stop_grace_s, drain.stop_grace_s)
        # Without a timeout, give up only when nothing progresses. Waiting for the drain's deadline or for a moving
        # volume is not a stall.
        checks_for_stall = timeout_s is None and progress.elapsed_s > (deadline_s or 0) and not drain.moving_volumes
        if checks_for_stall:
            # Count the stall from the deadline on. Only the first call with this label restarts the stall timer.
            progress.measure("the deadline has passed")
            if is_move_stalled(client, drain.left, progress, longest_stop_grace_s):
                break
    raise ActionFailed("NotDrained", f"{node} is not drained after {progress.elapsed_s:.0f} s, remaining: {remaining}")


def _format_remaining_tasks(drain: DrainView) -> str:
    """List the volumes, tasks and image blobs that still have to leave a draining node, in one line."""
    parts = []
    for name, state in drain.moving_volumes.items():
        parts.append(f"volume {name} ({state})")
    for service, count in sorted(drain.left.items()):
        tasks = format_task_count(count, service)
        if service in drain.waits_for:
            tasks += f" ({drain.waits_for[service]})"
        parts.append(tasks)
    if drain.moving_blobs:
        parts.append(f"image blobs ({drain.moving_blobs})")
    return ", ".join(parts)


def measure_voters(view: VotersView, progress: ProgressPrinter) -> None:
    """Count it as progress if the voters change, or a member catches up with the log."""
    for member in view.items:
        # A new key or a rising value counts as progress, so the lag is negated.
        progress.measure((member.id, member.votes), -math.inf if member.lag is None else -member.lag)
