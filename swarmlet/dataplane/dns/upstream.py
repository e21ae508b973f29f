"""Forwarding of external DNS queries to the host's upstream servers.

- The servers in /etc/resolv.conf are tried in order, `QUERY_TIMEOUT_S` apart. A slow server's response still counts
  after the next server has been asked.
- A silent server is tried last for `SILENT_S`, so that it delays only a few queries.
- A service's own `dns` servers replace them. Their responses are cached separately.
- A server that fails or refuses is skipped like an unresponsive one (moby/libnetwork#1664), and its response is not
  cached.
- Queries are sent with a random ID, because a task that knew the ID could poison the cache for all tasks (RFC 5452).
- Identical concurrent queries are coalesced, and responses are cached for up to `CACHE_TTL_MAX_S`.
- Truncated responses are passed on unchanged, and the client retries over TCP.
"""

import asyncio
import os
import struct
import time
from collections.abc import Sequence
from pathlib import Path

from dnslib import RCODE

from swarmlet._util.hedging import find_first_result
from swarmlet._util.task_scope import TaskScope
from swarmlet.dataplane.dns.outline import scan_dns_records
from swarmlet.model.ids import is_ip_address

RESOLV_CONF = Path("/etc/resolv.conf")
PORT = 53
QUERY_TIMEOUT_S = 1.5
ROUNDS = 2
"""How often a datagram is sent to a server. The response is awaited for one more `QUERY_TIMEOUT_S`."""
SILENT_S = 30.0
SILENT_SERVERS_MAX = 256
CACHE_TTL_MAX_S = 5.0
"""Short enough that the TTLs in cached responses need not be decremented."""
# Limits on the number of cache entries, and on the size of a response plus its query.
CACHE_SIZE_MAX = 10_000
CACHE_ENTRY_BYTES_MAX = 2_048
WAITING_MAX = 1_000
HEADER_BYTES = 12
FAILURES = frozenset({RCODE.SERVFAIL, RCODE.NOTIMP, RCODE.REFUSED})
LENGTH = struct.Struct("!H")


def parse_resolv_conf(text: str) -> list[str]:
    """Parse the name server addresses from the text of a resolv.conf(5)."""
    lines = (line.split() for line in text.splitlines())
    return [fields[1] for fields in lines if len(fields) > 1 and fields[0] == "nameserver" and is_ip_address(fields[1])]


