"""The requests to the jailed program, which reads one as JSON, and answers with lines of JSON."""

from collections.abc import Mapping

from msgspec import Struct

from swarmlet.features.rehearsals.core.profiles import Engine, TablePlan, VolumeProfile

PROGRAM = "swarmlet.features.rehearsals.disk"


class DataDirectory(Struct, frozen=True):
    """The directory of a database server."""

    engine: Engine
    path: str
    """Relative to its volume, whose root is `.`."""
    is_in_use: bool
    """Whether a server has started on it and has not shut down, as in a snapshot of a running server."""


class VolumePlan(Struct, frozen=True):
    """How to read a volume, so that its profile can be compared with an earlier one."""

    volume: str
    tables: tuple[TablePlan, ...] = ()
    file_divisor: int = 1
    delivered: dict[str, str] = {}
    """The `Entry.signature` of each file and link that a deploy has delivered, by path."""
    had_servers: bool = False
    idle_databases: tuple[str, ...] = ()
    unreadable_databases: dict[str, str] = {}


class FindServers(Struct, frozen=True, tag=True):
    """A request for a list of `DataDirectory`."""


class ReadVolume(Struct, frozen=True, tag=True):
    """A request for the parts of a `VolumeProfile`."""

    plan: VolumePlan
    served_directories: tuple[str, ...] = ()
    """The data directories that are read through their servers instead."""
    engines: frozenset[Engine] = frozenset()
    """The servers that mount the volume, and so may keep logs or tablespaces anywhere on it."""


class FindCopies(Struct, frozen=True, tag=True):
    """A request for the parts of a `VolumeProfile` that has only the files with one of some contents."""

    digests: tuple[bytes, ...]
    """The `hash_whole_content` of each."""
    sizes: tuple[int, ...]
    """Their sizes in bytes. No file of another size is read."""
    paths: tuple[str, ...] | None = None
    """The files to consider, as a profile names them. None means all."""


class WatchSqlite(Struct, frozen=True, tag=True):
    """A request for the list of `TableLock` so far, again and again."""

    paths: tuple[str, ...]


Request = FindCopies | FindServers | ReadVolume | WatchSqlite


def plan_volume(earlier: VolumeProfile, delivered: Mapping[str, str]) -> VolumePlan:
    """Return the plan that reads a volume as an earlier profile did, which is empty the first time."""
    tables = []
    for database in earlier.databases:
        for table in database.tables:
            has_totals = any(column.totals is not None for column in table.columns)
            tables.append(TablePlan(database.name, table.name, table.key, table.sample_divisor, has_totals))
    # A listed file would look lost if it were left out once a deploy has delivered it too.
    listed_paths = {file.path for file in earlier.files}
    unlisted = {path: signature for path, signature in delivered.items() if path not in listed_paths}
    return VolumePlan(
        earlier.volume,
        tuple(tables),
        earlier.file_divisor,
        unlisted,
        had_servers=bool(earlier.servers),
        idle_databases=earlier.idle_databases,
        unreadable_databases=earlier.unreadable_databases,
    )
