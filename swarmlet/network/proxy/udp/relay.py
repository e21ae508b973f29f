"""Datagrams to a task on another node: all clients of a port share one relay, each datagram with its client's number.

A relay is a stream of bytes, encrypted like any other. Datagrams that it has no room for are dropped, and counted.

Every datagram to the task begins with its client's IPv4 address, since the task's node may forget a client at any time.
"""

import asyncio
import socket
import struct
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from typing import NamedTuple, cast

from swarmlet._util.connection_budget import Account, Grant
from swarmlet._util.task_scope import TaskScope
from swarmlet.errors import SwarmletError
from swarmlet.model.ids import Address
from swarmlet.network.proxy.tasks_here import TasksHere
from swarmlet.network.proxy.udp.flows import Flows
from swarmlet.network.proxy.udp.sockets import TaskSocket

HEAD = struct.Struct("!IH")
"""The client's number and the datagram's length."""
REFUSED = 0xFFFF
"""In place of a length, which no datagram has: nobody listens at the task."""
NUMBERS = 1 << 32
ADDRESS_BYTES = 4
NO_ADDRESS = bytes(ADDRESS_BYTES)
WAITING_MAX, WAITING_BYTES_MAX = 2_000, 1 << 20
"""Datagrams, while the relay is being opened: all clients of a task that has gone, or was asleep, come at once."""
TICK_S = 5.0


class Framed(asyncio.Protocol):
    """A relay's end that speaks in datagrams."""

    def __init__(self, on_dropped: Callable[[], None]) -> None:
        self._on_dropped = on_dropped
        self._transport: asyncio.Transport | None = None
        self._is_full = False
        self._rest = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)

    def connection_lost(self, exc: Exception | None) -> None:
        self._transport = None

    def pause_writing(self) -> None:
        self._is_full = True

    def resume_writing(self) -> None:
        self._is_full = False

    def data_received(self, data: bytes) -> None:
        for number, datagram in self._whole(data):
            self.on_datagram(number, datagram)

    def _whole(self, data: bytes) -> Iterator[tuple[int, bytes | None]]:
        arrived, at = self._rest + bytes(data), 0
        while len(arrived) - at >= HEAD.size:
            number, length = HEAD.unpack_from(arrived, at)
            end = at + HEAD.size + (0 if length == REFUSED else length)
            if len(arrived) < end:
                break
            yield number, None if length == REFUSED else arrived[at + HEAD.size : end]
            at = end
        self._rest = arrived[at:]

    def tell(self, number: int, datagram: bytes | None) -> None:
        """None: refused."""
        if self._transport is not None and not self._is_full:
            head = HEAD.pack(number, REFUSED if datagram is None else len(datagram))
            self._transport.write(head + (datagram or b""))
        elif datagram is not None:
            self._on_dropped()

    def close(self) -> None:
        if self._transport is not None:
            self._transport.abort()

    def on_datagram(self, number: int, datagram: bytes | None) -> None:
        raise NotImplementedError


OpenRelay = Callable[[Callable[[], asyncio.Protocol]], Awaitable[None]]


class FarTask(Framed):
    """The asking side: a task on another node, for all who talk to it through one published port."""

    def __init__(self, open_relay: OpenRelay, scope: TaskScope, on_dropped: Callable[[], None]) -> None:
        super().__init__(on_dropped)
        self._last = self._waiting_bytes = 0
        self._talks: dict[int, FarTalk] = {}
        self._waiting: list[tuple[int, bytes, bytes]] | None = []
        """None: it is open."""
        self._opening = scope.spawn(self._open(open_relay))
        self.is_over = False

    @property
    def is_idle(self) -> bool:
        return not self._talks

    def talk(self, client: str, on_answer: Callable[[bytes], None], on_refused: Callable[[], None]) -> "FarTalk":
        self._last = (self._last + 1) % NUMBERS
        talk = self._talks[self._last] = FarTalk(self, self._last, client, on_answer, on_refused)
        return talk

    def forget(self, number: int) -> None:
        self._talks.pop(number, None)

    def send(self, number: int, address: bytes, datagram: bytes) -> None:
        if self._waiting is None:
            self.tell(number, address + datagram)
        elif len(self._waiting) < WAITING_MAX and self._waiting_bytes < WAITING_BYTES_MAX:
            self._waiting.append((number, address, datagram))
            self._waiting_bytes += len(datagram)
        else:
            self._on_dropped()

    def on_datagram(self, number: int, datagram: bytes | None) -> None:
        if (talk := self._talks.get(number)) is None:
            return
        if datagram is None:
            talk.on_refused()
        else:
            talk.on_answer(datagram)

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        self._end()

    def close(self) -> None:
        self.is_over = True
        self._opening.cancel()
        super().close()

    async def _open(self, open_relay: OpenRelay) -> None:
        try:
            await open_relay(lambda: self)
        except (OSError, SwarmletError):
            self._end()
            return
        waiting, self._waiting = self._waiting or [], None
        for each in waiting:
            self.send(*each)

    def _end(self) -> None:
        """Whoever talks to it has to be told; each finds another task."""
        self.is_over = True
        talks, self._talks = self._talks, {}
        for talk in talks.values():
            talk.on_refused()


