"""Command output: text and tables for users, or the same values as JSON or YAML for scripts."""

import json
import math
import os
import sys
import time
from collections import deque
from collections.abc import Hashable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from enum import StrEnum
from typing import TYPE_CHECKING, Literal

from swarmlet.cli.heartbeat import HEARTBEAT
from swarmlet.cli.terminal import escape_output, print_exact
from swarmlet.errors import SwarmletError, escape_unprintable
from swarmlet.model import quantities
from swarmlet.model.warnings import WarningText, format_warning

if TYPE_CHECKING:
    from pydantic import BaseModel

    from swarmlet.api.schema.services import ServiceView
    from swarmlet.api.schema.stacks import ServicePlanView
    from swarmlet.model.losses import Loss

WITHHELD_LINES_MAX = 100
AMOUNT_INTERVAL_S = 3.0
"""How often a changing amount, such as a byte count, is printed if rows cannot be updated in place."""


class OutputFormat(StrEnum):
    """An output format selected with `--output`."""

    TABLE = "table"
    WIDE = "wide"
    NAME = "name"
    JSON = "json"
    YAML = "yaml"


OUTPUT_FORMAT: ContextVar[OutputFormat] = ContextVar("output", default=OutputFormat.TABLE)
"""The output format of the running command. It also applies to errors."""


def set_output_format(output: OutputFormat) -> OutputFormat:
    """Set the output format of the running command."""
    OUTPUT_FORMAT.set(output)
    return output


def is_machine_readable() -> bool:
    """Return whether a machine-readable output format (name, JSON or YAML) is selected."""
    return OUTPUT_FORMAT.get() not in (OutputFormat.TABLE, OutputFormat.WIDE)


def print_if_machine_readable(value: object) -> bool:
    """Print a value as JSON or YAML if machine-readable output is selected, and return whether it did."""
    if is_machine_readable():
        print_document(value)
    return is_machine_readable()


def print_document(value: object) -> None:
    """Print a model or plain data as YAML if that format is selected, otherwise as indented JSON."""
    from pydantic_core import to_json

    text = _format_yaml(value) if OUTPUT_FORMAT.get() is OutputFormat.YAML else to_json(value, indent=2).decode()
    print_exact(f"{text}\n")


def print_record(value: "BaseModel | Mapping[str, object]") -> None:
    """Print one item of a stream: a YAML document if that format is selected, otherwise a line of JSON."""
    if OUTPUT_FORMAT.get() is OutputFormat.YAML:
        text = _format_yaml(value)
    else:
        text = json.dumps(value) if isinstance(value, Mapping) else value.model_dump_json()
    print_exact(f"{text}\n")


def _format_yaml(value: object) -> str:
    import yaml
    from pydantic_core import to_jsonable_python

    plain = to_jsonable_python(value)
    return yaml.safe_dump(plain, sort_keys=False, allow_unicode=True, explicit_start=True).removesuffix("\n")


def print_result(value: "BaseModel | Sequence[BaseModel]", text: str | Iterable[str]) -> None:
    """Print a command's result: `value` in machine-readable formats, otherwise the given text."""
    if not print_if_machine_readable(value):
        print_text(text if isinstance(text, str) else "\n".join(text))


def print_exact_result(value: "BaseModel", text: str) -> None:
    """Print a result that is meant to be saved: `value` in machine-readable formats, otherwise exactly the text."""
    if not print_if_machine_readable(value):
        print_exact(text)


def print_text(text: str) -> None:
    """Print lines that may quote a task or another tenant, with terminal control codes escaped."""
    print("\n".join(escape_unprintable(line.expandtabs()) for line in text.split("\n")))


def print_warnings(*warnings: WarningText) -> None:
    """Print each warning that is not empty to standard error."""
    for warning in filter(None, warnings):
        print(escape_unprintable(format_warning(warning)), file=sys.stderr)


def print_losses(losses: Iterable["Loss"]) -> None:
    """Print losses, unless the output is for a program, which finds them in the reply's `lost`."""
    if not is_machine_readable():
        for line in format_losses(losses):
            print(line, flush=True)


def format_losses(losses: Iterable["Loss"]) -> Iterator[str]:
    """Format one line for each loss."""
    for loss in losses:
        label = "loss (ONLY COPY)" if loss.is_only_copy else "loss"
        yield escape_unprintable(f"{label}: {loss.text}")


def heartbeat(status: str) -> AbstractContextManager[None]:
    """Return a context manager that prints `status` to standard error whenever its block is silent for too long.

    It prints nothing if a script reads standard error and expects JSON there.
    """
    return nullcontext() if is_machine_readable() and not sys.stderr.isatty() else HEARTBEAT.during(status)


