"""Forwarding of external DNS queries to the host's upstream servers.

- The servers in /etc/resolv.conf are tried in order, `QUERY_TIMEOUT_S` apart. A slow server's response still counts
  after the next server has been asked.
- A server that has not responded is tried last for `UNRESPONSIVE_PENALTY_S`, so that it delays only a few queries.
- A service's own servers (Compose's `dns` key) replace the host's. Their responses are cached separately.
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
UDP_ATTEMPTS = 2
"""How often a UDP query is sent to one server, `QUERY_TIMEOUT_S` apart."""
UNRESPONSIVE_PENALTY_S = 30.0
"""How long a server that has not responded is tried after all other servers."""
UNRESPONSIVE_SERVERS_MAX = 256
CACHE_TTL_MAX_S = 5.0
"""Short enough that the TTLs in cached responses need not be decremented."""
# Limits on the number of cache entries, and on the size of a response plus its query.
CACHE_SIZE_MAX = 10_000
CACHE_ENTRY_BYTES_MAX = 2_048
PENDING_QUERIES_MAX = 1_000
"""The limit on distinct queries that wait for an upstream response."""
ID_BYTES = 2
"""The size of the ID with which every DNS message starts. A response repeats the ID of its query."""
HEADER_BYTES = 12
FAILURE_CODES = frozenset({RCODE.SERVFAIL, RCODE.NOTIMP, RCODE.REFUSED})
LENGTH = struct.Struct("!H")
"""The length prefix of a DNS message over TCP (RFC 1035, section 4.2.2)."""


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
        self._pending_queries: dict[bytes, asyncio.Task[bytes | None]] = {}
        """The running upstream queries by cache key, so that identical queries share one."""
        self._cache: dict[bytes, tuple[float, bytes]] = {}
        """Cache of (expiry time, response). Queries and responses are stored without their two-byte ID."""
        self._penalized_until: dict[tuple[tuple[str, ...], str], float] = {}
        """Until when a server is tried last, by (server list, server).

        The list is part of the key, so that one service's queries cannot reorder the servers of another service.
        """

    async def close(self) -> None:
        """Cancel all pending queries."""
        await self._scope.close()

    async def resolve(self, query: bytes, *, by_stream: bool = False, servers: Sequence[str] = ()) -> bytes | None:
        """Forward a query and return the response, or None if no server responds.

        `by_stream` selects TCP instead of UDP. `servers`, if given, replaces the host's servers.
        """
        # The key omits the message ID, which differs between otherwise identical queries.
        key = " ".join(servers).encode() + bytes([by_stream]) + query[ID_BYTES:]
        expires_at, answer = self._cache.get(key, (0.0, b""))  # a missing entry counts as expired
        if expires_at < time.monotonic():
            pending = self._pending_queries.get(key)
            if pending is None:
                if len(self._pending_queries) >= PENDING_QUERIES_MAX:
                    return None
                pending = self._scope.spawn(self._query_servers(query, by_stream, servers))
                self._pending_queries[key] = pending
                pending.add_done_callback(lambda task: self._cache_response(key, task))
            # Other clients may wait for the same query, so cancelling this client must not cancel it.
            answer = await asyncio.shield(pending) or b""  # type: ignore[arg-type]  # typeshed wants no None there
        return query[:ID_BYTES] + answer if answer else None

    def _cache_response(self, key: bytes, task: "asyncio.Task[bytes | None]") -> None:
        """Remove a finished query from the pending ones, and cache its response unless that is too large."""
        del self._pending_queries[key]
        answer = None if task.cancelled() or task.exception() else task.result()
        if answer and len(key) + len(answer) <= CACHE_ENTRY_BYTES_MAX:
            # Removing the entry first moves it to the end, so that the first entry is always the oldest.
            self._cache.pop(key, None)
            # The parser needs a whole message, so a dummy replaces the ID that was removed.
            expires_at = time.monotonic() + _cache_ttl_s(b"\0\0" + answer)
            self._cache[key] = expires_at, answer
            if len(self._cache) > CACHE_SIZE_MAX:
                del self._cache[next(iter(self._cache))]

    async def _query_servers(self, query: bytes, by_stream: bool, servers: Sequence[str]) -> bytes | None:
        """Query the servers in order, and return the first successful response without its ID.

        If no server succeeds, return the first error response, or None if there is none.
        """
        send_query = _query_tcp if by_stream else _query_udp
        server_list = tuple(servers or self._read_host_servers())
        error_responses: list[bytes] = []
        unresponsive_servers: list[str] = []

        async def ask_server(server: str) -> bytes | None:
            """Return one server's response without its ID, or None if the server fails."""
            # The server counts as unresponsive until it responds, since this attempt is cancelled if another succeeds.
            unresponsive_servers.append(server)
            try:
                # One more period is allowed for a late response after the last UDP attempt.
                async with asyncio.timeout((UDP_ATTEMPTS + 1) * QUERY_TIMEOUT_S):
                    # A random ID keeps the querying task from forging a response and poisoning the cache.
                    answer = await send_query(os.urandom(ID_BYTES) + query[ID_BYTES:], server, self._port)
            except (OSError, asyncio.IncompleteReadError):
                return None
            unresponsive_servers.remove(server)
            self._penalized_until.pop((server_list, server), None)
            if len(answer) < HEADER_BYTES:
                return None
            if _is_failure(answer):
                error_responses.append(answer[ID_BYTES:])
                return None
            return answer[ID_BYTES:]

        now = time.monotonic()
        # Recently unresponsive servers go last, so that they delay only a few queries.
        ordered_servers = sorted(
            server_list, key=lambda server: self._penalized_until.get((server_list, server), 0.0) > now
        )
        # The next server is asked after a failure, or after `QUERY_TIMEOUT_S` while the slow attempt keeps running.
        response = await find_first_result(ordered_servers, ask_server, QUERY_TIMEOUT_S)

        # Servers are penalized only if another server has succeeded. Otherwise the queried name may be the cause.
        if response is not None:
            if len(self._penalized_until) >= UNRESPONSIVE_SERVERS_MAX:
                self._penalized_until.clear()
            self._penalized_until |= {
                (server_list, server): now + UNRESPONSIVE_PENALTY_S for server in unresponsive_servers
            }
        return response or next(iter(error_responses), None)

    def _read_host_servers(self) -> list[str]:
        """Read the host's name servers from resolv.conf. An unreadable file yields none."""
        try:
            return parse_resolv_conf(self._config.read_text())
        except OSError:
            return []


