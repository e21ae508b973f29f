"""The RPCs with which a voter measures the volumes on one node."""

from msgspec import Struct

from swarmlet.cluster.transport import StreamRpc, TrustLevel
from swarmlet.errors import SwarmletError
from swarmlet.features.rehearsals.core.profiles import TableLock
from swarmlet.features.rehearsals.disk.messages import FindCopies, VolumePlan

STALL_TIMEOUT_S = 60.0
PROFILE_TIMEOUT_S = 1800.0
PROFILE_BYTES_MAX = 256 << 20
LINE_BYTES_MAX = 32 << 20


class MeasurementFailed(SwarmletError):
    """A volume could not be measured. The message quotes no data."""


class ProfileRequest(Struct, frozen=True):
    """A request for the parts of `VolumeProfile`s, as lines of JSON in chunks. An empty chunk is a heartbeat."""

    revision: int
    """The caller's store revision. The handler catches up to it before it checks the request."""
    plans: tuple[VolumePlan, ...]


class CopiesRequest(Struct, frozen=True):
    """A request for the files of a volume that have certain contents. It is answered like a `ProfileRequest`."""

    revision: int
    volume: str
    query: FindCopies


class WatchRequest(Struct, frozen=True):
    """A request for a `LockReport` on the databases in a volume's profile, several times a second."""

    revision: int
    volume: str
    sqlite_paths: tuple[str, ...]
    has_servers: bool
    idle_databases: tuple[str, ...]


class LockReport(Struct, frozen=True):
    """The result of a watch so far."""

    is_watching: bool = False
    """Whether every database is being observed now."""
    locks: tuple[TableLock, ...] = ()
    errors: tuple[str, ...] = ()


PROFILE = StreamRpc("rehearsals.profile", ProfileRequest, bytes, TrustLevel.VOTER, STALL_TIMEOUT_S)
FIND_COPIES = StreamRpc("rehearsals.find-copies", CopiesRequest, bytes, TrustLevel.VOTER, STALL_TIMEOUT_S)
WATCH_LOCKS = StreamRpc("rehearsals.watch-locks", WatchRequest, LockReport, TrustLevel.VOTER, STALL_TIMEOUT_S)


class LineBuffer:
    """Splits a stream into lines of limited length."""

    def __init__(self) -> None:
        self._partial_line = bytearray()

    def feed(self, chunk: bytes) -> list[bytearray]:
        """Return the lines that a chunk completes. Raises `MeasurementFailed`."""
        self._partial_line += chunk
        if len(self._partial_line) > LINE_BYTES_MAX:
            raise MeasurementFailed("the profile of a table is too large")
        if b"\n" not in chunk:
            return []
        *lines, self._partial_line = self._partial_line.split(b"\n")
        return lines


def describe_failure(outcome: str, error: Exception) -> str:
    """Return the sentences for a measurement that has failed as a whole."""
    return f"{outcome} ({describe_cause(error)}). See 'swarmlet status', and rehearse again."


def describe_cause(error: Exception) -> str:
    """Return the clause that says why a measurement has failed."""
    return "it took too long" if isinstance(error, TimeoutError) else str(error)
