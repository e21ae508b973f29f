"""Rows of progress that a terminal updates in place. Imported only on a terminal, because Rich is slow to load."""

from collections.abc import Callable, Mapping

from rich.live import Live
from rich.spinner import Spinner
from rich.table import Column, Table
from rich.text import Text

from swarmlet.errors import escape_unprintable


def create_live_display(rows: Mapping[str, tuple[str, bool]], elapsed_s: Callable[[], float]) -> Live:
    """Return a display of (status, is done) by name. While it runs, other output appears above it."""
    spinner = Spinner("dots", style="yellow")

    def render() -> Table:
        table = Table.grid(Column(width=1), Column(no_wrap=True), Column(overflow="fold"), padding=(0, 1))
        # Sort by (is done, name): unfinished rows go first, because a short terminal cuts off the last rows.
        current_rows = dict(rows)  # a copy, because Rich renders in its own thread while the command updates the rows
        for is_done, name, status in sorted((done, name, text) for name, (text, done) in current_rows.items()):
            mark = Text("✔", "green") if is_done else spinner
            table.add_row(mark, Text(escape_unprintable(name)), Text(escape_unprintable(status)))
        table.add_row("", Text(f"{elapsed_s():.1f} s", "dim"))
        return table

    return Live(get_renderable=render, refresh_per_second=8)
