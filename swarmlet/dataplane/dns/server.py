"""The DNS server for this node's tasks, over UDP and TCP.

- Only local tasks are answered. A query from a new task that the agent has not reported yet waits for up to
  `NEW_TASK_WAIT_S`.
- Responses are cached per task and query until a service or task changes.
- Each task is limited to `CONNECTIONS_PER_TASK_MAX` connections and `PENDING_PER_TASK_MAX` pending queries, so that it
  cannot starve the others (moby/moby#22185). Each stack, and all unknown clients together, get a share of
  `WAITING_MAX`.
- A query for a service that is scaled to zero wakes it, and is not cached. A response that lists tasks waits up to
  `WAKE_WAIT_S` for the first task. Queries do not keep a service awake.
"""

import asyncio
import socket
from collections import Counter
from collections.abc import Callable
from contextlib import suppress

from dnslib import RCODE, DNSRecord

from swarmlet._util.shares import SharedLimit
from swarmlet._util.task_scope import TaskScope
from swarmlet.cluster.transport.sockets import reject_connection
from swarmlet.dataplane.dns.resolver import (
    DATAGRAM_BYTES,
    QUERY_BYTES_MAX,
    QueryAction,
    build_error_response,
    find_queried_service,
    resolve_query,
    truncate_for_udp,
)
from swarmlet.dataplane.dns.upstream import LENGTH, UpstreamResolver
from swarmlet.dataplane.protocol.callers import is_caller_allowed, unmap_ipv4
from swarmlet.dataplane.protocol.directory import ServiceDirectory, ServiceEntry
from swarmlet.dataplane.protocol.egress import DNS_PORT, EgressPolicy
from swarmlet.dataplane.protocol.table import (
    ANY_PORT,
    AllowedCaller,
    PublishedAddress,
    RoutesByPort,
    RoutingTable,
    callers_for_ports,
)
from swarmlet.dataplane.proxy.call_log import TaskNetworkLog
from swarmlet.dataplane.proxy.udp.sockets import BUFFER_BYTES
from swarmlet.model.ids import Address, ServiceId, stack_of

NEW_TASK_WAIT_S = 3.0
WAKE_WAIT_S = 2.0
"""musl retries after 2.5 s, and glibc after 5 s."""
WAITING_MAX = 1_000
PENDING_PER_TASK_MAX = 500
UNKNOWN_STACK = "?"
READ_BATCH_SIZE = 32
"""Queries to read before yielding to the event loop."""
CACHE_SIZE_MAX = 10_000
STREAM_IDLE_S = 10.0
CONNECTIONS_PER_TASK_MAX = 64
"""Resolvers open one TCP connection per pending query."""
DOCKER_DNS_ADDRESS = "127.0.0.11"
"""Docker's embedded DNS address, treated as an alias for this server."""
ANSWER_COUNT = slice(6, 8)
"""Position of the answer count in a response (RFC 1035, section 4.1.1)."""


class DiscoveryState:
    """The data plane's current view of services, their tasks and the egress policy."""

    def __init__(self, table: RoutingTable) -> None:
        self.directory = ServiceDirectory()
        self.egress = EgressPolicy()
        self.notes = TaskNetworkLog()
        self._table = table
        self._changed = asyncio.Event()

    def set_directory(self, directory: ServiceDirectory) -> None:
        """Replace the service directory."""
        self.directory = directory
        self.notify_change()

    def notify_change(self) -> None:
        """Wake all coroutines that wait for a change of the directory or routing table."""
        changed, self._changed = self._changed, asyncio.Event()
        changed.set()

    @property
    def routes(self) -> RoutesByPort:
        """The current routes. Each change creates a new object."""
        return self._table.routes

    def service_at(self, address: str) -> ServiceEntry | None:
        """Return the service that a service IP or task IP belongs to."""
        owner = self._table.service_ip_by_task_ip.get(address)
        return self.directory.service_by_ip(owner.host_address if owner else address)

    def translate_static_ip(self, destination: Address, client: ServiceEntry | None) -> Address:
        """Translate a static IP in a destination to the service IP that it represents for this client."""
        service_ip = self.egress.for_service(client.id).fixed.get(destination.host) if client is not None else None
        return destination if service_ip is None else Address(service_ip, destination.port)

    def name_servers(self, client: ServiceEntry, at: str) -> list[str]:
        """Return a service's `dns` servers as this node must address them.

        Loopback means the task at the IP `at`. Services that the task may not call are omitted, because the node can
        reach all of them.
        """
        servers = []
        for configured in self.egress.for_service(client.id).name_servers:
            host = self.translate_static_ip(Address(unmap_ipv4(configured), DNS_PORT), client).host
            if (service := self.service_at(host)) is not None:
                if self.is_connection_allowed(service, DNS_PORT, at, client):
                    servers.append(service.address)
            elif host != DOCKER_DNS_ADDRESS and not self.directory.is_cluster_address(host):
                is_itself = host.startswith("127.") or host.partition("%")[0] in ("::1", "::", "0.0.0.0")
                servers.append(at if is_itself else host)
        return servers

    def allowed_callers(self, service: ServiceEntry) -> tuple[AllowedCaller, ...] | None:
        """Return a service's `allow_from` entries, or None if it is unrestricted."""
        route = self._table.routes.get(PublishedAddress(service.address, ANY_PORT))
        return route.callers if route else None

    def is_connection_allowed(self, service: ServiceEntry, port: int, host: str, client: ServiceEntry | None) -> bool:
        """Return whether network policy lets a client at `host` reach a service port.

        `client` is the calling service, or None for the node itself.
        """
        callers = callers_for_ports(self.allowed_callers(service), port)
        return client is None or (
            self.directory.may_reach(client, service) and is_caller_allowed(callers, host, client)
        )

    def admit_connection(self, destination: Address, host: str, client: ServiceEntry | None) -> Address | None:
        """Return a connection's destination with any static IP translated, or record its refusal and return None."""
        destination = self.translate_static_ip(destination, client)
        service = self.service_at(destination.host)
        if service is None:
            self.notes.record_refusal(host, destination.host, destination.port, "no_service")
        elif not self.is_connection_allowed(service, destination.port, host, client):
            self.notes.record_refusal(host, service.id, destination.port, "not_allowed")
        else:
            return destination
        return None

    def is_scaled_to_zero(self, service: ServiceEntry) -> bool:
        """Return whether a service is currently scaled to zero."""
        route = self._table.routes.get(PublishedAddress(service.address, ANY_PORT))
        return route is not None and route.scales_to_zero and not route.endpoints

    async def wait_until_awake(self, service: ServiceEntry) -> None:
        """Wait until a scaled-to-zero service has a task, or the timeout expires."""
        with suppress(TimeoutError):
            async with asyncio.timeout(WAKE_WAIT_S):
                while self.is_scaled_to_zero(service):
                    await self._changed.wait()

    async def wait_for_client_service(self, address: str) -> ServiceEntry | None:
        """Return the service of the task at an address, waiting briefly for the agent to report a new task."""
        try:
            async with asyncio.timeout(NEW_TASK_WAIT_S):
                while (service := self.directory.service_of_task_ip(address)) is None:
                    await self._changed.wait()
        except TimeoutError:
            return None
        return service


