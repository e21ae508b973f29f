"""A voter's copy on disk of what it needs to tell of a lost quorum. Credentials stay sealed, as in the log.

A restarted agent applies the end of its log only when a leader says what is committed. After a power cut that only one
voter survives, it would know no receiver just when it has something to say.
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


class ReceiverFile:
    def __init__(self, data_dir: Path, consensus: Consensus) -> None:
        """Reads the file."""
        self._path, self._consensus = data_dir / FILE, consensus
        self._saved: Objects = []
        self._revision = 0
        try:
            if self._path.exists():
                self._revision, self._saved = msgpack.decode(self._path.read_bytes(), type=tuple[int, Objects])
        except (OSError, DecodeError) as error:
            log.warning("receivers_not_read", file=str(self._path), problem=str(error))
        self._at_start: ClusterState | None = ClusterState.of(self._saved, self._revision)

    def state(self) -> ClusterState:
        """The replica, unless there is no leader and the file is newer."""
        present = self._consensus.replica.state
        if self._at_start is None or self._consensus.leader_id is not None:
            return present
        return self._at_start if present.revision < self._at_start.revision else present

    async def save(self) -> None:
        """Where something has changed. Raises `OSError`."""
        state = self._consensus.replica.state
        if self._consensus.leader_id is None or state.revision == self._revision:
            return
        revision, needed = state.revision, self._needed(state)
        if needed != self._saved:
            await asyncio.to_thread(write_atomically, self._path, msgpack.encode((revision, needed)))
        self._revision, self._saved, self._at_start = revision, needed, None

    def _needed(self, state: ClusterState) -> Objects:
        if not (self._consensus.votes and state.tables[RECEIVERS].objects):
            return []
        found = [each for kind in (RECEIVERS, SILENCES, DATA_KEYS) for each in state.tables[kind].objects.values()]
        found += [state.nodes[each] for each in sorted(self._consensus.raft.membership.voters) if each in state.nodes]
        return [(each.key, encode(each.value), each.revision) for each in found]