def _is_failure(answer: bytes) -> bool:
    """Return whether a response says that the server has failed or refuses the query."""
    response_code = answer[3] & 0x0F  # the low four bits of the header's flags
    return response_code in FAILURE_CODES


def _cache_ttl_s(answer: bytes) -> float:
    """Return how long to cache a response. Negative responses use the SOA record's TTL (RFC 2308, section 5)."""
    layout = scan_dns_records(answer)
    return 0.0 if layout is None or _is_failure(answer) else min([CACHE_TTL_MAX_S, *layout.ttls_s])


class _UdpQueryProtocol(asyncio.DatagramProtocol):
    """Receives the response to one UDP query, ignoring datagrams with another message ID."""

    def __init__(self, query: bytes) -> None:
        self._id = query[:ID_BYTES]
        self.answer: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()

    def datagram_received(self, data: bytes, _source: object) -> None:
        if data[:ID_BYTES] == self._id and not self.answer.done():
            self.answer.set_result(data)

    def error_received(self, error: Exception) -> None:
        if not self.answer.done():
            self.answer.set_exception(error)


async def _query_udp(query: bytes, server: str, port: int) -> bytes:
    """Send a query over UDP, repeating it while no response arrives. The caller sets the overall timeout."""
    loop = asyncio.get_running_loop()
    # A new socket per query gets its own source port, which a spoofer also has to guess.
    transport, protocol = await loop.create_datagram_endpoint(
        lambda: _UdpQueryProtocol(query), remote_addr=(server, port)
    )
    try:
        for _ in range(UDP_ATTEMPTS):
            transport.sendto(query)
            await asyncio.wait([protocol.answer], timeout=QUERY_TIMEOUT_S)
            if protocol.answer.done():
                break
        return await protocol.answer
    finally:
        transport.close()


async def _query_tcp(query: bytes, server: str, port: int) -> bytes:
    """Send a query over a new TCP connection and return the response. The caller sets the timeout."""
    reader, writer = await asyncio.open_connection(server, port)
    try:
        writer.write(LENGTH.pack(len(query)) + query)
        (length,) = LENGTH.unpack(await reader.readexactly(LENGTH.size))
        return await reader.readexactly(length)
    finally:
        writer.close()
