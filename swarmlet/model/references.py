"""What is large and the same in many objects is stored once, and these refer to it: task templates.

Rules:
- Only the store knows of references. In memory every object is whole: `ClusterState` puts what is referred to in its
  place, one and the same value for all. Whoever writes hands over whole objects, too; `referring` makes them smaller on
  their way to the log.
- A shared object's name is a digest of its content. Names are public; a template's content includes its random salt,
  so the name reveals nothing about it.
- A shared object to which nothing refers is garbage (`changes.garbage_collection`). So that it can't go while
  somebody begins to refer to it, a transaction that does so either compares an object that refers to it already, or
  writes it again, which the collector's own comparison sees. So nothing is referred to anew that may be gone.
"""

from collections.abc import Iterator
from hashlib import sha256
from typing import Any

import msgpack
from msgspec.structs import replace

from swarmlet.model.kinds import Kind, kind_of
from swarmlet.model.state import ClusterState
from swarmlet.model.tables import REFERENCE
from swarmlet.model.transaction import Compare, Operation, Put, Transaction

DIGEST_CHARS = 32


def referring(transaction: Transaction, state: ClusterState) -> Transaction:
    """The same change, with references."""
    shared = _Shared(state, transaction)
    operations = tuple(map(shared.referring, transaction.operations))
    compares = (*transaction.compares, *shared.compares)
    return replace(transaction, compares=compares, operations=(*shared.puts.values(), *operations))


class _Shared:
    """What one transaction refers to, and what it has to write or compare for that."""

    def __init__(self, state: ClusterState, transaction: Transaction) -> None:
        self.puts: dict[str, Put] = {}
        self.compares: list[Compare] = []
        self._state = state
        self._compared = {each.key for each in transaction.compares}

    def referring(self, operation: Operation) -> Operation:
        kind = kind_of(operation.key)
        if not isinstance(operation, Put) or kind is None or not kind.parts:
            return operation
        plain = msgpack.unpackb(operation.value)
        self._take_out(kind, plain)
        return Put(operation.key, msgpack.packb(plain))

    def _take_out(self, kind: Kind, plain: Any) -> None:
        """Leaves references in the places of an object's parts, which are written where they may not be there."""
        for prefix, around, place in _places(kind, plain):
            part = around[place]
            if isinstance(part, msgpack.ExtType):
                self._is_secured(part.data.decode())
                continue
            whole = msgpack.packb(part)
            key = prefix + sha256(whole).hexdigest()[:DIGEST_CHARS]
            around[place] = msgpack.ExtType(REFERENCE, key.encode())
            if not self._is_secured(key):
                self.puts[key] = Put(key, whole)

    def _is_secured(self, key: str) -> bool:
        """Whether it is there when the transaction is applied, and stays."""
        referrers = self._state.references.to(key)
        if key in self.puts or not self._compared.isdisjoint(referrers):
            return True
        if referrers:
            chosen = min(referrers)
            self._compared.add(chosen)
            self.compares.append(Compare(chosen, self._state.revision_of(chosen)))
        return bool(referrers)


def _places(kind: Kind, plain: Any) -> Iterator[tuple[str, Any, Any]]:
    """Where an object as plain data has its parts: (their prefix, what is around one, its place in that)."""
    for part in kind.parts:
        *outer, last = part.path
        around = plain
        for step in outer:
            around = around.get(step, {})
        if around.get(last) is not None:
            yield part.prefix, around, last
