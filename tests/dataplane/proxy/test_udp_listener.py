"""Tests for published UDP ports over loopback."""

import asyncio
import math
import os
import signal
import socket
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager

import pytest

from lab.ports import a_free_port
from swarmlet._util.connection_budget import DescriptorQuota
from swarmlet._util.memory_budget import MemoryBudget
from swarmlet.dataplane.launch import build_command_line, build_environment
from swarmlet.dataplane.protocol.messages import ControlKind, write_message
from swarmlet.dataplane.protocol.table import (
    DEFAULT_BALANCING,
    UDP,
    BalancingOptions,
    PublishedAddress,
    Route,
    RoutedEndpoint,
    RoutingUpdate,
    StateVersion,
)
from swarmlet.dataplane.proxy.proxy import Proxy
from swarmlet.dataplane.proxy.udp_forwarder import RETRY_DELAY_S
from swarmlet.model.ids import NodeId, TaskId
from swarmlet.model.observed import Address
from tests.dataplane.dataplane_host import DataPlaneHost, wait_for_message
from tests.dataplane.proxy_hooks import STANDALONE_HOOKS
from tests.dataplane.relay_nodes import two_nodes
from tests.network.network_builders import ALICE, BOB, DEADLINE_S, WEB, a_proxy, an_endpoint, no_relay, until

LARGE = bytes(range(256)) * 255


class Echo(asyncio.DatagramProtocol):
    """Replies with its name, the source port it sees, and the payload."""

    def __init__(self, name: bytes) -> None:
        self.name = name
        self.asked = 0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport: asyncio.DatagramTransport = transport  # type: ignore[assignment]
        self.address = Address(*transport.get_extra_info("sockname"))

    def datagram_received(self, data: bytes, client: tuple[str, int]) -> None:
        self.asked += 1
        self.transport.sendto(b"%s:%d:%s" % (self.name, client[1], data), client)


Connect = Callable[..., "Client"]


@asynccontextmanager
async def an_echo(name: str) -> AsyncIterator[Echo]:
    loop = asyncio.get_running_loop()
    transport, echo = await loop.create_datagram_endpoint(lambda: Echo(name.encode()), local_addr=("127.0.0.1", 0))
    try:
        yield echo
    finally:
        transport.close()


class Client:
    def __init__(self, port: int, host: str = "127.0.0.1") -> None:
        self.socket = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_DGRAM)
        self.socket.setblocking(False)
        self.socket.connect((host, port))

    async def ask(self, question: bytes) -> tuple[str, int, bytes]:
        """Return the responder's name, the source port it saw, and the echoed payload."""
        self.socket.send(question)
        async with asyncio.timeout(DEADLINE_S):
            name, port, reported = (await asyncio.get_running_loop().sock_recv(self.socket, 1 << 16)).split(b":", 2)
        return name.decode(), int(port), reported


@pytest.fixture
def connect() -> Iterator[Connect]:
    """Factory for connected UDP clients, which accept replies only from the address they send to."""
    clients: list[Client] = []

    def create_client(port: int, host: str = "127.0.0.1") -> Client:
        clients.append(Client(port, host))
        return clients[-1]

    yield create_client
    for client in clients:
        client.socket.close()


def a_table(
    port: int, *endpoints: RoutedEndpoint, choice: BalancingOptions = DEFAULT_BALANCING
) -> dict[PublishedAddress, Route]:
    return {PublishedAddress("", port, UDP): Route(WEB, endpoints, choice=choice)}


async def test_each_client_gets_one_task_and_a_distinct_source_port(connect: Connect) -> None:
    port = a_free_port()
    async with an_echo("a") as a, an_echo("b") as b:
        async with a_proxy(a_table(port, an_endpoint("a", a.address), an_endpoint("b", b.address))) as proxy:
            clients = [connect(port) for _ in range(10)]
            first = [await client.ask(b"one") for client in clients]
            second = [await client.ask(b"two") for client in clients]

            assert [answer[:2] for answer in first] == [answer[:2] for answer in second]
            assert len({seen for _, seen, _ in first}) == len(clients)
            assert (a.asked, b.asked) == (10, 10)
            assert proxy.counters.datagram_clients == 10
        assert proxy.counters.datagram_clients == 0


