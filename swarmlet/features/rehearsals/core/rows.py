"""Match the columns and the sampled rows of two profiles of one table, and find values that have moved elsewhere."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from functools import cached_property

from swarmlet.features.rehearsals.core.profiles import ColumnTotals, TableProfile

Row = dict[str, str]
"""The text of each value by its column. NULL is empty."""
NO_VALUES = ColumnTotals(0, 0)


class Table:
    """A table's profile, with its name in the report."""

    def __init__(self, label: str, profile: TableProfile) -> None:
        self.label = label
        self.profile = profile
        self.columns = {column.name: column for column in profile.columns}
        self.is_complete = profile.sample_divisor == 1 and not profile.is_sample_cut
        """Whether the sample has every row."""
        self._values: dict[str, Counter[str]] = {}

    @cached_property
    def rows(self) -> list[Row]:
        """The sample."""
        rows = []
        for values in self.profile.sample:
            rows.append({name: value or "" for name, value in zip(self.columns, values, strict=True)})
        return rows

    @cached_property
    def contents(self) -> set[ColumnTotals | str | None]:
        """The known totals and the sampled values of all columns."""
        contents = set[ColumnTotals | str | None](map(self.get_totals, self.columns))
        contents.update(*self.profile.sample)
        contents.discard(None)
        return contents

    def collect_keys(self, rows: Iterable[Row]) -> frozenset[object]:
        """Return the keys of some of the sample's rows."""
        return frozenset(tuple(map(row.get, self.profile.key)) for row in rows)

    def collect_values(self, column: str) -> Counter[str]:
        """Return a column's values in the sample. A column that the table lacks has none."""
        if column not in self._values:
            self._values[column] = count_values(self.rows, column)
        return self._values[column]

    def get_totals(self, column: str) -> ColumnTotals | None:
        """Return a column's totals, or None if they are unknown. A column that the table lacks has no values."""
        return self.columns[column].totals if column in self.columns else NO_VALUES

    def has_values_of(self, column: str, source: "Table", source_column: str) -> bool:
        """Return whether a column has the values of a column in an earlier profile, as far as the two show."""
        totals = self.get_totals(column)
        source_totals = source.get_totals(source_column)
        if totals is not None and source_totals is not None and totals.value_count <= source_totals.value_count:
            return totals == source_totals and totals.value_count > 0
        # Totals cannot tell once rows have been added.
        source_values = source.collect_values(source_column)
        return bool(source_values) and source_values <= self.collect_values(column)


class TableMatch:
    """One table before and after, with the rows that are in both samples."""

    def __init__(self, old: Table, new: Table) -> None:
        self.old = old
        self.new = new
        self.new_names = _match_columns(old, new)
        """The present name of each old column that still exists."""
        self.row_pairs: list[tuple[Row, Row]] = []
        self.unmatched_rows: list[Row] = []
        """The old sample's rows that the new sample lacks."""
        self._has_same_key = tuple(map(self.new_names.get, old.profile.key)) == new.profile.key
        self._pair_rows()

    @property
    def added_columns(self) -> list[str]:
        """The new columns that are not renamed ones."""
        return [name for name in self.new.columns if name not in self.new_names.values()]

    @property
    def has_same_rows(self) -> bool:
        """Whether no row is known to have been added or removed."""
        return self.old.profile.bucket_counts == self.new.profile.bucket_counts

    @property
    def shrunk_buckets(self) -> frozenset[int]:
        """The buckets that have lost rows. Empty if the sample shows all rows, or if the key has changed."""
        if self.old.is_complete or not self._has_same_key:
            return frozenset()
        old_counts = self.old.profile.bucket_counts
        new_counts = self.new.profile.bucket_counts
        return frozenset(bucket for bucket, count in enumerate(new_counts) if count < old_counts[bucket])

    @cached_property
    def lost_row_count(self) -> int:
        """How many rows are gone. For a sampled table that has also gained rows, there may be more."""
        old = self.old.profile
        new = self.new.profile
        if self.old.is_complete and self.new.is_complete:
            return len(self.unmatched_rows)

        lower_bounds = [0, old.row_count - new.row_count]
        if self._has_same_key:
            bucket_pairs = zip(old.bucket_counts, new.bucket_counts, strict=True)
            lower_bounds.append(sum(max(0, old_count - new_count) for old_count, new_count in bucket_pairs))
        covers_old_sample = self._has_same_key and new.sample_divisor <= old.sample_divisor and not new.is_sample_cut
        if covers_old_sample or self.new.is_complete:
            lower_bounds.append(len(self.unmatched_rows))
        return max(lower_bounds)

    def _pair_rows(self) -> None:
        # A table of one row needs no key. Migration tools keep their version in such a row, often as its key.
        has_one_row = self.old.profile.row_count == self.new.profile.row_count == 1
        key = [] if has_one_row else list(self.old.profile.key)
        if not self.new_names.keys() >= set(key):
            key = list(self.new_names)

        new_rows_by_key = defaultdict[tuple[str, ...], list[Row]](list)
        for row in self.new.rows:
            key_values = tuple(row[self.new_names[name]] for name in key)
            new_rows_by_key[key_values].append(row)
        for row in self.old.rows:
            key_values = tuple(row[name] for name in key)
            if candidates := new_rows_by_key[key_values]:
                self.row_pairs.append((row, candidates.pop()))
            else:
                self.unmatched_rows.append(row)


