"""What the store holds and what it answers: small values, never changed after they were made.

The hash of a store's content: a sum of digests, kept up to date at the cost of the change and never recomputed.

Each object (key, value, revisions) and each remembered request has a digest of its own, 128 bits of BLAKE2b. The
content's hash is their sum modulo 2^128, so the order in which they came does not matter, and a change subtracts the
old digest and adds the new one. Source: AdHash (Bellare and Micciancio, "A New Paradigm for Collision-free Hashing",
1997, §5); LtHash is the same with longer sums.

Sums of 128 bits do not withstand somebody who searches for collisions. None is needed here: peers share a key and
trust each other, and what this has to find are faults, which hit an equal sum once in 2^128 times.
"""

import struct
from hashlib import blake2b

from msgspec import Struct
from msgspec.msgpack import encode

from swarmlet.model.transaction import Compare

OBJECT_OVERHEAD_BYTES = 200
"""What an object costs beside its key and value, roughly: the entries about it in the store's tables."""


def object_size_bytes(key: str, value: bytes) -> int:
    """What an object counts for in the size of a store."""
    return len(key) + len(value) + OBJECT_OVERHEAD_BYTES


class StoredObject(Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    key: str
    value: bytes
    created_revision: int
    """Revision of the transaction that made it; a deleted and rewritten object counts as new."""
    modified_revision: int
    """Revision of the last transaction that wrote it: what a `Compare` must name."""


class Change(Struct, frozen=True):
    """What one transaction did to one key. All changes of a transaction carry its revision."""

    revision: int
    key: str
    value: bytes | None
    """None: the object was deleted."""
    reason: str


class TransactionResult(Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    succeeded: bool
    """All comparisons held, and the operations were carried out."""
    revision: int
    """The revision it made; the store's own, where it changed nothing."""
    failed: tuple[Compare, ...] = ()
    """Comparisons that did not hold, at most the first `FAILED_MAX`; never empty where one did not."""
    duplicate: bool = False
    """The request had been applied before: this is what it brought then, and nothing was done now."""

    @property
    def superseded(self) -> bool:
        """A repeated request that came after a later one of its client: its own outcome is no longer known."""
        return self.duplicate and not self.succeeded and not self.failed


FAILED_MAX = 16
"""Enough to say why; results are remembered for duplicates, so they have to stay small."""

MODULUS = 1 << 128
SIZE_BYTES = 16
_EMPTY = blake2b(digest_size=SIZE_BYTES)
"""To copy it is quicker than to make another."""
_OBJECT_HEAD = struct.Struct("<IQQ")
_STATE = struct.Struct("<Q16s16s")


def object_digest(key: str, value: bytes, created_revision: int, modified_revision: int) -> int:
    name = key.encode()
    digest = _EMPTY.copy()
    digest.update(_OBJECT_HEAD.pack(len(name), created_revision, modified_revision) + name)
    digest.update(value)
    return int.from_bytes(digest.digest(), "little")


def request_digest(client: str, sequence: int, result: TransactionResult) -> int:
    digest = _EMPTY.copy()
    digest.update(encode((client, sequence, result.succeeded, result.revision, result.failed)))
    return int.from_bytes(digest.digest(), "little")


def state_digest(revision: int, objects: int, requests: int) -> str:
    """Of the whole store: its revision and both sums."""
    sums = ((total % MODULUS).to_bytes(SIZE_BYTES, "little") for total in (objects, requests))
    return blake2b(_STATE.pack(revision, *sums), digest_size=SIZE_BYTES).hexdigest()
