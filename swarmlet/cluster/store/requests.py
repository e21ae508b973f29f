"""Deduplicate retried requests by remembering each client's last request and its result.

A client numbers its requests in increasing order and has one in flight at a time (Raft thesis, §6.3). The table is
replicated state, so its eviction rule is deterministic: the least recently active client goes first. A retry from an
evicted client is applied as a new request, which requires `CLIENTS_MAX` other clients to write between a request and
its retry.
"""

from collections.abc import Iterable, Iterator

from msgspec import Struct
from msgspec.structs import replace

from swarmlet.cluster.store.objects import TransactionResult, request_digest
from swarmlet.model.transaction import RequestId

CLIENTS_MAX = 10_000


class _LastRequest(Struct, frozen=True):
    sequence: int
    result: TransactionResult
    digest: int


class RequestDeduplicationTable:
    """The last request and result of each client, which ensures that a retry is applied at most once."""

    def __init__(self, clients: Iterable[tuple[str, int, TransactionResult]] = (), clients_max: int = CLIENTS_MAX):
        """Load (client, last sequence, result) rows, ordered from least to most recently active."""
        self.hash = 0
        """The sum of the digests of all remembered requests. It changes whenever the table does."""
        self._last: dict[str, _LastRequest] = {}
        """Each client's last request, ordered from the least to the most recently active client."""
        self._clients_max = clients_max
        for client, sequence, result in clients:
            self.record_result(RequestId(client, sequence), result)

    def copy(self) -> "RequestDeduplicationTable":
        """Return a shallow copy of the table."""
        copy = RequestDeduplicationTable(clients_max=self._clients_max)
        copy.hash = self.hash
        copy._last = self._last.copy()
        return copy

    def __len__(self) -> int:
        return len(self._last)

    def __iter__(self) -> Iterator[tuple[str, int, TransactionResult]]:
        return ((client, last.sequence, last.result) for client, last in self._last.items())

    def earlier_result(self, request: RequestId, revision: int) -> TransactionResult | None:
        """Return the result for a request that was already applied, or None if the request is new."""
        last = self._last.get(request.client)
        if last is None or request.sequence > last.sequence:
            return None
        if request.sequence == last.sequence:
            return replace(last.result, duplicate=True)
        # A delayed copy of an older request. Applying it now could undo the client's later writes.
        return TransactionResult(succeeded=False, revision=revision, duplicate=True)

    def record_result(self, request: RequestId, result: TransactionResult) -> None:
        """Record a client's latest request and result, evicting the least recently active client if full."""
        digest = request_digest(request.client, request.sequence, result)
        # Remove and insert again, because the dictionary's order is the eviction order.
        earlier = self._last.pop(request.client, None)
        self.hash += digest - (earlier.digest if earlier else 0)
        self._last[request.client] = _LastRequest(request.sequence, result, digest)
        while len(self._last) > self._clients_max:
            least_recent_client = next(iter(self._last))
            self.hash -= self._last.pop(least_recent_client).digest
