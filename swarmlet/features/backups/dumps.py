"""The commands that dump and load a database in its own container, by an engine's scripts or by the user's hooks.

A load runs in a temporary container without a network, whose server has just initialized an empty volume. The service
itself therefore never sees a partly loaded database. `features/databases/engines/` has the scripts.
"""

import secrets
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Protocol

from swarmlet.features.backups.calls import Database
from swarmlet.features.backups.core.methods import BackupFailed
from swarmlet.features.databases.interface import Command
from swarmlet.features.databases.table import DUMPS
from swarmlet.features.databases.temporary import explain_missing_file
from swarmlet.model.backups import BackupMethod, BackupRun
from swarmlet.model.ids import ServiceId, VolumeId

Write = Callable[[bytes], Awaitable[None]]
Producer = Callable[[Write], Awaitable[None]]
"""A function that passes a stream to a `Write` in chunks, and raises an error if the stream is incomplete."""


class Containers(Protocol):
    """Runs commands in containers. The methods raise `SwarmletError` unless the command succeeds."""

    async def read_from_task(self, service: ServiceId, volume: VolumeId, command: Command, write: Write) -> None:
        """Run a command in this node's ready task of a service that mounts a volume, and pass on its output."""

    async def load_directory(
        self, database: Database, method: BackupMethod, directory: Path, produce: Producer
    ) -> None:
        """Load a dump into an empty directory, in a temporary container. `produce` may be called twice."""


# This prefix runs the script in `$1`, and on success the command that is appended to the prefix. It enables pipefail
# where the shell has it (Debian 12's sh does not), since otherwise `dump | gzip` hides a failed dump.
RUN_STRICTLY_THEN = """
shell=$(command -v bash || echo sh) strict=-e
if "$shell" -o pipefail -c : 2>/dev/null; then strict='-e -o pipefail'; fi
"$shell" $strict -c "$1" && """


def build_load_command(method: BackupMethod, database: Database) -> Command:
    """Return the command that loads a dump from its standard input. Raises `BackupFailed`."""
    script = database.policy.load if method is BackupMethod.HOOK else DUMPS[method].load_script
    if not script:
        raise BackupFailed("the backup was made by a hook: deploy the volume with 'backup.load' first")
    # The shell gets "load" as `$0` and the script as `$1`. It runs the script, and then `cat` drains the unread input.
    return Command(
        ("sh", "-c", RUN_STRICTLY_THEN + "cat >/dev/null", "load", script), {"SWARMLET_VOLUME": database.target}
    )


async def dump(
    execute: Callable[[Command, Write], Awaitable[None]], run: BackupRun, database: Database, write: Write
) -> None:
    """Run a database dump and pass its output to `write`. Raises `BackupFailed` if it is incomplete or unusable.

    Podman can drop the end of a command's output. The command therefore prints a random marker after the dump, which
    must arrive and is not written.
    """
    if run.method is not BackupMethod.HOOK and (obstacle := explain_missing_file(database.template)):
        raise BackupFailed(f"a dump could not be restored. {obstacle}")
    script = database.policy.dump if run.method is BackupMethod.HOOK else DUMPS[run.method].dump_script
    marker = secrets.token_hex(16)
    tail = b""

    async def write_all_but_tail(chunk: bytes) -> None:
        """Write a chunk, but hold back the last bytes of the output so far, since they may be the marker."""
        nonlocal tail
        pending = tail + chunk
        tail = pending[-len(marker) :]
        await write(pending[: -len(marker)])

    # The prefix runs `script`, which the shell gets as `$1`, and then prints the marker. "dump" is the shell's `$0`.
    argv = ("sh", "-c", f"{RUN_STRICTLY_THEN}printf {marker}", "dump", script)
    environment = {"SWARMLET_VOLUME": database.target, "SWARMLET_IS_AUTOMATIC": "1" if run.is_automatic else ""}
    await execute(Command(argv, environment), write_all_but_tail)
    if tail != marker.encode():
        raise BackupFailed("the end of the dump did not arrive")
