"""Applies what is committed to the store, and keeps this peer's typed copy of it.

Rules:
- It only goes forward: an entry that it has applied already is passed over, so that a Raft core which was made anew
  from the disk may tell it again what is committed.
- While a received snapshot is being read, what follows it is kept and applied when it is in place; the old state is
  there to be read until then.
"""

from collections.abc import Callable, Iterable

import structlog

from swarmlet._util.waiting import Signal, Watermark
from swarmlet.cluster.raft.core.durable import Entry, EntryKind, Snapshot
from swarmlet.cluster.store import Change, Store, TransactionResult, decode_transaction
from swarmlet.cluster.store.agreement import HASH_EVERY, HashTrail
from swarmlet.model.kinds import KINDS
from swarmlet.model.observed import StateHash
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction

OnApplied = Callable[[Entry, TransactionResult | None], None]


class StateMachine:
    def __init__(self, snapshot: Snapshot | None, on_applied: OnApplied) -> None:
        """`on_applied` hears of each entry when it is applied, with its result where it is a transaction."""
        self.applied = Signal()
        self.store = Store.restore(snapshot.data) if snapshot else Store()
        self.replica = Replica(self.store)
        self.applied_index = snapshot.last_index if snapshot else 0
        self.index_reached = Watermark(self.applied_index)
        self.revision_reached = Watermark(self.store.revision)
        self.received: Snapshot | None = None
        """A leader's snapshot that is not in place yet."""
        self.epoch = 0
        """Counts how often the state was replaced as a whole."""
        self.trail = HashTrail()
        self.distrusted = False
        """Others hold another state than this one: it is not to be written to disk."""
        self.snapshot_index = self.applied_index
        """Of the last one, taken or installed."""
        self.bytes_since_snapshot = 0
        self.snapshot_wanted = False
        """Whatever was applied since: what is on disk is wrong."""
        self._on_applied = on_applied
        self._waiting: list[Entry] = []
        """What comes after the received snapshot."""
        self._expected: dict[int, tuple[int, Transaction]] = {}

    def apply(self, entries: Iterable[Entry]) -> None:
        if self.received is not None:
            self._waiting.extend(entries)
            return
        changes: list[Change] = []
        for entry in entries:
            if entry.index <= self.applied_index:
                continue
            result = None
            if entry.kind is EntryKind.NORMAL:
                result = self.store.apply(entry.index, self._transaction(entry))
                changes += self.store.last_changes
                self.bytes_since_snapshot += len(entry.data)
            self.applied_index = entry.index
            if entry.index % HASH_EVERY == 0:
                self.trail.reached(StateHash(index=entry.index, term=entry.term, hash=self.store.state_hash()))
            self._on_applied(entry, result)
        if changes:
            self.replica.take(changes)
        self._progressed()

    def _progressed(self) -> None:
        self.index_reached.advance(self.applied_index)
        self.revision_reached.advance(self.store.revision)
        self.applied.set()

    def expect(self, index: int, term: int, transaction: Transaction) -> None:
        """What the entry will carry, from whoever has decoded it already."""
        self._expected[index] = (term, transaction)

    def _transaction(self, entry: Entry) -> Transaction:
        # An index and a term name one entry for ever (log matching, §5.3).
        term, transaction = self._expected.pop(entry.index, (0, None))
        return transaction if transaction is not None and term == entry.term else decode_transaction(entry.data)

    # Replacing everything

    def receive(self, snapshot: Snapshot) -> None:
        """A leader's snapshot came; `install` follows when it is read."""
        if snapshot.last_index <= self.applied_index:
            return
        self.received = snapshot
        self._waiting.clear()
        self.applied.set()

    def install(self, snapshot: Snapshot, store: Store) -> None:
        waiting, self._waiting, self.received = self._waiting, [], None
        self._replace(store, snapshot.last_index)
        self.replica.reset(store)
        self.snapshot_taken(snapshot.last_index)
        self.apply(waiting)

    def heal(self, store: Store) -> None:
        """Put another state in place of a wrong one; it holds all that was applied here. It goes to disk at once."""
        assert self.received is None, "a leader's snapshot comes first"
        self._replace(store, self.applied_index)
        self.replica.reset(store)
        self.snapshot_wanted = True
        self._progressed()

    def catch_up(self, store: Store, index: int) -> None:
        """Go on from a later state of another peer, which does not go to disk. A wrong one is for `heal` to replace."""
        if index > self.applied_index and self.received is None and not self.distrusted:
            self._replace(store, index)
            self.snapshot_index = index  # none is due of what the disk does not take
            self.replica.follow(store)
            self._progressed()

    def _replace(self, store: Store, index: int) -> None:
        self.store, self.applied_index = store, index
        self.epoch += 1
        self.trail.clear()
        self.distrusted = False
        self._expected.clear()

    def snapshot_taken(self, index: int) -> None:
        self.snapshot_index = index
        self.snapshot_wanted = False
        self.bytes_since_snapshot = 0


UNREADABLE_SHOWN_MAX = 10

log = structlog.get_logger()


class Replica:
    """This peer's copy of desired state, typed, and the signal that it changed."""

    def __init__(self, store: Store) -> None:
        self.changed = Signal()
        self.state = ClusterState()
        self.reset(store)

    def reset(self, store: Store) -> None:
        """Start over from a store that was replaced as a whole (a snapshot was installed)."""
        self.state = ClusterState(self.state.unseal, self.state.local_node_name)
        for prefix in KINDS:
            for found in store.scan(prefix):
                self._put(found.key, found.value, found.modified_revision, found.created_revision)
        self.state.revision = store.revision
        self.changed.set()

    def follow(self, store: Store) -> None:
        """Take over a later state of the same history: what has not changed since stays the very same."""
        state, before = self.state, self.state.revision
        known = [prefix + name for prefix, table in state.tables.items() for name in table.objects]
        for key in (*known, *state.unreadable):
            if store.get(key) is None:
                state.delete(key, store.revision)
        for prefix in KINDS:
            for found in store.scan(prefix):
                if found.modified_revision > before:
                    self._put(found.key, found.value, found.modified_revision, found.created_revision)
        state.revision = store.revision
        self.changed.set()

    def take(self, changes: Iterable[Change]) -> None:
        """Only what the cluster keeps of itself wakes those who look at it; users' own objects do not."""
        is_ours = False
        for change in changes:
            if change.value is None:
                is_ours |= self.state.delete(change.key, change.revision)
            else:
                is_ours |= self._put(change.key, change.value, change.revision)
        if is_ours:
            self.changed.set()

    def _put(self, key: str, value: bytes, revision: int, created: int = 0) -> bool:
        is_ours = self.state.put(key, value, revision, created)
        if (found := self.state.unreadable.get(key)) is not None:
            log.error("object_unreadable", key=key, revision=revision, problem=found.problem)
        return is_ours

    def problems(self) -> list[str]:
        """What a newer agent has written that is not understood here, a line for each service or other object."""
        by_name: dict[str, str] = {}
        for key, found in self.state.unreadable.items():
            by_name.setdefault(found.service or key, found.problem)
        told = [
            f"{name} was written by a newer version and can't be read whole here ({problem}): what runs of it is left "
            "as it is; upgrade this node"
            for name, problem in sorted(by_name.items())[:UNREADABLE_SHOWN_MAX]
        ]
        if len(by_name) > UNREADABLE_SHOWN_MAX:
            told.append(f"{len(by_name) - UNREADABLE_SHOWN_MAX} more objects can't be read here")
        return told
