"""The Raft state machine: applies committed entries to the store and maintains a typed view of it.

- Entries that were already applied are skipped, so a core restarted from disk may deliver them again.
- While a received snapshot is being decoded, later entries are buffered and the old state stays readable.
"""

from collections.abc import Callable, Iterable

import structlog

from swarmlet._util.waiting import AwaitableCounter, ChangeSignal
from swarmlet.cluster.raft.core.durable import Entry, EntryKind, Snapshot
from swarmlet.cluster.store import Change, Store, TransactionResult, decode_transaction
from swarmlet.cluster.store.divergence import HASH_INTERVAL_ENTRIES, StateHashHistory
from swarmlet.model.kinds import KINDS
from swarmlet.model.observed import StateHash
from swarmlet.model.state import ClusterState, TextKeyLoader
from swarmlet.model.transaction import Transaction

OnApplied = Callable[[Entry, TransactionResult | None], None]
CLUSTER_KEY_PREFIXES = tuple(KINDS)


class StateMachine:
    """The replicated state machine, which applies committed log entries to the key-value store."""

    def __init__(self, snapshot: Snapshot | None, on_applied: OnApplied, load_text_keys: TextKeyLoader) -> None:
        """Restore the state from a snapshot. `on_applied` gets each applied entry and its transaction result."""
        self.applied = ChangeSignal()
        self.store = Store.restore(snapshot.data) if snapshot else Store()
        self.replica = ClusterStateReplica(self.store, load_text_keys)
        self.applied_index = snapshot.last_index if snapshot else 0
        self.index_reached = AwaitableCounter(self.applied_index)
        self.revision_reached = AwaitableCounter(self.store.revision)
        self.received: Snapshot | None = None
        """A snapshot from the leader that is not installed yet."""
        self.epoch = 0
        """The number of times that the whole state was replaced."""
        self.hash_history = StateHashHistory()
        """The state hashes at recent checkpoints, which are compared between nodes to detect divergence."""
        self.is_diverged = False
        """Whether the state has diverged from the majority's, and so must not be snapshotted."""
        self.snapshot_index = self.applied_index
        """The index of the last snapshot taken or installed."""
        self.bytes_since_snapshot = 0
        self.is_snapshot_due = False
        """Whether a snapshot is needed right away because the one on disk may hold a diverged state."""
        self._on_applied = on_applied
        self._buffered_entries: list[Entry] = []
        """Entries buffered until the received snapshot is installed."""
        self._decoded_transactions: dict[int, tuple[int, Transaction]] = {}
        """A cache of (term, decoded transaction) by log index, so that an entry is not decoded twice."""

    def apply(self, entries: Iterable[Entry]) -> None:
        """Apply committed entries, or buffer them while a snapshot is being installed."""
        if self.received is not None:
            self._buffered_entries.extend(entries)
            return

        changes: list[Change] = []
        for entry in entries:
            if entry.index <= self.applied_index:
                continue
            result = None
            if entry.kind is EntryKind.NORMAL:
                result = self.store.apply(entry.index, self._get_transaction(entry))
                changes += self.store.last_changes
                self.bytes_since_snapshot += len(entry.data)
            self.applied_index = entry.index
            if entry.index % HASH_INTERVAL_ENTRIES == 0:
                self.hash_history.record(StateHash(index=entry.index, term=entry.term, hash=self.store.state_hash()))
            self._on_applied(entry, result)

        if changes:
            self.replica.apply_changes(changes)
        self._notify_progress()

    def _notify_progress(self) -> None:
        self.index_reached.advance(self.applied_index)
        self.revision_reached.advance(self.store.revision)
        self.applied.notify()

    def cache_transaction(self, index: int, term: int, transaction: Transaction) -> None:
        """Cache the decoded transaction of a proposed entry, to avoid decoding it again."""
        self._decoded_transactions[index] = (term, transaction)

    def changes_cluster_objects(self, entries: Iterable[Entry]) -> bool:
        """Return whether applying the entries would write any of the cluster's objects."""
        for entry in entries:
            if entry.kind is EntryKind.NORMAL and entry.index > self.applied_index:
                transaction = self._get_transaction(entry)
                # `_get_transaction` leaves nothing in the cache, and `apply` will need the transaction again.
                self.cache_transaction(entry.index, entry.term, transaction)
                if any(operation.key.startswith(CLUSTER_KEY_PREFIXES) for operation in transaction.operations):
                    return True
        return False

    def _get_transaction(self, entry: Entry) -> Transaction:
        """Take an entry's transaction out of the cache, or decode it."""
        # A new leader may have replaced the cached entry. Only index and term together identify it (Raft §5.3).
        cached_term, cached = self._decoded_transactions.pop(entry.index, (0, None))
        if cached is not None and cached_term == entry.term:
            return cached
        return decode_transaction(entry.data)

    # Replacing the whole state

    def receive_snapshot(self, snapshot: Snapshot) -> None:
        """Queue a snapshot from the leader for `install_snapshot`, unless it is already applied."""
        if snapshot.last_index <= self.applied_index:
            return
        self.received = snapshot
        self._buffered_entries.clear()  # they precede this snapshot, which includes their effects
        self.applied.notify()  # wakes `SnapshotManager`, which decodes and installs the snapshot

    def install_snapshot(self, snapshot: Snapshot, store: Store) -> None:
        """Replace the state with a decoded snapshot and apply the buffered entries."""
        buffered_entries = self._buffered_entries
        self._buffered_entries = []
        self.received = None
        self._replace_store(store, snapshot.last_index)
        self.replica.reset(store)
        self.snapshot_taken(snapshot.last_index)
        self.apply(buffered_entries)

    def replace_diverged_state(self, store: Store) -> None:
        """Replace a diverged state with a correct store at the same index, and request a snapshot."""
        assert self.received is None, "a leader's snapshot comes first"
        self._replace_store(store, self.applied_index)
        self.replica.reset(store)
        self.is_snapshot_due = True
        self._notify_progress()

    def catch_up(self, store: Store, index: int) -> None:
        """Advance to a peer's newer store without persisting it, for a node whose disk rejects writes.

        Nothing happens if the local state has diverged, since `replace_diverged_state` repairs that.
        """
        if index > self.applied_index and self.received is None and not self.is_diverged:
            self._replace_store(store, index)
            # Count the index as snapshotted, or the jump would trigger a snapshot, which this node's disk cannot store.
            self.snapshot_index = index
            self.replica.advance_to(store)
            self._notify_progress()

    def _replace_store(self, store: Store, index: int) -> None:
        """Switch to another store at a log index, and discard the hashes and cached data of the old one."""
        self.store = store
        self.applied_index = index
        self.epoch += 1
        self.hash_history.clear()
        self.is_diverged = False
        self._decoded_transactions.clear()

    def snapshot_taken(self, index: int) -> None:
        """Record a snapshot at this index and reset the triggers for the next."""
        self.snapshot_index = index
        self.is_snapshot_due = False
        self.bytes_since_snapshot = 0


