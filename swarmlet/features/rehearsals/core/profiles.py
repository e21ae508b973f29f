"""Profiles: summaries of a clone's data at one moment, which are small enough to send to the leader and compare.

Profiles hold samples of real values and the names of files. They exist only in memory, and are never stored or logged.

Hashes are the database's own, so they can be compared only between databases of one engine. The hash of a value depends
on nothing but its text. A value therefore keeps its hash when its column is renamed, widened or moved to another table.
"""

from enum import StrEnum

from msgspec import Struct

INDEX_CHECKS_S_MAX = 60.0
"""The time for the indexes of one server, or of one volume's SQLite files. The rest is reported as not checked."""
KEY_BUCKET_COUNT = 1024
SAMPLE_ROWS_MAX = 2000
SAMPLE_VALUE_CHARACTERS_MAX = 256
FILE_HEAD_BYTES = 64


class Engine(StrEnum):
    """A family of databases whose contents can be compared. A server's value is its `DatabaseEngine.name`."""

    POSTGRESQL = "PostgreSQL"
    MYSQL = "MySQL"
    """Includes MariaDB."""
    SQLITE = "SQLite"


class ColumnTotals(Struct, frozen=True):
    """Sums over all rows of a column. NULL and the empty string are not values."""

    value_count: int
    digest: int
    """The sum of the values' hashes, which does not depend on the order of the rows."""


class ColumnProfile(Struct, frozen=True):
    """The definition and the contents of a column."""

    name: str
    type: str
    """As the database prints it, such as `character varying(80)`."""
    is_nullable: bool
    has_default: bool
    """Whether the database supplies a value if an insert omits it: a default, a sequence or an expression."""
    is_derived: bool
    """Whether the database maintains the values: a generated column, or MySQL's `ON UPDATE`."""
    totals: ColumnTotals | None
    """None if the table is too large to read all of its values."""


class ConstraintKind(StrEnum):
    """A kind of rule or index on a table."""

    UNIQUE = "unique constraint"
    """Includes primary keys and unique indexes."""
    CHECK = "check constraint"
    FOREIGN_KEY = "foreign key"
    INDEX = "index"


class Constraint(Struct, frozen=True):
    """A constraint or an index. It has no name, so that it equals itself after a rename or a rebuild of its table."""

    kind: ConstraintKind
    columns: tuple[str, ...]
    definition: str = ""
    """Whatever else distinguishes it, such as the condition of a check. It may quote values."""


SampleRow = tuple[str | None, ...]
"""The text of each column's value, or None for NULL. Binary values are hexadecimal.

A text over `SAMPLE_VALUE_CHARACTERS_MAX` is cut there, and followed by `#` and the hash of the whole text.
"""


class TableProfile(Struct, frozen=True):
    """The definition and the contents of a table. A partitioned table is one table, and a view is none."""

    name: str
    """Qualified with its schema, unless that is the default one."""
    columns: tuple[ColumnProfile, ...]
    constraints: tuple[Constraint, ...]
    key: tuple[str, ...]
    """The columns that identify a row: those of the `TablePlan`, or else the primary key, or else all columns."""
    is_key_unique: bool
    """Whether `key` is the primary key."""
    row_count: int
    """Exact, also for a large table."""
    bucket_counts: tuple[int, ...]
    """The number of rows for each remainder of their key's hash by `KEY_BUCKET_COUNT`.

    A bucket that shrinks reveals a lost row, even if more rows were added to other buckets.
    """
    sample_divisor: int
    """A power of two. The sample has the rows whose key's hash it divides, so 1 means all rows."""
    sample: tuple[SampleRow, ...]
    is_sample_cut: bool = False
    """Whether a limit has left out some of those rows, so that a row's absence proves nothing."""


class IndexCheck(Struct, frozen=True):
    """The result of checking a database's indexes against their tables. It names none that is intact."""

    damaged: tuple[str, ...]
    unchecked: tuple[str, ...]


class DatabaseProfile(Struct, frozen=True):
    """One database of a server, or one SQLite file."""

    engine: Engine
    name: str
    """The name in its server, or the file's path in its volume."""
    size_bytes: int
    tables: tuple[TableProfile, ...]
    indexes: IndexCheck | None = None
    """None if the version of its node checks none."""


class FileProfile(Struct, frozen=True, array_like=True, gc=False):
    """A regular file or a symbolic link that is not part of a profiled database."""

    path: str
    """Relative to its volume. Backslashes and bytes that are not UTF-8 are escaped."""
    size_bytes: int
    modified_ns: int
    digest: bytes
    """A hash of the size and the content, or of parts of it for a file over a fixed size. As a number, big-endian."""
    head_digest: bytes
    """A hash of the first `FILE_HEAD_BYTES`, which appending leaves alone."""
    is_text: bool


class VolumeProfile(Struct, frozen=True):
    """The data in one volume."""

    volume: str
    databases: tuple[DatabaseProfile, ...] = ()
    servers: tuple[str, ...] = ()
    """The ids of the services that run a database server on this volume."""
    idle_databases: tuple[str, ...] = ()
    """The data directories on which no task runs a server, with `.` for the root. They are profiled as plain files."""
    unreadable_databases: dict[str, str] = {}
    """The SQLite files that are profiled as plain files, by path, each with a text that any write changes."""
    files: tuple[FileProfile, ...] = ()
    """Without the files that are exactly as a deploy has delivered them, since those are part of the release."""
    file_count: int = 0
    """Exact, even if `files` is a sample."""
    file_divisor: int = 1
    """A power of two. `files` has the files whose digest it divides, so that a moved file stays in the sample."""
    are_files_sampled: bool = False
    """Whether any file is so large that its digest covers only parts of it."""
    errors: tuple[str, ...] = ()
    """For each part that could not be read: the cause and the remedy, as sentences that quote no data."""


class TablePlan(Struct, frozen=True):
    """How an earlier profile has read a table. Reading it in the same way makes the two comparable."""

    database: str
    table: str
    key: tuple[str, ...]
    """Applies only if the table still has all these columns."""
    sample_divisor: int
    has_totals: bool


class TableLock(Struct, frozen=True):
    """The longest time for which a table could not be written without a break."""

    database: str
    table: str
    """Empty for SQLite, which locks the whole database."""
    duration_s: float
    blocks_reads: bool
