"""Filter and sort the rows of a listing, for `--filter` and `--sort`. No I/O.

A key is a column title, or a field as `-o json` shows it, with dots for nested fields (`labels.zone`). `=` and `!=`
match the displayed text. Sorting, `<` and `>` use the column's numeric value, so 900 MiB is less than 2 GiB.
"""

import re
from collections.abc import Callable, Mapping, Sequence
from fnmatch import fnmatchcase
from typing import Any, NamedTuple, TypeVar

from swarmlet.errors import ActionFailed, quote_for_message

T = TypeVar("T")
CONDITION = re.compile(r"([\w./ -]+?) *(!=|==?|<=?|>=?) *(.*)", re.DOTALL)
"""Matches a key, an operator and a value, as in `memory>200M`."""
NUMBER = re.compile(r"(-?[0-9]+(?:\.[0-9]+)?) ?(?:([kmgt])(?:i?b|i)?)?", re.IGNORECASE)
"""Matches a number and the first letter of its unit, if any, as in `0.5`, `200M` or `2 GiB`."""
UNIT_FACTORS = {"k": 1024, "m": 1024**2, "g": 1024**3, "t": 1024**4}
LEADING_NUMBER = re.compile(r"[0-9]+(\.[0-9]+)?(?![\w.])")
"""Matches the number at the start of a cell such as `2/3`, but not the start of an ID or an IP address."""


class TableColumn(NamedTuple):
    """A table column: its title, and how to get its value from an item."""

    title: str
    field: str
    format_cell: Callable[[Any], object] | None = None
    """Computes an item's cell. By default the cell is the value of `field`."""
    is_wide: bool = False

    def cell(self, item: object) -> str:
        """Return the text of an item's cell in this column."""
        return _format_value(self.format_cell(item) if self.format_cell else _get_field(item, self.field))

    def numeric_value(self, item: object) -> float | None:
        """Return an item's numeric value in this column: its field, or the cell's leading number, or None."""
        value = _get_field(item, self.field)
        if isinstance(value, int | float):
            return value
        leading = LEADING_NUMBER.match(self.cell(item))
        return float(leading[0]) if leading else None

    def sort_key(self, item: object) -> tuple[float, list[str]]:
        """Return an item's natural sort key: empty cells first, and `node2` before `node10`."""
        value = _get_field(item, self.field)
        cell = self.cell(item).lower()
        parts = []
        if cell != "-":  # "-" stands for a missing value
            # Padded to one width, numbers sort correctly as text.
            parts = [part.zfill(20) if part.isdigit() else part for part in re.split(r"(\d+)", cell)]
        number = value if isinstance(value, int | float) else float("-inf")
        return number, parts


class RowFilter(NamedTuple):
    """One `--filter` condition, such as `node=node2` or `memory>200M`."""

    key: str
    operator: str
    value: str

    @classmethod
    def parse(cls, text: str) -> "RowFilter":
        """Parse a `--filter` condition. Raises `ActionFailed` if it is malformed."""
        if (condition := CONDITION.fullmatch(text)) is None:
            forms = "KEY=PATTERN, KEY!=PATTERN, 'KEY>NUMBER' or 'KEY<NUMBER'"
            raise ActionFailed(
                "BadFilter", f"--filter {quote_for_message(text)} is not a valid condition: expected {forms}"
            )
        key, operator, value = condition.groups()
        if operator[0] in "<>":
            _parse_number(value)  # only to reject a malformed number early
        return cls(key, operator, value)

    def matches(self, column: TableColumn, item: object) -> bool:
        """Return whether an item's value in the column satisfies this condition."""
        if self.operator[0] in "<>":
            number = column.numeric_value(item)
            bound = _parse_number(self.value)
            if number is None:
                return False
            if number == bound:
                return "=" in self.operator
            if number < bound:
                return "<" in self.operator
            return ">" in self.operator

        # `=` and `!=` compare comma-separated glob patterns with the displayed cell and with each raw value of the
        # field.
        field_value = _get_field(item, column.field)
        candidates = [column.cell(item)]
        if field_value is not None:
            candidates += map(_format_value, field_value if isinstance(field_value, list | tuple) else [field_value])
        patterns = self.value.lower().split(",")
        is_negated = self.operator == "!="
        for text in candidates:
            if any(fnmatchcase(text.lower(), pattern) for pattern in patterns):
                return not is_negated
        return is_negated


class RowSelection(NamedTuple):
    """The filters and sort order of a listing."""

    filters: Sequence[RowFilter] = ()
    sort: Sequence[str] = ()
    """Sort keys, most significant first. A leading `-` reverses a key's order."""

    def apply(self, items: Sequence[T], columns: Sequence[TableColumn]) -> list[T]:
        """Return the items that match all filters, sorted. Raises `ActionFailed` for an unknown key."""
        if not items:
            return []
        chosen = list(items)
        for row_filter in self.filters:
            column = _find_column(row_filter.key, columns, items[0])
            chosen = [item for item in chosen if row_filter.matches(column, item)]
        # The sort is stable, so sorting by the most significant key last gives the combined order.
        for key in reversed(self.sort):
            column = _find_column(key.removeprefix("-"), columns, items[0])
            chosen.sort(key=column.sort_key, reverse=key.startswith("-"))
        return chosen


def _find_column(key: str, columns: Sequence[TableColumn], sample: Any) -> TableColumn:
    """Return the column with this title, or else a column for the model field of that name in the `sample` item."""
    title = re.sub("[ -]", "_", key.lower())
    for column in columns:
        if column.title == title:
            return column
    if key.partition(".")[0] in type(sample).model_fields:
        return TableColumn(key, key)
    titles = ", ".join(column.title for column in columns)
    raise ActionFailed(
        "NoSuchColumn", f"there is no column {quote_for_message(key)}: use one of {titles}, or a field of '-o json'"
    )


def _get_field(item: object, path: str) -> object:
    """Look up a dotted path in an item. Within a mapping the rest of the path is one key, which may contain dots."""
    if isinstance(item, Mapping):
        return item.get(path)
    name, _, rest = path.partition(".")
    value = getattr(item, name, None)
    return _get_field(value, rest) if rest else value


def _format_value(value: object) -> str:
    if isinstance(value, Mapping):
        return ",".join(f"{key}={item}" for key, item in sorted(value.items()))
    if isinstance(value, list | tuple):
        return " ".join(map(str, value))
    if isinstance(value, bool):
        return str(value).lower()
    return "-" if value is None else str(value)


def _parse_number(text: str) -> float:
    """Parse a number with an optional binary unit (K, M, G or T), such as `200M`. Raises `ActionFailed`."""
    if (number := NUMBER.fullmatch(text)) is None:
        raise ActionFailed(
            "BadFilter", f"--filter: {quote_for_message(text)} is not a number: expected a value like 3, 0.5 or 200M"
        )
    digits, unit = number.groups()
    return float(digits) * UNIT_FACTORS[unit.lower()] if unit else float(digits)
