"""The name server of this host's tasks: by datagrams, and by streams for what is too long for one.

Rules:
- Only tasks of this node are answered. One that has just started may ask before its node has told of it: it is waited
  for, `INTRODUCED_WITHIN_S` at most.
- The same question of the same task has the same answer until a service or a task comes, goes or changes.
- A task has `STREAMS_OF_A_TASK_MAX` connections and `WAITING_OF_A_TASK_MAX` open questions at most, so that none takes
  those of all others (moby/moby#22185).
- A question about a service that sleeps wakes it, and its answer is not kept. An answer that lists tasks waits for the
  first one, `WOKEN_WITHIN_S` at most. Questions keep no service awake (decision 163).
"""

import asyncio
import socket
from collections import Counter
from collections.abc import Callable
from contextlib import suppress

from dnslib import RCODE, DNSRecord

from swarmlet._util.task_scope import TaskScope
from swarmlet.cluster.transport.sockets import refuse
from swarmlet.model.ids import Address, ServiceId
from swarmlet.network.dns.answers import (
    DATAGRAM_BYTES,
    QUESTION_BYTES_MAX,
    Elsewhere,
    answer,
    failed,
    fitting,
    subject,
)
from swarmlet.network.dns.upstream import LENGTH, UpstreamResolver
from swarmlet.network.protocol.callers import may_call
from swarmlet.network.protocol.directory import Directory, NamedService
from swarmlet.network.protocol.egress import DNS_PORT, EgressPolicy
from swarmlet.network.protocol.table import (
    ANY_PORT,
    AllowedCaller,
    PublishedAddress,
    ReceivedTable,
    RoutesByPort,
    callers_at,
)
from swarmlet.network.proxy.call_notes import CallNotes
from swarmlet.network.proxy.udp.sockets import BUFFER_BYTES

INTRODUCED_WITHIN_S = 3.0
WOKEN_WITHIN_S = 2.0
"""musl asks again after 2.5 s, glibc after 5 s."""
WAITING_MAX, WAITING_OF_A_TASK_MAX = 1_000, 500
AT_ONCE = 32
"""Questions, before others have their turn."""
ANSWERS_KEPT_MAX = 10_000
STREAM_IDLE_S = 10.0
STREAMS_OF_A_TASK_MAX = 64
"""Resolvers have one for each question that is open."""
DOCKERS_NAME_SERVER = "127.0.0.11"
"""Stands for this one."""
RECORDS = slice(6, 8)
"""Where an answer says how many it has (RFC 1035, section 4.1.1)."""


class Known:
    """The directory as it is now, and where the services' tasks are."""

    def __init__(self, table: ReceivedTable) -> None:
        self.directory = Directory()
        self.egress = EgressPolicy()
        self.notes = CallNotes()
        self._table = table
        self._changed = asyncio.Event()

    def learn(self, directory: Directory) -> None:
        self.directory = directory
        self.note_change()

    def note_change(self) -> None:
        """Of the directory or the table."""
        changed, self._changed = self._changed, asyncio.Event()
        changed.set()

    @property
    def routes(self) -> RoutesByPort:
        """Another object after each change."""
        return self._table.routes

    def at(self, address: str) -> NamedService | None:
        """Whom connections to it are meant for: a service, or one task of it."""
        owner = self._table.owners.get(address)
        return self.directory.at(owner.host_address if owner else address)

    def translated(self, asked: Address, client: NamedService | None) -> Address:
        """With the virtual address in place of a fixed one."""
        virtual = self.egress.of(client.id).fixed.get(asked.host) if client is not None else None
        return asked if virtual is None else Address(virtual, asked.port)

    def name_servers(self, client: NamedService, at: str) -> list[str]:
        """Those of its `dns`, as this node reaches them: loopback is the task at `at` itself. The node reaches all
        services, so those are left out that the task may not call."""
        found = []
        for written in self.egress.of(client.id).name_servers:
            host = self.translated(Address(written, DNS_PORT), client).host
            if (service := self.at(host)) is not None:
                found += [service.address] if self.may_call(service, DNS_PORT, at, client) else []
            elif host != DOCKERS_NAME_SERVER and not self.directory.has(host):
                is_itself = host.startswith("127.") or host.partition("%")[0] in ("::1", "::", "0.0.0.0")
                found.append(at if is_itself else host)
        return found

    def callers_of(self, service: NamedService) -> tuple[AllowedCaller, ...] | None:
        route = self._table.routes.get(PublishedAddress(service.address, ANY_PORT))
        return route.callers if route else None

    def may_call(self, service: NamedService, port: int, host: str, client: NamedService | None) -> bool:
        """`client`: whose task calls from that host; None for the node itself."""
        callers = callers_at(self.callers_of(service), port)
        return client is None or (self.directory.may_reach(client, service) and may_call(callers, host, client))

    def is_asleep(self, service: NamedService) -> bool:
        route = self._table.routes.get(PublishedAddress(service.address, ANY_PORT))
        return route is not None and route.sleeps and not route.endpoints

    async def awake(self, service: NamedService) -> None:
        """Returns when it has a task, or the time is up."""
        with suppress(TimeoutError):
            async with asyncio.timeout(WOKEN_WITHIN_S):
                while self.is_asleep(service):
                    await self._changed.wait()

    async def client(self, address: str) -> NamedService | None:
        """Whose task is there, also if that is told only a moment later."""
        try:
            async with asyncio.timeout(INTRODUCED_WITHIN_S):
                while (found := self.directory.client(address)) is None:
                    await self._changed.wait()
        except TimeoutError:
            return None
        return found


