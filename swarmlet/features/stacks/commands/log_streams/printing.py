"""Print log lines, with a color per task on a terminal.

A terminal gets a program's own colors but none of its other escape sequences. Files and pipes get the lines unchanged.
"""

import os
import re
import sys
import time
from base64 import b64decode
from collections.abc import Callable
from typing import TextIO

from swarmlet.api.schema.services import GAP, LogLineView
from swarmlet.cli.output import is_machine_readable, print_record
from swarmlet.cli.terminal import unwrap
from swarmlet.errors import escape_unprintable
from swarmlet.features.logs.endpoints import LogChunk, LogSource
from swarmlet.model.evidence import strip_terminal_escapes

COLOURS = (36, 32, 33, 35, 34, 96, 92, 93, 95, 94)
"""ANSI color codes for the tasks' prefixes. Red is left out, because it would look like an error."""
STYLE = re.compile(r"(\x1b\[[0-9;]*m)")
RESET_STYLE = "\x1b[0m"


def name_replica(source: LogSource) -> str:
    """Return the usual prefix of a line, such as `shop.web.1@node2`."""
    return f"{source.service}.{source.slot}@{source.node}"


class LogPrinter:
    """Prints both streams of tasks to standard output, as Compose does, and gaps to standard error."""

    def __init__(
        self, name_task: Callable[[LogSource], str] | None, has_timestamps: bool = False, color: bool | None = None
    ) -> None:
        """`name_task` returns the prefix of a task's lines. Without it, they have none."""
        self._name_task = name_task
        self._has_timestamps = has_timestamps
        self._uses_colour = _wants_colour(sys.stdout) if color is None else color
        self._clean = _choose_cleaner(sys.stdout, self._uses_colour)
        self._colours: dict[str, int] = {}
        self.seen_names = set[str]()
        """The services, replicas and tasks that had a line or a gap."""

    def print_chunk(self, chunk: LogChunk) -> None:
        """Print the lines of a chunk. Each write has many, because a write per line would take most of the time."""
        for source in chunk.sources:
            stack = source.service.partition(".")[0]
            self.seen_names |= {stack, source.service, f"{source.service}.{source.slot}", source.task}
        if is_machine_readable():
            for line in chunk.iterate_lines():
                print_record(line)
            return

        prefixes = [self._format_prefix(source) for source in chunk.sources]
        clean = self._clean
        output: list[str] = []
        for index, at, stream, text in zip(chunk.source_indexes, chunk.times, chunk.streams, chunk.texts, strict=True):
            if stream == GAP:
                _write(output)
                source = chunk.sources[index]
                self.print_notice(f"{name_replica(source)}: {text}" if source.task else text)
                continue
            timestamp = f"{_format_iso_timestamp(at)}  " if self._has_timestamps else ""
            output.append(f"{timestamp}{prefixes[index]}{clean(text)}\n")
        _write(output)

    def print_notice(self, text: str) -> None:
        """Print a statement about missing lines."""
        print_output_line(LogLineView(task="", node="", at=time.time(), stream=GAP, text=text))

    def _format_prefix(self, source: LogSource) -> str:
        if self._name_task is None or not source.task:
            return ""
        name = escape_unprintable(self._name_task(source))
        if not self._uses_colour:
            return f"{name}  "
        next_colour = COLOURS[len(self._colours) % len(COLOURS)]
        colour = self._colours.setdefault(source.task, next_colour)
        return f"\x1b[{colour}m{name}{RESET_STYLE}  "


def print_output_line(line: LogLineView, *, as_text: bool = False) -> None:
    """Print a line of a container's output to the stream to which the container has written it.

    A file or a pipe gets the exact bytes, unless `as_text` asks for a line of valid text with a line break.
    """
    if is_machine_readable():
        print_record(line)
    elif line.stream == GAP:
        print(f"swarmlet: {escape_unprintable(line.text)}", file=sys.stderr, flush=True)
    else:
        file = sys.stderr if line.stream == "stderr" else sys.stdout
        if file.isatty():
            clean = _choose_cleaner(file, _wants_colour(file))
            print(clean(line.text), file=unwrap(file), flush=True)
        else:
            exact_bytes = b"" if as_text else b64decode(line.exact_base64)
            _write_bytes(file, exact_bytes or f"{line.text}\n".encode())


def _write_bytes(file: TextIO, data: bytes) -> None:
    """Write bytes to a text stream, whatever its encoding."""
    output = unwrap(file)
    output.flush()
    output.buffer.write(data)
    output.buffer.flush()


def _write(output: list[str]) -> None:
    """Write lines to standard output, and empty the list."""
    unwrap(sys.stdout).write("".join(output))
    sys.stdout.flush()
    output.clear()


def _wants_colour(file: TextIO) -> bool:
    return file.isatty() and not os.environ.get("NO_COLOR")


def _choose_cleaner(file: TextIO, uses_colour: bool) -> Callable[[str], str]:
    """Return the function that removes the escape sequences which must not reach a file."""
    if uses_colour:
        return _strip_non_style_escapes
    return strip_terminal_escapes if file.isatty() else str


def _strip_non_style_escapes(text: str) -> str:
    """Remove all escape sequences except colors and styles, and reset the style at the end of the line."""
    parts = STYLE.split(text)
    # The pattern has a group, so text and style sequences alternate.
    parts[::2] = map(strip_terminal_escapes, parts[::2])
    return "".join(parts) + (RESET_STYLE if len(parts) > 1 else "")


def _format_iso_timestamp(at: float) -> str:
    return f"{time.strftime('%Y-%m-%dT%H:%M:%S', time.localtime(at))}.{int(at * 1000) % 1000:03}"
