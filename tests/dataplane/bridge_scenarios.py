"""Scenarios for `test_on_bridge`. Each runs in a network namespace with a real data plane, bridge and nftables."""

import asyncio
import socket
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

from msgspec.structs import replace

from lab.bridge import filter_bridges, join, within
from lab.workspace import run
from swarmlet._util.connection_budget import DescriptorQuota
from swarmlet._util.memory_budget import MemoryBudget
from swarmlet.dataplane.protocol.table import (
    ANY_PORT,
    PublishedAddress,
    Route,
    RoutedEndpoint,
    RoutingTable,
    RoutingUpdate,
    StateVersion,
)
from swarmlet.dataplane.proxy.proxy import Proxy
from swarmlet.dataplane.task_network import TaskNetwork
from swarmlet.model.ids import Address, NodeId, ServiceId, TaskId
from tests.dataplane.proxy_hooks import STANDALONE_HOOKS

SUBNET, STAMP, NODE = "10.210.7.0/24", StateVersion(("log", 1, ""), 1), NodeId("node")
DB, PORT = "10.211.0.3", 80
GATEWAY, WEB, FIRST, SECOND, STRANGER = 1, 2, 3, 4, 5
OWNERS = {WEB: "shop.web", FIRST: "shop.db", SECOND: "shop.db", STRANGER: "blog.web"}
SERVICES = (
    ("shop.web", "10.211.0.2", {"shop": ()}),
    ("shop.db", DB, {"shop": ()}),
    ("blog.web", "10.211.0.4", {"blog": ()}),
)
TCP, UDP = socket.SOCK_STREAM, socket.SOCK_DGRAM
PATIENCE_S = 20.0


def at(number: int) -> str:
    return f"10.210.7.{number}"


def socket_in(number: int, kind: socket.SocketKind) -> socket.socket:
    with within(f"/run/netns/c{number}"):
        return socket.socket(socket.AF_INET, kind | socket.SOCK_NONBLOCK)


