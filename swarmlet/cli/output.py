"""Tables for people, JSON for programs: the same values either way."""

import sys
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextvars import ContextVar
from enum import StrEnum
from operator import attrgetter
from typing import TYPE_CHECKING, TypeVar

from swarmlet.errors import SwarmletError

if TYPE_CHECKING:
    from pydantic import BaseModel

    from swarmlet.api.schema.services import ServiceView
    from swarmlet.api.schema.stacks import ServicePlanView

ModelT = TypeVar("ModelT", bound="BaseModel")


class Output(StrEnum):
    TABLE = "table"
    JSON = "json"


CHOSEN: ContextVar[Output] = ContextVar("output", default=Output.TABLE)
"""Of the command that runs: all that it says, its failure too, is told in this way."""


def choose(wanted: Output) -> Output:
    CHOSEN.set(wanted)
    return wanted


class Failed(SwarmletError):
    """What was asked for is not so. `kind` is a word for programs."""

    def __init__(self, kind: str, told: str) -> None:
        super().__init__(told)
        self.kind = kind


STYLES = {
    "alive": "green", "up": "green", "converged": "green", "healthy": "green", "ready": "green", "running": "green",
    "suspect": "yellow", "progressing": "yellow", "backoff": "yellow", "pulling": "yellow", "starting": "yellow",
    "dead": "red", "down": "red", "stuck": "red", "unhealthy": "red", "left": "dim", "stopped": "dim", "exited": "dim",
}  # fmt: skip


def is_for_programs() -> bool:
    return CHOSEN.get() is Output.JSON


def told_programs(value: "BaseModel | Sequence[BaseModel]") -> bool:
    """Print it as JSON, if that is how the command is to print; else it is to be said to people."""
    if is_for_programs():
        from pydantic_core import to_json

        print(to_json(value, indent=2).decode())
    return is_for_programs()


def report(value: "BaseModel | Sequence[BaseModel]", told: str | Iterable[str]) -> None:
    """`told`: what people read of it, a line or several."""
    if not told_programs(value):
        print(told if isinstance(told, str) else "\n".join(told))


def show_table(items: Sequence[ModelT], columns: str, **made: Callable[[ModelT], object]) -> None:
    """`columns`: their titles, a word each, in small letters; `TITLE=FIELD` where the field has another name. `made`:
    what is no field, by title."""
    if told_programs(items):
        return
    named = [column.partition("=") for column in columns.split()]
    of = [made.get(title) or attrgetter(field or title) for title, _, field in named]
    rows = [["-" if (found := value(item)) is None else str(found) for value in of] for item in items]
    titles = [title.replace("_", " ").strip().upper() for title, _, _ in named]
    if sys.stdout.isatty():
        _show_fitted(titles, rows)
    else:
        print("\n".join(_lines([titles, *rows])))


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

    plain = [[" ".join(cell.splitlines()) for cell in row] for row in rows]
    widths = [max(map(cell_len, column)) for column in zip(*plain, strict=True)]
    for row in plain:
        padded = (cell + " " * (width - cell_len(cell)) for cell, width in zip(row, widths, strict=True))
        yield "  ".join(padded).rstrip()


class ProgressLines:
    """What a command waits for: a line whenever that changes, with the time it took so far. Programs get none."""

    def __init__(self) -> None:
        self._started = time.monotonic()
        self._shown = ""

    @property
    def passed_s(self) -> float:
        return time.monotonic() - self._started

    def say(self, line: str) -> None:
        if line != self._shown and not is_for_programs():
            print(f"{self.passed_s:6.1f} s  {line}", flush=True)
        self._shown = line


def age(since: float) -> str:
    """A wall time as people say it: '5 s', '12 min', '3 h', '2 d' ago."""
    if not since:
        return "-"
    seconds = max(0.0, time.time() - since)
    for limit, unit, size in ((120, "s", 1), (7_200, "min", 60), (172_800, "h", 3_600)):
        if seconds < limit:
            return f"{seconds / size:.0f} {unit}"
    return f"{seconds / 86_400:.0f} d"


def counted(number: int, what: str) -> str:
    return f"{number} {what}{'' if number == 1 else 's'}"


def tasks_counted(count: int, service: str) -> str:
    return f"{counted(count, 'task')} of {service}"


def is_job(service: "ServiceView | ServicePlanView") -> bool:
    return service.mode.endswith("-job")


def is_scheduled(service: "ServiceView | ServicePlanView") -> bool:
    """A job that waits for its time wants no task now."""
    return is_job(service) and not service.wanted


def megabytes(used_bytes: int | None) -> str:
    return "-" if used_bytes is None else f"{used_bytes / 1024**2:.1f} MiB"
