"""MongoDB, of which swarmlet only checks the start."""

from swarmlet.features.databases.interface import NOT_YET, Absent, DatabaseEngine
from swarmlet.model.databases import DatabaseKind

ENGINE = DatabaseEngine(
    kind=DatabaseKind.MONGODB,
    name="MongoDB",
    start_script=f"is_listening '0+:[0-9A-F]+' || exit {NOT_YET}",
    flush_script=Absent("It recovers from its journal, as after a power cut."),
    examiner=Absent("None is written, so it always counts as unexamined."),
    dump=Absent("None is written. Its files are backed up, unless the volume has a hook."),
    profiling=Absent("It has no SQL. A rehearsal compares its files."),
    conversion=Absent("None is written. Upgrades are left to the server."),
    build_guard=Absent("The server brings its own collations."),
    data_directory=Absent("Its settings are not read, so a change of its directory raises no risk."),
    periodic_saves=Absent("It keeps a journal."),
    logins=Absent("None is written, so a refresh leaves its volumes alone."),
    has_logins_in_data=True,
    has_unlogged_tables=False,
)