class NameServer:
    def __init__(self, known: Known, upstream: UpstreamResolver) -> None:
        self._known, self._upstream = known, upstream
        self._scope = TaskScope("name server")
        self._bound: socket.socket | None = None
        self._answers: dict[tuple[str, bytes], bytes] = {}
        """By who asked and what, both without their ids. Each fits in any datagram."""
        self._answers_of: tuple[Directory, RoutesByPort] = known.directory, known.routes
        self._streams, self._waiting = Counter[str](), Counter[str]()
        """By the address of the task that has them."""
        self.refused = 0
        self.wake: Callable[[ServiceId], None] = lambda _service: None

    def open(self, host: str, port: int) -> None:
        """Raises `OSError`. Another process may listen there still: this one gets what comes from now on."""
        bound = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        try:
            bound.setblocking(False)
            bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            bound.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, BUFFER_BYTES)
            bound.bind((host, port))
        except OSError:
            bound.close()
            raise
        # Without a transport, which takes longer for a datagram than it takes to answer it.
        asyncio.get_running_loop().add_reader(bound, self._on_readable, bound)
        self._bound = bound

    @property
    def is_open(self) -> bool:
        return self._bound is not None

    def stop_listening(self) -> None:
        if self._bound is not None:
            asyncio.get_running_loop().remove_reader(self._bound)
            self._bound.close()
            self._bound = None

    async def close(self) -> None:
        self.stop_listening()
        await self._scope.close()
        await self._upstream.close()

    # Datagrams

    def _on_readable(self, bound: socket.socket) -> None:
        """Answers leave one right after the other: a client is then woken once for several of them."""
        kept_for, answers = self._kept_answers().get, []
        for _ in range(AT_ONCE):
            try:
                data, source = bound.recvfrom(QUESTION_BYTES_MAX)
            except BlockingIOError:
                break
            except OSError:
                continue  # what an earlier answer met on its way
            if (kept := kept_for((source[0], data[2:]))) is not None:
                answers.append((data[:2] + kept, source))
            else:
                self._on_question(data, source)
        for answered, source in answers:
            try:
                bound.sendto(answered, source)
            except OSError:
                continue  # as in `_send`, without the cost of its calls

    def _on_question(self, data: bytes, source: tuple[str, int]) -> None:
        at = source[0]
        client = self._known.directory.client(at)
        found = None if client is None else self._answer(data, client, at)
        if isinstance(found, bytes):
            self._send(fitting(found, data), source)
        elif len(self._scope) >= WAITING_MAX or self._waiting[at] >= WAITING_OF_A_TASK_MAX:
            self.refused += 1
        elif found is not Elsewhere.IGNORE:
            self._waiting[at] += 1
            self._scope.spawn(self._answer_later(data, source)).add_done_callback(lambda _: self._has_waited(at))

    def _has_waited(self, at: str) -> None:
        self._waiting[at] -= 1
        if not self._waiting[at]:
            del self._waiting[at]

    async def _answer_later(self, data: bytes, source: tuple[str, int]) -> None:
        client = await self._known.client(source[0])
        if client is None:
            self.refused += 1
        elif (found := await self._found(data, client, source[0], by_stream=False)) is not None:
            self._send(fitting(found, data), source)

    def _send(self, answered: bytes, source: tuple[str, int]) -> None:
        if self._bound is not None:
            with suppress(OSError):  # its buffer is full, or the task has gone: resolvers ask again
                self._bound.sendto(answered, source)

    # Streams

    async def serve(self, accepted: socket.socket, client: NamedService, at: str) -> None:
        """`at`: the address of the client's task."""
        if self._streams[at] >= STREAMS_OF_A_TASK_MAX:
            self.refused += 1
            refuse(accepted)
            return
        self._streams[at] += 1
        try:
            await self._answer_stream(accepted, client, at)
        finally:
            self._streams[at] -= 1
            self._streams = +self._streams  # without those that have none

    async def _answer_stream(self, accepted: socket.socket, client: NamedService, at: str) -> None:
        reader, writer = await asyncio.open_connection(sock=accepted)
        writer.transport.set_write_buffer_limits(0)  # `drain` waits until the kernel has the whole answer
        try:
            while True:
                async with asyncio.timeout(STREAM_IDLE_S):
                    (length,) = LENGTH.unpack(await reader.readexactly(LENGTH.size))
                    found = await self._found(await reader.readexactly(length), client, at, by_stream=True)
                    if found is None:
                        return
                    writer.write(LENGTH.pack(len(found)) + found)
                    await writer.drain()
        except (OSError, asyncio.IncompleteReadError):
            return
        finally:
            writer.transport.abort()  # `close` would wait without end for a client that does not read

    # Both

    async def _found(self, data: bytes, client: NamedService, at: str, *, by_stream: bool) -> bytes | None:
        """None: there is nothing to say."""
        found = self._answer(data, client, at)
        if isinstance(found, NamedService):
            await self._known.awake(found)
            found = answer(data, client, self._known.directory, self._known.routes, at)
        if found is Elsewhere.FORWARD:
            said = await self._upstream.ask(data, by_stream=by_stream, servers=self._known.name_servers(client, at))
            found = said or failed(DNSRecord.parse(data), RCODE.SERVFAIL)
            self._known.notes.answered(at, data, found)
        return found if isinstance(found, bytes) else None

    def _answer(self, data: bytes, client: NamedService, at: str) -> bytes | Elsewhere | NamedService:
        """A service: the answer waits for its first task."""
        known = self._known
        found = answer(data, client, known.directory, known.routes, at)
        if not isinstance(found, bytes):
            return found
        if int.from_bytes(found[RECORDS]) > 1:  # each has its turn to be the first
            known.notes.answered(at, data, found)
            return found
        service, lists_tasks = subject(data, client, known.directory)
        known.notes.answered(at, data, found, service.id if service else "")
        if service is not None and known.is_asleep(service) and may_call(known.callers_of(service), at, client):
            self.wake(service.id)
            return service if lists_tasks else found
        # A stream may outlast its task's place in the directory.
        if max(len(data), len(found)) <= DATAGRAM_BYTES and known.directory.client(at) is client:
            self._kept_answers()[at, data[2:]] = found[2:]
        return found

    def _kept_answers(self) -> dict[tuple[str, bytes], bytes]:
        directory, routes = self._known.directory, self._known.routes
        of_directory, of_routes = self._answers_of
        if of_directory is not directory or of_routes is not routes or len(self._answers) > ANSWERS_KEPT_MAX:
            self._answers, self._answers_of = {}, (directory, routes)
        return self._answers
