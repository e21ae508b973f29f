"""The one way to list things. A command is marked `@listing` and calls `show_table`.

It then has `-o wide|name|json|yaml`, `--sort`, `--filter` and `--watch`. Filters and order apply to every format.
Cells may quote what a container or a node said, so they never reach the terminal with control characters.
"""

import os
import sys
from collections.abc import Callable, Iterator, Sequence
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, TypeVar

from swarmlet.cli.output import CHOSEN, Output, told_programs
from swarmlet.cli.selection import RowFilter, RowSelection, TableColumn
from swarmlet.errors import one_line

if TYPE_CHECKING:
    from pydantic import BaseModel

ModelT = TypeVar("ModelT", bound="BaseModel")
CommandT = TypeVar("CommandT", bound=Callable[..., None])
EVERY_ROW = RowSelection()
SELECTION: ContextVar[RowSelection] = ContextVar("--filter and --sort", default=EVERY_ROW)
WATCHING: ContextVar[bool] = ContextVar("--watch", default=False)
STYLES = {
    "alive": "green", "up": "green", "converged": "green", "healthy": "green", "ready": "green", "running": "green",
    "suspect": "yellow", "progressing": "yellow", "backoff": "yellow", "pulling": "yellow", "starting": "yellow",
    "dead": "red", "down": "red", "stuck": "red", "unhealthy": "red", "left": "dim", "stopped": "dim", "exited": "dim",
}  # fmt: skip


def listing(command: CommandT) -> CommandT:
    """Mark a command as a listing: `shared_options` adds the options and runs it through `run_listing`."""
    vars(command)["is_listing"] = True
    return command


def run_listing(
    command: Callable[..., None], /, _sort: str | None, _filter: Sequence[str] | None, _watch: bool, **arguments: Any
) -> None:
    selection = RowSelection([*map(RowFilter.parse, _filter or ())], _sort.split(",") if _sort else ())
    selected, watching = SELECTION.set(selection), WATCHING.set(_watch)
    try:
        if _watch:
            from swarmlet.cli.watching import watch

            watch(lambda: command(**arguments))
        else:
            command(**arguments)
    finally:
        SELECTION.reset(selected)
        WATCHING.reset(watching)


def wants_full_screen() -> bool:
    """Whether a person sits at a terminal, and has used none of a listing's options."""
    is_terminal = sys.stdin.isatty() and sys.stdout.isatty() and os.environ.get("TERM") != "dumb"
    return is_terminal and CHOSEN.get() is Output.TABLE and not WATCHING.get() and not any(SELECTION.get())


def show_table(
    items: Sequence[ModelT],
    columns: str,
    /,
    *,
    empty: str = "",
    whole: "BaseModel | None" = None,
    **made: Callable[[ModelT], object],
) -> None:
    """`columns`: the titles, a word each; `TITLE=FIELD` if the field has another name. Those behind `|` are for
    `-o wide`. `-o name` prints the one marked `*TITLE`, else the first. `made`: cells that are no field, by title
    (`from_` for a keyword).

    `empty`: what people are told if there is no item. `whole`: the view that has `items` as a field; programs get it.
    """
    every, naming = _columns(columns, made)
    chosen, output = SELECTION.get().of(items, every), CHOSEN.get()
    if output is Output.NAME:
        print("".join(f"{one_line(name)}\n" for name in dict.fromkeys(map(naming.cell, chosen))), end="")
        return
    if whole is not None:
        whole = whole.model_copy(update={name: chosen for name, value in whole if value is items})
    if told_programs(whole or chosen):
        return
    visible = [each for each in every if output is Output.WIDE or not each.is_wide]
    titles = [each.title.replace("_", " ").strip().upper() for each in visible]
    rows = [[one_line(" ".join(each.cell(item).split())) for each in visible] for item in chosen]
    if sys.stdout.isatty():
        _show_fitted(titles, rows)
    else:
        print("\n".join(_lines([titles, *rows])), flush=True)
    if not chosen and (items or empty):
        print(f"no row of {len(items)} passes --filter" if items else empty, file=sys.stderr)


def _columns(text: str, made: dict[str, Callable[[Any], object]]) -> tuple[list[TableColumn], TableColumn]:
    """All of them, and the one that names an item."""
    columns: list[TableColumn] = []
    naming = 0
    for is_wide, words in zip((False, True), text.split("|"), strict=False):
        for word in words.split():
            naming = len(columns) if word.startswith("*") else naming
            title, _, field = word.removeprefix("*").partition("=")
            columns.append(TableColumn(title, field or title, made.get(title) or made.get(f"{title}_"), is_wide))
    return columns, columns[naming]


def _show_fitted(titles: list[str], rows: list[list[str]]) -> None:
    """As wide as the terminal; longer cells are folded."""
    from rich.console import Console
    from rich.table import Table
    from rich.text import Text

    table = Table(box=None, pad_edge=False, header_style="bold")
    for title in titles:
        table.add_column(title, overflow="fold")
    for row in rows:
        table.add_row(*(Text(cell, style=STYLES.get(cell, "")) for cell in row))
    Console().print(table)


def _lines(rows: list[list[str]]) -> Iterator[str]:
    """A line for each row, however long: programs and logs read them."""
    from rich.cells import cell_len

    widths = [max(map(cell_len, column)) for column in zip(*rows, strict=True)]
    for row in rows:
        padded = (cell + " " * (width - cell_len(cell)) for cell, width in zip(row, widths, strict=True))
        yield "  ".join(padded).rstrip()
