"""One node's records, held by their owner or by a peer: a key-value map in which the owner numbers each write.

- For each key the highest version wins. A deletion is a write that leaves a tombstone.
- A higher generation (an agent restart) replaces all records of lower generations.
- Tombstones are purged after a while, and `floor` is the highest purged version. A missing write at or below it counts
  as deleted, unless it comes from the owner.
- `known` tracks the versions that a copy has seen, from which deltas are computed.
- Copies are equal exactly when their fingerprints are: the XOR of a hash of each live record's key and version. This
  shows without any transfer that a gap holds only overwritten versions, and it detects divergence.

Based on Scuttlebutt (van Renesse, Dumitriu, Gough, Thomas 2008).
"""

from collections.abc import Iterable
from hashlib import blake2b

from msgspec import Struct, field

from swarmlet.cluster.gossip.core.messages import DigestEntry, KnownVersions, NodeDelta, RecordEntry, Span
from swarmlet.cluster.gossip.core.settings import RECORDS_BYTES_MAX, RECORDS_MAX, TOMBSTONES_MAX
from swarmlet.model.ids import NodeId

Change = tuple[str, bytes | None]
"""A changed key and its new value, or None if it was deleted."""


def _hash_write(key: str, version: int) -> int:
    return int.from_bytes(blake2b(b"%d %s" % (version, key.encode()), digest_size=8).digest())


