"""What later features may do with this node's volumes. They get each interface with `AgentContext.get`.

None of them can mount, activate or delete a volume or a snapshot: only volume operations and `snapshots` do that.
"""

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import NamedTuple, Protocol

from swarmlet.features.volumes.copying import Progress
from swarmlet.model.backups import Manifest
from swarmlet.model.ids import ServiceId, StackName, TaskId, VolumeId
from swarmlet.model.spec import Mount
from swarmlet.model.volumes import RepositoryStall, RestoreSourceKind, VolumeClass, VolumeOperation, VolumeRef
from swarmlet.node.runtime.interface import ContainerSpec, StagedPath

Restorer = Callable[[VolumeOperation, VolumeRef, Progress], Awaitable[None]]
"""Fills the incoming copy of a restore from `operation.restore_from`, as with `VolumeFiles.run_restic`.

It gets the volume at its next epoch. The incoming copy already exists, and is marked as complete afterwards. A
`SwarmletError` is retried a few times and then fails the operation. It is cancelled if the operation ends.
"""


class SnapshotDetails(NamedTuple):
    """What was recorded when a snapshot was taken."""

    warning: str
    """Why it may lack writes that a service has acknowledged."""
    pause_s: float
    """For how long the writers were frozen."""


class JailedProgram(Protocol):
    """A program that the volume helper runs. It is killed when the block that has started it ends."""

    async def read(self) -> bytes:
        """Return the next chunk of output, or nothing at its end."""

    async def write(self, chunk: bytes) -> bool:
        """Write to its input, and return whether it still reads that."""

    def close_input(self) -> None:
        """Signal the end of the input."""

    async def wait(self) -> None:
        """Wait for its exit. Raises `StorageError` if it has failed."""

    async def interrupt(self) -> None:
        """Send it SIGINT if it still runs, and wait for its exit."""

    async def wait_for_status(self) -> tuple[int, str]:
        """Wait for its exit, and return its exit status and the start of its standard error."""


class VolumeFiles(Protocol):
    """Reads the files of volumes and snapshots, and fills the incoming copies of restores. Raises `StorageError`."""

    @property
    def directory(self) -> Path:
        """The directory that holds this node's volumes."""

    def inspect(self, ref: VolumeRef, module: str) -> AbstractAsyncContextManager[JailedProgram]:
        """Run one of swarmlet's modules as a program that can only read the live data, which it sees as `/data`."""

    async def describe_snapshot(self, volume: VolumeId, name: str) -> SnapshotDetails:
        """Return the details of a complete snapshot."""

    async def compute_manifest(
        self, ref: VolumeRef, exclusions: Sequence[str] = (), *, snapshot: str | None = None, operation: str = ""
    ) -> Manifest:
        """Summarize a snapshot, or the incoming copy of an operation. This reads all files."""

    def run_restic(
        self,
        ref: VolumeRef,
        arguments: Sequence[str],
        environment: Mapping[str, str],
        *,
        snapshot: str | None = None,
        operation: str | None = None,
        files: Mapping[str, str] | None = None,
        is_cached: bool = False,
    ) -> AbstractAsyncContextManager[JailedProgram]:
        """Run restic on a snapshot, or on an operation's emptied incoming copy, which it sees as `/data`."""

    async def require_space(self, volume: VolumeId, volume_class: VolumeClass, needed_bytes: int) -> None:
        """Raise `NotEnoughSpace` unless a new copy of that class and size leaves the reserve free."""

    def fill_directory(self, volume: VolumeId, operation: str) -> AbstractAsyncContextManager[Path]:
        """Empty an incoming copy and yield its directory, for a container to fill."""

    def modify_copy(self, ref: VolumeRef, operation: str) -> AbstractAsyncContextManager[Path]:
        """Copy the data at `ref` into an incoming copy, and yield its directory for a container to change."""

    async def restore_holes(self, volume: VolumeId, operation: str) -> None:
        """Make the large files of an incoming copy sparse, where they have blocks of zeros."""


class RestoreSources(Protocol):
    """Accepts the sources of a restore that this feature cannot read itself."""

    def register(self, kind: RestoreSourceKind, restorer: Restorer) -> None:
        """Offer a kind of source. Raises `ValueError` if it has a restorer already."""


class StallReports(Protocol):
    """Adds to this node's reports that a backup or a restore waits for its repository."""

    def report_stall(self, volume: VolumeId, stall: RepositoryStall | None) -> None:
        """Report a volume's stall, or with None its end."""


class Sandbox(Protocol):
    """Runs programs that handle untrusted input, such as git, without access to any volume."""

    def run_sandboxed(
        self, command: Sequence[str], environment: Mapping[str, str], files: Mapping[str, str]
    ) -> AbstractAsyncContextManager[JailedProgram]:
        """Run a command with private files, given by name. Raises `StorageError` or `OSError`."""


class ContainerLimits(Protocol):
    """Applies the limits of a clone or test restore to its containers that are no tasks."""

    def confine_temporary(self, stack: StackName, spec: ContainerSpec) -> AbstractAsyncContextManager[ContainerSpec]:
        """Yield the confined spec of a container, such as one that loads a dump."""


class HostPaths(Protocol):
    """Opens the host paths that a container mounts, without following links."""

    def stage(
        self, owner: TaskId, service: ServiceId, mounts: Iterable[Mount]
    ) -> AbstractAsyncContextManager[Mapping[str, StagedPath]]:
        """Stage a container's confined host paths for the block, and yield them by their targets."""
