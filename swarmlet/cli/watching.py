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
    previous: tuple[str, str] | None = None
    while True:
        printed = _CapturedOutput(in_place)
        notes = io.StringIO()
        try:
            with redirect_stdout(printed), redirect_stderr(notes), suppress(typer.Exit):
                show()
        except SwarmletError as error:
            if previous is None and not printed.getvalue():
                raise
            notes.write(f"swarmlet: {escape_unprintable(str(error))}\n")

        table = printed.getvalue()
        errors = notes.getvalue()
        if in_place:
            print(CLEAR_SCREEN + _fit_to_screen(table + errors), flush=True)
        elif (table, errors) != previous:
            separator = "\n" if previous and not is_machine_readable() else ""
            print(separator + table, end="", flush=True)
            print(errors, end="", file=sys.stderr, flush=True)
        previous = table, errors
        time.sleep(WATCH_INTERVAL_S)


def _fit_to_screen(text: str) -> str:
    """Add a header and truncate the text to the terminal's height, so that the column titles stay visible."""
    lines = text.splitlines()
    room = max(shutil.get_terminal_size().lines - 3, 2)
    if len(lines) > room:
        lines[room - 1 :] = [f"{len(lines) - room + 1} more lines: use --filter or --sort"]
    return "\n".join([f"{time.strftime('%H:%M:%S')}, every {WATCH_INTERVAL_S:g} s; Ctrl-C to quit", "", *lines])
