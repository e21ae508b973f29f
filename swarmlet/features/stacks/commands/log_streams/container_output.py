"""Follow the exact output of a one-off command's container, as `swarmlet run` prints it.

That output is the command's result, like the output of `exec`, so it does not come from the redacted logs.

- A stream ends when the container exits. It is reopened once more after the task's final exit.
- A broken stream, whether to the client or between nodes, resumes after its last line through any node.
- An interruption and its end are each reported once. A task is abandoned only when the cluster no longer knows it, or
  when it should stop and its node stays unreachable.
"""

import time
from collections import Counter
from collections.abc import Iterable, Iterator
from http import HTTPStatus

from swarmlet.api.schema import ProblemType
from swarmlet.api.schema.services import GAP, LogLineView, TaskView
from swarmlet.cli.convergence import TERMINAL_PHASES
from swarmlet.client import ApiClient, ApiError, is_transient_error
from swarmlet.errors import SwarmletError
from swarmlet.features.stacks.commands.log_streams.reading import RECONNECT_S, get_http_status, refresh_task
from swarmlet.features.stacks.endpoints import STREAM_OUTPUT, OutputQuery

FAILURES_MAX = 120
"""After this many failed reads in a row, the output is no longer followed, unless the task should still be running."""
RETRYABLE_STATUSES = (HTTPStatus.NOT_FOUND, HTTPStatus.CONFLICT, HTTPStatus.TOO_MANY_REQUESTS)
TIMESTAMP_EPSILON_S = 5e-7
"""Half a microsecond. Timestamps have microsecond resolution."""


class OutputCursor:
    """A position in a container's output. All lines of one write share a timestamp, so it counts those too."""

    def __init__(self) -> None:
        self.at: float | None = None
        """The timestamp of the last line that was yielded."""
        self._seen = Counter[tuple[str, str]]()
        """How often each line, as its stream and text, has been yielded with the timestamp `at`."""

    @property
    def since(self) -> float:
        """The parameter of the next request."""
        return 0.0 if self.at is None else max(0.0, self.at - TIMESTAMP_EPSILON_S)

    def filter_new_lines(self, lines: Iterable[LogLineView]) -> Iterator[LogLineView]:
        """Yield the lines not seen before and advance the cursor. `lines` is the response to a request with `since`."""
        # The response begins with all lines that have the cursor's timestamp, including those already yielded.
        expected_repeats = self._seen.copy()
        # A gap marker is void if a repeated line follows it: the rotation has deleted only lines that were yielded.
        undecided_gaps = list[LogLineView]()
        for line in lines:
            key = line.stream, line.text
            if line.at == self.at and expected_repeats[key] > 0:
                expected_repeats[key] -= 1
                undecided_gaps.clear()
            elif line.at == self.at and line.stream == GAP:
                undecided_gaps.append(line)
            else:
                expected_repeats.clear()
                yield from map(self._advance, (*undecided_gaps, line))
                undecided_gaps.clear()
        yield from map(self._advance, undecided_gaps)

    def _advance(self, line: LogLineView) -> LogLineView:
        """Move the cursor to a line, and return that line."""
        if line.at != self.at:
            self._seen.clear()
        self._seen[line.stream, line.text] += 1
        self.at = line.at
        return line


class FollowedOutput:
    """One task's output, which reconnects after errors."""

    def __init__(self, client: ApiClient, task: TaskView) -> None:
        self._client = client
        self._task = task
        self._cursor = OutputCursor()
        self._failures = 0
        self._is_interrupted = False
        self.has_gaps = False
        """Whether output is known to be missing. An interruption that was resumed loses none."""

    def read_lines(self) -> Iterator[LogLineView]:
        """Yield the task's lines and notices of interruptions, until the task has ended or is gone."""
        while True:
            try:
                yield from self._read_stream()
                self._failures = 0
                if self._task.phase in TERMINAL_PHASES:
                    return
            except SwarmletError as error:
                yield from self._handle_error(error)

            time.sleep(RECONNECT_S)
            task = refresh_task(self._client, self._task)
            # Give up if the task is gone, or if it was told to stop and its output cannot be read.
            if task is None or (self._failures > FAILURES_MAX and task.desired != "run"):
                if self._failures:
                    self.has_gaps = True
                    yield self._make_notice("the rest of its output is missing: the task is gone")
                return
            self._task = task

    def _read_stream(self) -> Iterator[LogLineView]:
        """Open the output at the cursor, and yield its new lines until the stream ends."""
        query = OutputQuery(follow=True, since=self._cursor.since)
        lines = self._client.stream(STREAM_OUTPUT, self._task.id, query=query, may_idle=True)
        try:
            for line in self._cursor.filter_new_lines(lines):
                if self._is_interrupted:
                    yield self._make_notice("output resumed")
                self._failures = 0
                self._is_interrupted = False
                self.has_gaps |= line.stream == GAP
                yield line
        except ApiError as error:
            # A missing container is normal before the task's first line, and an error afterwards.
            if error.problem.type != ProblemType.NO_LOG_YET or self._cursor.at is not None:
                raise

    def _handle_error(self, error: SwarmletError) -> Iterator[LogLineView]:
        """Count a failed read, and yield a notice at the second failure in a row. Raise an error that is permanent."""
        if not is_transient_error(error) and get_http_status(error) not in RETRYABLE_STATUSES:
            raise error
        self._failures += 1
        is_unknown_to_node = get_http_status(error) == HTTPStatus.NOT_FOUND and self._task.phase == "pending"
        if self._failures > 1 and not self._is_interrupted and not is_unknown_to_node:
            self._is_interrupted = True
            yield self._make_notice(f"output interrupted, reconnecting: {error}")

    def _make_notice(self, text: str) -> LogLineView:
        return LogLineView(task=self._task.id, node=self._task.node, at=time.time(), stream=GAP, text=text)
