"""The record of an adoption in progress, from which another process can finish or undo it.

Each step is on the disk before its first effect. The journal is deleted once nothing is left to do.
"""

import fcntl
import os
import shutil
from enum import StrEnum
from pathlib import Path

from msgspec import Struct, json

from swarmlet._util.atomic_file import sync_directory, write_atomically
from swarmlet.errors import ActionFailed
from swarmlet.features.adoption.core.planning import Port

FILE_NAME = "journal.json"


class Step(StrEnum):
    """How far an adoption has got."""

    COPYING = "copying"
    """Docker serves, and has not been touched."""
    STOPPING = "stopping"
    """Docker's containers may be stopped, and may have lost their restart policies."""
    DEPLOYING = "deploying"
    """The stack may exist, and may have acknowledged writes."""
    RETURNED = "returned"
    """Docker serves again after `DEPLOYING`. The volumes must be saved before they are removed."""


class OriginalContainer(Struct, frozen=True):
    """A container as it was before the adoption."""

    id: str
    name: str
    was_running: bool
    restart_policy: str


class Journal(Struct):
    """An adoption's progress, and the state to return to."""

    directory: str
    stack: str
    waves: list[list[OriginalContainer]]
    """Docker's containers, in the order in which they start."""
    ports: list[Port]
    step: Step
    volume_ids: dict[str, str] = {}
    """The volumes that the adoption has created, by name."""
    deployment: int = 0

    @property
    def containers(self) -> list[OriginalContainer]:
        """Docker's containers, in the order in which they start."""
        containers = []
        for wave in self.waves:
            containers += wave
        return containers

    @property
    def scratch_directory(self) -> Path:
        """The place for temporary files, which are deleted with the journal."""
        return Path(self.directory, "scratch")

    def record(self, step: Step) -> None:
        """Write the journal with a step, durably."""
        self.step = step
        write_atomically(Path(self.directory, FILE_NAME), json.encode(self))

    def delete(self) -> None:
        """Delete the journal, durably."""
        Path(self.directory, FILE_NAME).unlink()
        sync_directory(Path(self.directory))
        shutil.rmtree(self.scratch_directory, ignore_errors=True)


def read_journal(directory: Path) -> Journal | None:
    """Return the journal of an unfinished adoption, if there is one."""
    try:
        return json.decode((directory / FILE_NAME).read_bytes(), type=Journal)
    except FileNotFoundError:
        return None


def lock_directory(directory: Path) -> int:
    """Create and lock the directory of a stack's adoptions, and return the descriptor that holds the lock."""
    for path in (directory.parent, directory):
        path.mkdir(mode=0o700, exist_ok=True)
        sync_directory(path.parent)
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        os.close(descriptor)
        raise ActionFailed("InProgress", f"an adoption of {directory.name} is in progress: wait for its end") from None
    return descriptor
