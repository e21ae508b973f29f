"""Storage and broadcasting of gossip records: this node's own, which only it writes, and copies of all others.

Records may arrive before their node is known as a member. They are stored, and reported once the node is a member.
"""

from collections.abc import Mapping
from types import MappingProxyType

from swarmlet.cluster.gossip.core import settings
from swarmlet.cluster.gossip.core.dissemination import Broadcaster
from swarmlet.cluster.gossip.core.events import RecordChanged, RecordRefused
from swarmlet.cluster.gossip.core.messages import DigestEntry, NodeDelta, Record, RecordEntry
from swarmlet.cluster.gossip.core.node_records import Change, NodeRecordsReplica
from swarmlet.cluster.gossip.core.shared import GossipComponent, GossipCounters, SharedGossipState
from swarmlet.cluster.gossip.core.signatures import NodeSignatures, sign_message
from swarmlet.model.ids import NodeId

NO_RECORDS: Mapping[str, bytes] = MappingProxyType({})


class RecordStore:
    """The store of every node's gossip records. Mutations return the effective changes."""

    def __init__(
        self, local: NodeId, generation: int, counters: GossipCounters, signers: NodeSignatures | None
    ) -> None:
        self.own = NodeRecordsReplica(local, generation)
        self._copies: dict[NodeId, NodeRecordsReplica] = {local: self.own}
        self._counters = counters
        self._signers = signers

    def nodes(self) -> list[NodeId]:
        """Return the IDs of the nodes whose records are stored."""
        return list(self._copies)

    def values(self, node_id: NodeId) -> Mapping[str, bytes]:
        """Return a read-only view of a node's records."""
        copy = self._copies.get(node_id)
        return MappingProxyType(copy.values) if copy else NO_RECORDS

    def digest(self, node_id: NodeId) -> DigestEntry:
        """Return the digest of a node's records, all zeros if none are stored."""
        copy = self._copies.get(node_id)
        return copy.digest() if copy else DigestEntry(node_id, generation=0, base=0, top_from=0, top=0, fingerprint=0)

    def get_copy(self, node_id: NodeId) -> NodeRecordsReplica:
        """Return the stored copy of a node's records, or a temporary empty copy."""
        return self._copies.get(node_id) or NodeRecordsReplica(node_id)

    # This node's records

    def set_local_record(self, key: str, value: bytes, now: float) -> Record | None:
        """Write a record of this node and return the write to broadcast, or None if the value is unchanged."""
        if self.own.values.get(key) == value:
            return None
        self._check_limits(key, value)
        return self._write_own(key, value, now)

    def delete_local_record(self, key: str, now: float) -> Record | None:
        """Delete a record of this node and return the write to broadcast, or None if it does not exist."""
        return self._write_own(key, None, now) if key in self.own.values else None

    def raise_generation(self, generation: int) -> list[Record]:
        """Rewrite and sign all of this node's records in a generation, superseding peers' stale copies."""
        values = dict(self.own.values)
        if generation != self.own.generation:
            self.own.begin_generation(generation)
        # The time of a write matters only for deletions, and there are none here.
        return [self._write_own(key, value, now=0.0) for key, value in values.items()]

    def _write_own(self, key: str, value: bytes | None, now: float) -> Record:
        """Sign and store a write of this node under the next version number. A `value` of None deletes the key."""
        record = sign_message(
            Record(self.own.node_id, self.own.generation, self.own.version + 1, key, value), self._signers
        )
        self.own.write(record.entry, now)
        return record

    def _check_limits(self, key: str, value: bytes) -> None:
        """Raise `RecordRefused` if the key, the value or this node's records in total would exceed a size limit."""
        try:
            key_size_bytes = len(key.encode())
        except UnicodeEncodeError:
            key_size_bytes = 0  # refused below, like an empty key
        if not 1 <= key_size_bytes <= settings.RECORD_KEY_BYTES_MAX:
            raise RecordRefused(key, f"its key must have 1 to {settings.RECORD_KEY_BYTES_MAX} bytes")
        allowed_bytes = settings.RECORD_VALUE_BYTES_MAX
        if len(value) > allowed_bytes:
            raise RecordRefused(key, f"it has {len(value)} bytes, at most {allowed_bytes} are allowed")
        if not self.own.has_capacity(key, value):
            limit = f"{settings.RECORDS_MAX} records or {settings.RECORDS_BYTES_MAX} bytes"
            raise RecordRefused(key, f"this node's records would exceed {limit}")

    # Copies of other nodes' records

    def apply_write(self, record: Record, from_owner: bool, now: float) -> list[Change] | None:
        """Apply a broadcast write and return the changes, or None if it is a duplicate, outdated or over a limit."""
        entry = record.entry
        span = (record.version, record.version)
        delta = NodeDelta(record.node_id, record.generation, spans=(span,), entries=(entry,))
        changes, new_writes = self.merge(delta, from_owner, now)
        return changes if new_writes or changes else None

    def merge(self, delta: NodeDelta, from_owner: bool, now: float) -> tuple[list[Change], list[Record]]:
        """Apply a batch of writes to one node's records, and return the changed values and the new writes.

        `from_owner` says whether the batch came directly from the node that wrote the records.
        """
        copy = self._copy_to_write(delta.node_id)
        if copy is None or delta.generation < copy.generation:
            return [], []

        # A higher generation means that the owner has restarted, which discards all its earlier records.
        changes = [] if delta.generation == copy.generation else copy.begin_generation(delta.generation)
        new_writes: list[Record] = []
        for entry in delta.entries:
            if self._should_apply(copy, entry, from_owner):
                changes += copy.write(entry, now)
                new_writes.append(entry.to_record(delta.node_id, delta.generation))

        if delta.reset:
            # The delta is the sender's full copy, so keys that it omits were deleted. That holds for all versions if
            # the sender is the owner. Any other sender may have missed recent writes, so it holds only up to `floor`,
            # the version of the last deletion that the sender has stopped listing.
            complete_up_to_version = max((last for _, last in delta.spans), default=0) if from_owner else delta.floor
            changes += copy.prune((entry.key for entry in delta.entries), complete_up_to_version)
            copy.floor = max(copy.floor, delta.floor)
        for first, last in delta.spans:
            copy.known.add(first, last)
        # Keep only the last change per key, so that a key which a new generation has discarded and written again is not
        # reported as deleted.
        return list(dict(changes).items()), new_writes

    def forget(self, node_id: NodeId) -> list[Change]:
        """Drop a node's records and return the deletions."""
        copy = self._copies.pop(node_id, None)
        return [(key, None) for key in copy.values] if copy else []

    def purge_tombstones(self, learned_before: float) -> None:
        """Drop the tombstones received before the given time from all copies."""
        for copy in self._copies.values():
            copy.purge_tombstones(learned_before)

    def _copy_to_write(self, node_id: NodeId) -> NodeRecordsReplica | None:
        """Return or create the copy of a peer's records. Return None for this node, or if the store is full."""
        if node_id == self.own.node_id:
            return None
        copy = self._copies.get(node_id)
        if copy is None:
            if len(self._copies) >= settings.MEMBERS_MAX:
                self._counters.records_refused += 1
                return None
            copy = NodeRecordsReplica(node_id)
            self._copies[node_id] = copy
        return copy

    def _should_apply(self, copy: NodeRecordsReplica, entry: RecordEntry, from_owner: bool) -> bool:
        """Return whether to apply a received write: it must be newer than the stored one and within the size limits."""
        known_version = copy.version_of(entry.key)
        if entry.version <= known_version:
            return False
        # Deletions up to version `floor` are no longer remembered. An old write to an unknown key may therefore be a
        # delayed write to a deleted key, and must not bring the key back. Only the owner is trusted to know better.
        is_unknown_key = known_version == 0
        if is_unknown_key and entry.version <= copy.floor and not from_owner:
            return False
        if entry.value is not None and not copy.has_capacity(entry.key, entry.value):
            self._counters.records_refused += 1
            copy.overfull = True
            return False
        return True