class UpstreamResolver:
    """A caching forwarder to upstream DNS servers."""

    def __init__(self, config: Path = RESOLV_CONF, port: int = PORT) -> None:
        self._config = config
        self._port = port
        self._scope = TaskScope("name server")
        self._waiting: dict[bytes, asyncio.Task[bytes | None]] = {}
        self._cache: dict[bytes, tuple[float, bytes]] = {}
        """Cache of (expiry time, response). Queries and responses are stored without their two-byte ID."""
        self._silent_until: dict[tuple[tuple[str, ...], str], float] = {}
        """By server list and server, so that a service's own `dns` servers do not reorder those of others."""

    async def close(self) -> None:
        """Cancel all pending queries."""
        await self._scope.close()

    async def resolve(self, query: bytes, *, by_stream: bool = False, servers: Sequence[str] = ()) -> bytes | None:
        """Forward a query and return the response, or None if no server responds.

        `servers`, if given, replaces the host's servers.
        """
        # The first two bytes of a message are its ID, which differs between otherwise identical queries.
        key = " ".join(servers).encode() + bytes([by_stream]) + query[2:]
        expires_at, answer = self._cache.get(key, (0.0, b""))
        if expires_at < time.monotonic():
            pending = self._waiting.get(key)
            if pending is None:
                if len(self._waiting) >= WAITING_MAX:
                    return None
                pending = self._waiting[key] = self._scope.spawn(self._query_servers(query, by_stream, servers))
                pending.add_done_callback(lambda task: self._cache_response(key, task))
            answer = await asyncio.shield(pending) or b""  # type: ignore[arg-type]  # typeshed wants no None there
        return query[:2] + answer if answer else None

    def _cache_response(self, key: bytes, task: "asyncio.Task[bytes | None]") -> None:
        del self._waiting[key]
        answer = None if task.cancelled() or task.exception() else task.result()
        if answer and len(key) + len(answer) <= CACHE_ENTRY_BYTES_MAX:
            self._cache.pop(key, None)
            self._cache[key] = time.monotonic() + _cache_ttl_s(b"\0\0" + answer), answer
            if len(self._cache) > CACHE_SIZE_MAX:
                del self._cache[next(iter(self._cache))]

    async def _query_servers(self, query: bytes, by_stream: bool, servers: Sequence[str]) -> bytes | None:
        ask = _query_tcp if by_stream else _query_udp
        listed = tuple(servers or self._servers())
        failures: list[bytes] = []
        silent: list[str] = []

        async def ask_server(server: str) -> bytes | None:
            silent.append(server)
            try:
                async with asyncio.timeout((ROUNDS + 1) * QUERY_TIMEOUT_S):
                    answer = await ask(os.urandom(2) + query[2:], server, self._port)
            except (OSError, asyncio.IncompleteReadError):
                return None
            silent.remove(server)
            self._silent_until.pop((listed, server), None)
            if len(answer) < HEADER_BYTES:
                return None
            if _is_failure(answer):
                failures.append(answer[2:])
                return None
            return answer[2:]

        now = time.monotonic()
        # Recently silent servers go last, so that they delay only a few queries.
        ordered = sorted(listed, key=lambda server: self._silent_until.get((listed, server), 0.0) > now)
        response = await find_first_result(ordered, ask_server, QUERY_TIMEOUT_S)
        if response is not None:  # otherwise the name may be at fault
            if len(self._silent_until) >= SILENT_SERVERS_MAX:
                self._silent_until.clear()
            self._silent_until |= {(listed, server): now + SILENT_S for server in silent}
        return response or next(iter(failures), None)

    def _servers(self) -> list[str]:
        try:
            return parse_resolv_conf(self._config.read_text())
        except OSError:
            return []


def _is_failure(answer: bytes) -> bool:
    return answer[3] & 0x0F in FAILURES


def _cache_ttl_s(answer: bytes) -> float:
    """Return how long to cache a response. Negative responses use the SOA record's TTL (RFC 2308, section 5)."""
    outline = scan_dns_records(answer)
    return 0.0 if outline is None or _is_failure(answer) else min([CACHE_TTL_MAX_S, *outline.ttls_s])


class _UdpQueryProtocol(asyncio.DatagramProtocol):
    def __init__(self, query: bytes) -> None:
        self._id = query[:2]
        self.answer: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()

    def datagram_received(self, data: bytes, _source: object) -> None:
        if data[:2] == self._id and not self.answer.done():
            self.answer.set_result(data)

    def error_received(self, error: Exception) -> None:
        if not self.answer.done():
            self.answer.set_exception(error)


async def _query_udp(query: bytes, server: str, port: int) -> bytes:
    loop = asyncio.get_running_loop()
    # A new socket per query gets its own source port, which a spoofer also has to guess.
    transport, protocol = await loop.create_datagram_endpoint(
        lambda: _UdpQueryProtocol(query), remote_addr=(server, port)
    )
    try:
        for _ in range(ROUNDS):
            transport.sendto(query)
            await asyncio.wait([protocol.answer], timeout=QUERY_TIMEOUT_S)
            if protocol.answer.done():
                break
        return await protocol.answer
    finally:
        transport.close()


async def _query_tcp(query: bytes, server: str, port: int) -> bytes:
    reader, writer = await asyncio.open_connection(server, port)
    try:
        writer.write(LENGTH.pack(len(query)) + query)
        (length,) = LENGTH.unpack(await reader.readexactly(LENGTH.size))
        return await reader.readexactly(length)
    finally:
        writer.close()
