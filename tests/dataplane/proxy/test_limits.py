"""Tests for per-service TCP connection limits and idle timeouts."""

import asyncio
import socket
import time
from contextlib import ExitStack, closing

import msgpack
import pytest

from lab.ports import a_free_port
from swarmlet.dataplane.protocol.table import (
    ANY_PORT,
    BalancingOptions,
    PublishedAddress,
    Route,
    RoutesByPort,
    RoutingUpdate,
    StateVersion,
)
from swarmlet.dataplane.proxy import proxy as proxying
from swarmlet.dataplane.proxy.udp.sockets import DatagramOrigin
from swarmlet.model.ids import Address, ServiceId
from tests.network.network_builders import (
    DEADLINE_S,
    WEB,
    Backend,
    a_backend,
    a_proxy,
    an_endpoint,
    send_and_receive,
    until,
)

IDLE_S = 0.3


def a_table(port: int, backend: Backend, choice: BalancingOptions) -> RoutesByPort:
    return {PublishedAddress("", port): Route(WEB, (an_endpoint("a", backend.address),), choice=choice)}


async def test_a_client_beyond_the_limit_is_reset_until_another_one_leaves() -> None:
    port = a_free_port()
    async with a_backend("a") as a, a_proxy(a_table(port, a, BalancingOptions(connections_max=2))) as proxy:
        with ExitStack() as clients:
            for _ in range(2):
                reader, writer = await asyncio.open_connection("127.0.0.1", port)
                clients.callback(writer.close)
                assert await reader.read(1) == b"a"
            with pytest.raises(ConnectionResetError):
                reader, writer = await asyncio.open_connection("127.0.0.1", port)
                clients.callback(writer.close)
                await reader.read(1)
        await until(lambda: proxy.counters.active == 0)

        assert await send_and_receive(port) == b"a"
        assert proxy.counters.over_limit == 1 and proxy.has_connection_limit(PublishedAddress("", port))


async def test_idle_timeout_counts_from_the_last_byte() -> None:
    port = a_free_port()
    async with (
        a_backend("a") as a,
        a_proxy(a_table(port, a, BalancingOptions(idle_s=IDLE_S))),
        asyncio.timeout(DEADLINE_S),
    ):
        began = passed_at = time.monotonic()
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        with closing(writer), pytest.raises(ConnectionError):
            await reader.read(1)
            while (now := time.monotonic()) < began + 1.5 * IDLE_S:
                writer.write(b"?")
                await reader.read(1)
                passed_at = now
            await reader.read(1)

        assert time.monotonic() - passed_at > 0.9 * IDLE_S
        await until(lambda: all(writer.is_closing() for writer in a.writers))


def test_trailing_default_balancing_options_are_not_sent() -> None:
    table = a_table(80, Backend(b"a"), BalancingOptions(idle_s=5.0))
    ((_, route),) = msgpack.unpackb(RoutingUpdate(StateVersion(("log", 1, ""), 1), True, True, table).pack())[-1]
    assert route[-1] == [False, 0, 5.0]


BANK = ServiceId("bank.db")


async def test_a_stack_that_uses_many_ports_of_its_service_ip_leaves_listeners_to_others(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(proxying, "LISTENERS_MAX", 16)
    anywhere = (an_endpoint("a", Address("127.0.0.1", 0))._replace(target_port=ANY_PORT),)
    routes = {
        PublishedAddress("10.211.0.5", ANY_PORT): Route(WEB, anywhere),
        PublishedAddress("10.211.0.6", ANY_PORT): Route(BANK, anywhere),
    }
    port, origin = a_free_port(), DatagramOrigin(("127.0.0.1", 9), ())
    async with a_backend("a") as a, a_proxy(routes) as proxy, asyncio.timeout(DEADLINE_S):
        for target in range(1, 21):
            proxy.forward_datagram(Address("10.211.0.5", target), b"x", origin, lambda *_: None)

        ours, theirs = socket.socketpair()
        with ours:
            ours.setblocking(False)
            proxy.serve_client(PublishedAddress("10.211.0.6", a.address.port), theirs)
            assert await asyncio.get_running_loop().sock_recv(ours, 1) == b"a"
        proxy.update({**routes, PublishedAddress("", port): Route(BANK, (an_endpoint("a", a.address),))})
        assert await send_and_receive(port) == b"a"


async def test_a_stack_that_publishes_many_ports_leaves_some_to_others(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(proxying, "LISTENERS_MAX", 8)
    greedy, port = {PublishedAddress("", a_free_port()): Route(WEB, ()) for _ in range(8)}, a_free_port()
    async with a_backend("a") as a, a_proxy(greedy) as proxy:
        proxy.update({**greedy, PublishedAddress("", port): Route(BANK, (an_endpoint("a", a.address),))})

        assert await send_and_receive(port) == b"a"
        assert len(proxy.problems()) == 1
