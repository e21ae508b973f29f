"""The choice of how much of each table a profile reads, so that its time and its size are bounded."""

from collections.abc import Sequence
from typing import NamedTuple

from swarmlet.features.rehearsals.core.profiles import SAMPLE_ROWS_MAX, SAMPLE_VALUE_CHARACTERS_MAX, TablePlan

TOTALS_BYTES_MAX = 1280 << 20
SAMPLE_BYTES_TARGET = 16 << 20
SAMPLE_ROWS_TARGET = SAMPLE_ROWS_MAX * 3 // 4
"""Leaves room for chance, and for rows that are added before the next profile."""
VALUE_OVERHEAD_BYTES = 8


class TableFacts(NamedTuple):
    """The properties of a table that decide how it is read."""

    database: str
    table: str
    columns: tuple[str, ...]
    primary_key: tuple[str, ...]
    row_count: int
    """May be an estimate."""
    size_bytes: int
    """Without indexes. May be an estimate."""


def choose_key(columns: tuple[str, ...], primary_key: tuple[str, ...], earlier: TablePlan | None) -> tuple[str, ...]:
    """Return the columns that identify a table's rows."""
    if earlier and earlier.key and set(earlier.key) <= set(columns):
        return earlier.key
    return primary_key or columns


def plan_tables(
    tables: Sequence[TableFacts],
    earlier_plans: Sequence[TablePlan],
    totals_bytes_max: int = TOTALS_BYTES_MAX,
    sample_bytes: int = SAMPLE_BYTES_TARGET,
) -> list[TablePlan]:
    """Return a plan for each table, in the same order. The tables share one budget, of which the smallest take first.

    A table keeps its earlier plan even if it has grown, since its profiles could not be compared otherwise.
    """
    earlier_by_name = {(plan.database, plan.table): plan for plan in earlier_plans}
    share_bytes = _find_sample_share(tables, sample_bytes)
    totals_bytes = 0
    plans = {}
    for table in sorted(tables, key=lambda table: table.size_bytes):
        earlier = earlier_by_name.get((table.database, table.table))
        key = choose_key(table.columns, table.primary_key, earlier)
        if earlier:
            divisor = earlier.sample_divisor
            has_totals = earlier.has_totals
        else:
            # Only new tables count, so that values that have moved to one are found although the old table remains.
            totals_bytes += table.size_bytes
            divisor = _choose_divisor(table, share_bytes)
            has_totals = totals_bytes <= totals_bytes_max
        plans[table] = TablePlan(table.database, table.table, key, divisor, has_totals)
    return [plans[table] for table in tables]


def _find_sample_share(tables: Sequence[TableFacts], sample_bytes: int) -> int:
    """Return the size in bytes to which the largest samples must shrink, so that all samples fit the budget."""
    demands = sorted(min(table.row_count, SAMPLE_ROWS_TARGET) * _estimate_row_bytes(table) for table in tables)
    remaining_bytes = sample_bytes
    for index, demand_bytes in enumerate(demands):
        share_bytes = remaining_bytes // (len(demands) - index)
        if demand_bytes > share_bytes:
            return share_bytes
        remaining_bytes -= demand_bytes
    return sample_bytes


def _choose_divisor(table: TableFacts, share_bytes: int) -> int:
    affordable_rows = max(1, share_bytes // _estimate_row_bytes(table))
    sample_rows = min(affordable_rows, SAMPLE_ROWS_TARGET)
    divisor = 1
    while table.row_count > sample_rows * divisor:
        divisor *= 2
    return divisor


def _estimate_row_bytes(table: TableFacts) -> int:
    column_count = max(1, len(table.columns))
    stored_bytes = table.size_bytes // max(1, table.row_count)
    return min(stored_bytes, column_count * SAMPLE_VALUE_CHARACTERS_MAX) + column_count * VALUE_OVERHEAD_BYTES