async def test_datagrams_keep_their_boundaries_and_may_be_empty_or_large(connect: Connect) -> None:
    port = a_free_port()
    async with an_echo("a") as a, a_proxy(a_table(port, an_endpoint("a", a.address))):
        client = connect(port)
        for question in (b"", b"x", LARGE, b""):
            assert (await client.ask(question))[2] == question


@pytest.mark.parametrize("listens, asked", [("0.0.0.0", "127.0.0.7"), ("::", "127.0.0.7"), ("::", "::1")])
async def test_reply_comes_from_the_address_the_client_sent_to(connect: Connect, listens: str, asked: str) -> None:
    port = a_free_port()
    proxy = Proxy(
        ALICE, listens, no_relay, DescriptorQuota("published ports", 10), hooks=STANDALONE_HOOKS, memory=MemoryBudget()
    )
    async with an_echo("a") as a:
        proxy.update(a_table(port, an_endpoint("a", a.address)))
        assert (await connect(port, asked).ask(b"?"))[2] == b"?"
        await proxy.close()


async def test_datagram_refused_by_a_local_task_goes_to_the_next_task(connect: Connect) -> None:
    port = a_free_port()
    dead = [an_endpoint(f"dead{number}", Address("127.0.0.1", a_free_port())) for number in range(3)]
    async with an_echo("a") as a, a_proxy(a_table(port, *dead, an_endpoint("lives", a.address))):
        for _ in range(8):
            assert (await connect(port).ask(b"?"))[0] == "a"


async def test_client_moves_to_another_task_when_its_task_is_removed(connect: Connect) -> None:
    port = a_free_port()
    async with an_echo("a") as a, an_echo("b") as b:
        endpoints = [an_endpoint("a", a.address), an_endpoint("b", b.address)]
        async with a_proxy(a_table(port, *endpoints)) as proxy:
            client = connect(port)
            before = (await client.ask(b"?"))[0]
            proxy.update(a_table(port, endpoints[before == "a"]))

            assert (await client.ask(b"?"))[0] == ("b" if before == "a" else "a")


async def test_least_recently_used_flow_is_evicted_for_a_new_client(connect: Connect) -> None:
    port = a_free_port()
    async with an_echo("a") as a, a_proxy(a_table(port, an_endpoint("a", a.address)), descriptors=5) as proxy:
        clients = [connect(port) for _ in range(12)]
        for client in clients:
            assert (await client.ask(b"?"))[2] == b"?"
        assert proxy.counters.datagram_clients == 3, "three quarters of the four that the listener leaves"
        assert (await clients[0].ask(b"again"))[2] == b"again"


async def test_draining_port_delivers_pending_replies_and_takes_no_new_clients(
    connect: Connect,
) -> None:
    port, answer_now = a_free_port(), asyncio.Event()

    class Slow(Echo):
        def datagram_received(self, data: bytes, client: tuple[str, int]) -> None:
            self.asked += 1
            asyncio.get_running_loop().create_task(self.answer(data, client))

        async def answer(self, data: bytes, client: tuple[str, int]) -> None:
            await answer_now.wait()
            super().datagram_received(data, client)

    loop = asyncio.get_running_loop()
    transport, slow = await loop.create_datagram_endpoint(lambda: Slow(b"slow"), local_addr=("127.0.0.1", 0))
    async with an_echo("next") as following, a_proxy(a_table(port, an_endpoint("a", slow.address))) as before:
        waiting = asyncio.create_task(connect(port).ask(b"?"))
        await until(lambda: slow.asked == 1)
        shared = before.share_udp_ports()
        async with a_proxy(a_table(port, an_endpoint("b", following.address)), shared=shared):
            before.stop_accepting()
            for _ in range(20):
                assert (await connect(port).ask(b"?"))[0] == "next"
            answer_now.set()
            assert (await waiting)[0] == "slow"
    transport.close()


