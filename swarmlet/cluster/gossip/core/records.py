"""All nodes' records: this node's own, which it alone writes, and the copies of everyone else's.

Returns what effectively changed; who is told of it, and how writes travel, is decided elsewhere. Copies may come
before their node is known as a member; they are kept and reported when it is.
"""

from collections.abc import Mapping
from types import MappingProxyType

from swarmlet.cluster.gossip.core import settings
from swarmlet.cluster.gossip.core.dissemination import Broadcaster
from swarmlet.cluster.gossip.core.events import RecordChanged, RecordRefused
from swarmlet.cluster.gossip.core.messages import DigestEntry, NodeDelta, Record, RecordEntry
from swarmlet.cluster.gossip.core.node_records import Change, RecordCopy
from swarmlet.cluster.gossip.core.shared import GossipCounters, GossipPart, Shared
from swarmlet.cluster.gossip.core.signatures import Signers, signed
from swarmlet.model.ids import NodeId

NOTHING: Mapping[str, bytes] = MappingProxyType({})


class Records:
    def __init__(
        self, local: NodeId, generation: int, counters: GossipCounters, signers: Signers | None = None
    ) -> None:
        self.own = RecordCopy(local, generation)
        self._copies: dict[NodeId, RecordCopy] = {local: self.own}
        self._counters, self._signers = counters, signers

    def nodes(self) -> list[NodeId]:
        return list(self._copies)

    def values(self, node_id: NodeId) -> Mapping[str, bytes]:
        copy = self._copies.get(node_id)
        return MappingProxyType(copy.values) if copy else NOTHING

    def digest(self, node_id: NodeId) -> DigestEntry:
        copy = self._copies.get(node_id)
        return copy.digest() if copy else DigestEntry(node_id, 0, 0, 0, 0, 0)

    def copy_of(self, node_id: NodeId) -> RecordCopy:
        """What we hold of a node; an empty copy (that isn't kept) where we hold nothing."""
        return self._copies.get(node_id) or RecordCopy(node_id)

    # This node's own

    def set_own(self, key: str, value: bytes, now: float) -> Record | None:
        """The write to be told to others, or None if the record has this value already."""
        if self.own.values.get(key) == value:
            return None
        self._check(key, value)
        return self._write_own(key, value, now)

    def delete_own(self, key: str, now: float) -> Record | None:
        return self._write_own(key, None, now) if key in self.own.values else None

    def raise_generation(self, generation: int) -> list[Record]:
        """Publish ours again: above those of ours that peers hold and we don't know, or just to have them signed."""
        values = dict(self.own.values)
        if generation != self.own.generation:
            self.own.begin_generation(generation)
        return [self._write_own(key, value, 0.0) for key, value in values.items()]

    def _write_own(self, key: str, value: bytes | None, now: float) -> Record:
        record = signed(Record(self.own.node_id, self.own.generation, self.own.version + 1, key, value), self._signers)
        self.own.write(record.entry, now)
        return record

    def _check(self, key: str, value: bytes) -> None:
        try:
            key_size_bytes = len(key.encode())
        except UnicodeEncodeError:
            key_size_bytes = 0
        if not 1 <= key_size_bytes <= settings.RECORD_KEY_BYTES_MAX:
            raise RecordRefused(key, f"its key must have 1 to {settings.RECORD_KEY_BYTES_MAX} bytes")
        if len(value) > (allowed := settings.RECORD_VALUE_BYTES_MAX):
            raise RecordRefused(key, f"it has {len(value)} bytes, at most {allowed} are allowed")
        if not self.own.has_room(key, value):
            limit = f"{settings.RECORDS_MAX} records or {settings.RECORDS_BYTES_MAX} bytes"
            raise RecordRefused(key, f"this node's records would exceed {limit}")

    # Others' copies

    def hear(self, record: Record, from_owner: bool, now: float) -> list[Change] | None:
        """One write of a peer. None if it is not news: known, overtaken, deleted since, or beyond our limits."""
        entry, span = record.entry, (record.version, record.version)
        changes, news = self.merge(NodeDelta(record.node_id, record.generation, (span,), (entry,)), from_owner, now)
        return changes if news or changes else None

    def merge(self, found: NodeDelta, from_owner: bool, now: float) -> tuple[list[Change], list[Record]]:
        """What a peer had that was lacking here: what changed, and the writes that were news."""
        copy = self._copy_to_write(found.node_id)
        if copy is None or found.generation < copy.generation:
            return [], []
        changes = [] if found.generation == copy.generation else copy.begin_generation(found.generation)
        news: list[Record] = []
        for entry in found.entries:
            if self._is_news(copy, entry, from_owner):
                changes += copy.write(entry, now)
                news.append(entry.record_of(found.node_id, found.generation))
        if found.reset:
            known_to = max((last for _, last in found.spans), default=0) if from_owner else found.floor
            changes += copy.prune((entry.key for entry in found.entries), known_to)
            copy.floor = max(copy.floor, found.floor)
        for first, last in found.spans:
            copy.known.add(first, last)
        # The last change of each key: one that a new generation dropped and wrote again changed once.
        return list(dict(changes).items()), news

    def forget(self, node_id: NodeId) -> list[Change]:
        copy = self._copies.pop(node_id, None)
        return [(key, None) for key in copy.values] if copy else []

    def purge_tombstones(self, learned_before: float) -> None:
        for copy in self._copies.values():
            copy.purge_tombstones(learned_before)

    def _copy_to_write(self, node_id: NodeId) -> RecordCopy | None:
        """None for this node's own, which nobody else writes, and beyond the limit of nodes."""
        if node_id == self.own.node_id:
            return None
        copy = self._copies.get(node_id)
        if copy is None:
            if len(self._copies) >= settings.MEMBERS_MAX:
                self._counters.records_refused += 1
                return None
            copy = self._copies[node_id] = RecordCopy(node_id)
        return copy

    def _is_news(self, copy: RecordCopy, entry: RecordEntry, from_owner: bool) -> bool:
        known = copy.version_of(entry.key)
        if entry.version <= known or (known == 0 and entry.version <= copy.floor and not from_owner):
            return False
        if entry.value is not None and not copy.has_room(entry.key, entry.value):
            self._counters.records_refused += 1
            copy.overfull = True
            return False
        return True


