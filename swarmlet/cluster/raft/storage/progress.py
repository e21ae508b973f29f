"""The identity of a Raft log and its progress at the last acknowledged write, stored twice to detect data loss.

Acknowledged writes must survive a restart. A checksum detects a changed record but not a missing one, and SQLite
silently ignores a corrupt tail of its write-ahead log. So every transaction updates a row with the write count and the
log's end. After the sync and before the acknowledgement, the same record is written to a small separate file,
called the mark.

- The mark is written after the sync, so a database that is behind the mark has lost data.
- The mark has two alternating slots, so a torn write leaves the previous one intact.
- The mark is synced within `SYNC_INTERVAL_S`, since syncing it with each write would double the latency. A process
  crash loses none of it; a power failure may lose that much of the mark, but nothing of the log.

Source: Alagappan et al., "Protocol-Aware Recovery for Consensus-Based Storage" (FAST 2018).
"""

import os
import secrets
import struct
import time
from enum import StrEnum
from pathlib import Path
from typing import NamedTuple

import structlog
from msgspec.msgpack import Decoder

from swarmlet.cluster.raft.core.durable import HardState, LostLogTail, encode
from swarmlet.cluster.raft.storage.records import checksum, decode_verified
from swarmlet.model.ids import NodeId

LOG_ID_BYTES = 8
MARK_SUFFIX = ".mark"
SLOT_BYTES = 512
HEADER = struct.Struct(">II")
"""The start of a slot in the progress file: the length and the CRC-32 of the record that follows."""
SYNC_INTERVAL_S = 1.0

log = structlog.get_logger()


class LineageRelation(StrEnum):
    """How the identity of another node's Raft log relates to that of this node's log."""

    SAME = "same"
    NEWER = "newer"
    """The same log in a later epoch: a recovery has superseded ours."""
    OLDER = "older"
    FOREIGN = "foreign"
    """The log of another cluster, or of another recovery with the same epoch. An operator must decide."""


class LogLineage(NamedTuple):
    """The identity of a Raft log. Logs with different lineages must never be mixed, whatever their terms.

    A new cluster or a restored backup gets a random log ID. Recovering a cluster from one survivor starts a new epoch
    of the same log and supersedes the older epochs, whose entries may contradict it.
    """

    log_id: str
    epoch: int
    recovery: str
    """A random token that distinguishes two recoveries with the same epoch."""

    def relation_of(self, other: "LogLineage") -> LineageRelation:
        """Return how the identity of another Raft log relates to this one."""
        if other == self:
            return LineageRelation.SAME
        # The two differ. If they have the same log and epoch, they come from two separate disaster recoveries.
        if other.log_id != self.log_id or other.epoch == self.epoch:
            return LineageRelation.FOREIGN
        return LineageRelation.NEWER if other.epoch > self.epoch else LineageRelation.OLDER

    def next_epoch(self) -> "LogLineage":
        """Return the identity that this Raft log gets after a disaster recovery."""
        return LogLineage(self.log_id, self.epoch + 1, secrets.token_hex(LOG_ID_BYTES))


NO_LINEAGE = LogLineage("", 0, "")
"""The lineage of a node that has no log yet."""


def new_lineage() -> LogLineage:
    """Create the random identity of a new Raft log."""
    return LogLineage(secrets.token_hex(LOG_ID_BYTES), 1, "")


class LogProgress(NamedTuple):
    """A summary of the Raft log as of one write, used to detect data loss."""

    writes: int = 0
    """The number of transactions so far. Never decreases."""
    term: int = 0
    voted_for: NodeId | None = None
    snapshot_index: int = 0
    last_index: int = 0
    """The index of the last entry, or the snapshot's if no entries follow it."""
    lost_index: int = 0
    """The index up to which acknowledged entries may be missing, or 0 if none were lost."""
    lost_term: int = 0
    lineage: LogLineage = NO_LINEAGE
    commit_index: int = 0

    @property
    def hard_state(self) -> HardState:
        """The Raft term and vote."""
        return HardState(self.term, self.voted_for)

    @property
    def lost_tail(self) -> LostLogTail | None:
        """The acknowledged entries that the disk may have lost, if any."""
        return LostLogTail(self.lost_index, self.lost_term) if self.lost_index else None


decode_progress = Decoder(LogProgress).decode
"""Decoder of `LogProgress`. Raises `MsgspecError` on invalid input."""


class ProgressFile:
    """The file beside the database that holds a second copy of the log's progress. Methods raise `OSError`."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        self.is_synced = True
        self._synced_at = time.monotonic()

    def read(self) -> LogProgress | None:
        """Return the newer valid one of the file's two progress records, or None if it is new or both are corrupt."""
        content = os.pread(self._descriptor, 2 * SLOT_BYTES, 0)
        slots = [_decode_slot(content[start : start + SLOT_BYTES]) for start in (0, SLOT_BYTES)]
        readable = [slot for slot in slots if slot is not None]
        newest = max(readable, key=lambda slot: slot.writes, default=None)

        # An unreadable slot is normal until the second write has filled it. After that it means damage.
        expects_both = len(content) > SLOT_BYTES and newest is not None and newest.writes > 1
        if expects_both and None in slots:
            log.warning("progress_marker_damaged", file=str(self.path), slots_readable=len(readable))
        return newest

    def write(self, progress: LogProgress) -> None:
        """Overwrite the older of the file's two progress records, and sync if the last sync was long enough ago."""
        record = encode(progress)
        slot = HEADER.pack(len(record), checksum(record)) + record
        # The record always fits, because it holds only numbers and fixed-length IDs.
        assert len(slot) <= SLOT_BYTES, "a node's id has 16 characters"
        # Alternate between the two slots, so that a torn write leaves the previous record intact.
        slot_offset = (progress.writes % 2) * SLOT_BYTES
        os.pwrite(self._descriptor, slot.ljust(SLOT_BYTES, b"\0"), slot_offset)
        self.is_synced = False
        if time.monotonic() - self._synced_at >= SYNC_INTERVAL_S:
            self.sync()

    def sync(self) -> None:
        """Flush the file to disk."""
        os.fdatasync(self._descriptor)
        self.is_synced = True
        self._synced_at = time.monotonic()

    def close(self) -> None:
        """Close the file."""
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1


def _decode_slot(slot: bytes) -> LogProgress | None:
    """Return the progress record in one slot of the file, or None if the slot is empty or corrupt."""
    if len(slot) < HEADER.size:
        return None
    size, stored_checksum = HEADER.unpack_from(slot)
    return decode_verified(slot[HEADER.size : HEADER.size + size], stored_checksum, decode_progress) if size else None


def progress_file_path(database: Path) -> Path:
    """Return the path of the progress file that belongs to a log database."""
    return database.with_name(database.name + MARK_SUFFIX)
