"""Show the output of another `swarmlet` command inside `top`, so that `top` needs no formatting of its own."""

import asyncio
import sys
from collections.abc import Sequence
from contextlib import suppress
from subprocess import DEVNULL, PIPE, STDOUT
from typing import ClassVar

from rich.text import Text
from textual.app import ComposeResult
from textual.binding import BindingType
from textual.screen import Screen
from textual.widgets import Footer, RichLog, Static

from swarmlet.errors import escape_unprintable

SWARMLET = sys.executable, "-Puc", "from swarmlet.cli.entry import main; main()"
LINES_MAX = 5_000


class CommandScreen(Screen[None]):
    """A screen that shows a `swarmlet` subprocess's output. Leaving the screen kills the subprocess."""

    BINDINGS: ClassVar[list[BindingType]] = [("escape,q", "dismiss", "back")]

    def __init__(self, words: Sequence[str]) -> None:
        super().__init__()
        self._words = words
        self._lines = RichLog(max_lines=LINES_MAX, wrap=True)

    def compose(self) -> ComposeResult:
        """Yield the command line, the output pane and the footer."""
        yield Static(Text(escape_unprintable(f"$ swarmlet {' '.join(self._words)}"), "bold"))
        yield self._lines
        yield Footer()

    def on_mount(self) -> None:
        """Start the command in a background worker."""
        self.run_worker(self._run_command())

    async def _run_command(self) -> None:
        child = await asyncio.create_subprocess_exec(*SWARMLET, *self._words, stdin=DEVNULL, stdout=PIPE, stderr=STDOUT)
        assert child.stdout is not None, "it is a pipe"
        try:
            while line := await _next_line(child.stdout):
                text = escape_unprintable(line.decode(errors="replace").rstrip().expandtabs())
                follows = "--follow" in self._words and self._lines.is_vertical_scroll_end
                self._lines.write(Text(text), scroll_end=follows)
                await asyncio.sleep(0)  # a flood of lines must not delay key handling
            await child.wait()
        finally:
            with suppress(ProcessLookupError):  # it has already exited
                child.kill()
            await child.communicate()


async def _next_line(output: asyncio.StreamReader) -> bytes:
    try:
        return await output.readline()
    except ValueError:
        return b"(a part of a very long line is left out)"
