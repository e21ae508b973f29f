"""The interface by which a rehearsal reads the tables of any SQL server: an engine's `Dialect`, and its rows.

An engine does no I/O of its own. It sends its statements through a `Client`, which `rehearsals/servers/` provides.
"""

from collections.abc import Callable, Sequence
from enum import StrEnum
from typing import Annotated, Literal, NamedTuple, Protocol, TypeVar

from msgspec import Meta

from swarmlet.errors import SwarmletError

TOO_LARGE = "The database server has too many tables or columns to compare. Check this release's migrations by hand."

T = TypeVar("T")
Count = Annotated[int, Meta(ge=0, le=1 << 50)]
IndexVerdict = Literal["intact", "damaged", "unchecked"]


class ProfileFailed(SwarmletError):
    """A server could not be measured. The message gives the cause and the remedy, and quotes no data."""


class Greeting(StrEnum):
    """The outcome of a login."""

    READY = "ready"
    ABSENT = "absent"
    NO_CLIENT = "no-client"
    DENIED = "denied"


class Client(Protocol):
    """A server's own client program, logged in. Its methods raise `ProfileFailed`."""

    error_code: str
    """The code of the last error that the client has printed."""

    async def request(self, statements: str) -> object:
        """Run statements."""

    async def query(self, statements: str, row_type: type[T], rows_max: int = ...) -> list[T]:
        """Run statements, and return all rows that they print."""

    async def compute(self, function: Callable[[], T]) -> T:
        """Call a slow function without stalling the event loop."""

    async def pause(self) -> None:
        """Let other tasks run."""


class DatabaseRow(NamedTuple):
    """A database of a server."""

    name: str
    size_bytes: Count


class TableRow(NamedTuple):
    """A table in the catalog."""

    name: str
    source: str
    """The SQL that follows FROM."""
    size_bytes: Count


class ColumnRow(NamedTuple):
    """A column in the catalog."""

    table: str
    name: str
    type: str
    is_nullable: bool
    has_default: bool
    is_derived: bool
    storage: Literal["scalar", "binary", "bits", "utf8", "other"]
    """Decides the cheapest way to hash the values. A scalar, such as a number or a date, is never empty."""


class ConstraintRow(NamedTuple):
    """One column of a constraint or an index."""

    table: str
    name: str
    kind: Literal["p", "u", "c", "f", "i"]
    """The primary key, a unique constraint, a check, a foreign key or an index."""
    column: str
    """Empty for an expression."""
    definition: str
    """This row's part of the definition."""


class IndexRow(NamedTuple):
    """The result of checking an index against its table."""

    name: str
    verdict: IndexVerdict


class Catalog(NamedTuple):
    """The definitions in one database."""

    tables: list[TableRow]
    columns: list[ColumnRow]
    """May include the columns of views."""
    constraints: list[ConstraintRow]


class ValueSql(NamedTuple):
    """The expressions that read a column. All are NULL for NULL."""

    text: str
    """At least one character more of the text than a sample holds."""
    hash: str
    """32 bits, and 0 for the empty string."""
    presence: str
    """NULL for the empty string too."""


class Dialect(Protocol):
    """The SQL of an engine."""

    async def list_databases(self, client: Client) -> list[DatabaseRow]:
        """Return the databases that may hold an application's data."""

    async def open_database(self, client: Client, database: str) -> Catalog:
        """Begin to read a snapshot of a database, and return its catalog."""

    async def check_indexes(self, client: Client, catalog: Catalog, timeout_s: float) -> list[IndexRow]:
        """Check the indexes of the open database, after its tables have been read. This may block writes."""

    def build_statement(self, select: str) -> str:
        """Return the statement that prints a query's rows."""

    def build_value(self, column: ColumnRow, characters_max: int) -> ValueSql:
        """Return the expressions that read a column, of whose values a sample holds `characters_max`."""

    def combine_hashes(self, hashes: Sequence[str]) -> str:
        """Return the expression for the hash of several hashes."""
