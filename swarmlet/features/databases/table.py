"""The table of database engines, and the lookups of their parts.

A lookup by kind also takes None, which `model.databases` returns for a service that runs no known server.
"""

from collections.abc import Mapping

from swarmlet.features.databases.engines import mongodb, mysql, postgresql, rabbitmq, redis
from swarmlet.features.databases.interface import Absent, Conversion, DatabaseEngine, Dump, PeriodicSaves
from swarmlet.model.backups import BackupMethod
from swarmlet.model.databases import DatabaseKind

_ROWS = (
    postgresql.ENGINE,
    redis.ENGINE,
    mysql.ENGINE,
    mongodb.ENGINE,
    rabbitmq.ENGINE,
)
ENGINES: Mapping[DatabaseKind, DatabaseEngine] = {engine.kind: engine for engine in _ROWS}
"""If a container runs several servers, the first in this order is examined."""
DUMPS: Mapping[BackupMethod, Dump] = {
    engine.dump.method: engine.dump for engine in _ROWS if not isinstance(engine.dump, Absent)
}


def find_start_script(kind: DatabaseKind | None) -> str | None:
    """Return the script that tells whether a server has started."""
    return ENGINES[kind].start_script if kind else None


def find_flush_script(kind: DatabaseKind | None) -> str | None:
    """Return the script that has a server write its memory to disk, if it has one."""
    script = ENGINES[kind].flush_script if kind else None
    return None if isinstance(script, Absent) else script


def find_periodic_saves(kind: DatabaseKind | None) -> PeriodicSaves | None:
    """Return a server's way of saving, if it may keep acknowledged writes only in memory."""
    saves = ENGINES[kind].periodic_saves if kind else None
    return None if isinstance(saves, Absent) else saves


def has_unlogged_tables(kind: DatabaseKind | None) -> bool:
    """Return whether a server can have tables that a start on a snapshot empties."""
    return kind is not None and ENGINES[kind].has_unlogged_tables


def get_conversion() -> tuple[DatabaseKind, Conversion]:
    """Return the engine whose data swarmlet converts, and its conversion.

    A stored `DatabaseConversion` names no engine, so a second one needs a new format.
    """
    (pair,) = [(engine.kind, engine.conversion) for engine in _ROWS if not isinstance(engine.conversion, Absent)]
    return pair
