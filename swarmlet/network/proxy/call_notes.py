"""Which names each task of this node asked for, and which of its connections nobody took. Decision record 0186.

Rules:
- The hot paths note nothing: an answer from the name server's cache, a connection that is taken, the kernel path.
  The cache is by task, so each task's first question is noted. The kernel hands a refused connection to this process.
- A lookup is kept as bytes, and parsed only when the agent asks.
- A connection counts as refused from the moment that it has to wait: its client may die of that before the proxy gives
  up. If a task takes it after all, the count is taken back.
- Notes are by address. The agent asks for those since a run began, since the address may have been another task's.
"""

import asyncio
import time
from collections.abc import Callable, Hashable, Iterator
from itertools import count
from typing import Any, Literal, TypeVar

from swarmlet.network.protocol.messages import ControlKind, write

ADDRESSES_MAX = 512
NOTES_OF_AN_ADDRESS_MAX = 32
"""Of each kind; the one that was renewed longest ago goes."""
MESSAGE_BYTES_MAX, HEADER_BYTES = 512, 12
ANSWERS_MAX = 8

Reason = Literal["no_tasks", "unreachable", "not_allowed", "over_limit", "no_service"]
"""As `model.evidence.RefusalReason`: the traffic process does without the model."""
Notes = tuple[tuple[dict[str, Any], ...], tuple[dict[str, Any], ...]]
"""The fields of `NameLookup`s and of `RefusedCall`s."""
KeyT = TypeVar("KeyT", bound=Hashable)
ValueT = TypeVar("ValueT")


class CallNotes:
    """In the traffic process."""

    def __init__(self) -> None:
        self._lookups: dict[str, dict[bytes, tuple[float, bytes, str]]] = {}
        self._refusals: dict[str, dict[tuple[str, int, Reason], tuple[float, int]]] = {}

    def answered(self, address: str, question: bytes, answer: bytes, service: str = "") -> None:
        kept = answer if len(answer) <= MESSAGE_BYTES_MAX else answer[:HEADER_BYTES]
        _note(self._lookups, address, question[2:MESSAGE_BYTES_MAX], (time.time(), kept, service))

    def refused(self, address: str, to: str, port: int, reason: Reason, change: int = 1) -> None:
        at, before = self._refusals.get(address, {}).get((to, port, reason), (0.0, 0))
        _note(self._refusals, address, (to, port, reason), (time.time() if change > 0 else at, max(0, before + change)))

    def of(self, address: str, since: float) -> Notes:
        refusals = (
            {"at": at, "to": to, "port": port, "reason": reason, "count": times}
            for (to, port, reason), (at, times) in self._refusals.get(address, {}).items()
            if at >= since and times
        )
        latest = {(each["name"], each["type"]): each for each in self._parsed(address, since)}
        return tuple(latest.values()), tuple(refusals)

    def begin(self, address: str) -> None:
        """Another run has this address from now on."""
        self._refusals.pop(address, None)

    def _parsed(self, address: str, since: float) -> Iterator[dict[str, Any]]:
        from dnslib import QTYPE, RCODE, DNSError, DNSRecord  # the agent does without

        for question, (at, answer, service) in self._lookups.get(address, {}).items():
            if at < since:
                continue
            try:
                asked = DNSRecord.parse(b"\0\0" + question).q
                records = DNSRecord.parse(answer).rr if len(answer) > HEADER_BYTES else []
                addresses = [str(each.rdata) for each in records if each.rtype in (QTYPE.A, QTYPE.AAAA, QTYPE.SRV)]
                yield {
                    "at": at,
                    "name": str(asked.qname).lower().rstrip("."),
                    "type": QTYPE.get(asked.qtype),
                    "outcome": RCODE.get(answer[3] & 0xF),
                    "answers": addresses[:ANSWERS_MAX],
                    "service": service,
                }
            except (DNSError, ValueError, IndexError, RecursionError):
                continue  # a task or a foreign server wrote it


class CallNoteRequests:
    """In the agent."""

    def __init__(self, process: Callable[[], asyncio.StreamWriter | None]) -> None:
        self._process, self._numbers = process, count()
        self._waiting: dict[int, asyncio.Future[Notes]] = {}

    async def ask(self, address: str, since: float) -> Notes | None:
        """None without a traffic process. The caller sets the deadline."""
        if (process := self._process()) is None:
            return None
        number = next(self._numbers)
        self._waiting[number] = asyncio.get_running_loop().create_future()
        try:
            write(process, ControlKind.NOTES, number, address, since)
            return await self._waiting[number]
        finally:
            del self._waiting[number]

    def answered(self, number: int, notes: Notes) -> None:
        if (waiting := self._waiting.get(number)) is not None and not waiting.done():
            waiting.set_result(notes)


def _note(by_address: dict[str, dict[KeyT, ValueT]], address: str, key: KeyT, value: ValueT) -> None:
    notes = by_address[address] = by_address.pop(address, {})
    notes.pop(key, None)
    notes[key] = value
    if len(notes) > NOTES_OF_AN_ADDRESS_MAX:
        del notes[next(iter(notes))]
    if len(by_address) > ADDRESSES_MAX:
        del by_address[next(iter(by_address))]
