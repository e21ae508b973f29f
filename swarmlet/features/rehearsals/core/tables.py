"""Compare the tables of a stack's databases before and after: lost rows, lost and changed values, and moves.

Whatever has gone counts as lost, unless its values are found elsewhere. No name decides that.
"""

from collections.abc import Iterator, Mapping, Sequence

from msgspec.structs import replace

from swarmlet.features.rehearsals.core import values
from swarmlet.features.rehearsals.core.differences import Difference, format_count
from swarmlet.features.rehearsals.core.profiles import ColumnTotals
from swarmlet.features.rehearsals.core.rows import (
    NO_VALUES,
    Destination,
    Row,
    Table,
    TableMatch,
    count_values,
    find_moved_rows,
    subtract_totals,
)
from swarmlet.features.rehearsals.core.schemas import compare_schemas, describe_incompatibility
from swarmlet.features.rehearsals.core.values import ValuePair, split_words
from swarmlet.model.rehearsals import FindingKind


def compare_tables(before: Mapping[str, Table], after: Mapping[str, Table]) -> Iterator[Difference]:
    """Yield the differences between two sets of tables, each keyed by its label."""
    changed_labels = list_changed_tables(before, after)
    destinations = [Destination(before.get(label), after[label]) for label in changed_labels]
    added_tables = [table for label, table in after.items() if label not in before]

    for label, old in before.items():
        if label in after:
            if label in changed_labels:
                yield from _compare_table(TableMatch(old, after[label]), destinations)
        elif successor := _find_renamed_table(old, added_tables):
            added_tables.remove(successor)
            yield describe_incompatibility(label, f"renamed to {successor.label}")
            yield from _compare_table(TableMatch(old, successor), destinations)
        else:
            yield _judge_dropped_table(old, destinations)
    for table in added_tables:
        yield Difference(FindingKind.NOTE, table.label, f"added: {format_count(table.profile.row_count, 'row')}")


def list_changed_tables(before: Mapping[str, Table], after: Mapping[str, Table]) -> list[str]:
    """Return the labels of the tables that are new, or whose definition or contents differ."""
    labels = []
    for label, new in after.items():
        old = before.get(label)
        # A database returns the sample in any order.
        has_same_summary = old is not None and replace(old.profile, sample=()) == replace(new.profile, sample=())
        if old is None or not has_same_summary or set(old.profile.sample) != set(new.profile.sample):
            labels.append(label)
    return labels


def _find_renamed_table(old: Table, added_tables: Sequence[Table]) -> Table | None:
    """Return the new table that has the values of most of an old table's columns."""
    filled_names = [name for name in old.columns if old.collect_values(name)]
    marks = [(old.get_totals(name), min(old.collect_values(name))) for name in filled_names]
    for candidate in added_tables:
        # Comparing each pair of columns is too slow for hundreds of tables, so most are ruled out first.
        possible_count = sum(not candidate.contents.isdisjoint(mark) for mark in marks)
        if possible_count <= len(filled_names) / 2:
            continue
        shared_count = 0
        for name in filled_names:
            shared_count += any(candidate.has_values_of(column, old, name) for column in candidate.columns)
        if shared_count > len(filled_names) / 2:
            return candidate
    return None


def _judge_dropped_table(old: Table, destinations: Sequence[Destination]) -> Difference:
    if not old.profile.row_count:
        return Difference(FindingKind.NOTE, old.label, "dropped: it was empty")
    rows = format_count(old.profile.row_count, "row")
    remainder = Table(old.label, replace(old.profile, columns=(), row_count=0, sample=()))
    if destination := find_moved_rows(TableMatch(old, remainder), destinations):
        return describe_incompatibility(old.label, f"dropped: {rows} moved to {destination.label}")
    return Difference(FindingKind.LOSES_DATA, old.label, f"dropped: {rows}", breaks_old_code=True)


def _compare_table(match: TableMatch, destinations: Sequence[Destination]) -> Iterator[Difference]:
    yield from compare_schemas(match)
    if match.lost_row_count:
        yield _judge_lost_rows(match, destinations)
    version_row = _find_version_row(match)
    if version_row is not None:
        yield Difference(FindingKind.NOTE, match.old.label, "version advanced")
    other_pairs = [(old, new) for old, new in match.row_pairs if old is not version_row]
    for name in match.old.columns:
        if name not in match.new_names:
            yield _judge_dropped_column(match, name, destinations)
        elif not match.old.columns[name].is_derived:
            yield from _find_emptied_values(match, name, destinations)
            yield from _find_changed_values(match, name, other_pairs)


