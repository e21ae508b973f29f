"""A record of each local task's DNS lookups and refused connections, for diagnostics.

- Hot paths record nothing: DNS cache hits and successful connections. The DNS cache is per task, so
  each task's first query is recorded. The kernel hands refused connections to this process.
- Lookups are stored as bytes and parsed only when the agent requests them.
- A connection counts as refused as soon as it has to wait, because its client may crash before the proxy gives up. The
  count is reverted if a task accepts it after all.
- Records are keyed by IP address. The agent requests those since the container started, since addresses are reused.
- The blocked attempts of isolated services are keyed by service instead, so that they outlast a task that crashes.
"""

import time
from collections.abc import Hashable, Iterator
from typing import Any, Literal, TypeVar

from swarmlet.model.ids import stack_of

ADDRESSES_MAX = 512
RECORDS_PER_ADDRESS_MAX = 32
"""Limit per kind of record. The least recently updated one is evicted."""
MESSAGE_BYTES_MAX = 512
HEADER_BYTES = 12
ANSWERS_MAX = 8

Reason = Literal["no_tasks", "unreachable", "not_allowed", "over_limit", "no_service"]
"""A copy of `model.evidence.RefusalReason`, because the data plane does not import the model."""
CallRecords = tuple[tuple[dict[str, Any], ...], tuple[dict[str, Any], ...]]
"""The fields of `DnsLookup`s and of `RefusedConnection`s."""
KeyT = TypeVar("KeyT", bound=Hashable)
ValueT = TypeVar("ValueT")


class TaskNetworkLog:
    """The data plane's record of recent DNS lookups and refused connections per task."""

    def __init__(self) -> None:
        self._lookups: dict[str, dict[bytes, tuple[float, bytes, str]]] = {}
        """(time, response, service) by task IP and then by query, without the query's two-byte ID."""
        self._refusals: dict[str, dict[tuple[str, int, Reason], tuple[float, int]]] = {}
        """(time of the last refusal, count) by task IP and then by (destination, port, reason)."""
        self._blocked: dict[str, dict[str, int]] = {}
        """The number of attempts by isolated service and then by destination."""

    def record_blocked(self, service: str, destination: str) -> None:
        """Count an isolated service's failed lookup of a name, or its denied connection to `ADDRESS:PORT`."""
        attempt_count = self._blocked.get(service, {}).get(destination, 0)
        _store_record(self._blocked, service, destination, attempt_count + 1)

    def count_blocked(self, stack: str) -> dict[str, dict[str, int]]:
        """Return the number of blocked attempts of a stack, by service id and destination."""
        return {service: counts for service, counts in self._blocked.items() if stack_of(service) == stack}

    def record_lookup(self, address: str, question: bytes, answer: bytes, service: str = "") -> None:
        """Record a task's DNS query and its response."""
        stored_answer = answer if len(answer) <= MESSAGE_BYTES_MAX else answer[:HEADER_BYTES]  # keeps the RCODE
        question_without_id = question[2:MESSAGE_BYTES_MAX]
        _store_record(self._lookups, address, question_without_id, (time.time(), stored_answer, service))

    def record_refusal(self, address: str, destination: str, port: int, reason: Reason, change: int = 1) -> None:
        """Record a refused connection, or with `change=-1` take one back because a retry has succeeded."""
        key = destination, port, reason
        refused_at, refusal_count = self._refusals.get(address, {}).get(key, (0.0, 0))
        if change > 0:
            refused_at = time.time()
        _store_record(self._refusals, address, key, (refused_at, max(0, refusal_count + change)))

    def records_since(self, address: str, since: float) -> CallRecords:
        """Return the lookups and refusals of an address since a Unix timestamp."""
        refusals = (
            {"at": at, "to": destination, "port": port, "reason": reason, "count": refusal_count}
            for (destination, port, reason), (at, refusal_count) in self._refusals.get(address, {}).items()
            if at >= since and refusal_count
        )
        # Lookups are stored oldest first, so the latest for each name and record type wins.
        latest = {(lookup["name"], lookup["type"]): lookup for lookup in self._parse_lookups(address, since)}
        return tuple(latest.values()), tuple(refusals)

    def clear_refusals(self, address: str) -> None:
        """Forget the refused connections of an IP address when a new container takes it over."""
        self._refusals.pop(address, None)

    def _parse_lookups(self, address: str, since: float) -> Iterator[dict[str, Any]]:
        """Yield a task's stored DNS lookups since a Unix timestamp, decoded into the fields of `DnsLookup`."""
        from dnslib import QTYPE, RCODE, DNSError, DNSRecord  # imported lazily, since the agent does not need it

        for question, (at, answer, service) in self._lookups.get(address, {}).items():
            if at < since:
                continue
            try:
                query = DNSRecord.parse(b"\0\0" + question).q  # a dummy replaces the ID, which was not stored
                # Of a large response, only the header was stored.
                records = DNSRecord.parse(answer).rr if len(answer) > HEADER_BYTES else []
                addresses = [
                    str(record.rdata) for record in records if record.rtype in (QTYPE.A, QTYPE.AAAA, QTYPE.SRV)
                ]
                yield {
                    "at": at,
                    "name": str(query.qname).lower().rstrip("."),
                    "type": QTYPE.get(query.qtype),
                    "outcome": RCODE.get(answer[3] & 0xF),  # the low four bits of the header's flags
                    "answers": addresses[:ANSWERS_MAX],
                    "service": service,
                }
            except (DNSError, ValueError, IndexError, RecursionError):
                continue  # malformed message from a task or an external server


def _store_record(by_address: dict[str, dict[KeyT, ValueT]], address: str, key: KeyT, value: ValueT) -> None:
    """Store a record for a task IP, and evict the least recently updated record and IP beyond the limits."""
    # Inserting an entry again moves it to the end, so the first one is the least recently updated.
    records = by_address.pop(address, {})
    by_address[address] = records
    records.pop(key, None)
    records[key] = value
    if len(records) > RECORDS_PER_ADDRESS_MAX:
        del records[next(iter(records))]
    if len(by_address) > ADDRESSES_MAX:
        del by_address[next(iter(by_address))]