class DnsServer:
    """The DNS server that resolves service names for local tasks and forwards other queries."""

    def __init__(self, known: DiscoveryState, upstream: UpstreamResolver) -> None:
        self._discovery = known
        self._upstream = upstream
        self._scope = TaskScope("name server")
        self._bound: socket.socket | None = None
        self._answers: dict[tuple[str, bytes], bytes] = {}
        """Cached responses by client IP and query, both without the message ID. Each fits in any datagram."""
        self._cache_source: tuple[ServiceDirectory, RoutesByPort] = known.directory, known.routes
        # TCP connections and pending queries, by task IP.
        self._streams = Counter[str]()
        self._waiting = Counter[str]()
        self._slots = SharedLimit(WAITING_MAX)
        """One slot for each TCP connection and pending UDP query."""
        self.refused = 0
        self.wake: Callable[[ServiceId], None] = lambda _service: None

    def open(self, host: str, port: int) -> None:
        """Bind the UDP socket, taking over new queries from any predecessor process. Raises `OSError`."""
        bound = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        try:
            bound.setblocking(False)
            bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            bound.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, BUFFER_BYTES)
            bound.bind((host, port))
        except OSError:
            bound.close()
            raise
        # Use no asyncio transport, whose overhead per datagram exceeds the cost of answering.
        asyncio.get_running_loop().add_reader(bound, self._on_readable, bound)
        self._bound = bound

    @property
    def is_open(self) -> bool:
        """True while the UDP socket is bound."""
        return self._bound is not None

    def stop_listening(self) -> None:
        """Close the UDP socket."""
        if self._bound is not None:
            asyncio.get_running_loop().remove_reader(self._bound)
            self._bound.close()
            self._bound = None

    async def close(self) -> None:
        """Stop listening and cancel all pending queries."""
        self.stop_listening()
        await self._scope.close()
        await self._upstream.close()

    # UDP

    def _on_readable(self, bound: socket.socket) -> None:
        """Read a batch of queries. Cached responses are sent together, so a client wakes only once."""
        cache_get = self._current_cache().get
        responses = []
        for _ in range(READ_BATCH_SIZE):
            try:
                data, source = bound.recvfrom(QUERY_BYTES_MAX)
            except BlockingIOError:
                break
            except OSError:
                continue  # ICMP error for an earlier response
            if (cached := cache_get((source[0], data[2:]))) is not None:
                responses.append((data[:2] + cached, source))
            else:
                self._on_query(data, source)
        for response, source in responses:
            try:
                bound.sendto(response, source)
            except OSError:
                continue  # `_send`, inlined for speed

    def _on_query(self, data: bytes, source: tuple[str, int]) -> None:
        task_ip = source[0]
        client = self._discovery.directory.service_of_task_ip(task_ip)
        result = None if client is None else self._resolve_locally(data, client, task_ip)
        stack = UNKNOWN_STACK if client is None else stack_of(client.id)
        if isinstance(result, bytes):
            self._send(truncate_for_udp(result, data), source)
        elif not self._slots.has_room(stack) or self._waiting[task_ip] >= PENDING_PER_TASK_MAX:
            self.refused += 1
        elif result is not QueryAction.IGNORE:
            self._waiting[task_ip] += 1
            self._slots.take(stack)
            answering = self._scope.spawn(self._answer_later(data, source))
            answering.add_done_callback(lambda _: self._finish_pending(task_ip, stack))

    def _finish_pending(self, task_ip: str, stack: str) -> None:
        self._slots.give_back(stack)
        self._waiting[task_ip] -= 1
        if not self._waiting[task_ip]:
            del self._waiting[task_ip]

    async def _answer_later(self, data: bytes, source: tuple[str, int]) -> None:
        client = await self._discovery.wait_for_client_service(source[0])
        if client is None:
            self.refused += 1
        elif (response := await self._resolve(data, client, source[0], by_stream=False)) is not None:
            self._send(truncate_for_udp(response, data), source)

    def _send(self, response: bytes, source: tuple[str, int]) -> None:
        if self._bound is not None:
            with suppress(OSError):  # the buffer is full or the task has exited; resolvers retry
                self._bound.sendto(response, source)

    # TCP

    async def serve_tcp(self, accepted: socket.socket, client: ServiceEntry, at: str) -> None:
        """Answer DNS queries on a TCP connection from the task with the IP `at`."""
        stack = stack_of(client.id)
        if self._streams[at] >= CONNECTIONS_PER_TASK_MAX or not self._slots.has_room(stack):
            self.refused += 1
            reject_connection(accepted)
            return
        self._streams[at] += 1
        self._slots.take(stack)
        try:
            await self._answer_stream(accepted, client, at)
        finally:
            self._slots.give_back(stack)
            self._streams[at] -= 1
            self._streams = +self._streams  # drop zero counts

    async def _answer_stream(self, accepted: socket.socket, client: ServiceEntry, task_ip: str) -> None:
        reader, writer = await asyncio.open_connection(sock=accepted)
        writer.transport.set_write_buffer_limits(0)  # makes `drain` wait until the kernel has the whole response
        try:
            while True:
                async with asyncio.timeout(STREAM_IDLE_S):
                    (length,) = LENGTH.unpack(await reader.readexactly(LENGTH.size))
                    response = await self._resolve(await reader.readexactly(length), client, task_ip, by_stream=True)
                    if response is None:
                        return
                    writer.write(LENGTH.pack(len(response)) + response)
                    await writer.drain()
        except (OSError, asyncio.IncompleteReadError):
            return
        finally:
            writer.transport.abort()  # `close` would wait forever for a client that does not read

    # Shared by UDP and TCP

    async def _resolve(self, data: bytes, client: ServiceEntry, task_ip: str, *, by_stream: bool) -> bytes | None:
        """Resolve a query locally or upstream. Returns None if no response should be sent."""
        result = self._resolve_locally(data, client, task_ip)
        if isinstance(result, ServiceEntry):
            await self._discovery.wait_until_awake(result)
            result = resolve_query(data, client, self._discovery.directory, self._discovery.routes, task_ip)
        if result is QueryAction.FORWARD:
            response = await self._upstream.resolve(
                data, by_stream=by_stream, servers=self._discovery.name_servers(client, task_ip)
            )
            result = response or build_error_response(DNSRecord.parse(data), RCODE.SERVFAIL)
            self._discovery.notes.record_lookup(task_ip, data, result)
        return result if isinstance(result, bytes) else None

    def _resolve_locally(self, data: bytes, client: ServiceEntry, task_ip: str) -> bytes | QueryAction | ServiceEntry:
        """Resolve a query locally. Returns a service if the response must wait for its first task."""
        discovery = self._discovery
        result = resolve_query(data, client, discovery.directory, discovery.routes, task_ip)
        if not isinstance(result, bytes):
            return result
        if int.from_bytes(result[ANSWER_COUNT]) > 1:  # not cached, so that the record order rotates
            discovery.notes.record_lookup(task_ip, data, result)
            return result

        service, lists_tasks = find_queried_service(data, client, discovery.directory)
        discovery.notes.record_lookup(task_ip, data, result, service.id if service else "")
        if (
            service is not None
            and discovery.is_scaled_to_zero(service)
            and is_caller_allowed(discovery.allowed_callers(service), task_ip, client)
        ):
            self.wake(service.id)
            return service if lists_tasks else result

        # A TCP connection may outlive its task's directory entry.
        if max(len(data), len(result)) <= DATAGRAM_BYTES and discovery.directory.service_of_task_ip(task_ip) is client:
            self._current_cache()[task_ip, data[2:]] = result[2:]
        return result

    def _current_cache(self) -> dict[tuple[str, bytes], bytes]:
        directory = self._discovery.directory
        routes = self._discovery.routes
        cached_directory, cached_routes = self._cache_source
        if cached_directory is not directory or cached_routes is not routes or len(self._answers) > CACHE_SIZE_MAX:
            self._answers = {}
            self._cache_source = (directory, routes)
        return self._answers