class RecordNews(GossipPart):
    """How record writes travel and are reported: small ones as news at once, large ones by exchange only."""

    def __init__(self, shared: Shared, records: Records, broadcaster: Broadcaster) -> None:
        super().__init__(shared)
        self._records, self._broadcaster = records, broadcaster

    def set_own(self, key: str, value: bytes, now: float) -> bool:
        """False if the write is too large to travel as news."""
        return self._publish(self._records.set_own(key, value, now))

    def delete_own(self, key: str, now: float) -> bool:
        return self._publish(self._records.delete_own(key, now))

    def republish(self, generation: int) -> None:
        for record in self._records.raise_generation(generation):
            self._pass_on(record)
        self._broadcaster.hurry()

    def hear(self, record: Record, sender: NodeId, now: float) -> None:
        changes = self._records.hear(record, sender == record.node_id, now)
        if changes is not None:
            self._pass_on(record)
            self._report(record.node_id, changes)

    def merge(self, found: NodeDelta, sender: NodeId, now: float) -> None:
        changes, news = self._records.merge(found, sender == found.node_id, now)
        if sender == found.node_id:
            # What a third party holds is on its way already.
            for record in news:
                self._pass_on(record)
        self._report(found.node_id, changes)

    def reveal(self, node_id: NodeId) -> None:
        """The node is known as a member now: report the records that came before it."""
        self._report(node_id, list(self._records.values(node_id).items()))

    def forget(self, node_id: NodeId) -> None:
        self._report(node_id, self._records.forget(node_id))

    def _publish(self, record: Record | None) -> bool:
        if record is None:
            return True
        self._effects.append(RecordChanged(record.node_id, record.key, record.value))
        self._broadcaster.hurry()
        return self._pass_on(record)

    def _pass_on(self, record: Record) -> bool:
        return self._broadcaster.spread(("record", record.node_id, record.key), record)

    def _report(self, node_id: NodeId, changes: list[Change]) -> None:
        if self._members.get(node_id) is not None:
            for key, value in changes:
                self._effects.append(RecordChanged(node_id, key, value))
