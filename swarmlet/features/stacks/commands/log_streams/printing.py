"""Print log lines, with a color per task on a terminal.

A terminal gets a program's own colors but none of its other escape sequences. Files and pipes get the lines unchanged.
"""

import os
import re
import sys
import time
from collections.abc import Mapping

from swarmlet.api.schema.services import GAP, LogLineView
from swarmlet.cli.output import is_machine_readable, print_record
from swarmlet.errors import escape_unprintable
from swarmlet.features.stacks.commands.log_streams.reading import LogLineHandler
from swarmlet.model.evidence import strip_terminal_escapes

COLOURS = (36, 32, 33, 35, 34, 96, 92, 93, 95, 94)
"""ANSI color codes for the tasks' prefixes. Red is left out, because it would look like an error."""
STYLE = re.compile(r"(\x1b\[[0-9;]*m)")
RESET_STYLE = "\x1b[0m"


def make_log_printer(timestamps: bool, names: Mapping[str, str], color: bool | None = None) -> LogLineHandler:
    """Return a function that prints one log line.

    `names` maps task IDs to line prefixes. Lines of other tasks get no prefix.
    """
    colours: dict[str, int] = {}

    def print_line(line: LogLineView) -> None:
        prefix = escape_unprintable(f"{names.get(line.task, line.task)}@{line.node}")
        if is_machine_readable():
            print_record(line)
            return
        if line.stream == GAP:
            subject = f"{prefix}: " if line.task else ""
            print(f"swarmlet: {subject}{escape_unprintable(line.text)}", file=sys.stderr, flush=True)
            return

        file = sys.stderr if line.stream == "stderr" else sys.stdout
        uses_colour = color or (color is None and file.isatty() and not os.environ.get("NO_COLOR"))
        if uses_colour:
            next_colour = COLOURS[len(colours) % len(COLOURS)]
            colour = colours.setdefault(line.task, next_colour)
            prefix = f"\x1b[{colour}m{prefix}{RESET_STYLE}"
            text = _strip_non_style_escapes(line.text)
        else:
            text = strip_terminal_escapes(line.text) if file.isatty() else line.text

        if line.task in names:
            text = f"{prefix}  {text}"
        timestamp = f"{_format_iso_timestamp(line.at)}  " if timestamps else ""
        print(timestamp + text, file=file, flush=True)

    return print_line


def _strip_non_style_escapes(text: str) -> str:
    """Remove all escape sequences except colors and styles, and reset the style at the end of the line."""
    parts = STYLE.split(text)
    # The pattern has a group, so text and style sequences alternate.
    parts[::2] = map(strip_terminal_escapes, parts[::2])
    return "".join(parts) + (RESET_STYLE if len(parts) > 1 else "")


def _format_iso_timestamp(at: float) -> str:
    return f"{time.strftime('%Y-%m-%dT%H:%M:%S', time.localtime(at))}.{int(at * 1000) % 1000:03}"
