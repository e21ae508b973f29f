"""Send a build's output to its deployment's log, which also tells the cluster that the client is still there."""

import threading
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from http import HTTPStatus
from itertools import islice
from typing import Literal

from swarmlet._util.text_files import UnreadableFile
from swarmlet.client import ApiClient, ApiError
from swarmlet.compose import ComposeError
from swarmlet.errors import ActionFailed, SwarmletError
from swarmlet.features.deployments.core.log import LINE_CHARACTERS_MAX
from swarmlet.features.deployments.endpoints import (
    BUILD_SILENCE_S_MAX,
    END_BUILD,
    REASON_CHARACTERS_MAX,
    SEND_BUILD_OUTPUT,
    BuildEnd,
    BuildOutput,
)
from swarmlet.model.deployments import DeploymentStatus

SEND_INTERVAL_S = 0.5
KEEPALIVE_S = BUILD_SILENCE_S_MAX / 6
BATCH_LINES = 200
"""Even lines of the greatest length then fit into one request."""
UNSENT_LINES_MAX = 50_000
ENDED_STATUSES = (HTTPStatus.CONFLICT, HTTPStatus.NOT_FOUND)
"""The replies for a deployment that is no longer building, and for one that was removed with its stack."""

BuildOutcome = Literal[DeploymentStatus.FAILED, DeploymentStatus.CANCELLED, DeploymentStatus.UNCHANGED]


class BuildLog:
    """The client's side of a deployment that it has opened. A log that cannot be sent does not fail the build."""

    def __init__(self, client: ApiClient, stack: str, number: int) -> None:
        self._client = client
        self._path = (stack, str(number))
        self._unsent: deque[str] = deque()
        self._dropped_count = 0
        self._sent_count = 0
        self._sent_at = time.monotonic()
        self._sending = threading.Lock()
        self.refusal: ApiError | None = None
        """Set once the deployment has ended without this client, as by being cancelled, superseded or removed."""

    def add(self, line: str) -> None:
        """Queue a line. It must be free of secrets already."""
        if len(self._unsent) >= UNSENT_LINES_MAX:
            self._dropped_count += 1
            return
        if self._dropped_count:
            self._unsent.append(f"[{self._dropped_count:,} lines could not be sent]")
            self._dropped_count = 0
        # A file name that is not UTF-8 would make the whole request invalid.
        self._unsent.append(line[:LINE_CHARACTERS_MAX].encode(errors="replace").decode())

    def add_or_stop(self, line: str) -> None:
        """Queue a line. Raises `ApiError` if the deployment has ended, so that its build stops too."""
        if self.refusal is not None:
            raise self.refusal
        self.add(line)

    @contextmanager
    def sending(self) -> Iterator[None]:
        """Send lines in the background during a block."""
        has_ended = threading.Event()

        def send_regularly() -> None:
            while not has_ended.wait(SEND_INTERVAL_S):
                self.flush()

        threading.Thread(target=send_regularly, name="build log", daemon=True).start()
        try:
            yield
        finally:
            has_ended.set()

    def flush(self) -> None:
        """Send the queued lines, or after a silence an empty list. What cannot be sent now stays queued."""
        with self._sending:
            while self.refusal is None and (self._unsent or time.monotonic() - self._sent_at >= KEEPALIVE_S):
                lines = list(islice(self._unsent.copy(), BATCH_LINES))  # a copy, since another thread appends
                output = BuildOutput(offset=self._sent_count, lines=lines)
                try:
                    self._client.call(SEND_BUILD_OUTPUT, *self._path, body=output)
                except SwarmletError as error:
                    if isinstance(error, ApiError) and error.problem.status in ENDED_STATUSES:
                        self.refusal = error
                    return
                for _ in lines:
                    self._unsent.popleft()
                self._sent_count += len(lines)
                self._sent_at = time.monotonic()

    def list_unsent(self) -> list[str]:
        """Return the lines that the cluster has not acknowledged."""
        with self._sending:
            return list(self._unsent)

    def end(self, outcome: BuildOutcome, reason: str) -> None:
        """End the deployment without sending its files. If this fails, the cluster notices the client's silence."""
        self.flush()
        if self.refusal is not None:
            return  # it has ended already, and after a removal of the stack its number may be another deployment's
        with suppress(SwarmletError):
            end = BuildEnd(outcome=outcome, reason=reason[:REASON_CHARACTERS_MAX])
            self._client.call(END_BUILD, *self._path, body=end)


def summarize_error(error: SwarmletError) -> str:
    """Return the reason that every reader of the stack may see. An error's own text may quote a file."""
    if isinstance(error, ActionFailed) and error.kind == "BuildFailed":
        return "a build has failed"
    if isinstance(error, ComposeError):
        return f"{error.place.filename}:{error.place.line} is invalid"
    if isinstance(error, UnreadableFile):
        return f"one of its files cannot be used ({error.problem})"
    if isinstance(error, ApiError):
        rules = sorted({refusal.rule for refusal in error.problem.refusals or ()})
        return f"the cluster has refused it ({', '.join(rules) or error.problem.title})"
    return "its client has failed"
