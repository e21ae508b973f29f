"""The differences between two profiles, before those that the current release causes too are removed."""

from msgspec import Struct

from swarmlet.model.rehearsals import FindingKind


class Difference(Struct, frozen=True):
    """A change of a table, a column or a directory."""

    kind: FindingKind
    subject: str
    change: str
    amount: int = 0
    """How many rows, values or files have changed. 0 for a change of the schema."""
    breaks_old_code: bool = False
    """Whether a statement that worked before can now be refused for the table's definition alone."""
    is_removal: bool = False
    """Whether rows, values or files are gone, as opposed to having another content."""
    items: frozenset[object] = frozenset()
    """The keys of the sampled rows that it concerns, or the paths of the files."""
    shrunk_buckets: frozenset[int] = frozenset()
    """For lost rows: the buckets of keys that have fewer rows now. They also cover the rows outside the sample."""
    added_row_count: int = 0
    """For lost rows: how many others are new. Each may have kept one bucket from shrinking."""
    volume: str = ""
    """For files: their volume, by its name in the report."""

    def is_within(self, other: "Difference") -> bool:
        """Return whether another difference has done at least the same to the same rows or files."""
        if (self.subject, self.is_removal) != (other.subject, other.is_removal) or not (self.amount and other.amount):
            return False
        # A harmless change is left out of the report whatever its extent, but it excuses no harmful one.
        if self.kind is FindingKind.NOTE:
            return True
        if other.kind not in (self.kind, FindingKind.LOSES_DATA):
            return False
        if len(self.shrunk_buckets - other.shrunk_buckets) > other.added_row_count:
            return False
        return self.amount <= other.amount and self.items <= other.items


def format_count(count: int, noun: str) -> str:
    """Format a number of things, such as `1 row` or `48,211 values`."""
    return f"{count:,} {noun}" if count == 1 else f"{count:,} {noun}s"
