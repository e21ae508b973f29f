"""A voter's on-disk copy of the state that it needs to report a lost quorum. Credentials stay encrypted.

A restarted agent applies the tail of its log only when a leader confirms that it is committed. After a power failure
that only one voter survives, that voter would otherwise know no receivers just when it must send an alert.
"""

import asyncio
from pathlib import Path

import structlog
from msgspec import DecodeError, msgpack

from swarmlet._util.atomic_file import write_atomically
from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.model.alerts import RECEIVERS, SILENCES
from swarmlet.model.frozen import encode
from swarmlet.model.secrets import DATA_KEYS
from swarmlet.model.state import ClusterState

FILE = "receivers"
Objects = list[tuple[str, bytes, int]]
log = structlog.get_logger()


class AlertReceiverCache:
    """On-disk cache of alert receivers, silences and keys, for alerting without a leader."""

    def __init__(self, data_dir: Path, consensus: Consensus) -> None:
        """Load the file if it exists."""
        self._path = data_dir / FILE
        self._consensus = consensus
        self._saved: Objects = []
        self._revision = 0
        self.problems: list[str] = []
        try:
            if self._path.exists():
                self._revision, self._saved = msgpack.decode(self._path.read_bytes(), type=tuple[int, Objects])
        except (OSError, DecodeError) as error:
            log.warning("receivers_read_failed", file=str(self._path), error=str(error))
        self._at_start: ClusterState | None = ClusterState.from_entries(self._saved, self._revision)

    def state(self) -> ClusterState:
        """Return the replica's state, or the cached state if there is no leader and the cache is newer."""
        present = self._consensus.replica.state
        if self._at_start is None or self._consensus.leader_id is not None:
            return present
        return self._at_start if present.revision < self._at_start.revision else present

    async def save(self) -> None:
        """Write the file if its content has changed."""
        state = self._consensus.replica.state
        if self._consensus.leader_id is None or state.revision == self._revision:
            return
        revision = state.revision
        needed = self._needed(state)
        if needed != self._saved:
            try:
                await asyncio.to_thread(write_atomically, self._path, msgpack.encode((revision, needed)))
            except OSError as error:
                self.problems = [f"alerts may be missed because {self._path} cannot be saved: {error.strerror}"]
                return
        self._revision = revision
        self._saved = needed
        self._at_start = None
        self.problems = []

    def _needed(self, state: ClusterState) -> Objects:
        if not (self._consensus.is_voter and state.tables[RECEIVERS].objects):
            return []
        objects = [
            *state.tables[RECEIVERS].objects.values(),
            *state.tables[SILENCES].objects.values(),
            *state.tables[DATA_KEYS].objects.values(),
        ]
        for voter in sorted(self._consensus.raft.membership.voters):
            if voter in state.nodes:
                objects.append(state.nodes[voter])
        return [(stored.key, encode(stored.value), stored.revision) for stored in objects]
