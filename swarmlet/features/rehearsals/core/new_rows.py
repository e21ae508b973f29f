"""Find the live writes that both clones of a trial have acknowledged, but only the current release has stored.

Ids and times differ between any two clones, and a release may move its rows. So a write is followed by its words: it is
stored if they are anywhere in the new release's tables.
"""

import re
from collections.abc import Iterable, Iterator, Set

from swarmlet.features.rehearsals.core.comparison import Measurement
from swarmlet.features.rehearsals.core.profiles import TableProfile
from swarmlet.model.rehearsals import Finding, FindingKind

LOST_VALUES_MIN = 3
WORD = re.compile(rb"[A-Za-z0-9\x80-\xff]{5,64}")


def list_words(text: bytes) -> set[bytes]:
    """Return the words by which a text can be recognized in a page or a table."""
    # Times and counters differ between any two clones.
    return {word for word in WORD.findall(text.lower()) if not word[:1].isdigit()}


def list_stored_words(data: Measurement) -> Iterator[set[bytes]]:
    """Yield the words of each sampled row."""
    for table in _list_tables(data):
        for row in table.sample:
            yield list_words(" ".join(filter(None, row)).encode())


def find_dropped_writes(
    written_words: Set[bytes], first: Measurement, control: Measurement, after: Measurement
) -> list[Finding]:
    """Return a finding for each column whose new values the new release has mostly not stored. It quotes no value.

    Args:
        written_words: The words of the writes that both releases have acknowledged since `first`.
    """
    # Only a table that was read whole can show that it lacks a row.
    partial_names = {table.name for table in _list_tables(after) if not _is_whole(table)}
    old_names = {table.name for table in _list_tables(first)}
    if partial_names - old_names:
        return []  # the rows may have moved there

    new_words = set(written_words).difference(*list_stored_words(first))
    absent_words = new_words.difference(*list_stored_words(after))
    findings = []
    for table in _list_tables(control):
        if not absent_words or table.name in partial_names or not _is_whole(table):
            continue
        for index, column in enumerate(table.columns):
            lost_count, new_count = _count_values((row[index] for row in table.sample), new_words, absent_words)
            if lost_count >= max(LOST_VALUES_MIN, new_count / 3):
                change = f"no longer gets what clients write ({lost_count:,} of {new_count:,} new values)"
                subject = f"{table.name}.{column.name}"
                findings.append(Finding(kind=FindingKind.BREAKS_REQUESTS, subject=subject, change=change))
    return findings


def _count_values(values: Iterable[str | None], new_words: Set[bytes], absent_words: Set[bytes]) -> tuple[int, int]:
    """Return how many values have lost at least half of their new words, and how many have any."""
    lost_count = new_count = 0
    for value in filter(None, values):
        if words := list_words(value.encode()) & new_words:
            new_count += 1
            lost_count += 2 * len(words & absent_words) >= len(words)
    return lost_count, new_count


def _list_tables(data: Measurement) -> Iterator[TableProfile]:
    for database in data.databases.values():
        yield from database.tables


def _is_whole(table: TableProfile) -> bool:
    return table.sample_divisor == 1 and not table.is_sample_cut
