"""The parts of a database engine, as other features see them.

No part has a default. An engine that lacks one says so with `Absent`, and gives the reason. Scripts are for `sh`, and
run in the database's own container.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from swarmlet.features.databases.locks import LockProbe
from swarmlet.features.databases.logins import LoginTransfer
from swarmlet.features.databases.sql import Client, Dialect
from swarmlet.model.backups import BackupMethod
from swarmlet.model.databases import DatabaseConversion, DatabaseKind
from swarmlet.model.spec import TaskTemplate

NOT_YET = 3
"""The exit status of a server that is still starting. Any other means that it has started, or that nothing is known."""
NEEDS_RESTART = 75
"""The exit status of a load that has changed the server's settings. It begins again once, in a new container."""


class Absent(NamedTuple):
    """The statement that an engine lacks a part."""

    reason: str


class Command(NamedTuple):
    """A command to run in a container."""

    argv: tuple[str, ...]
    environment: dict[str, str]


class Examiner(NamedTuple):
    """An engine's branch of `scripts.EXAMINE`."""

    process_pattern: str
    """An extended regular expression for the name of the server's process."""
    script: str


class Dump(NamedTuple):
    """The backup of a server's data as the output of a program.

    Both scripts find the volume's mount point in `SWARMLET_VOLUME`.
    """

    method: BackupMethod
    images: tuple[str, ...]
    """The short names of the images whose own tools load their dumps."""
    dump_script: str
    """Prints the dump. If `SWARMLET_IS_AUTOMATIC` is not empty, it fails unless that covers the whole volume."""
    load_script: str
    """Loads its input into a server that is initializing an empty volume. It may exit with `NEEDS_RESTART`."""


class Profiling(NamedTuple):
    """The way in which a rehearsal reads a server's tables and locks."""

    login_script: str
    """Becomes the client of the server on the data directory `$1`. See `shell.LOGIN_FUNCTIONS`."""
    dialect: Dialect
    denied_codes: tuple[str, ...]
    """The errors of a login that may not read everything."""
    disconnected_codes: tuple[str, ...]
    """The errors with which a client outlives its connection."""
    create_probe: Callable[[Client], LockProbe]
    probe_options: tuple[str, ...]
    """The login script's further arguments for a probe's client."""
    means_shutdown: Callable[[str], bool]
    """Tells from the last error code of a probe's client, which may be empty, whether it ended with its server."""


class ConversionCommands(NamedTuple):
    """The steps of a conversion, in their order. All run on a copy of the volume."""

    start_old: Command
    """Starts the old server, in an idle container of the old image."""
    load: Command
    """Copies its data and compares the result, in an idle container of the new image."""
    install: Command
    """Replaces the old files, in the same container, once the old one has gone."""
    await_start: Command
    """Waits for the server, in the service's real container."""


class Conversion(NamedTuple):
    """The change of a server's files to those of a later major version."""

    version_variable: str
    """The variable in which an image tells its major version."""
    directory_variable: str
    """The variable in which an image tells its data directory."""
    build_commands: Callable[[DatabaseConversion, TaskTemplate, TaskTemplate], ConversionCommands]
    """Takes the decrypted templates of the old and the new release, with their images' entry points and commands."""


class DataDirectory(NamedTuple):
    """The place of a server's files, and the settings that change it."""

    usual_path: str
    variables: tuple[str, ...] = ()
    options: tuple[str, ...] = ()
    """The options that name a data directory in any command."""
    ambiguous_options: tuple[str, ...] = ()
    """The options that may mean something else to another program."""


class PeriodicSaves(NamedTuple):
    """The habit of keeping acknowledged writes only in memory until the next save, unless a log is enabled."""

    log_option: str
    has_log: Callable[[TaskTemplate], bool]
    """Tells whether a decrypted template is known to enable the log."""


class DatabaseEngine(NamedTuple):
    """Everything that swarmlet can do with one family of database servers."""

    kind: DatabaseKind
    name: str
    """As messages spell it."""
    start_script: str
    """Exits with `NOT_YET` while the server initializes or recovers. It runs through `scripts.build_argv`."""
    flush_script: str | Absent
    """Runs before a snapshot, through `scripts.build_argv`.

    It fails, with the reason as its output, if the volumes may lack writes that the server has acknowledged.
    """
    examiner: Examiner | Absent
    dump: Dump | Absent
    profiling: Profiling | Absent
    conversion: Conversion | Absent
    build_guard: Callable[[Sequence[str], str, Mapping[str, str]], str] | Absent
    """Returns the script that makes a server's files safe for its image before it starts, or "" for another program.

    It takes the words of the container's command, the data directory that the service names, and the image's variables.
    """
    data_directory: DataDirectory | Absent
    periodic_saves: PeriodicSaves | Absent
    logins: LoginTransfer | Absent
    has_logins_in_data: bool
    """Whether a copy of its files brings their users and passwords along."""
    has_unlogged_tables: bool
    """Whether it can have tables that it empties when it starts on a copy of a running server's files."""
