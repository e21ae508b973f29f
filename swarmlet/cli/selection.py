"""Which rows a listing shows, and in which order: `--filter` and `--sort`. It does no I/O.

A key is a column's title, or a field as `-o json` shows it, with dots for nested ones (`labels.zone`). `=` and `!=`
match the text that the user sees. Sorting, `<` and `>` use the number behind a column, so 900 MiB is less than 2 GiB.
"""

import re
from collections.abc import Callable, Mapping, Sequence
from fnmatch import fnmatchcase
from typing import Any, NamedTuple, TypeVar

from swarmlet.errors import Failed, shown

T = TypeVar("T")
CONDITION = re.compile(r"([\w./ -]+?) *(!=|==?|<=?|>=?) *(.*)", re.DOTALL)
NUMBER = re.compile(r"(-?[0-9]+(?:\.[0-9]+)?) ?(?:([kmgt])(?:i?b|i)?)?", re.IGNORECASE)
LEADING_NUMBER = re.compile(r"[0-9]+(\.[0-9]+)?(?![\w.])")


class TableColumn(NamedTuple):
    title: str
    field: str
    make: Callable[[Any], object] | None = None
    """Makes the cell of an item, if that is not simply its field."""
    is_wide: bool = False

    def cell(self, item: object) -> str:
        return _text(self.make(item) if self.make else _field(item, self.field))

    def number(self, item: object) -> float | None:
        if isinstance(found := _field(item, self.field), int | float):
            return found
        return float(leading[0]) if (leading := LEADING_NUMBER.match(self.cell(item))) else None

    def order(self, item: object) -> tuple[float, list[str]]:
        """Empty cells come first, and `node2` before `node10`."""
        found, cell = _field(item, self.field), self.cell(item).lower()
        words = [] if cell == "-" else [each.zfill(20) if each.isdigit() else each for each in re.split(r"(\d+)", cell)]
        return found if isinstance(found, int | float) else float("-inf"), words


class RowFilter(NamedTuple):
    key: str
    operator: str
    value: str

    @classmethod
    def parse(cls, text: str) -> "RowFilter":
        if (found := CONDITION.fullmatch(text)) is None:
            forms = "KEY=PATTERN, KEY!=PATTERN, 'KEY>NUMBER' or 'KEY<NUMBER'"
            raise Failed("BadFilter", f"--filter {shown(text)} is no condition: write {forms}")
        if found[2][0] in "<>":
            _number(found[3])
        return cls(*found.groups())

    def passes(self, column: TableColumn, item: object) -> bool:
        if self.operator[0] in "<>":
            number, bound = column.number(item), _number(self.value)
            return number is not None and ("=" if number == bound else "<" if number < bound else ">") in self.operator
        raw = _field(item, column.field)
        texts = [column.cell(item)]
        if raw is not None:
            texts += map(_text, raw if isinstance(raw, list | tuple) else [raw])
        matches = any(fnmatchcase(text.lower(), each) for text in texts for each in self.value.lower().split(","))
        return matches != (self.operator == "!=")


class RowSelection(NamedTuple):
    filters: Sequence[RowFilter] = ()
    sort: Sequence[str] = ()
    """Keys, the most important first. A leading `-` reverses one."""

    def of(self, items: Sequence[T], columns: Sequence[TableColumn]) -> list[T]:
        """Raises `Failed` for an unknown key."""
        if not items:
            return []
        chosen = list(items)
        for each in self.filters:
            column = _column(each.key, columns, items[0])
            chosen = [item for item in chosen if each.passes(column, item)]
        for key in reversed(self.sort):
            chosen.sort(key=_column(key.removeprefix("-"), columns, items[0]).order, reverse=key.startswith("-"))
        return chosen


def _column(key: str, columns: Sequence[TableColumn], sample: Any) -> TableColumn:
    title = re.sub("[ -]", "_", key.lower())
    for column in columns:
        if column.title == title:
            return column
    if key.partition(".")[0] in type(sample).model_fields:
        return TableColumn(key, key)
    titles = ", ".join(each.title for each in columns)
    raise Failed("NoSuchColumn", f"there is no column {shown(key)}: write one of {titles}, or a field of '-o json'")


def _field(item: object, path: str) -> object:
    """The key of a mapping may have dots itself."""
    if isinstance(item, Mapping):
        return item.get(path)
    name, _, rest = path.partition(".")
    found = getattr(item, name, None)
    return _field(found, rest) if rest else found


def _text(value: object) -> str:
    if isinstance(value, Mapping):
        return ",".join(f"{key}={each}" for key, each in sorted(value.items()))
    if isinstance(value, list | tuple):
        return " ".join(map(str, value))
    return "-" if value is None else str(value).lower() if isinstance(value, bool) else str(value)


def _number(text: str) -> float:
    if (found := NUMBER.fullmatch(text)) is None:
        raise Failed("BadFilter", f"--filter: {shown(text)} is no number: write one like 3, 0.5 or 200M")
    return float(found[1]) * (1 << 10 * " kmgt".index((found[2] or " ").lower()))
