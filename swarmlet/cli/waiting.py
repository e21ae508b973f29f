"""Wait for changes to take effect by polling the API with `poll_until_timeout`.

A committed change proceeds whether or not a node responds, so a poll that fails during an agent restart or a leader
election is retried.

A wait ends when it makes no progress, however long it has taken. Only an explicit `--timeout` is a fixed limit, and it
replaces that rule. A wait without either relies on the cluster to fail the operation.
"""

import math
import time
from collections.abc import Callable, Iterator
from typing import Annotated, TypeVar

import typer

from swarmlet.cli.arguments import declare_timeout
from swarmlet.cli.output import ProgressPrinter, heartbeat
from swarmlet.client import is_transient_error
from swarmlet.client.blocking import limit_slow_responses
from swarmlet.errors import SwarmletError

POLL_S = 0.2
UNREACHABLE_TIMEOUT_S = 60.0
"""A command fails after this long without any response, whatever its timeout. Agents restart within seconds."""
PolledT = TypeVar("PolledT")
STALL_TIMEOUT_S = 120.0
TimeoutOption = Annotated[float | None, declare_timeout("How long to wait. Default: as long as there is progress.")]
DetachOption = Annotated[bool, typer.Option("--detach", "-d", help="Return as soon as the change is committed.")]


def poll_until_timeout(
    poll: Callable[[], PolledT], timeout_s: float | None, progress: ProgressPrinter, stall_s: float = math.inf
) -> Iterator[PolledT]:
    """Yield the result of `poll` repeatedly, at least once, and print heartbeats meanwhile.

    An error from `poll` is re-raised if it is permanent or lasts too long.

    Args:
        poll: Requests the current state.
        timeout_s: The user's limit, which counts from the creation of `progress`.
        progress: The display to which the caller reports its progress.
        stall_s: Without a timeout, stop after this long without progress.
    """
    last_response_s = progress.elapsed_s
    limit_s = math.inf if timeout_s is None else timeout_s
    # Restart the stall timer: `measure` does so for any quantity that it has not seen before, such as a new object.
    progress.measure(object())
    with heartbeat(progress.status or "the cluster is working on it"):
        while True:
            try:
                with limit_slow_responses(limit_s - progress.elapsed_s):
                    result = poll()
            except SwarmletError as error:
                is_out_of_time = progress.elapsed_s >= min(limit_s, last_response_s + UNREACHABLE_TIMEOUT_S)
                if is_out_of_time or not is_transient_error(error):
                    raise
                progress.update(f"trying again: {error}")
            else:
                yield result
                last_response_s = progress.elapsed_s
                has_stalled = timeout_s is None and progress.stalled_s >= stall_s
                if last_response_s >= limit_s or has_stalled:
                    return
            time.sleep(POLL_S)
