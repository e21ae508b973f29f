"""`--watch`: rerun a list command periodically until the user interrupts it.

A terminal shows the latest table in place. Pipes and machine-readable formats get the whole listing whenever it
changes. An error is fatal only in the first round. Later errors are displayed, so that the user can see the cluster
recover.
"""

import io
import shutil
import sys
import time
from collections.abc import Callable
from contextlib import redirect_stderr, redirect_stdout, suppress

import typer

from swarmlet.cli.output import is_machine_readable
from swarmlet.cli.terminal import escape_output, unwrap
from swarmlet.errors import SwarmletError, escape_unprintable

WATCH_INTERVAL_S = 2.0
CLEAR_SCREEN = "\x1b[H\x1b[J"


class _CapturedOutput(io.StringIO):
    """An output buffer that can pose as a terminal, so that tables are still fitted and colored."""

    def __init__(self, is_terminal: bool) -> None:
        super().__init__()
        self._is_terminal = is_terminal

    def isatty(self) -> bool:
        return self._is_terminal


def watch(show: Callable[[], None]) -> None:
    """Call `show` every `WATCH_INTERVAL_S` seconds and display its output, until interrupted."""
    in_place = sys.stdout.isatty() and not is_machine_readable()
    previous_output: tuple[str, str] | None = None
    while True:
        captured_stdout = _CapturedOutput(in_place)
        captured_stderr = io.StringIO()
        try:
            with (
                redirect_stdout(captured_stdout),
                redirect_stderr(captured_stderr),
                escape_output(),
                suppress(typer.Exit),
            ):
                show()
        except SwarmletError as error:
            # An error is fatal only if there has been nothing to show yet. Otherwise it is shown, so that the user sees
            # the cluster recover.
            is_first_round = previous_output is None
            if is_first_round and not captured_stdout.getvalue():
                raise
            captured_stderr.write(f"swarmlet: {escape_unprintable(str(error))}\n")

        table = captured_stdout.getvalue()
        errors = captured_stderr.getvalue()
        if in_place:
            print(CLEAR_SCREEN + _fit_to_screen(table + errors), file=unwrap(sys.stdout), flush=True)
        elif (table, errors) != previous_output:
            separator = "\n" if previous_output and not is_machine_readable() else ""
            print(separator + table, end="", file=unwrap(sys.stdout), flush=True)
            print(errors, end="", file=sys.stderr, flush=True)
        previous_output = table, errors
        time.sleep(WATCH_INTERVAL_S)


def _fit_to_screen(text: str) -> str:
    """Add a header and truncate the text to the terminal's height, so that the column titles stay visible."""
    lines = text.splitlines()
    # The header takes two lines, and the cursor one more.
    lines_max = max(shutil.get_terminal_size().lines - 3, 2)
    if len(lines) > lines_max:
        shown_count = lines_max - 1  # the last line is for the note
        lines[shown_count:] = [f"{len(lines) - shown_count} more lines: use --filter or --sort"]
    return "\n".join([f"{time.strftime('%H:%M:%S')}, every {WATCH_INTERVAL_S:g} s; Ctrl-C to quit", "", *lines])
