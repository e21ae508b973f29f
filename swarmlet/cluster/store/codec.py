"""Serialize the store's transactions, results and snapshots.

Encoded transactions are kept in the Raft log, so every released format must stay readable forever. In every format, the
first byte starts a msgpack array of fewer than 16 items and the second is the format number, below 128.

Snapshots are used for log compaction, new learners and backups:

- They are written and read in chunks of about `CHUNK_SIZE_BYTES`. Each takes about a millisecond, so a caller on an
  event loop can yield in between.
- Equal stores produce equal bytes: objects are sorted by key and clients from least to most recently active. The change
  history is omitted, so a restored store has none.
- A snapshot is a sequence of msgpack values: the header [2, applied index, revision, object count, client count], then
  lists of objects, then lists of clients.
"""

from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Literal, TypeVar

from msgspec import MsgspecError, Struct
from msgspec.msgpack import Decoder, encode

from swarmlet.cluster.store.objects import StoredObject, TransactionResult
from swarmlet.errors import SwarmletError
from swarmlet.model.chunked_bytes import CHUNK_SIZE_BYTES
from swarmlet.model.releases.versions import SNAPSHOT_FORMAT, TRANSACTION_FORMAT
from swarmlet.model.transaction import Delete, Put, RequestId, RevisionPrecondition, Transaction

FORMAT: Literal[1] = TRANSACTION_FORMAT
T = TypeVar("T")

OBJECTS_PER_CHUNK_MAX = 500
"""Maximum objects per chunk. Even a tiny one takes about 2 µs to encode and 4 µs to decode."""
CLIENTS_PER_CHUNK = 500

ClientRow = tuple[str, int, TransactionResult]
"""A client's id, its last sequence number and the result of that request."""


class _Operation(Struct, array_like=True, forbid_unknown_fields=True):
    key: str
    value: bytes | None = None
    """The new value, or None to delete the key."""


_TRANSACTION = Decoder(
    tuple[Literal[1], tuple[RevisionPrecondition, ...], tuple[_Operation, ...], RequestId | None, str]
)
"""The decoder of (format, comparisons, operations, request ID, reason)."""
_RESULT = Decoder(tuple[Literal[1], bool, int, tuple[RevisionPrecondition, ...], bool])
"""The decoder of (format, succeeded, revision, failed comparisons, duplicate)."""


class UndecodableTransaction(SwarmletError):
    """The bytes are not a transaction or result in a format that this version supports."""

    def __init__(self, what: str, problem: str) -> None:
        super().__init__(f"this version can't decode the {what}: {problem}")


def detect_foreign_format(data: bytes, known: int) -> int | None:
    """Return the format number of encoded data, or None if that number is `known` or the data has none."""
    # Every format begins with a short msgpack array (0x90 to 0x9F) whose first item is a one-byte integer (below 0x80).
    has_format = len(data) > 1 and data[0] & 0xF0 == 0x90 and data[1] < 0x80
    return data[1] if has_format and data[1] != known else None


def encode_transaction(transaction: Transaction) -> bytes:
    """Serialize a store transaction for the Raft log."""
    fields = transaction.compares, transaction.operations, transaction.request
    try:
        return encode((FORMAT, *fields, transaction.reason))
    except UnicodeEncodeError:
        # The reason may quote arbitrary text, including lone surrogates, which UTF-8 cannot encode. Replace them. The
        # keys cannot be the cause, since they were validated earlier.
        return encode((FORMAT, *fields, transaction.reason.encode(errors="replace").decode()))


def decode_transaction(data: bytes) -> Transaction:
    """Deserialize a store transaction. Raises `UndecodableTransaction`."""
    _, compares, operations, request, reason = _decode(_TRANSACTION, data, "transaction")
    writes = [
        Delete(operation.key) if operation.value is None else Put(operation.key, operation.value)
        for operation in operations
    ]
    return Transaction(compares, tuple(writes), request, reason)


def encode_result(result: TransactionResult) -> bytes:
    """Serialize a transaction result."""
    return encode((FORMAT, result.succeeded, result.revision, result.failed, result.duplicate))


def decode_result(data: bytes) -> TransactionResult:
    """Deserialize a transaction result. Raises `UndecodableTransaction`."""
    _, succeeded, revision, failed, duplicate = _decode(_RESULT, data, "transaction result")
    return TransactionResult(succeeded, revision, failed, duplicate)


def _decode(decoder: Decoder[T], data: bytes, description: str) -> T:
    """Decode data, and raise `UndecodableTransaction` on failure. `description` names the data in that error."""
    try:
        return decoder.decode(data)
    except (MsgspecError, UnicodeDecodeError) as error:
        other_format = detect_foreign_format(data, FORMAT)
        problem = str(error) if other_format is None else f"its format is {other_format}, this version knows {FORMAT}"
        raise UndecodableTransaction(description, problem) from error


class UnreadableSnapshot(SwarmletError):
    """The bytes are not a store snapshot in a format that this version supports."""

    def __init__(self, problem: str) -> None:
        super().__init__(f"this version can't decode the store snapshot: {problem}")


class SnapshotHeader(Struct, frozen=True):
    """The header of a store snapshot: its log index, revision, and numbers of objects and clients."""

    applied_index: int
    revision: int
    objects: int
    clients: int


def encode_snapshot_chunks(
    header: SnapshotHeader, objects: Iterable[StoredObject], clients: Iterable[ClientRow]
) -> Iterator[bytes]:
    """Lazily yield the chunks of a store snapshot.

    `objects` must be sorted by key, and `clients` from least to most recently active.
    """
    yield encode((SNAPSHOT_FORMAT, header.applied_index, header.revision, header.objects, header.clients))

    batch: list[StoredObject] = []
    size_bytes = 0
    for stored in objects:
        batch.append(stored)
        size_bytes += len(stored.value)
        if size_bytes >= CHUNK_SIZE_BYTES or len(batch) >= OBJECTS_PER_CHUNK_MAX:
            yield encode(batch)
            batch = []
            size_bytes = 0
    if batch:
        yield encode(batch)

    remaining = iter(clients)
    while client_batch := list(islice(remaining, CLIENTS_PER_CHUNK)):
        yield encode(client_batch)
