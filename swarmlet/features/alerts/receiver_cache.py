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
StoreEntries = list[tuple[str, bytes, int]]
"""The key, encoded value and revision of each saved object."""
log = structlog.get_logger()


class AlertReceiverCache:
    """On-disk cache of alert receivers, silences and keys, for alerting without a leader."""

    def __init__(self, data_dir: Path, consensus: Consensus) -> None:
        """Load the file if it exists."""
        self._path = data_dir / FILE
        self._consensus = consensus
        self._saved: StoreEntries = []
        """The file's present content."""
        self._revision = 0
        self.problems: list[str] = []
        try:
            if self._path.exists():
                self._revision, self._saved = msgpack.decode(self._path.read_bytes(), type=tuple[int, StoreEntries])
        except (OSError, DecodeError) as error:
            log.warning("receivers_read_failed", file=str(self._path), error=str(error))
        self._cached_state: ClusterState | None = ClusterState.from_entries(self._saved, self._revision)
        """The state that was loaded from the file at startup. None once the replica has caught up with a leader."""

    def state(self) -> ClusterState:
        """Return the replica's state, or the cached state if there is no leader and the cache is newer."""
        replica_state = self._consensus.replica.state
        if self._cached_state is None or self._consensus.leader_id is not None:
            return replica_state
        return self._cached_state if replica_state.revision < self._cached_state.revision else replica_state

    async def save(self) -> None:
        """Write the file if its content has changed."""
        state = self._consensus.replica.state
        if self._consensus.leader_id is None or state.revision == self._revision:
            return
        revision = state.revision
        entries = self._select_entries(state)
        if entries != self._saved:
            try:
                await asyncio.to_thread(write_atomically, self._path, msgpack.encode((revision, entries)))
            except OSError as error:
                self.problems = [f"alerts may be missed because {self._path} cannot be saved: {error.strerror}"]
                return
        self._revision = revision
        self._saved = entries
        self._cached_state = None
        self.problems = []

    def _select_entries(self, state: ClusterState) -> StoreEntries:
        """Return the objects needed to send an alert: receivers, silences, data keys and the voters' node records."""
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