def _judge_lost_rows(match: TableMatch, destinations: Sequence[Destination]) -> Difference:
    lost_count = match.lost_row_count
    old_count = match.old.profile.row_count
    rows = f"{lost_count:,} of {format_count(old_count, 'row')}"
    keys = match.old.collect_keys(match.unmatched_rows)
    is_total = lost_count == old_count
    if destination := find_moved_rows(match, destinations):
        # A rebuild that has not copied the rows back leaves them all in a table that the application does not read.
        kind = FindingKind.CHANGES_DATA if is_total else FindingKind.NOTE
        return Difference(
            kind, match.old.label, f"moved to {destination.label}: {rows}", lost_count, is_removal=True, items=keys
        )

    # A row whose key has changed looks like a deleted row and a new one.
    added_count = match.new.profile.row_count - (old_count - lost_count)
    verb = "deleted or replaced" if added_count >= lost_count else "deleted"
    qualifier = "at least " if added_count and not match.old.is_complete else ""
    change = f"{verb}: {qualifier}{rows}"
    loss = Difference(FindingKind.LOSES_DATA, match.old.label, change, lost_count, is_removal=True, items=keys)
    return replace(loss, shrunk_buckets=match.shrunk_buckets, added_row_count=added_count)


def _judge_dropped_column(match: TableMatch, name: str, destinations: Sequence[Destination]) -> Difference:
    subject = f"{match.old.label}.{name}"
    totals = match.old.get_totals(name)
    if totals == NO_VALUES:
        return describe_incompatibility(subject, "dropped: it had no values")
    if place := _locate_values(match, name, match.row_pairs, destinations):
        return describe_incompatibility(subject, f"dropped: its values are in {place}")
    if totals is None:
        amount = f"up to {format_count(match.old.profile.row_count, 'value')}"
    else:
        amount = format_count(totals.value_count, "value")
    return Difference(FindingKind.LOSES_DATA, subject, f"dropped: {amount}", breaks_old_code=True)


def _find_emptied_values(match: TableMatch, name: str, destinations: Sequence[Destination]) -> Iterator[Difference]:
    """Yield a difference if some of a column's values have become NULL or empty."""
    new_name = match.new_names[name]
    emptied_rows = [(old, new) for old, new in match.row_pairs if old[name] and not new[new_name]]
    # The totals also cover the rows outside the sample. Each lost row has taken at most one value along.
    decrease = subtract_totals(match.old.get_totals(name), match.new.get_totals(new_name))
    counted = decrease.value_count - match.lost_row_count if decrease else 0
    count = max(counted, len(emptied_rows))
    if not count:
        return

    subject = f"{match.old.label}.{name}"
    amount = format_count(count, "value") if count == counted else _estimate_values(match, count)
    keys = match.old.collect_keys(old for old, _ in emptied_rows)
    if place := _locate_values(match, name, emptied_rows, destinations):
        yield Difference(
            FindingKind.CHANGES_DATA, subject, f"moved to {place}: {amount}", count, is_removal=True, items=keys
        )
    else:
        yield Difference(FindingKind.LOSES_DATA, subject, f"emptied: {amount}", count, is_removal=True, items=keys)


def _find_changed_values(match: TableMatch, name: str, row_pairs: Sequence[tuple[Row, Row]]) -> Iterator[Difference]:
    """Yield the differences for a column's values that were filled in, or replaced by other values."""
    subject = f"{match.old.label}.{name}"
    old_column = match.old.columns[name]
    new_column = match.new.columns[match.new_names[name]]
    pairs = [ValuePair(old[name], new[new_column.name]) for old, new in row_pairs]
    if filled_count := sum(bool(pair.new) and not pair.old for pair in pairs):
        yield Difference(FindingKind.NOTE, subject, f"filled in: {_estimate_values(match, filled_count)}", filled_count)

    has_new_type = old_column.type != new_column.type
    present_pairs = [pair for pair in pairs if pair.old and pair.new]
    changed_pairs = [pair for pair in present_pairs if not values.is_preserved(pair, has_new_type=has_new_type)]
    if changed_pairs:
        kind, verb = _classify_changes(present_pairs, changed_pairs)
        change = f"{verb}: {_estimate_values(match, len(changed_pairs))}"
        keys = match.old.collect_keys(old for old, new in row_pairs if old[name] != new[new_column.name])
        yield Difference(kind, subject, change, len(changed_pairs), items=keys)
        return

    if count := sum(pair.old != pair.new for pair in present_pairs):
        yield Difference(FindingKind.NOTE, subject, f"rewritten without loss: {_estimate_values(match, count)}", count)

    # With the same rows and as many values, another digest means a change that the sample has missed.
    decrease = subtract_totals(old_column.totals, new_column.totals)
    has_other_values = decrease is not None and decrease.value_count == 0 and decrease.digest != 0
    is_sample_unchanged = all(pair.old == pair.new for pair in pairs)
    if has_other_values and is_sample_unchanged and match.has_same_rows and not match.old.is_complete:
        yield Difference(FindingKind.CHANGES_DATA, subject, "changed: some values outside the sample", amount=1)