class ProgressPrinter:
    """Shows progress while a command waits, except in machine-readable formats, and detects stalls.

    Only a status that was never shown before, or a new maximum in `measure`, counts as progress. A task that alternates
    between starting and crashing is therefore stalled.
    """

    def __init__(self, *, is_quiet: bool = False) -> None:
        """Create a display. A quiet one prints its lines only after a failure."""
        self.is_quiet = is_quiet
        self._withheld: deque[str] = deque(maxlen=WITHHELD_LINES_MAX)
        self.status = ""
        """The last line that was shown."""
        self.is_live = False
        """Whether rows are currently updated in place on a terminal."""
        self._started_at = time.monotonic()
        self._last_progress_at = self._started_at
        self._printed_at = self._started_at
        self._rows: dict[str, tuple[str, bool]] = {}
        """The current text of each row and whether it is done, by the row's name."""
        self._printed_rows: dict[str, tuple[str, str]] = {}
        """The status and amount that were last printed as a line, by the row's name."""
        self._maximums: dict[Hashable, float] = {}

    @property
    def elapsed_s(self) -> float:
        """Seconds since the progress display was created."""
        return time.monotonic() - self._started_at

    @property
    def stalled_s(self) -> float:
        """Seconds since the last progress."""
        return time.monotonic() - self._last_progress_at

    def measure(self, quantity: Hashable, value: float = 0) -> None:
        """Reset the stall timer if `quantity` is new, or if its value is higher than ever before."""
        if value > self._maximums.get(quantity, -math.inf):
            self._maximums[quantity] = value
            self._last_progress_at = time.monotonic()

    def update(self, line: str) -> None:
        """Print a status line if it differs from the previous one."""
        self.measure(line)
        if line != self.status:
            self._print(line)

    def update_row(self, name: str, status: str, amount: str = "", *, is_done: bool = False) -> None:
        """Show the status of one of several things: in place if the display is live, otherwise when it changes.

        `amount` changes often, like a byte count, and gets a line of its own only every few seconds.
        """
        text = f"{status} {amount}".strip()
        self._rows[name] = text, is_done
        printed_status, printed_amount = self._printed_rows.get(name, (None, ""))
        is_amount_due = amount != printed_amount and time.monotonic() - self._printed_at >= AMOUNT_INTERVAL_S
        if not self.is_live and (status != printed_status or is_amount_due):
            self._printed_rows[name] = status, amount
            self._print(f"{name} {text}")

    def withhold(self, line: str) -> None:
        """Keep a line for `explaining_failure`."""
        self._withheld.append(line)

    @contextmanager
    def explaining_failure(self) -> Iterator[None]:
        """Print the last lines that a quiet display has left out, to standard error, if a block raises an error."""
        try:
            yield
        except SwarmletError:
            while self._withheld:
                print(escape_unprintable(self._withheld.popleft()), file=sys.stderr)
            raise

    def drop_withheld(self) -> None:
        """Forget the lines of a step that has succeeded."""
        self._withheld.clear()

    @contextmanager
    def live(self) -> Iterator[None]:
        """Update rows in place during a block, if there is a terminal. The block must not ask the user anything."""
        is_terminal = sys.stdout.isatty() and sys.stderr.isatty() and os.environ.get("TERM") != "dumb"
        if self.is_live or not is_terminal or is_machine_readable():
            yield
            return
        from swarmlet.cli.live_rows import create_live_display

        self.is_live = True
        try:
            # The display puts streams of its own in place, which would interpret escape sequences.
            with HEARTBEAT.muted(), create_live_display(self._rows, lambda: self.elapsed_s), escape_output():
                yield
        finally:
            self.is_live = False
            self._rows = {}

    def _print(self, line: str) -> None:
        """Print a status line with the elapsed time, and make it the text of later heartbeats."""
        self.status = line
        HEARTBEAT.status = line
        self._printed_at = time.monotonic()
        timed_line = f"{self.elapsed_s:6.1f} s  {line}"
        if is_machine_readable():
            return
        if self.is_quiet:
            self.withhold(timed_line)
        else:
            print(escape_unprintable(timed_line), flush=True)
            # If only stdout is redirected, the user has not seen this line, so the next heartbeat is not postponed.
            is_only_stdout_redirected = not sys.stdout.isatty() and sys.stderr.isatty()
            if not is_only_stdout_redirected:
                HEARTBEAT.record_output()


def format_age(since: float) -> str:
    """Format the time elapsed since a Unix time, or "-" for 0."""
    return quantities.format_duration(round(time.time() - since)) if since else "-"


def format_time(at: float | None, precision: Literal["minute", "second"] = "minute") -> str:
    """Format a Unix time as local time, or "-" for None."""
    return "-" if at is None else quantities.format_time(at, precision, is_local=True)


def format_count(number: int, noun: str) -> str:
    """Format a count with a singular or plural noun, such as '2 tasks'."""
    return f"{number} {noun}{'' if number == 1 else 's'}"


def format_task_count(count: int, service: str) -> str:
    """Format a service's task count, such as '2 tasks of shop.web'."""
    return f"{format_count(count, 'task')} of {service}"


def is_job(service: "ServiceView | ServicePlanView") -> bool:
    """Return whether a service is a job, which runs to completion."""
    return service.mode.endswith("-job")


def is_idle_scheduled_job(service: "ServiceView | ServicePlanView") -> bool:
    """Return whether a service is a job that currently needs no tasks because it awaits its next run."""
    return is_job(service) and not service.desired
