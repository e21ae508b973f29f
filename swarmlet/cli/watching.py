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

from swarmlet.cli.output import is_for_programs
from swarmlet.errors import SwarmletError, one_line

EVERY_S = 2.0
CLEAR = "\x1b[H\x1b[J"


class _Captured(io.StringIO):
    """An output buffer that can pose as a terminal, so that tables are still fitted and colored."""

    def __init__(self, is_terminal: bool) -> None:
        super().__init__()
        self._is_terminal = is_terminal

    def isatty(self) -> bool:
        return self._is_terminal


def watch(show: Callable[[], None]) -> None:
    """Call `show` every `EVERY_S` seconds and display its output, until interrupted."""
    in_place = sys.stdout.isatty() and not is_for_programs()
    before: tuple[str, str] | None = None
    while True:
        printed, notes = _Captured(in_place), io.StringIO()
        try:
            with redirect_stdout(printed), redirect_stderr(notes), suppress(typer.Exit):
                show()
        except SwarmletError as error:
            if before is None and not printed.getvalue():
                raise
            notes.write(f"swarmlet: {one_line(str(error))}\n")
        now = printed.getvalue(), notes.getvalue()
        if in_place:
            print(CLEAR + _screen("".join(now)), flush=True)
        elif now != before:
            print("\n" if before and not is_for_programs() else "", now[0], sep="", end="", flush=True)
            print(now[1], end="", file=sys.stderr, flush=True)
        before = now
        time.sleep(EVERY_S)


def _screen(text: str) -> str:
    """Add a header and truncate the text to the terminal's height, so that the column titles stay visible."""
    lines, room = text.splitlines(), max(shutil.get_terminal_size().lines - 3, 2)
    if len(lines) > room:
        lines[room - 1 :] = [f"{len(lines) - room + 1} more lines: choose by --filter or --sort"]
    return "\n".join([f"{time.strftime('%H:%M:%S')}, every {EVERY_S:g} s; Ctrl-C ends it", "", *lines])
