"""What the store says as bytes: transactions, their results, and all that it holds as a snapshot.

The bytes of a transaction are what the log keeps, so a format, once released, stays readable for ever. In every format
the first byte begins a list of less than 16 and the second is the format's number, below 128.

A snapshot compacts the log, is sent to a new learner, and is kept by a backup:
- It is made and read in pieces of about `PIECE_SIZE_BYTES`, each done in a millisecond or so: whoever does it on an
  event loop lets others have a turn in between.
- Equal stores give equal bytes: objects are sorted by key, clients by how long they were silent. The history of
  changes is left out; a restored store can tell nothing of what came before it.
- A snapshot is msgpack values that follow each other: first [2, applied index, revision, objects, clients] (the last
  two are counts), then lists of objects, then lists of clients.
"""

from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Literal, TypeVar

from msgspec import MsgspecError, Struct
from msgspec.msgpack import Decoder, encode

from swarmlet.cluster.store.objects import StoredObject, TransactionResult
from swarmlet.errors import SwarmletError
from swarmlet.model.pieces import PIECE_SIZE_BYTES
from swarmlet.model.releases.versions import SNAPSHOT_FORMAT, TRANSACTION_FORMAT
from swarmlet.model.transaction import Compare, Delete, Put, RequestId, Transaction

FORMAT: Literal[1] = TRANSACTION_FORMAT
T = TypeVar("T")

OBJECTS_IN_PIECE_MAX = 500
"""However small they are: each costs about two microseconds to pack and twice that to read."""
CLIENTS_IN_PIECE = 500

ClientRow = tuple[str, int, TransactionResult]
"""(client, last sequence, its result)"""


class _Operation(Struct, array_like=True, forbid_unknown_fields=True):
    key: str
    value: bytes | None = None
    """None: it is deleted."""


_TRANSACTION = Decoder(tuple[Literal[1], tuple[Compare, ...], tuple[_Operation, ...], RequestId | None, str])
_RESULT = Decoder(tuple[Literal[1], bool, int, tuple[Compare, ...], bool])


class UndecodableTransaction(SwarmletError):
    """Bytes that are no transaction, or no result, of a format that this version knows."""

    def __init__(self, what: str, problem: str) -> None:
        super().__init__(f"these bytes are no {what} this version can read: {problem}")


def other_format(data: bytes, known: int) -> int | None:
    """The number of a format that is not the one known here; None for that, and for what has no format."""
    has_format = len(data) > 1 and data[0] & 0xF0 == 0x90 and data[1] < 0x80
    return data[1] if has_format and data[1] != known else None


def encode_transaction(transaction: Transaction) -> bytes:
    of_it = transaction.compares, transaction.operations, transaction.request
    try:
        return encode((FORMAT, *of_it, transaction.reason))
    except UnicodeEncodeError:
        # A reason may quote anybody's words; keys were checked before.
        return encode((FORMAT, *of_it, transaction.reason.encode(errors="replace").decode()))


def decode_transaction(data: bytes) -> Transaction:
    """The inverse of `encode_transaction`; raises `UndecodableTransaction`."""
    _, compares, operations, request, reason = _decoded(_TRANSACTION, data, "transaction")
    written = [Delete(each.key) if each.value is None else Put(each.key, each.value) for each in operations]
    return Transaction(compares, tuple(written), request, reason)


def encode_result(result: TransactionResult) -> bytes:
    return encode((FORMAT, result.succeeded, result.revision, result.failed, result.duplicate))


def decode_result(data: bytes) -> TransactionResult:
    """The inverse of `encode_result`; raises `UndecodableTransaction`."""
    _, succeeded, revision, failed, duplicate = _decoded(_RESULT, data, "transaction result")
    return TransactionResult(succeeded, revision, failed, duplicate)


def _decoded(decoder: Decoder[T], data: bytes, what: str) -> T:
    try:
        return decoder.decode(data)
    except (MsgspecError, UnicodeDecodeError) as error:
        other = other_format(data, FORMAT)
        problem = str(error) if other is None else f"its format is {other}, this version knows {FORMAT}"
        raise UndecodableTransaction(what, problem) from error


class UnreadableSnapshot(SwarmletError):
    def __init__(self, problem: str) -> None:
        super().__init__(f"these bytes are no snapshot of a store this version can read: {problem}")


class SnapshotHead(Struct, frozen=True):
    applied_index: int
    revision: int
    objects: int
    clients: int


def encoded(head: SnapshotHead, objects: Iterable[StoredObject], clients: Iterable[ClientRow]) -> Iterator[bytes]:
    """The pieces one by one, as they are asked for. `objects` sorted by key, `clients` the longest silent first."""
    yield encode((SNAPSHOT_FORMAT, head.applied_index, head.revision, head.objects, head.clients))
    batch: list[StoredObject] = []
    size_bytes = 0
    for found in objects:
        batch.append(found)
        size_bytes += len(found.value)
        if size_bytes >= PIECE_SIZE_BYTES or len(batch) >= OBJECTS_IN_PIECE_MAX:
            yield encode(batch)
            batch, size_bytes = [], 0
    if batch:
        yield encode(batch)
    remaining = iter(clients)
    while some := list(islice(remaining, CLIENTS_IN_PIECE)):
        yield encode(some)
