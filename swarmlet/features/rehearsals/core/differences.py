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
    is_total: bool = False
    """Whether a table has none of its rows left."""


def format_count(count: int, noun: str) -> str:
    """Format a number of things, such as `1 row` or `48,211 values`."""
    return f"{count:,} {noun}" if count == 1 else f"{count:,} {noun}s"
