"""Asks the host's own name servers what the cluster does not know.

Rules:
- They are those of /etc/resolv.conf, in their order, each for `ANSWER_WITHIN_S`, all of them `ROUNDS` times.
- A service's own servers (`dns`) take their place. What these answer is kept apart from what others do.
- A server that fails or refuses is passed over like a silent one (moby/libnetwork#1664), and its answer is not kept.
- A question goes out with a random id: a task that knew the id could forge an answer for all tasks (RFC 5452).
- Equal questions are asked once while they wait for an answer, and for as long as that may be kept: `KEPT_S_MAX`.
- An answer that was too long for a datagram goes on as it is, marked as cut off: the client asks again by a stream.
"""

import asyncio
import os
import struct
import time
from collections.abc import Sequence
from pathlib import Path

from dnslib import RCODE

from swarmlet._util.task_scope import TaskScope
from swarmlet.model.ids import is_ip_address
from swarmlet.network.dns.outline import outline_of

RESOLV_CONF = Path("/etc/resolv.conf")
PORT = 53
ANSWER_WITHIN_S = 1.5
ROUNDS = 2
KEPT_S_MAX = 5.0
"""So short that nobody has to count down the time that an answer says of itself."""
KEPT_MAX, KEPT_BYTES_MAX = 10_000, 2_048
"""Answers, and the size of one with its question."""
WAITING_MAX = 1_000
HEADER_BYTES = 12
FAILURES = frozenset({RCODE.SERVFAIL, RCODE.NOTIMP, RCODE.REFUSED})
LENGTH = struct.Struct("!H")


def servers_of(text: str) -> list[str]:
    """Addresses in a resolv.conf(5)."""
    lines = (line.split() for line in text.splitlines())
    return [words[1] for words in lines if len(words) > 1 and words[0] == "nameserver" and is_ip_address(words[1])]


class UpstreamResolver:
    def __init__(self, config: Path = RESOLV_CONF, port: int = PORT) -> None:
        self._config, self._port = config, port
        self._scope = TaskScope("name server")
        self._waiting: dict[bytes, asyncio.Task[bytes | None]] = {}
        self._kept: dict[bytes, tuple[float, bytes]] = {}
        """Until when, and the answer. Both are here without their ids, the first two bytes of each."""

    async def close(self) -> None:
        await self._scope.close()

    async def ask(self, query: bytes, *, by_stream: bool = False, servers: Sequence[str] = ()) -> bytes | None:
        """None where nobody answers. `servers`: instead of the host's."""
        key = " ".join(servers).encode() + bytes([by_stream]) + query[2:]
        until, answer = self._kept.get(key, (0.0, b""))
        if until < time.monotonic():
            found = self._waiting.get(key)
            if found is None:
                if len(self._waiting) >= WAITING_MAX:
                    return None
                found = self._waiting[key] = self._scope.spawn(self._ask_all(query, by_stream, servers))
                found.add_done_callback(lambda task: self._answered(key, task))
            answer = await asyncio.shield(found) or b""  # type: ignore[arg-type]  # typeshed wants no None there
        return query[:2] + answer if answer else None

    def _answered(self, key: bytes, task: "asyncio.Task[bytes | None]") -> None:
        del self._waiting[key]
        answer = None if task.cancelled() or task.exception() else task.result()
        if answer and len(key) + len(answer) <= KEPT_BYTES_MAX:
            self._kept.pop(key, None)
            self._kept[key] = time.monotonic() + _kept_s(b"\0\0" + answer), answer
            if len(self._kept) > KEPT_MAX:
                del self._kept[next(iter(self._kept))]

    async def _ask_all(self, query: bytes, by_stream: bool, servers: Sequence[str]) -> bytes | None:
        ask = _ask_by_stream if by_stream else _ask
        failures: dict[str, bytes] = {}
        for server in ([*servers] or self._servers()) * ROUNDS:
            if server in failures:
                continue
            try:
                async with asyncio.timeout(ANSWER_WITHIN_S):
                    answer = await ask(os.urandom(2) + query[2:], server, self._port)
            except (OSError, asyncio.IncompleteReadError):
                continue
            if len(answer) < HEADER_BYTES:
                continue
            if not _is_failure(answer):
                return answer[2:]
            failures[server] = answer[2:]
        return next(iter(failures.values()), None)

    def _servers(self) -> list[str]:
        try:
            return servers_of(self._config.read_text())
        except OSError:
            return []


def _is_failure(answer: bytes) -> bool:
    return answer[3] & 0x0F in FAILURES


def _kept_s(answer: bytes) -> float:
    """That a name or a record does not exist holds as long as the SOA record beside it (RFC 2308, section 5)."""
    outline = outline_of(answer)
    return 0.0 if outline is None or _is_failure(answer) else min([KEPT_S_MAX, *outline.ttls_s])


class _Asked(asyncio.DatagramProtocol):
    def __init__(self, query: bytes) -> None:
        self._id = query[:2]
        self.answer: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()

    def datagram_received(self, data: bytes, _source: object) -> None:
        if data[:2] == self._id and not self.answer.done():
            self.answer.set_result(data)

    def error_received(self, error: Exception) -> None:
        if not self.answer.done():
            self.answer.set_exception(error)


async def _ask(query: bytes, server: str, port: int) -> bytes:
    loop = asyncio.get_running_loop()
    # A socket for each question has a port of its own: who answers in another's place has to guess that, too.
    transport, asked = await loop.create_datagram_endpoint(lambda: _Asked(query), remote_addr=(server, port))
    try:
        transport.sendto(query)
        return await asked.answer
    finally:
        transport.close()


async def _ask_by_stream(query: bytes, server: str, port: int) -> bytes:
    reader, writer = await asyncio.open_connection(server, port)
    try:
        writer.write(LENGTH.pack(len(query)) + query)
        (length,) = LENGTH.unpack(await reader.readexactly(LENGTH.size))
        return await reader.readexactly(length)
    finally:
        writer.close()