UNREADABLE_SHOWN_MAX = 10

log = structlog.get_logger()


class ClusterStateReplica:
    """This node's typed view of the desired state, with a signal for changes."""

    def __init__(self, store: Store, load_text_keys: TextKeyLoader) -> None:
        self.changed = ChangeSignal()
        self.state = ClusterState(load_text_keys)
        self.reset(store)

    def reset(self, store: Store) -> None:
        """Rebuild the view from a store that was replaced entirely."""
        self.state = self.state.create_empty()
        for prefix in KINDS:
            for entry in store.scan(prefix):
                self._put(entry.key, entry.value, entry.modified_revision, entry.created_revision)
        self.state.revision = store.revision
        self.changed.notify()

    def advance_to(self, store: Store) -> None:
        """Update the view from a later store of the same history. Unchanged objects keep their identity."""
        state = self.state
        previous_revision = self.state.revision

        # Drop the objects that the store no longer has.
        keys: list[str] = []
        for prefix, table in state.tables.items():
            keys += [prefix + name for name in table.objects]
        for key in (*keys, *state.unreadable):
            if store.get(key) is None:
                state.delete(key, store.revision)

        # Decode only the objects that were written after the view's previous revision.
        for prefix in KINDS:
            for entry in store.scan(prefix):
                if entry.modified_revision > previous_revision:
                    self._put(entry.key, entry.value, entry.modified_revision, entry.created_revision)

        state.revision = store.revision
        self.changed.notify()

    def apply_changes(self, changes: Iterable[Change]) -> None:
        """Apply store changes. Only the cluster's own objects trigger `changed`, not users' keys."""
        has_cluster_change = False
        for change in changes:
            if change.value is None:
                has_cluster_change |= self.state.delete(change.key, change.revision)
            else:
                has_cluster_change |= self._put(change.key, change.value, change.revision)
        if has_cluster_change:
            self.changed.notify()

    def _put(self, key: str, value: bytes, revision: int, created: int = 0) -> bool:
        """Decode a stored value into the typed view, and return whether the key belongs to a cluster object."""
        is_cluster_object = self.state.put(key, value, revision, created)
        if (unreadable := self.state.unreadable.get(key)) is not None:
            log.error("object_unreadable", key=key, revision=revision, problem=unreadable.problem)
        return is_cluster_object

    def problems(self) -> list[str]:
        """Return one line for each service or object that this agent can't read."""
        by_name: dict[str, str] = {}
        for key, unreadable in self.state.unreadable.items():
            by_name.setdefault(unreadable.service or key, unreadable.problem)

        problems = []
        for name, problem in sorted(by_name.items())[:UNREADABLE_SHOWN_MAX]:
            problems.append(
                f"{name} is in a format that this version can't fully read ({problem}). Its running tasks are left "
                "unchanged. If another node runs a newer version, upgrade this one."
            )
        if len(by_name) > UNREADABLE_SHOWN_MAX:
            problems.append(f"{len(by_name) - UNREADABLE_SHOWN_MAX} more objects can't be read here")
        return problems
