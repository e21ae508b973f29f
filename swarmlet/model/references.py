"""Deduplication of task templates and service specs: each is stored once, and other objects refer to it.

- References exist only in the store. `ClusterState` resolves them on load to one shared value. Writers pass complete
  objects, and `deduplicate_templates` inserts the references before they enter the Raft log.
- A shared object's name is a digest of its content. Names are public; a template includes a random salt, so the name
  reveals nothing about it.
- Unreferenced shared objects are garbage-collected (`changes.garbage_collection`), which could race with a transaction
  that adds a reference. So such a transaction either requires an existing referrer to be unchanged, or writes the
  shared object again, which makes the collector's precondition fail.
"""

from collections.abc import Iterator
from hashlib import sha256
from typing import Any

import msgpack
from msgspec.structs import replace

from swarmlet.model.kinds import EVERY_KEY, KINDS, ObjectKind, kind_of
from swarmlet.model.state import ClusterState
from swarmlet.model.tables import REFERENCE_EXT_TYPE
from swarmlet.model.transaction import Operation, Put, RevisionPrecondition, Transaction

DIGEST_CHARS = 32


def deduplicate_templates(transaction: Transaction, state: ClusterState) -> Transaction:
    """Rewrite a transaction so that embedded task templates become references to shared objects."""
    builder = _ReferenceBuilder(state, transaction)
    operations = tuple(map(builder.rewrite, transaction.operations))
    compares = (*transaction.compares, *builder.compares)
    return replace(transaction, compares=compares, operations=(*builder.puts.values(), *operations))


class _ReferenceBuilder:
    """Replaces embedded objects with references, and collects the writes and preconditions that this requires."""

    def __init__(self, state: ClusterState, transaction: Transaction) -> None:
        self.puts: dict[str, Put] = {}
        self.compares: list[RevisionPrecondition] = []
        self._state = state
        self._guarded_keys = {compare.key for compare in transaction.compares}

    def rewrite(self, operation: Operation) -> Operation:
        """Return the operation with its shared parts replaced by references."""
        kind = kind_of(operation.key)
        if not isinstance(operation, Put) or kind is None or not kind.parts:
            return operation
        plain = msgpack.unpackb(operation.value)
        self._extract_parts(kind, plain)
        return Put(operation.key, msgpack.packb(plain))

    def _extract_parts(self, kind: ObjectKind, plain: Any) -> None:
        """Replace the shared parts of a decoded object with references, in place, and write the parts that are new."""
        for prefix, parent, field_name in _locate_parts(kind, plain):
            part = parent[field_name]
            # The part is already a reference, so it only has to be protected from garbage collection.
            if isinstance(part, msgpack.ExtType):
                self._guard_existing(part.data.decode())
                continue
            # A part can have shared parts itself, as a spec has a template.
            self._extract_parts(KINDS[prefix], part)
            encoded = msgpack.packb(part)
            key = prefix + sha256(encoded).hexdigest()[:DIGEST_CHARS]
            parent[field_name] = msgpack.ExtType(REFERENCE_EXT_TYPE, key.encode())
            if not self._guard_existing(key):
                self.puts[key] = Put(key, encoded)

    def _guard_existing(self, key: str) -> bool:
        """Return whether a shared object is certain to exist when the transaction commits.

        The garbage collector keeps an object while another refers to it. So if there is a referrer, this adds the
        precondition that the referrer is unchanged, unless the transaction has such a precondition already.
        """
        referrers = self._state.references.referrers_of(key)
        has_guarded_referrer = not self._guarded_keys.isdisjoint(referrers)
        if key in self.puts or has_guarded_referrer:
            return True
        if not referrers:
            return False
        referrer = min(referrers)  # any one will do, and `min` makes the choice deterministic
        self._guarded_keys.add(referrer)
        self.compares.append(RevisionPrecondition(referrer, self._state.revision_of(referrer)))
        return True


def _locate_parts(kind: ObjectKind, plain: Any) -> Iterator[tuple[str, Any, Any]]:
    """Yield (key prefix, parent dict, field name) for each shared part of a decoded object."""
    for part in kind.parts:
        *parent_path, field_name = part.path
        parent = plain
        for step in parent_path:
            parent = parent.get(step, {})
        names = list(parent) if field_name == EVERY_KEY else [field_name]
        for name in names:
            if parent.get(name) is not None:
                yield part.prefix, parent, name
