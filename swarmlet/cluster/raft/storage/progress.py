"""Which log it is, and how far it had come when its last write was reported: kept twice, so that a loss is noticed.

What a server has told others must still be on its disk after a restart. A checksum finds a record that changed, but
not one that is gone, and SQLite passes over the damaged end of its write-ahead log without a word. So every
transaction rewrites one row that counts the writes and says where the log ends; and when it is synced, and before
anybody hears of it, the same goes to a small file beside the database (the mark).

Rules:
- The mark is written after the transaction is synced, so it never says more than was on the disk. If the database
  says less than the mark, the disk has lost something.
- The mark has two slots, written in turn: a torn write spoils one, and the other is one write older.
- The mark is not synced with each write (that would double the time of each), but at most `SYNC_INTERVAL_S` later.
  A process that dies loses none of it; a power cut may lose so much of the mark's knowledge, never of the log.
Source: Alagappan et al., "Protocol-Aware Recovery for Consensus-Based Storage" (FAST 2018), on telling a crash from
damage; decision 0015.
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

from swarmlet.cluster.raft.core.durable import HardState, LostTail, encode
from swarmlet.cluster.raft.storage.records import checked, checksum
from swarmlet.model.ids import NodeId

LOG_ID_BYTES = 8
MARK_SUFFIX = ".mark"
SLOT_BYTES = 512
HEADER = struct.Struct(">II")
SYNC_INTERVAL_S = 1.0

log = structlog.get_logger()


class Relation(StrEnum):
    SAME = "same"
    NEWER = "newer"
    """Of the same origin; ours was ended by a recovery."""
    OLDER = "older"
    FOREIGN = "foreign"
    """Another cluster's, or of another recovery with the same number: a person has to decide."""


class Lineage(NamedTuple):
    """Which log a server's log is: logs of different origin must never be mixed, whatever their terms say.

    A new cluster's log gets an id by chance, and so does that of a restored backup. Bringing a cluster back from one
    survivor begins a new epoch of the same log, which ends the older ones: what their servers hold may contradict it.
    Decision 0016.
    """

    log_id: str
    epoch: int
    recovery: str
    """Tells two recoveries of the same number apart."""

    def relation_of(self, other: "Lineage") -> Relation:
        if other == self:
            return Relation.SAME
        if other.log_id != self.log_id or other.epoch == self.epoch:
            return Relation.FOREIGN
        return Relation.NEWER if other.epoch > self.epoch else Relation.OLDER

    def recovered(self) -> "Lineage":
        return Lineage(self.log_id, self.epoch + 1, secrets.token_hex(LOG_ID_BYTES))


NO_LINEAGE = Lineage("", 0, "")
"""Of a server that has no log yet."""


def new_lineage() -> Lineage:
    return Lineage(secrets.token_hex(LOG_ID_BYTES), 1, "")


class LogProgress(NamedTuple):
    writes: int = 0
    """Transactions so far; only grows."""
    term: int = 0
    voted_for: NodeId | None = None
    snapshot_index: int = 0
    last_index: int = 0
    """Where the log ends; the snapshot's end where there are no entries after it."""
    lost_index: int = 0
    """Up to here entries may be missing that were acknowledged; 0 where nothing was lost."""
    lost_term: int = 0
    lineage: Lineage = NO_LINEAGE

    @property
    def hard_state(self) -> HardState:
        return HardState(self.term, self.voted_for)

    @property
    def lost_tail(self) -> LostTail | None:
        return LostTail(self.lost_index, self.lost_term) if self.lost_index else None


decode_progress = Decoder(LogProgress).decode
"""Raises `MsgspecError` on foreign bytes."""


class Mark:
    """The file beside the database. Raises `OSError`."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        self.is_synced = True
        self._synced_at = time.monotonic()

    def read(self) -> LogProgress | None:
        """The newest that can be read; None for a new file, and for one that is spoilt as a whole."""
        content = os.pread(self._descriptor, 2 * SLOT_BYTES, 0)
        slots = [_decoded(content[start : start + SLOT_BYTES]) for start in (0, SLOT_BYTES)]
        if len(content) > SLOT_BYTES and None in slots and max(p.writes for p in (*slots, LogProgress()) if p) > 1:
            log.warning("mark_spoilt", file=str(self.path), slots_readable=sum(slot is not None for slot in slots))
        return max((slot for slot in slots if slot is not None), key=lambda slot: slot.writes, default=None)

    def write(self, progress: LogProgress) -> None:
        record = encode(progress)
        slot = HEADER.pack(len(record), checksum(record)) + record
        assert len(slot) <= SLOT_BYTES, "a node's id has 16 characters"
        os.pwrite(self._descriptor, slot.ljust(SLOT_BYTES, b"\0"), progress.writes % 2 * SLOT_BYTES)
        self.is_synced = False
        if time.monotonic() - self._synced_at >= SYNC_INTERVAL_S:
            self.sync()

    def sync(self) -> None:
        os.fdatasync(self._descriptor)
        self.is_synced = True
        self._synced_at = time.monotonic()

    def close(self) -> None:
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1


def _decoded(slot: bytes) -> LogProgress | None:
    if len(slot) < HEADER.size:
        return None
    size, stored = HEADER.unpack_from(slot)
    return checked(slot[HEADER.size : HEADER.size + size], stored, decode_progress) if size else None


def mark_path(database: Path) -> Path:
    return database.with_name(database.name + MARK_SUFFIX)
