"""RabbitMQ, of which swarmlet only checks the start."""

from swarmlet.features.databases.interface import NOT_YET, Absent, DatabaseEngine
from swarmlet.model.databases import DatabaseKind

ENGINE = DatabaseEngine(
    kind=DatabaseKind.RABBITMQ,
    name="RabbitMQ",
    # The hexadecimal ports 1627 and 1628 are 5671 and 5672, the ports of AMQP.
    start_script=f"is_listening '[0-9A-F]+:162[78]' || exit {NOT_YET}",
    flush_script=Absent("It recovers its durable queues, as after a power cut."),
    examiner=Absent("None is written, so it always counts as unexamined."),
    dump=Absent("None is written. Its files are backed up, unless the volume has a hook."),
    profiling=Absent("It has no SQL. A rehearsal compares its files."),
    conversion=Absent("None is written. Upgrades are left to the server."),
    build_guard=Absent("Its files do not depend on the image's libraries."),
    data_directory=Absent("Its settings are not read, so a change of its directory raises no risk."),
    periodic_saves=Absent("Its clients choose which messages it writes to disk."),
    logins=Absent("None is written, so a refresh leaves its volumes alone."),
    has_logins_in_data=True,
    has_unlogged_tables=False,
)
