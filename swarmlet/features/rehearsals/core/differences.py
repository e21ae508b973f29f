"""The differences between two profiles, before those that the current release causes too are removed."""

from msgspec import Struct

from swarmlet.model.rehearsals import FindingKind


class Difference(Struct, frozen=True):
    """A change of a table, a column or a directory."""

    kind: FindingKind
    subject: str
    change: str
    amount: int = 0
    """How many rows, values or files have changed. 0 for a change of the schema, which has no rate."""
    breaks_old_code: bool = False
    """Whether a statement that worked before can now be refused for the table's definition alone."""
    is_removal: bool = False
    """Whether rows, values or files are gone, as opposed to having another content."""
    items: frozenset[object] = frozenset()
    """The keys of the sampled rows that it concerns, or the paths of the files."""

    def is_within(self, other: "Difference") -> bool:
        """Return whether another difference has done at least the same to the same rows or files."""
        is_alike = (self.subject, self.is_removal) == (other.subject, other.is_removal)
        is_as_serious = self.kind is FindingKind.NOTE or other.kind is not FindingKind.NOTE
        return is_alike and is_as_serious and 0 < self.amount <= other.amount and self.items <= other.items


def format_count(count: int, noun: str) -> str:
    """Format a number of things, such as `1 row` or `48,211 values`."""
    return f"{count:,} {noun}" if count == 1 else f"{count:,} {noun}s"
