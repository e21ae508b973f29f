"""PostgreSQL: its logins, its flush for snapshots, its dumps, its profile and locks, and its changes of image."""

from swarmlet.features.databases.engines.postgresql import client, conversion, dumps, logins, snapshots, sort_order
from swarmlet.features.databases.engines.postgresql.dialect import PostgresqlDialect
from swarmlet.features.databases.engines.postgresql.locks import PostgresqlProbe
from swarmlet.features.databases.interface import (
    Absent,
    Conversion,
    DatabaseEngine,
    DataDirectory,
    Dump,
    Examiner,
    Profiling,
)
from swarmlet.model.backups import BackupMethod
from swarmlet.model.databases import DatabaseKind

SHUTDOWN_CODES = ("", "57P01", "57P02", "57P03")

ENGINE = DatabaseEngine(
    kind=DatabaseKind.POSTGRES,
    name="PostgreSQL",
    start_script=snapshots.HAS_STARTED,
    flush_script=snapshots.FLUSH,
    examiner=Examiner("postgres", snapshots.EXAMINE),
    dump=Dump(
        method=BackupMethod.POSTGRES,
        # Some extensions, such as TimescaleDB, need further steps to load a dump.
        images=("postgres", "postgis", "pgvector"),
        dump_script=dumps.DUMP,
        load_script=dumps.LOAD,
    ),
    profiling=Profiling(
        login_script=client.LOGIN,
        dialect=PostgresqlDialect(),
        denied_codes=("42501",),
        disconnected_codes=(),
        create_probe=PostgresqlProbe,
        probe_options=(),
        means_shutdown=lambda code: code in SHUTDOWN_CODES,
    ),
    conversion=Conversion(
        version_variable="PG_MAJOR", directory_variable="PGDATA", build_commands=conversion.build_commands
    ),
    build_guard=sort_order.build_guard,
    data_directory=DataDirectory(
        "/var/lib/postgresql/data", variables=("PGDATA",), ambiguous_options=("-D", "data_directory")
    ),
    periodic_saves=Absent("It logs its commits."),
    logins=logins.TRANSFER,
    has_logins_in_data=True,
    has_unlogged_tables=True,
)