class Destination:
    """A table that has changed or is new, and so may have received values from another."""

    def __init__(self, old: Table | None, new: Table) -> None:
        self.label = new.label
        self._new = new
        self._gained_values: dict[str, Counter[str]] = {}
        self._gained_totals: dict[str, ColumnTotals | None] = {}
        for name in new.columns:
            old_values = old.collect_values(name) if old else Counter()
            old_totals = old.get_totals(name) if old else NO_VALUES
            self._gained_values[name] = new.collect_values(name) - old_values
            self._gained_totals[name] = subtract_totals(new.get_totals(name), old_totals)

    def find_column(self, values: Counter[str] | None, totals: ColumnTotals | None) -> str:
        """Return the column that has gained some values, or "" if none has.

        Args:
            values: All of the values, or None if only a sample is known. A sample cannot show that none was lost.
            totals: Their totals, or None if those are unknown.
        """
        for name, gained_values in self._gained_values.items():
            if values and len(values) <= len(gained_values) and values <= gained_values:
                return name
            if totals is not None and totals.value_count > 0 and totals == self._gained_totals[name]:
                return name
        return ""

    def has_gained_totals(self, totals: Sequence[ColumnTotals | None]) -> bool:
        """Return whether each of some totals is exactly what a column of its own has gained."""
        return None not in totals and Counter(totals) <= Counter(self._gained_totals.values())

    def has_rows(self, rows: Iterable[Row]) -> bool:
        """Return whether the values of each row are together in one row of the sample, in any columns."""
        rows_by_value = defaultdict[str, list[Counter[str]]](list)
        for row in self._new.rows:
            values = Counter(row.values())
            for value in values:
                rows_by_value[value].append(values)
        for row in rows:
            values = Counter(filter(None, row.values()))
            candidates = min((rows_by_value[value] for value in values), key=len, default=[])
            if not any(values <= candidate for candidate in candidates):
                return False
        return True


def find_moved_rows(match: TableMatch, destinations: Sequence[Destination]) -> Destination | None:
    """Return the other table that has gained every value of a table's lost rows, such as an archive."""
    candidates = [destination for destination in destinations if destination.label != match.new.label]
    lost_totals = []
    for name in match.old.columns:
        values = count_values(match.unmatched_rows, name) if match.old.is_complete else None
        totals = subtract_totals(match.old.get_totals(name), match.new.get_totals(match.new_names.get(name, name)))
        is_empty = totals == NO_VALUES if values is None else not values
        if not is_empty:
            lost_totals.append(totals)
            candidates = [destination for destination in candidates if destination.find_column(values, totals)]
    if not lost_totals:
        return None

    # Any new column of ids has all the numbers in a join table, so finding each column's values is not enough.
    for candidate in candidates:
        if candidate.has_gained_totals(lost_totals):
            return candidate
        if match.old.is_complete and candidate.has_rows(match.unmatched_rows):
            return candidate
    return None


def count_values(rows: Iterable[Row], column: str) -> Counter[str]:
    """Count how often each value occurs in a column."""
    return Counter(row[column] for row in rows if row.get(column))


def subtract_totals(whole: ColumnTotals | None, part: ColumnTotals | None) -> ColumnTotals | None:
    """Return the totals of the values that are in `whole` but not in `part`, or None if either is unknown."""
    if whole is None or part is None:
        return None
    return ColumnTotals(whole.value_count - part.value_count, whole.digest - part.digest)


def _match_columns(old: Table, new: Table) -> dict[str, str]:
    """Return the new name of each old column: its own, or that of a new column with its values."""
    new_names = {}
    unclaimed_names = [name for name in new.columns if name not in old.columns]
    for name in old.columns:
        if name in new.columns:
            new_names[name] = name
            continue
        for candidate in unclaimed_names:
            # Any two flags that are false in every row have the same values.
            may_be_default = len(old.collect_values(name)) == 1 and new.columns[candidate].has_default
            if new.has_values_of(candidate, old, name) and not may_be_default:
                new_names[name] = candidate
                unclaimed_names.remove(candidate)
                break
    return new_names