async def serve(number: int) -> asyncio.Server:
    """Start TCP and UDP servers that reply with the last address byte of the server and of the client."""

    async def talk(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(ConnectionError):
            while await reader.read(1):
                writer.write(bytes((number, socket.inet_aton(writer.get_extra_info("peername")[0])[3])))
        writer.close()

    def answer() -> None:
        client = datagrams.recvfrom(1)[1]
        datagrams.sendto(bytes((number, socket.inet_aton(client[0])[3])), client)

    streams, datagrams = socket_in(number, TCP), socket_in(number, UDP)
    streams.bind(("", PORT))
    datagrams.bind(("", PORT))
    asyncio.get_running_loop().add_reader(datagrams, answer)
    return await asyncio.start_server(talk, sock=streams)


async def connect(number: int, kind: socket.SocketKind = TCP, to: str = DB, port: int = 0) -> socket.socket:
    sock = socket_in(number, kind)
    sock.bind(("", port))
    await asyncio.wait_for(asyncio.get_running_loop().sock_connect(sock, (to, PORT)), PATIENCE_S)
    return sock


async def ask(client: socket.socket) -> tuple[int, ...]:
    """Return the last address byte of the responding server and of the client as the server sees it."""
    client.send(b"?")
    return tuple(await asyncio.wait_for(asyncio.get_running_loop().sock_recv(client, 2), PATIENCE_S))


async def until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + PATIENCE_S
    while not condition():
        assert time.monotonic() < deadline
        await asyncio.sleep(0.02)


async def no_relay(*_: object) -> asyncio.Transport:
    raise AssertionError("all tasks are here")


class SceneHost:
    def __init__(self) -> None:
        self.servers: dict[int, asyncio.Server] = {}

    async def start(self) -> None:
        self.table = RoutingTable()
        fenced = asyncio.Event()
        hooks = replace(STANDALONE_HOOKS, on_refused=lambda *refusal: self.names.notes.record_refusal(*refusal))  # noqa: PLW0108
        self.proxy = Proxy(
            NODE, "0.0.0.0", no_relay, DescriptorQuota("published ports", 1_000), hooks=hooks, memory=MemoryBudget()
        )
        self.names = TaskNetwork(
            "10.211.0.0/16",
            8423,
            lambda requested, client: self.proxy.serve_client(PublishedAddress(*requested), client),
            self.proxy.forward_datagram,
            self.table,
            containers="10.210.0.0/16",
            shared=(),
            wake=lambda _service: None,
            on_firewall_installed=fenced.set,
            check_port=self.proxy.port_checker.is_open,
            handshake_sockets={},
        )
        await self.names.open(None)
        assert not fenced.is_set()
        self.names.update_services(STAMP, True, SERVICES)
        self.names.update_local_tasks({at(number): ServiceId(id_) for number, id_ in OWNERS.items()}, True, SUBNET)
        await until(fenced.is_set)
        assert SUBNET in run("nft", "list table ip swarmlet_8423_tasks")
        await self.route(FIRST, SECOND)
        await until(lambda: self.names.service_of_task_ip(at(WEB)))
        self.proxy.tasks.here.tick(SUBNET, "10.210.0.0/16")

    async def restart(self) -> None:
        await self.names.close()
        await self.proxy.close()
        await self.start()

    def tell(self, route: Route | None) -> None:
        self.table.apply_update(RoutingUpdate(STAMP, True, True, {PublishedAddress(DB, ANY_PORT): route}))
        self.proxy.update(self.table.routes, self.table.service_ip_by_task_ip)
        self.names.on_table_changed()

    async def route(self, *tasks: int, **more: Any) -> None:
        endpoints = (
            RoutedEndpoint(NODE, TaskId(str(task)), ANY_PORT, Address(at(task), ANY_PORT), own_address=at(task))
            for task in tasks
        )
        self.tell(Route(ServiceId("shop.db"), tuple(endpoints), **more))


async def a_flow_that_began_without_rules_is_not_lost(host: SceneHost) -> None:
    run("ip", "link", "add", "out", "up", "type", "veth", "peer", "far")
    run("ip", "link", "set", "far", "up")
    run("ip", "route", "add", "default", "dev", "out")
    client = await connect(WEB, UDP)
    run(
        "nft",
        "flush ruleset; table ip firewall { chain out { type nat hook postrouting priority 100; ct state new; }; }",
    )
    client.send(b"?")

    await until(lambda: host.names.counters["rules_restored"])

    assert (await ask(client))[1] == WEB


class ClientProtocol(asyncio.Protocol):
    """Protocol equivalent of `ask`."""

    def connection_made(self, transport: asyncio.Transport) -> None:
        self.answer: asyncio.Future[tuple[int, ...]] = asyncio.get_running_loop().create_future()
        self.port = transport.get_extra_info("sockname")[1]
        transport.write(b"?")

    def data_received(self, data: bytes) -> None:
        self.answer.set_result(tuple(data))


async def a_call_in_a_clients_name_does_not_disturb_its_own(host: SceneHost) -> None:
    """A transparent proxy connection and the client's own connection work despite having the same 4-tuple."""
    own = await connect(WEB, to=at(FIRST), port=40_000)
    run("sysctl", "-w", "net.ipv4.ip_local_port_range=40000 40000")

    foreign = ClientProtocol()
    await host.proxy.tasks.here.connect(Address(at(FIRST), PORT), foreign, at(WEB))

    assert foreign.port == own.getsockname()[1]
    assert await asyncio.wait_for(foreign.answer, PATIENCE_S) == await ask(own) == (FIRST, WEB)


async def a_flow_does_not_reach_the_next_owner_of_an_address(host: SceneHost) -> None:
    with socket_in(FIRST, UDP) as server, socket_in(WEB, UDP) as client, socket_in(STRANGER, UDP) as friend:
        server.bind(("", 8125))
        server.settimeout(PATIENCE_S)
        client.sendto(b"allowed", (at(FIRST), 8125))
        server.sendto(*server.recvfrom(9))

        host.names.update_local_tasks({at(FIRST): ServiceId("blog.web")}, False)
        await until(lambda: host.names.service_of_task_ip(at(FIRST)) == host.names.service_of_task_ip(at(STRANGER)))
        client.sendto(b"forbidden", (at(FIRST), 8125))
        friend.sendto(b"later", (at(FIRST), 8125))

        assert server.recv(9) == b"later"


def play(scene: Callable[[SceneHost], Awaitable[None]], filters_bridges: bool) -> None:
    async def played() -> None:
        host = SceneHost()
        host.servers = {number: await serve(number) for number in (FIRST, SECOND)}
        await host.start()
        await scene(host)
        assert not host.names.problems, host.names.problems

    join("10.210.7", 24, OWNERS)
    filter_bridges(filters_bridges)
    asyncio.run(played())


SCENES = (
    a_flow_does_not_reach_the_next_owner_of_an_address,
    a_flow_that_began_without_rules_is_not_lost,
    a_call_in_a_clients_name_does_not_disturb_its_own,
)