async def test_all_clients_of_a_remote_task_share_one_relay(connect: Connect) -> None:
    port = a_free_port()
    async with an_echo("bob") as bob, two_nodes() as nodes:
        nodes.serving[TaskId("t1"), 80] = bob.address
        nodes.proxy.update(a_table(port, an_endpoint("t1", node=BOB)))
        clients = [connect(port) for _ in range(20)]

        answers = await asyncio.gather(*(client.ask(b"%d" % number) for number, client in enumerate(clients)))
        assert [reported for _, _, reported in answers] == [b"%d" % number for number in range(20)]
        assert len({seen for _, seen, _ in answers}) == 20
        assert (await clients[0].ask(LARGE))[2] == LARGE
        assert nodes.relay_server.accepted == 1 and nodes.budget.datagrams.used == 20
    await until(lambda: nodes.budget.datagrams.used == 0)


async def test_clients_follow_a_remote_task_to_its_new_address(connect: Connect) -> None:
    port = a_free_port()
    async with an_echo("before") as before, an_echo("after") as after, two_nodes() as nodes:
        nodes.serving[TaskId("t1"), 80] = before.address
        nodes.proxy.update(a_table(port, an_endpoint("t1", node=BOB)))
        client = connect(port)
        assert (await client.ask(b"?"))[0] == "before"
        nodes.serving[TaskId("t1"), 80] = after.address

        assert (await client.ask(b"?"))[0] == "after"


async def test_unanswered_client_moves_off_an_unconfirmed_endpoint(connect: Connect) -> None:
    port, lost = a_free_port(), socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    with lost:
        lost.bind(("127.0.0.1", 0))  # receives everything and never replies
        silent = an_endpoint("silent", Address(*lost.getsockname()))
        async with an_echo("b") as b, a_proxy(a_table(port, silent)) as proxy:
            client = connect(port)
            client.socket.send(b"1")
            await until(lambda: proxy.counters.datagram_clients == 1)
            proxy.update(a_table(port, silent._replace(is_unconfirmed=True), an_endpoint("b", b.address)))

            assert (await client.ask(b"2"))[2] == b"2"


async def test_datagram_refused_by_a_remote_task_goes_to_the_next_task(connect: Connect) -> None:
    port = a_free_port()
    async with an_echo("lives") as lives, two_nodes() as nodes:
        nodes.serving |= {
            (TaskId("dead"), 80): Address("127.0.0.1", a_free_port()),
            (TaskId("lives"), 80): lives.address,
        }
        nodes.proxy.update(a_table(port, an_endpoint("dead", node=BOB), an_endpoint("lives", node=BOB)))

        for _ in range(6):
            assert (await connect(port).ask(b"?"))[0] == "lives"


async def test_datagram_is_held_until_the_woken_task_listens(connect: Connect) -> None:
    port, task = a_free_port(), Address("127.0.0.1", a_free_port())
    ((published, route),) = a_table(port, an_endpoint("a", task)).items()
    async with a_proxy({published: route._replace(scales_to_zero=True)}) as proxy:
        connect(port).socket.send(b"wake up")
        await until(lambda: proxy.counters.datagram_clients == 1)
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as listening:
            listening.bind(task)
            listening.setblocking(False)
            async with asyncio.timeout(DEADLINE_S):
                assert await asyncio.get_running_loop().sock_recv(listening, 100) == b"wake up"


async def test_retry_rate_does_not_grow_with_the_datagrams_sent(connect: Connect) -> None:
    port = a_free_port()
    ((published, route),) = a_table(port, an_endpoint("a", Address("127.0.0.1", a_free_port()))).items()
    async with a_proxy({published: route._replace(scales_to_zero=True)}) as proxy:

        async def refused(times: int) -> None:
            await until(lambda: proxy.port_stats()[0].endpoints[0].failed >= times)

        client = connect(port).socket
        for _ in range(20):
            client.send(b"wake up")
            await refused(proxy.port_stats()[0].endpoints[0].failed + 1)  # the proxy's own retries count too
        tried, began = proxy.port_stats()[0].endpoints[0].failed, time.monotonic()
        await refused(tried + 5)
        assert time.monotonic() - began > 3 * RETRY_DELAY_S


