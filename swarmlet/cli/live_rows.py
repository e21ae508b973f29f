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
        for name, (status, is_done) in sorted(dict(rows).items(), key=lambda row: (row[1][1], row[0])):
            mark = Text("✔", "green") if is_done else spinner
            table.add_row(mark, Text(escape_unprintable(name)), Text(escape_unprintable(status)))
        table.add_row("", Text(f"{elapsed_s():.1f} s", "dim"))
        return table

    return Live(get_renderable=render, refresh_per_second=8)
