"""Table output for list commands, which are decorated with `@listing_command` and call `show_table`.

Such a command gets `-o wide|name|json|yaml`, `--sort`, `--filter` and `--watch`. Filtering and sorting apply to every
format. Cells may contain text from containers or nodes, so control characters are escaped.
"""

import re
import sys
from collections.abc import Callable, Iterator, Sequence
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, TypeVar

from swarmlet.cli.output import OUTPUT_FORMAT, OutputFormat, print_if_machine_readable
from swarmlet.cli.selection import RowFilter, RowSelection, TableColumn
from swarmlet.cli.terminal import print_exact
from swarmlet.errors import escape_unprintable

if TYPE_CHECKING:
    from pydantic import BaseModel

ModelT = TypeVar("ModelT", bound="BaseModel")
CommandT = TypeVar("CommandT", bound=Callable[..., None])
ALL_ROWS = RowSelection()
ROW_SELECTION: ContextVar[RowSelection] = ContextVar("--filter and --sort", default=ALL_ROWS)
WATCHING: ContextVar[bool] = ContextVar("--watch", default=False)
IMAGE_DIGEST = re.compile(r"(@sha256:[0-9a-f]{12})[0-9a-f]{52}")
"""Tables show only the start of the digest in an image name, except with `-o wide`."""
STATE_STYLES = {
    "alive": "green", "up": "green", "healthy": "green", "ready": "green", "running": "green", "succeeded": "green",
    "suspect": "yellow", "progressing": "yellow", "backoff": "yellow", "pulling": "yellow", "starting": "yellow",
    "updating": "yellow", "degraded": "yellow", "warning": "yellow", "left": "dim", "stopped": "dim", "exited": "dim",
    "dead": "red", "down": "red", "failing": "red", "crash loop": "red", "unhealthy": "red",
}  # fmt: skip


def listing_command(command: CommandT) -> CommandT:
    """Mark a CLI command as a list command, which gives it the `--sort`, `--filter` and `--watch` options."""
    vars(command)["is_listing"] = True
    return command


def run_listing(
    command: Callable[..., None], /, _sort: str | None, _filter: Sequence[str] | None, _watch: bool, **arguments: Any
) -> None:
    """Run a list command with `--sort` and `--filter` applied, repeatedly if `--watch` is given."""
    selection = RowSelection([*map(RowFilter.parse, _filter or ())], _sort.split(",") if _sort else ())
    selection_token = ROW_SELECTION.set(selection)
    watching_token = WATCHING.set(_watch)
    try:
        if _watch:
            from swarmlet.cli.watching import watch

            watch(lambda: command(**arguments))
        else:
            command(**arguments)
    finally:
        ROW_SELECTION.reset(selection_token)
        WATCHING.reset(watching_token)


def show_table(
    items: Sequence[ModelT],
    columns: str,
    /,
    *,
    empty: str = "",
    whole: "BaseModel | None" = None,
    exact_line: Callable[[ModelT], str] | None = None,
    **cells: Callable[[ModelT], object],
) -> Sequence[ModelT]:
    """Print items as a table or in the selected output format, filtered and sorted, and return the printed ones.

    Args:
        items: The rows.
        columns: Space-separated titles; `TITLE=FIELD` if the field has another name. Columns after `|` appear only with
            `-o wide`. `-o name` prints the column marked `*TITLE`, or else the first.
        empty: The message to print if there are no items.
        whole: The response that contains `items` as a field. JSON and YAML output print it instead of the items.
        exact_line: Formats an item as a line that is meant to be saved. Such lines take the place of the table.
        **cells: Functions that compute cells, by title (`from_` for a Python keyword).
    """
    all_columns, name_column = _parse_columns(columns, cells)
    selected_items = ROW_SELECTION.get().apply(items, all_columns)
    output = OUTPUT_FORMAT.get()
    if output is OutputFormat.NAME:
        names = dict.fromkeys(map(name_column.cell, selected_items))
        print("".join(f"{escape_unprintable(name)}\n" for name in names), end="")
        return selected_items
    if whole is not None:
        # In the enclosing response, replace the field that holds `items` with the filtered and sorted items.
        whole = whole.model_copy(update={name: selected_items for name, value in whole if value is items})
    if print_if_machine_readable(whole or selected_items):
        return selected_items

    visible = [column for column in all_columns if output is OutputFormat.WIDE or not column.is_wide]
    titles = [column.title.replace("_", " ").strip().upper() for column in visible]
    rows = []
    for item in selected_items:
        rows.append([_format_cell(column, item, is_wide=output is OutputFormat.WIDE) for column in visible])

    if exact_line is not None:
        print_exact("".join(f"{exact_line(item)}\n" for item in selected_items))
    elif sys.stdout.isatty():
        _print_terminal_table(titles, rows)
    else:
        print("\n".join(_format_plain_rows([titles, *rows])), flush=True)
    if items and not selected_items:
        print(f"no row of {len(items)} matches --filter", file=sys.stderr)
    elif not items and empty:
        print(empty, file=sys.stderr)
    return selected_items


def _format_cell(column: TableColumn, item: object, *, is_wide: bool) -> str:
    """Return a cell as one printable line."""
    cell = escape_unprintable(" ".join(column.cell(item).split()))
    if not is_wide and "@" in cell:
        return IMAGE_DIGEST.sub(r"\1", cell)  # keeps only the start of an image's digest
    return cell


def _parse_columns(text: str, cells: dict[str, Callable[[Any], object]]) -> tuple[list[TableColumn], TableColumn]:
    """Parse a column specification into all columns and the column for `-o name`."""
    columns: list[TableColumn] = []
    name_index = 0
    # The columns after `|` appear only with `-o wide`. Each column is `[*]TITLE[=FIELD]`.
    for is_wide, group in zip((False, True), text.split("|"), strict=False):
        for column in group.split():
            if column.startswith("*"):
                name_index = len(columns)
            title, _, field = column.removeprefix("*").partition("=")
            format_cell = cells.get(title) or cells.get(f"{title}_")  # `from_` stands for the keyword `from`
            columns.append(TableColumn(title, field or title, format_cell, is_wide))
    return columns, columns[name_index]


def _print_terminal_table(titles: list[str], rows: list[list[str]]) -> None:
    """Print a table that fits the terminal's width, wrapping long cells."""
    from rich.console import Console
    from rich.table import Table
    from rich.text import Text

    table = Table(box=None, pad_edge=False, header_style="bold")
    for title in titles:
        table.add_column(title, overflow="fold")
    for row in rows:
        table.add_row(*(Text(cell, style=STATE_STYLES.get(cell, "")) for cell in row))
    Console().print(table)


def _format_plain_rows(rows: list[list[str]]) -> Iterator[str]:
    """Format each row as one aligned line of any length, for pipes and logs."""
    from rich.cells import cell_len

    widths = [max(map(cell_len, column)) for column in zip(*rows, strict=True)]
    for row in rows:
        padded_cells = []
        for cell, width in zip(row, widths, strict=True):
            padding = " " * (width - cell_len(cell))
            padded_cells.append(cell + padding)
        yield "  ".join(padded_cells).rstrip()