async def test_relayed_flows_have_their_own_quota_and_evict_idle_flows(
    connect: Connect,
) -> None:
    port = a_free_port()
    async with an_echo("bob") as bob, two_nodes(256) as nodes:
        nodes.serving[TaskId("t1"), 80] = bob.address
        nodes.proxy.update(a_table(port, an_endpoint("t1", node=BOB)))
        for _ in range(nodes.budget.datagrams.limit + 5):
            assert (await connect(port).ask(b"?"))[2] == b"?"
        assert nodes.budget.datagrams.used == math.ceil(nodes.budget.datagrams.limit * 3 / 4)
        assert nodes.budget.relays.used <= 1


async def test_busy_port_cannot_take_the_whole_flow_quota_of_a_node(connect: Connect) -> None:
    busy, quiet = a_free_port(), a_free_port()
    async with an_echo("bob") as bob, two_nodes(256) as nodes:
        nodes.serving |= {(TaskId(task), 80): bob.address for task in ("t1", "t2")}
        nodes.proxy.update(a_table(busy, an_endpoint("t1", node=BOB)) | a_table(quiet, an_endpoint("t2", node=BOB)))
        assert (await connect(quiet).ask(b"?"))[2] == b"?"
        for _ in range(2 * nodes.budget.datagrams.limit):
            assert (await connect(busy).ask(b"?"))[2] == b"?"

        for _ in range(nodes.budget.datagrams.limit // 2 - 1):
            assert (await connect(quiet).ask(b"?"))[2] == b"?"


async def test_client_keeps_its_flow_to_a_sole_unconfirmed_task(connect: Connect) -> None:
    """A client that sends twice before the first reply must keep the same source port at the task."""
    port, seen = a_free_port(), set[int]()
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as silent:
        silent.bind(("127.0.0.1", 0))
        silent.settimeout(5)
        endpoint = an_endpoint("silent", Address(*silent.getsockname()))._replace(is_unconfirmed=True)
        async with a_proxy(a_table(port, endpoint)):
            client = connect(port)
            for _ in range(5):
                client.socket.send(b"?")
                seen.add((await asyncio.to_thread(silent.recvfrom, 10))[1][1])
    assert len(seen) == 1


async def test_port_bound_by_another_program_with_reuseport_is_not_shared() -> None:
    port = a_free_port()
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as other:
        other.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        other.bind(("127.0.0.1", port))
        async with a_proxy(a_table(port)) as proxy:
            assert [str(problem) for problem in proxy.problems()] == [
                f"published port {port}/udp: cannot listen on 127.0.0.1:{port}: Address already in use"
            ]


async def test_clients_continue_over_a_new_relay_when_theirs_is_lost(connect: Connect) -> None:
    port = a_free_port()
    async with an_echo("bob") as bob, two_nodes() as nodes:
        nodes.serving[TaskId("t1"), 80] = bob.address
        nodes.proxy.update(a_table(port, an_endpoint("t1", node=BOB)))
        client = connect(port)
        assert (await client.ask(b"one"))[2] == b"one"
        nodes.alice.abort_connections(BOB)
        await until(lambda: nodes.relay_server.accepted == 1)

        assert (await client.ask(b"two"))[2] == b"two"
        assert nodes.relay_server.accepted == 2


async def test_idle_flows_expire_on_both_nodes(connect: Connect, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("swarmlet.dataplane.proxy.udp_forwarder.TICK_S", 0.01)
    monkeypatch.setattr("swarmlet.dataplane.proxy.udp.relay.TICK_S", 0.01)
    # the reply must arrive before the flow expires
    monkeypatch.setattr("swarmlet.dataplane.proxy.udp.flows.SHORT_FLOW_IDLE_S", 2.0)
    port = a_free_port()
    async with an_echo("bob") as bob, two_nodes() as nodes:
        nodes.serving[TaskId("t1"), 80] = bob.address
        nodes.proxy.update(a_table(port, an_endpoint("t1", node=BOB)))
        await connect(port).ask(b"?")

        await until(lambda: nodes.proxy.counters.datagram_clients == 0 and nodes.budget.datagrams.used == 0)
        assert (await connect(port).ask(b"?"))[2] == b"?"


async def test_udp_port_keeps_serving_during_a_handover(host: DataPlaneHost, connect: Connect) -> None:
    port, first = a_free_port(), host.start()
    async with an_echo("a") as a, host.agent() as (agent, output):
        table = RoutingUpdate(StateVersion(("log", 1, ""), 1), True, True, a_table(port, an_endpoint("a", a.address)))
        write_message(agent, ControlKind.ROUTING_UPDATE, table.pack())
        await wait_for_message(output, ControlKind.REPORT, "'ports': 1")
        write_message(
            agent,
            ControlKind.START_SUCCESSOR,
            host.setup._replace(version="2"),
            build_command_line(host.directory),
            build_environment(),
        )

        answered, clients = 0, [connect(port) for _ in range(20)]
        async with asyncio.timeout(3 * DEADLINE_S):
            while first.poll() is None:
                assert (await clients[answered % len(clients)].ask(b"?"))[2] == b"?"
                answered += 1
        assert answered > 10
        async with host.agent() as (_, said_next):
            setup, successor = await wait_for_message(said_next, ControlKind.SETUP)
            assert setup[0] == "2"
            assert (await connect(port).ask(b"?"))[2] == b"?"
            os.kill(successor, signal.SIGKILL)


async def test_flows_from_one_address_stick_to_one_task_and_are_limited(connect: Connect) -> None:
    port, choice = a_free_port(), BalancingOptions(is_sticky=True, connections_max=4)
    async with an_echo("a") as a, an_echo("b") as b:
        endpoints = an_endpoint("a", a.address), an_endpoint("b", b.address)
        async with a_proxy(a_table(port, *endpoints, choice=choice)) as proxy:
            assert len({(await connect(port).ask(b"?"))[0] for _ in range(4)}) == 1

            connect(port).socket.send(b"?")

            await until(lambda: proxy.counters.over_limit == proxy.counters.datagrams_dropped == 1)


async def test_both_nodes_apply_the_udp_idle_timeout_of_the_service(
    connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in "udp_forwarder.TICK_S", "udp.relay.TICK_S", "udp.flows.SHORT_FLOW_IDLE_S":
        monkeypatch.setattr(f"swarmlet.dataplane.proxy.{name}", 0.01)
    patient, usual, task = a_free_port(), a_free_port(), an_endpoint("t1", node=BOB)
    async with an_echo("bob") as bob, two_nodes() as nodes:
        nodes.serving[task.task, 80] = bob.address
        near = a_table(usual, an_endpoint("t2", bob.address), choice=BalancingOptions(udp_idle_s=0.1))
        nodes.proxy.update(a_table(patient, task, choice=BalancingOptions(udp_idle_s=600.0)) | near)
        client = connect(patient)
        before = await client.ask(LARGE)

        connect(usual).socket.send(b"?")
        await until(lambda: bob.asked == 2 and nodes.proxy.counters.datagram_clients == 1)

        assert await client.ask(LARGE) == before and before[2] == LARGE


async def test_datagrams_queue_while_a_relay_opens_and_drops_are_counted(connect: Connect) -> None:
    port, may_open = a_free_port(), asyncio.Event()
    async with an_echo("bob") as bob, two_nodes(4_096) as nodes:

        async def slowly(sender: NodeId, header: bytes) -> asyncio.Protocol:
            await may_open.wait()
            return await nodes.relay_server(sender, header)

        nodes.bob.on_relay(slowly)
        nodes.serving[TaskId("t1"), 80] = bob.address
        nodes.proxy.update(a_table(port, an_endpoint("t1", node=BOB)))
        asking = asyncio.gather(*(connect(port).ask(b"?") for _ in range(80)))
        await until(lambda: nodes.proxy.counters.datagram_clients == 80)
        flood = connect(port).socket
        await until(lambda: flood.send(LARGE) > 0 and nodes.proxy.counters.datagrams_dropped > 0)

        may_open.set()

        assert {name for name, _, _ in await asking} == {"bob"}
