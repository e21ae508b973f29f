"""The store's immutable value types, and the incremental hash of its contents.

Each object (key, value, revisions) and each remembered request has a 128-bit BLAKE2b digest. The content hash is their
sum modulo 2^128, so it does not depend on order, and a change only subtracts the old digest and adds the new one.
Source: AdHash (Bellare and Micciancio, "A New Paradigm for Collision-free Hashing", 1997, §5). LtHash is the same with
longer sums.

A 128-bit sum does not resist deliberate collisions, and need not: the hash only has to detect accidental faults,
which go unnoticed with probability 2^-128.
"""

import struct
from hashlib import blake2b

from msgspec import Struct
from msgspec.msgpack import encode

from swarmlet.model.transaction import RevisionPrecondition

OBJECT_OVERHEAD_BYTES = 200
"""The approximate memory that an object uses in the store's tables, beyond its key and value."""


def object_size_bytes(key: str, value: bytes) -> int:
    """Return how many bytes an object counts towards the store's size."""
    return len(key) + len(value) + OBJECT_OVERHEAD_BYTES


class StoredObject(Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A key and its value in the store, with the revisions that created and last modified it."""

    key: str
    value: bytes
    created_revision: int
    """The revision that created the object. A deleted and rewritten key counts as new."""
    modified_revision: int
    """The revision of the last write, which is the one that a `RevisionPrecondition` must match."""


class Change(Struct, frozen=True):
    """A write or deletion of one key. All changes of a transaction have the same revision."""

    revision: int
    key: str
    value: bytes | None
    """The new value, or None if the key was deleted."""
    reason: str


class TransactionResult(Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The outcome of applying a transaction to the store."""

    succeeded: bool
    """Whether all preconditions held and the operations were applied."""
    revision: int
    """The new revision, or the store's current revision if nothing changed."""
    failed: tuple[RevisionPrecondition, ...] = ()
    """The preconditions that did not hold, limited to the first `FAILED_COMPARES_MAX`."""
    duplicate: bool = False
    """Whether the request was a retry, which returns the earlier result and changes nothing."""

    @property
    def superseded(self) -> bool:
        """Whether this retry arrived after a later request of its client, so its outcome is unknown."""
        # A request that really failed lists the preconditions that did not hold.
        return self.duplicate and not self.succeeded and not self.failed


FAILED_COMPARES_MAX = 16
"""Maximum number of failed preconditions in a result. Results are kept for retries, so they must stay small."""

DIGEST_MODULUS = 1 << 128
DIGEST_SIZE_BYTES = 16
_EMPTY_HASHER = blake2b(digest_size=DIGEST_SIZE_BYTES)
"""An empty hasher, which is faster to copy than to create."""
_OBJECT_HEAD = struct.Struct("<IQQ")
"""The hashed prefix of an object: key length, created revision and modified revision."""
_STATE = struct.Struct("<Q16s16s")
"""The hashed summary of a store: revision, sum of the object digests and sum of the request digests."""


def object_digest(key: str, value: bytes, created_revision: int, modified_revision: int) -> int:
    """Return the 128-bit digest that an object contributes to the state hash."""
    encoded_key = key.encode()
    digest = _EMPTY_HASHER.copy()
    digest.update(_OBJECT_HEAD.pack(len(encoded_key), created_revision, modified_revision) + encoded_key)
    digest.update(value)
    return int.from_bytes(digest.digest(), "little")


def request_digest(client: str, sequence: int, result: TransactionResult) -> int:
    """Return the 128-bit digest that a client's last request contributes to the state hash."""
    digest = _EMPTY_HASHER.copy()
    digest.update(encode((client, sequence, result.succeeded, result.revision, result.failed)))
    return int.from_bytes(digest.digest(), "little")


def state_digest(revision: int, objects: int, requests: int) -> str:
    """Return the hex hash of the whole store from its revision and its sums of object and request digests."""
    sums = ((total % DIGEST_MODULUS).to_bytes(DIGEST_SIZE_BYTES, "little") for total in (objects, requests))
    return blake2b(_STATE.pack(revision, *sums), digest_size=DIGEST_SIZE_BYTES).hexdigest()