class NodeRecordsReplica(Struct, eq=False):
    """A replica of one node's versioned key-value records."""

    node_id: NodeId
    generation: int = 0
    known: KnownVersions = field(default_factory=KnownVersions)
    """The version numbers of the writes that this replica has seen."""
    floor: int = 0
    """The highest version of a deletion whose tombstone has been purged."""
    fingerprint: int = 0
    """The XOR of the hashes of all live records' keys and versions. Equal copies have equal fingerprints."""
    overfull: bool = False
    """Whether a write was rejected by the size limits, so that the copy can't match the owner's."""
    has_diverged: bool = False
    """Whether this copy differs from the owner's records although it appeared to have every version."""
    size_bytes: int = 0
    values: dict[str, bytes] = field(default_factory=dict)
    _versions: dict[str, int] = field(default_factory=dict)
    _signatures: dict[str, bytes] = field(default_factory=dict)
    _tombstones: dict[str, tuple[int, float]] = field(default_factory=dict)
    """Version and local arrival time of each deletion, oldest first."""

    @property
    def version(self) -> int:
        """The highest record version seen; on the node that owns the records, the last one assigned."""
        return self.known.top

    def digest(self) -> DigestEntry:
        """Return a compact summary of this copy for comparison with peers."""
        known = self.known
        return DigestEntry(self.node_id, self.generation, known.base, known.top_from, known.top, self.fingerprint)

    def version_of(self, key: str) -> int:
        """Return the version of the last known write to a key, or 0 if there is none."""
        if key in self._versions:
            return self._versions[key]
        return self._tombstones[key][0] if key in self._tombstones else 0

    def has_capacity(self, key: str, value: bytes) -> bool:
        """Return whether writing this value stays within the per-node limits on count and size."""
        new_size_bytes = self.size_bytes - self._size_of(key) + len(key) + len(value)
        return new_size_bytes <= RECORDS_BYTES_MAX and (key in self.values or len(self.values) < RECORDS_MAX)

    def write(self, entry: RecordEntry, now: float) -> list[Change]:
        """Apply a write unless a newer one of its key is known, and return the changes."""
        # Mark the version as seen even if the write is outdated. Otherwise the version would be requested again.
        self.known.add(entry.version, entry.version)
        if entry.version <= self.version_of(entry.key):
            return []
        # Replace the key's previous value or tombstone. A value of None is a deletion.
        before = self.values.get(entry.key)
        self._remove_value(entry.key)
        self._tombstones.pop(entry.key, None)
        if entry.signature:
            self._signatures[entry.key] = entry.signature
        if entry.value is None:
            self._tombstones[entry.key] = (entry.version, now)
            if len(self._tombstones) > TOMBSTONES_MAX:
                oldest_deleted_key = next(iter(self._tombstones))
                self._drop_tombstone(oldest_deleted_key)
        else:
            self.values[entry.key] = entry.value
            self._versions[entry.key] = entry.version
            self.size_bytes += self._size_of(entry.key)
            self.fingerprint ^= _hash_write(entry.key, entry.version)
        return [(entry.key, entry.value)] if entry.value != before else []

    def begin_generation(self, generation: int) -> list[Change]:
        """Discard all records because the owner restarted, and return the deletions."""
        changes: list[Change] = [(key, None) for key in self.values]
        self.generation = generation
        self.floor = 0
        self.fingerprint = 0
        self.size_bytes = 0
        self.overfull = False
        self.has_diverged = False
        self.known.clear()
        self.values.clear()
        self._versions.clear()
        self._signatures.clear()
        self._tombstones.clear()
        return changes

    def prune(self, keys_to_keep: Iterable[str], version: int) -> list[Change]:
        """Delete the records up to `version` whose keys are not in `keys_to_keep`, and return the deletions."""
        deleted_keys = [key for key in self.values.keys() - set(keys_to_keep) if self._versions[key] <= version]
        for key in deleted_keys:
            self._remove_value(key)
        return [(key, None) for key in deleted_keys]

    def purge_tombstones(self, learned_before: float) -> None:
        """Drop tombstones received before the given time.

        A tombstone is kept while any older version is missing, since that missing write could bring the key back.
        """
        complete_up_to = self.known.base
        expired_keys = [
            key
            for key, (version, learned_at) in self._tombstones.items()
            if learned_at < learned_before and version <= complete_up_to
        ]
        for key in expired_keys:
            self._drop_tombstone(key)

    def entries(self) -> list[RecordEntry]:
        """Return the latest write of every key, including tombstones."""
        deletions = [(key, version) for key, (version, _learned_at) in self._tombstones.items()]
        writes = [*self._versions.items(), *deletions]
        return [
            RecordEntry(key, version, self.values.get(key), self._signatures.get(key, b"")) for key, version in writes
        ]

    def delta_for(self, peer: DigestEntry | None) -> NodeDelta | None:
        """Return the writes that a peer with this digest lacks, if any. No digest means an empty copy."""
        is_placeholder = self.generation == 0  # nothing was ever received from the owner
        is_peer_newer = peer is not None and peer.generation > self.generation
        if is_placeholder or is_peer_newer:
            return None

        # In a set of seen versions, `top` is the highest one, and all up to `base` have been seen without a gap.
        peer_versions = KnownVersions()  # a peer without a copy of this generation has seen none
        if peer is not None and peer.generation == self.generation:
            if peer.fingerprint == self.fingerprint and peer.top == self.known.top:
                return None  # the copies are equal
            peer_versions = peer.known_versions
            if peer_versions.base < self.floor:
                # The peer may have missed a deletion whose tombstone is purged. Only the full state reveals that.
                return self._full_state_delta()
        elif not self.known.top:
            # The peer has no copy or an earlier generation, and this generation has no writes yet. An empty delta still
            # makes the peer discard the earlier generation.
            return NodeDelta(self.node_id, self.generation, spans=(), entries=())

        spans = self.known.spans_missing_from(peer_versions)
        return NodeDelta(self.node_id, self.generation, tuple(spans), self._entries_in_spans(spans)) if spans else None

    def is_behind(self, peer: DigestEntry) -> bool:
        """Return whether a peer with this digest has writes that are missing here."""
        if peer.generation != self.generation:
            # A newer generation matters only if it has writes, or if it invalidates values that are stored here.
            peer_has_writes = peer.top > 0
            return peer.generation > self.generation and (peer_has_writes or bool(self.values))
        return bool(peer.known_versions.spans_missing_from(self.known))

    def compare_digest(self, peer: DigestEntry, from_owner: bool) -> bool:
        """Compare this copy with a peer's digest, and return False only if that proves this copy to be wrong.

        If both copies have the same content, the versions that are missing here are marked as seen.
        """
        known = self.known
        # Fingerprints are comparable only if the peer lacks no version and both copies end at the same version.
        peer_has_gap = peer.base != peer.top
        if peer.generation != self.generation or peer_has_gap or peer.top != known.top:
            return True
        if peer.fingerprint == self.fingerprint:
            known.add(1, known.top)
            if from_owner:
                self.has_diverged = False
            return True

        # The contents differ. That proves nothing if the peer is not the owner, whose copy alone is authoritative, or
        # if a missing or rejected write explains the difference.
        may_lack_writes = not known.has_no_gaps or self.overfull
        return not from_owner or may_lack_writes

    def _full_state_delta(self) -> NodeDelta:
        """Return a delta with this whole copy, which tells the receiver to delete the keys that the delta omits."""
        entries = self._entries_in_spans([(1, self.known.top)])
        return NodeDelta(
            self.node_id, self.generation, tuple(self.known.spans()), entries, reset=True, floor=self.floor
        )

    def _entries_in_spans(self, spans: list[Span]) -> tuple[RecordEntry, ...]:
        """Return the writes whose versions lie in any of the ranges, newest first."""
        matching = []
        for entry in self.entries():
            if any(first <= entry.version <= last for first, last in spans):
                matching.append(entry)
        # `trim_deltas_to_budget` relies on this order: it cuts the tail and derives the spans from the rest.
        matching.sort(key=lambda entry: entry.version, reverse=True)
        return tuple(matching)

    def _size_of(self, key: str) -> int:
        return len(key) + len(self.values[key]) if key in self.values else 0

    def _remove_value(self, key: str) -> None:
        """Remove a key's value and signature without leaving a tombstone, and update the size and the fingerprint."""
        self._signatures.pop(key, None)
        version = self._versions.pop(key, None)
        if version is not None:
            self.fingerprint ^= _hash_write(key, version)
            self.size_bytes -= self._size_of(key)
            del self.values[key]

    def _drop_tombstone(self, key: str) -> None:
        """Purge a tombstone, and raise `floor`, the version up to which deletions may have been forgotten."""
        version, _ = self._tombstones.pop(key)
        self._signatures.pop(key, None)
        self.floor = max(self.floor, version)