class FarTalk:
    """As `TaskSocket`, for a task elsewhere."""

    def __init__(
        self,
        task: FarTask,
        number: int,
        client: str,
        on_answer: Callable[[bytes], None],
        on_refused: Callable[[], None],
    ) -> None:
        self._task, self._number = task, number
        self._address = NO_ADDRESS if ":" in client else socket.inet_aton(client)
        self.on_answer, self.on_refused = on_answer, on_refused

    def send(self, data: bytes) -> None:
        self._task.send(self._number, self._address, data)

    def close(self) -> None:
        self._task.forget(self._number)


class NearTalk(NamedTuple):
    address: Address
    socket: TaskSocket
    grant: Grant

    def close(self) -> None:
        self.socket.close()
        self.grant.let_go()


class NearSide(NamedTuple):
    """What all relays for datagrams to this node share."""

    tasks: TasksHere
    account: Account
    sharers: Callable[[], int]
    """How many relays the account is for."""
    on_dropped: Callable[[], None]


class NearTask(Framed):
    """The answering side: a task of this node, for all who talk to it through one port of another node."""

    def __init__(
        self,
        side: NearSide,
        find: Callable[[], Address | None],
        admits: Callable[[str], bool],
        idle_s: float,
    ) -> None:
        """`find`: where the task answers now; another address after each restart of its container. `admits`: whether
        the client at an address may begin a flow."""
        super().__init__(side.on_dropped)
        self._side, self._find, self._admits = side, find, admits
        self._talks: Flows[int, NearTalk] = Flows(idle_s)
        self._timer: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self._tick()

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        if self._timer is not None:
            self._timer.cancel()
        while (talk := self._talks.end_longest_silent()) is not None:
            talk.close()

    def on_datagram(self, number: int, datagram: bytes | None) -> None:
        if datagram is None or len(datagram) < ADDRESS_BYTES:
            return  # which only tasks say
        now = asyncio.get_running_loop().time()
        address, talk = self._find(), self._talks.said(number, now)
        if talk is not None and talk.address != address:
            self._end(number)
            talk = None
        if talk is None and address is not None:
            packed = datagram[:ADDRESS_BYTES]
            client = socket.inet_ntoa(packed) if any(packed) else ""
            talk = self._begin(number, address, client, now) if self._admits(client) else None
        if talk is not None:
            talk.socket.send(datagram[ADDRESS_BYTES:])
        else:
            self.tell(number, None)

    def _begin(self, number: int, address: Address, client: str, now: float) -> NearTalk | None:
        """None: this node has no descriptor left for it."""
        grant = self._talks.room(self._side.account, now, self._side.sharers(), NearTalk.close)
        if grant is None:
            return None
        try:
            opened = TaskSocket(
                self._side.tasks.datagrams(address, client),
                partial(self._answer, number),
                partial(self._refused, number),
            )
        except OSError:
            grant.let_go()
            return None
        talk = NearTalk(address, opened, grant)
        self._talks.begin(number, talk, now)
        return talk

    def _answer(self, number: int, data: bytes) -> None:
        self._talks.said(number, asyncio.get_running_loop().time())
        self.tell(number, data)

    def _refused(self, number: int) -> None:
        """The client is to go on with another task."""
        self._end(number)
        self.tell(number, None)

    def _end(self, number: int) -> None:
        if (talk := self._talks.end(number)) is not None:
            talk.close()

    def _tick(self) -> None:
        loop = asyncio.get_running_loop()
        for talk in self._talks.end_silent(loop.time()):
            talk.close()
        self._timer = loop.call_later(TICK_S, self._tick)