class RecordPublisher(GossipComponent):
    """The component that broadcasts record writes and reports changes. Large writes spread only by exchange."""

    def __init__(self, shared: SharedGossipState, records: RecordStore, broadcaster: Broadcaster) -> None:
        super().__init__(shared)
        self._records = records
        self._broadcaster = broadcaster

    def set_local_record(self, key: str, value: bytes, now: float) -> bool:
        """Write and broadcast a record of this node. Return False if it is too large to broadcast."""
        return self._publish(self._records.set_local_record(key, value, now))

    def delete_local_record(self, key: str, now: float) -> bool:
        """Delete a record of this node and broadcast the deletion. Return False if that is too large."""
        return self._publish(self._records.delete_local_record(key, now))

    def republish(self, generation: int) -> None:
        """Rewrite and broadcast all of this node's records in the given generation."""
        for record in self._records.raise_generation(generation):
            self._broadcast(record)
        self._broadcaster.flush_soon()

    def on_record(self, record: Record, sender: NodeId, now: float) -> None:
        """Apply a received write and, if it is new, rebroadcast and report it."""
        changes = self._records.apply_write(record, sender == record.node_id, now)
        if changes is not None:
            self._broadcast(record)
            self._report_changes(record.node_id, changes)

    def merge(self, delta: NodeDelta, sender: NodeId, now: float) -> None:
        """Apply a delta from a state exchange and report the changes."""
        changes, new_writes = self._records.merge(delta, sender == delta.node_id, now)
        if sender == delta.node_id:
            # Broadcast only writes that came from their owner. Writes from any other node are spreading already.
            for record in new_writes:
                self._broadcast(record)
        self._report_changes(delta.node_id, changes)

    def report_early_records(self, node_id: NodeId) -> None:
        """Report the records that arrived before their node became a member."""
        self._report_changes(node_id, list(self._records.values(node_id).items()))

    def drop_earlier_generations(self, node_id: NodeId, generation: int, now: float) -> None:
        """Drop the records that a node wrote before it restarted, without waiting for its first new one."""
        # Merging any delta of a newer generation discards the records of the earlier generations.
        empty_delta = NodeDelta(node_id, generation, spans=(), entries=())
        changes, _ = self._records.merge(empty_delta, from_owner=False, now=now)
        self._report_changes(node_id, changes)

    def forget(self, node_id: NodeId) -> None:
        """Drop a node's records and report them as deleted."""
        self._report_changes(node_id, self._records.forget(node_id))

    def _publish(self, record: Record | None) -> bool:
        """Report and broadcast a write of this node, if there is one. Return False if it is too large to broadcast."""
        if record is None:
            return True
        self._effects.append(RecordChanged(record.node_id, record.key, record.value))
        self._broadcaster.flush_soon()
        return self._broadcast(record)

    def _broadcast(self, record: Record) -> bool:
        """Queue a write in place of any queued write to the same key. Return False if it is too large."""
        return self._broadcaster.queue_broadcast(("record", record.node_id, record.key), record)

    def _report_changes(self, node_id: NodeId, changes: list[Change]) -> None:
        """Emit a `RecordChanged` effect for each change, unless the node is not yet known as a member."""
        if self._members.get(node_id) is not None:
            for key, value in changes:
                self._effects.append(RecordChanged(node_id, key, value))
