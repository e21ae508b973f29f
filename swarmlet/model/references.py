"""Deduplication of task templates and service specs: each is stored once, and other objects refer to it.

- References exist only in the store. `ClusterState` resolves them on load to one shared value. Writers pass complete
  objects, and `deduplicate_templates` inserts the references before they enter the Raft log.
- A shared object's name is a digest of its content. Names are public; a template includes a random salt, so the name
  reveals nothing about it.
- Unreferenced shared objects are garbage-collected (`changes.garbage_collection`). To avoid racing with the collector,
  a transaction that adds a reference either compares an existing referrer or rewrites the shared object, which makes
  the collector's own comparison fail.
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
    shared = _ReferenceBuilder(state, transaction)
    operations = tuple(map(shared.rewrite, transaction.operations))
    compares = (*transaction.compares, *shared.compares)
    return replace(transaction, compares=compares, operations=(*shared.puts.values(), *operations))


class _ReferenceBuilder:
    """Collects the extra writes and comparisons that a transaction's references require."""

    def __init__(self, state: ClusterState, transaction: Transaction) -> None:
        self.puts: dict[str, Put] = {}
        self.compares: list[RevisionPrecondition] = []
        self._state = state
        self._compared = {compare.key for compare in transaction.compares}

    def rewrite(self, operation: Operation) -> Operation:
        """Return the operation with its shared parts replaced by references."""
        kind = kind_of(operation.key)
        if not isinstance(operation, Put) or kind is None or not kind.parts:
            return operation
        plain = msgpack.unpackb(operation.value)
        self._extract_parts(kind, plain)
        return Put(operation.key, msgpack.packb(plain))

    def _extract_parts(self, kind: ObjectKind, plain: Any) -> None:
        """Replace an object's shared parts with references, and write the parts that may not exist."""
        for prefix, parent, field_name in _locate_parts(kind, plain):
            part = parent[field_name]
            if isinstance(part, msgpack.ExtType):
                self._retain_existing(part.data.decode())
                continue
            self._extract_parts(KINDS[prefix], part)
            encoded = msgpack.packb(part)
            key = prefix + sha256(encoded).hexdigest()[:DIGEST_CHARS]
            parent[field_name] = msgpack.ExtType(REFERENCE_EXT_TYPE, key.encode())
            if not self._retain_existing(key):
                self.puts[key] = Put(key, encoded)

    def _retain_existing(self, key: str) -> bool:
        """Return whether a shared object is guaranteed to exist at commit, adding a comparison if that ensures it."""
        referrers = self._state.references.referrers_of(key)
        if key in self.puts or not self._compared.isdisjoint(referrers):
            return True
        if referrers:
            referrer = min(referrers)
            self._compared.add(referrer)
            self.compares.append(RevisionPrecondition(referrer, self._state.revision_of(referrer)))
        return bool(referrers)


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
