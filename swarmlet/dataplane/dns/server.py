"""The DNS server for this node's tasks, over UDP and TCP.

- Only local tasks are answered. A task is normally known before its program runs. A query from an unknown address, as
  after a restart of this process, waits for up to `NEW_TASK_WAIT_S`.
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
"""How long a query from an unknown IP waits for the agent to report the task that has it."""
WAKE_WAIT_S = 2.0
"""How long a query waits for a service that starts from zero. musl retries after 2.5 s, and glibc after 5 s."""
WAITING_MAX = 1_000
"""The limit on the TCP connections and pending UDP queries of all stacks together."""
PENDING_PER_TASK_MAX = 500
UNKNOWN_STACK = "?"
"""The stack name under which queries from unknown IPs count towards that limit."""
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
        """The record of each task's DNS lookups and refused connections, for diagnostics."""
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
        """Return the destination with a static IP (a fixed address of a service) replaced by its service IP."""
        if client is None:
            return destination
        service_ip_by_static_ip = self.egress.for_service(client.id).fixed
        service_ip = service_ip_by_static_ip.get(destination.host)
        return destination if service_ip is None else Address(service_ip, destination.port)

    def name_servers(self, client: ServiceEntry, task_ip: str) -> list[str]:
        """Return the servers of a service's Compose `dns` key, at the addresses by which this node reaches them.

        A loopback address means the querying task itself. A service that the task may not call is omitted: the node
        sends the query and can reach every service, so the task could otherwise bypass the network policy.
        """
        servers = []
        for configured in self.egress.for_service(client.id).name_servers:
            host = self.translate_static_ip(Address(unmap_ipv4(configured), DNS_PORT), client).host
            if (service := self.service_at(host)) is not None:
                if self.is_connection_allowed(service, DNS_PORT, task_ip, client):
                    servers.append(service.address)
            elif host != DOCKER_DNS_ADDRESS and not self.directory.is_cluster_address(host):
                # Any other server is used, except Docker's alias for this very server and cluster IPs of no service.
                is_loopback = host.startswith("127.") or host.partition("%")[0] in ("::1", "::", "0.0.0.0")
                servers.append(task_ip if is_loopback else host)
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
            if client is not None and client.isolated and client.stack != service.stack:
                self.notes.record_blocked(client.id, str(destination))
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

    def __init__(
        self, discovery: DiscoveryState, upstream: UpstreamResolver, wake: Callable[[ServiceId], None]
    ) -> None:
        """Create the server. `wake` scales a service up from zero when its name is queried."""
        self._wake = wake
        self._discovery = discovery
        self._upstream = upstream
        self._scope = TaskScope("name server")
        self._udp_socket: socket.socket | None = None
        self._response_cache: dict[tuple[str, bytes], bytes] = {}
        """Responses by client IP and query. Queries and responses are stored without their two-byte message ID."""
        self._cache_source: tuple[ServiceDirectory, RoutesByPort] = discovery.directory, discovery.routes
        """The directory and routes from which the cached responses were computed."""
        # TCP connections and pending queries, by task IP.
        self._tcp_connection_counts = Counter[str]()
        self._pending_query_counts = Counter[str]()
        self._slots = SharedLimit(WAITING_MAX)
        """A limit shared between stacks, with one slot for each TCP connection and pending UDP query."""
        self.refused = 0
        """The number of queries and connections that were dropped at a limit or came from an unknown client."""

    def open(self, host: str, port: int) -> None:
        """Bind the UDP socket, taking over new queries from any predecessor process. Raises `OSError`."""
        udp_socket = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        try:
            udp_socket.setblocking(False)
            udp_socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            udp_socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, BUFFER_BYTES)
            udp_socket.bind((host, port))
        except OSError:
            udp_socket.close()
            raise
        # Use no asyncio transport, whose overhead per datagram exceeds the cost of answering.
        asyncio.get_running_loop().add_reader(udp_socket, self._on_readable, udp_socket)
        self._udp_socket = udp_socket

    @property
    def is_open(self) -> bool:
        """True while the UDP socket is bound."""
        return self._udp_socket is not None

    def stop_listening(self) -> None:
        """Close the UDP socket."""
        if self._udp_socket is not None:
            asyncio.get_running_loop().remove_reader(self._udp_socket)
            self._udp_socket.close()
            self._udp_socket = None

    async def close(self) -> None:
        """Stop listening and cancel all pending queries."""
        self.stop_listening()
        await self._scope.close()
        await self._upstream.close()

    # UDP

    def _on_readable(self, udp_socket: socket.socket) -> None:
        """Read a batch of queries. Cached responses are sent together, so a client wakes only once."""
        cache_get = self._current_cache().get
        responses = []
        for _ in range(READ_BATCH_SIZE):
            try:
                query, source = udp_socket.recvfrom(QUERY_BYTES_MAX)
            except BlockingIOError:
                break
            except OSError:
                continue  # ICMP error for an earlier response
            # The first two bytes are the message ID. The cache omits it, and the response repeats the query's.
            if (cached := cache_get((source[0], query[2:]))) is not None:
                responses.append((query[:2] + cached, source))
            else:
                self._on_query(query, source)
        for response, source in responses:
            try:
                udp_socket.sendto(response, source)  # `_send`, inlined for speed
            except OSError:
                continue  # the resolver will retry

    def _on_query(self, query: bytes, source: tuple[str, int]) -> None:
        """Answer an uncached UDP query at once if possible, or else start a background task for it."""
        task_ip = source[0]
        client = self._discovery.directory.service_of_task_ip(task_ip)  # None if the task is not known yet
        result = None if client is None else self._resolve_locally(query, client, task_ip)
        stack = UNKNOWN_STACK if client is None else stack_of(client.id)
        if isinstance(result, bytes):
            self._send(truncate_for_udp(result, query), source)
        elif not self._slots.has_room(stack) or self._pending_query_counts[task_ip] >= PENDING_PER_TASK_MAX:
            self.refused += 1
        elif result is not QueryAction.IGNORE:  # an invalid query is ignored
            # The client is not known yet, or the response must wait for an upstream server or for a waking service.
            self._pending_query_counts[task_ip] += 1
            self._slots.take(stack)
            answering = self._scope.spawn(self._answer_later(query, source))
            answering.add_done_callback(lambda _: self._finish_pending(task_ip, stack))

    def _finish_pending(self, task_ip: str, stack: str) -> None:
        """Release the slot and the per-task count of a UDP query that is no longer pending."""
        self._slots.give_back(stack)
        self._pending_query_counts[task_ip] -= 1
        if not self._pending_query_counts[task_ip]:
            del self._pending_query_counts[task_ip]

    async def _answer_later(self, query: bytes, source: tuple[str, int]) -> None:
        """Answer a UDP query that must wait for its client to be identified, for a task to start, or for upstream."""
        client = await self._discovery.wait_for_client_service(source[0])
        if client is None:
            self.refused += 1
        elif (response := await self._resolve(query, client, source[0], by_stream=False)) is not None:
            self._send(truncate_for_udp(response, query), source)

    def _send(self, response: bytes, source: tuple[str, int]) -> None:
        if self._udp_socket is not None:
            with suppress(OSError):  # the buffer is full or the task has exited; resolvers retry
                self._udp_socket.sendto(response, source)

    # TCP

    async def serve_tcp(self, accepted: socket.socket, client: ServiceEntry, task_ip: str) -> None:
        """Answer DNS queries on a TCP connection from the task with the IP `task_ip`."""
        stack = stack_of(client.id)
        if self._tcp_connection_counts[task_ip] >= CONNECTIONS_PER_TASK_MAX or not self._slots.has_room(stack):
            self.refused += 1
            reject_connection(accepted)
            return
        self._tcp_connection_counts[task_ip] += 1
        self._slots.take(stack)
        try:
            await self._answer_stream(accepted, client, task_ip)
        finally:
            self._slots.give_back(stack)
            self._tcp_connection_counts[task_ip] -= 1
            self._tcp_connection_counts = +self._tcp_connection_counts  # drop zero counts

    async def _answer_stream(self, accepted: socket.socket, client: ServiceEntry, task_ip: str) -> None:
        """Answer the length-prefixed queries on a TCP connection until it closes, fails or stays idle."""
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

    async def _resolve(self, query: bytes, client: ServiceEntry, task_ip: str, *, by_stream: bool) -> bytes | None:
        """Resolve a query locally or upstream. Returns None if no response should be sent."""
        result = self._resolve_locally(query, client, task_ip)
        # A service as the result means that it is starting from zero, so resolve again once it has a task.
        if isinstance(result, ServiceEntry):
            await self._discovery.wait_until_awake(result)
            result = resolve_query(query, client, self._discovery.directory, self._discovery.routes, task_ip)
        if result is QueryAction.FORWARD:
            response = await self._upstream.resolve(
                query, by_stream=by_stream, servers=self._discovery.name_servers(client, task_ip)
            )
            result = response or build_error_response(DNSRecord.parse(query), RCODE.SERVFAIL)
            self._discovery.notes.record_lookup(task_ip, query, result)
        return result if isinstance(result, bytes) else None

    def _resolve_locally(self, query: bytes, client: ServiceEntry, task_ip: str) -> bytes | QueryAction | ServiceEntry:
        """Resolve a query locally. Returns a service if the response must wait for its first task."""
        discovery = self._discovery
        result = resolve_query(query, client, discovery.directory, discovery.routes, task_ip)
        if not isinstance(result, bytes):
            return result
        # A response with several records skips the cache below, so that their order can rotate between queries.
        if int.from_bytes(result[ANSWER_COUNT]) > 1:
            discovery.notes.record_lookup(task_ip, query, result)
            return result

        # A query for a service that is scaled to zero starts that service, if the client may call it.
        service, lists_tasks = find_queried_service(query, client, discovery.directory)
        discovery.notes.record_lookup(task_ip, query, result, service.id if service else "")
        has_failed = result[3] & 0xF != RCODE.NOERROR  # the low four bits of the header's flags
        if client.isolated and has_failed:
            name = str(DNSRecord.parse(query).q.qname).lower().rstrip(".")
            discovery.notes.record_blocked(client.id, name)
            return result  # not cached, so that the next attempt counts too
        if (
            service is not None
            and discovery.is_scaled_to_zero(service)
            and is_caller_allowed(discovery.allowed_callers(service), task_ip, client)
        ):
            self._wake(service.id)
            # A service IP can be returned at once, but a list of tasks must wait until the first task runs. Returning
            # the service tells the caller to wait.
            return service if lists_tasks else result

        # Cache the response, without the two-byte message ID. A TCP connection may outlive its task, so check that the
        # IP still belongs to the same service.
        is_small = max(len(query), len(result)) <= DATAGRAM_BYTES  # cached responses are sent without truncation
        if is_small and discovery.directory.service_of_task_ip(task_ip) is client:
            self._current_cache()[task_ip, query[2:]] = result[2:]
        return result

    def _current_cache(self) -> dict[tuple[str, bytes], bytes]:
        """Return the response cache, after clearing it if it is full or if services or routes have changed."""
        directory = self._discovery.directory
        routes = self._discovery.routes
        cached_directory, cached_routes = self._cache_source
        if (
            cached_directory is not directory
            or cached_routes is not routes
            or len(self._response_cache) > CACHE_SIZE_MAX
        ):
            self._response_cache = {}
            self._cache_source = (directory, routes)
        return self._response_cache
