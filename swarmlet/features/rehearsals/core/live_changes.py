"""Tell the changes that a trial's live writes have made to the old data from those of the new release.

Both clones get the same writes, but the results are not equal. Times differ, the control began with older data,
and a release may update another column than the one before. So a row counts as edited by its users if the control has
differed there at any time.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence

from swarmlet.features.rehearsals.core.differences import Difference
from swarmlet.model.rehearsals import FindingKind

ITEMS_MAX = 200_000
JOB_ROWS_MIN = 3
AMOUNT_FACTOR = 2
"""Rows outside a sample are only counted, so the new release may differ in this many times as many."""


class LiveChanges:
    """The rows and files in which a trial's control has differed from the first measurement."""

    def __init__(self) -> None:
        self._items = defaultdict[tuple[str, bool], set[object]](set)
        self._amounts = Counter[tuple[str, bool]]()
        self._item_count = 0

    def note(self, differences: Iterable[Difference]) -> None:
        """Remember the differences of one measurement of the control."""
        for difference in differences:
            scope = _find_scope(difference)
            if difference.items and difference.kind is not FindingKind.NOTE:
                self._amounts[scope] = max(self._amounts[scope], difference.amount)
            if self._item_count < ITEMS_MAX:
                self._item_count += len(difference.items - self._items[scope])
                self._items[scope] |= difference.items

    def explain(self, difference: Difference) -> bool:
        """Return whether a difference of the new release concerns only rows or files that users have edited."""
        scope = _find_scope(difference)
        items = self._items.get(scope, set())
        amount_max = max(len(items), AMOUNT_FACTOR * self._amounts[scope])
        return bool(difference.items) and difference.items <= items and difference.amount <= amount_max


def list_neglected_tables(current: Sequence[Difference], new: Sequence[Difference]) -> list[str]:
    """Return the tables whose rows a job has updated under the current release, and not under the new one.

    Deletions are left out, since a release may keep old rows for longer.
    """
    amounts = Counter[str]()
    for difference in current:
        if not difference.is_removal and not difference.volume:
            table, _ = _find_scope(difference)
            amounts[table] = max(amounts[table], difference.amount)
    new_tables = {_find_scope(difference)[0] for difference in new}
    return sorted(table for table, amount in amounts.items() if amount >= JOB_ROWS_MIN and table not in new_tables)


def _find_scope(difference: Difference) -> tuple[str, bool]:
    """Return the place within which edits excuse each other: a table for other values, and else the subject itself."""
    if difference.is_removal or difference.volume:
        return difference.subject, difference.is_removal
    return difference.subject.rpartition(".")[0], False