def _classify_changes(pairs: Sequence[ValuePair], changed_pairs: Sequence[ValuePair]) -> tuple[FindingKind, str]:
    """Return the kind of a column's changes, and the word for them. `pairs` includes the unchanged values."""
    if all(pair.old.startswith(pair.new) for pair in changed_pairs):
        return FindingKind.LOSES_DATA, "truncated"
    # A counter that an earlier release has added is 0 in every row until a backfill. A flag has only two values.
    if {pair.old for pair in pairs} == {"0"} and len({pair.new for pair in pairs}) > 2:
        return FindingKind.NOTE, "filled in"
    if values.is_irreversible(pairs):
        return FindingKind.LOSES_DATA, "overwritten"
    return FindingKind.CHANGES_DATA, "changed"


def _find_version_row(match: TableMatch) -> Row | None:
    """Return the one old row in which a schema's version has advanced, as it does in every migration."""
    # A version that is a hash, as Alembic's, has a table to itself.
    is_single_value = match.old.profile.row_count == 1 and len(match.old.columns) == 1
    version_rows = []
    for old_row, new_row in match.row_pairs:
        pairs = {name: ValuePair(old_row[name], new_row[new_name]) for name, new_name in match.new_names.items()}
        changed_pairs = {name: pair for name, pair in pairs.items() if pair.old and pair.old != pair.new}
        has_advanced = is_single_value or all(map(values.is_later_version, changed_pairs.values()))
        # A price or a role can rise too. So the table, the column or the setting must also be named like a version.
        names = [match.old.profile.name, *changed_pairs, *old_row.values()]
        if changed_pairs and has_advanced and any(map(values.VERSION_NAME.search, names)):
            version_rows.append(old_row)
    return version_rows[0] if len(version_rows) == 1 and match.old.is_complete else None


def _locate_values(
    match: TableMatch, name: str, row_pairs: Sequence[tuple[Row, Row]], destinations: Sequence[Destination]
) -> str:
    """Name the columns that now have the values which a column has lost in some rows; empty if none do."""
    if len(match.old.collect_values(name)) < 2:
        return ""  # another column may have one and the same value by chance
    filled_pairs = [(old, new) for old, new in row_pairs if old[name]]
    remaining_totals = match.new.get_totals(match.new_names.get(name, name))
    lost_totals = subtract_totals(match.old.get_totals(name), remaining_totals)

    # Another column of the same rows may have them, as in the last step of a gradual rename.
    for column in match.new.columns:
        is_copy = bool(filled_pairs) and all(old[name] == new[column] for old, new in filled_pairs)
        if is_copy and (match.old.is_complete or match.new.has_values_of(column, match.old, name)):
            return f"{match.new.label}.{column}"

    old_rows = [old for old, _ in filled_pairs]
    lost_values = count_values(old_rows, name) if match.old.is_complete else None
    for destination in destinations:
        if destination.label != match.new.label and (column := destination.find_column(lost_values, lost_totals)):
            return f"{destination.label}.{column}"

    return _locate_words(match, name, filled_pairs, lost_totals)


def _locate_words(
    match: TableMatch, name: str, row_pairs: Sequence[tuple[Row, Row]], lost_totals: ColumnTotals | None
) -> str:
    """Name the new columns into which a column's values were split or merged; empty if some are in none."""
    columns = []
    for column in match.added_columns:
        sharing_count = sum(bool(split_words(old[name]) & split_words(new[column])) for old, new in row_pairs)
        if sharing_count > len(row_pairs) / 2:
            columns.append(column)
    for old, new in row_pairs:
        if not split_words(old[name]) <= split_words(" ".join(new[column] for column in columns)):
            return ""
    if match.old.is_complete:
        return ", ".join(columns)

    # Beyond the sample, only the number of values can be confirmed.
    for totals in map(match.new.get_totals, columns):
        if totals is not None and lost_totals is not None and totals.value_count >= lost_totals.value_count:
            return f"{', '.join(columns)}, judging by a sample"
    return ""


def _estimate_values(match: TableMatch, sample_count: int) -> str:
    """Format the number of a table's values that a number in its sample stands for."""
    if match.old.is_complete:
        return format_count(sample_count, "value")
    estimate = round(sample_count * match.old.profile.row_count / len(match.old.rows))
    return f"about {format_count(estimate, 'value')}"
