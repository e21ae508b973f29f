"""Tests for the handover from a real data plane process of version 1."""

import asyncio
import os
import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import msgpack
import pytest

from lab.certificates import CA
from lab.ports import a_free_port
from swarmlet.dataplane.ingress.engine import decode_rule
from swarmlet.dataplane.ingress.rules import Backend, Rule
from swarmlet.dataplane.protocol.egress import AllowedNodePort, EgressPolicy, ServiceEgress
from swarmlet.dataplane.protocol.messages import ControlKind
from swarmlet.dataplane.protocol.table import BalancingOptions, RoutingUpdate
from swarmlet.migrations.v1 import data_plane
from swarmlet.migrations.v1.data_plane import convert_startup_state, keep_serving, replace_process
from tests.dataplane.dataplane_host import DataPlaneHost, wait_for_message
from tests.migrations.v1.old_code import run_old_code
from tests.network.network_builders import ALICE, WEB, a_backend, send_and_receive

pytestmark = pytest.mark.cluster

BUILD_STATE = """
import sys, msgpack
from pathlib import Path
from swarmlet.dataplane.ingress.rules import Backend, Rule
from swarmlet.dataplane.protocol.egress import AllowedNodePort, EgressPolicy, ServiceEgress
from swarmlet.dataplane.protocol.messages import DataPlaneConfig, StartupState
from swarmlet.dataplane.protocol.table import *
from swarmlet.model.ids import Address

node, service, pem, ports, agent_timeout_s = msgpack.unpackb(sys.stdin.buffer.read(), use_list=False)
relay_port, published_port, http_port, task_port = ports
version = StateVersion(("log", 1, ""), 1)
endpoint = RoutedEndpoint(node, "a", 80, Address("127.0.0.1", task_port), weight=2.0, hostname="web1", distance_ms=7)
choice = BalancingOptions(is_sticky=True, slow_start_s=1.0, is_weighted=True, connections_max=500, idle_s=90.0)
route = Route(service, (endpoint,), choice=choice)
routes = {PublishedAddress("", published_port): route, backend_route_key(service, 80): route}
rules = (
    Rule("private.test", "/", (Backend(service, 80),), allow_from=("192.0.2.0/24",)),
    Rule("old.test", "/", (), redirect="https://new.test", owner=service),
)
setup = DataPlaneConfig(
    "0.1.0/1", node, "127.0.0.1", Address("127.0.0.1", relay_port), agent_timeout_s, 1024, http_port=http_port
)
start = StartupState(
    setup,
    pem,
    RoutingUpdate(version, True, True, routes).pack(),
    rules=(version, True, tuple(map(trim_default_fields, rules))),
    host_certificates=({},),
)
"""
PRINT_STATE = """
port = AllowedNodePort("own", 53, "a reason", "udp")
policy = EgressPolicy(("10.0.0.1",), (8421,), (port,), {service: ServiceEgress((port,), {}, ("10.0.0.53",))}, (port,))
names = ((version, False, ()), ({}, True, ""), ({},), (policy, True))
sys.stdout.buffer.write(start._replace(names=names).pack())
"""
LAUNCH = """
from swarmlet.dataplane.launch import build_command_line, build_environment, launch_process

directory = Path(sys.argv[1])
print(launch_process(build_command_line(directory), build_environment(), start, directory / "dataplane.log").pid)
"""


class OldProcess:
    """A data plane of version 1 with a published port and two ingress rules."""

    def __init__(self, directory: Path, task_port: int, agent_timeout_s: float) -> None:
        self.host = DataPlaneHost(directory)
        self.port = a_free_port()
        self.http_port = a_free_port()
        ports = (a_free_port(), self.port, self.http_port, task_port)
        arguments = msgpack.packb((ALICE, WEB, CA.credentials(ALICE).pem, ports, agent_timeout_s))
        self.pid = int(run_old_code(BUILD_STATE + LAUNCH, directory, stdin=arguments))
        self.pids = {self.pid}

    async def find_serving_pid(self) -> int:
        async with self.host.agent() as (_, output):
            _setup, pid = await wait_for_message(output, ControlKind.SETUP)
        self.pids.add(pid)
        return int(pid)

    async def get(self, host: str) -> bytes:
        reader, writer = await asyncio.open_connection("127.0.0.1", self.http_port)
        writer.write(f"GET / HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n".encode())
        response = await reader.read()
        writer.close()
        return response


@asynccontextmanager
async def an_old_process(directory: Path, agent_timeout_s: float = 60.0) -> AsyncIterator[OldProcess]:
    async with a_backend("1") as backend:
        process = OldProcess(directory, backend.address.port, agent_timeout_s)
        try:
            yield process
        finally:
            for pid in process.pids:
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)


def test_every_table_keeps_its_meaning() -> None:
    arguments = msgpack.packb((ALICE, WEB, (b"", b""), (1, 2, 3, 4), 60.0))

    converted = convert_startup_state(run_old_code(BUILD_STATE + PRINT_STATE, stdin=arguments))

    route, _ = RoutingUpdate.unpack(converted.table).routes.values()
    assert route is not None
    assert route.choice == BalancingOptions(is_sticky=True, connections_max=500, idle_s=90.0)
    assert (route.endpoints[0].hostname, route.endpoints[0].distance_ms) == ("web1", 7)
    assert list(map(decode_rule, converted.rules[2])) == [
        Rule("private.test", "/", Backend(WEB, 80), allow_from=("192.0.2.0/24",)),
        Rule("old.test", "/", None, redirect="https://new.test", owner=WEB),
    ]
    ports = (AllowedNodePort("own", 53, "udp"),)
    services = {WEB: ServiceEgress(ports, {}, ("10.0.0.53",))}
    assert EgressPolicy.unpack(converted.names[3][0]) == (("10.0.0.1",), (8421,), ports, services, ports)


async def test_the_successor_takes_over_without_refusing_or_ending_a_connection(tmp_path: Path) -> None:
    async with an_old_process(tmp_path) as old:
        await old.find_serving_pid()
        reader, writer = await asyncio.open_connection("127.0.0.1", old.port)
        assert await reader.readexactly(1) == b"1"

        handover = asyncio.create_task(replace_process(tmp_path))
        while not handover.done():
            assert await send_and_receive(old.port, b"x") == b"1x"
            await asyncio.wait([handover], timeout=0.01)
        await handover

        successor = await old.find_serving_pid()
        assert successor != old.pid
        assert await send_and_receive(old.port, b"x") == b"1x"
        assert (await old.get("private.test")).startswith(b"HTTP/1.1 403")
        assert b"https://new.test" in await old.get("old.test")
        writer.write(b"still open")
        assert await reader.readexactly(10) == b"still open"
        writer.close()

        await replace_process(tmp_path)
        assert await old.find_serving_pid() == successor


async def test_an_old_process_whose_successor_fails_releases_its_ports(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(data_plane, "MODULE", "missing")
    async with an_old_process(tmp_path) as old:
        await old.find_serving_pid()

        await replace_process(tmp_path)

        with pytest.raises(ConnectionError):
            await send_and_receive(old.port)


async def test_a_hung_process_does_not_hold_up_the_migration(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(data_plane, "RESPONSE_TIMEOUT_S", 0.5)
    monkeypatch.setattr(data_plane, "DRAIN_TIMEOUT_S", 0.1)
    async with an_old_process(tmp_path) as old:
        await old.find_serving_pid()
        os.kill(old.pid, signal.SIGSTOP)

        await replace_process(tmp_path)

        with pytest.raises(ConnectionError):
            await send_and_receive(old.port)


async def test_the_old_process_serves_for_longer_than_it_would_wait_for_an_agent(tmp_path: Path) -> None:
    async with an_old_process(tmp_path, agent_timeout_s=2.5) as old:
        await old.find_serving_pid()

        with pytest.raises(TimeoutError):
            await asyncio.wait_for(keep_serving(tmp_path), 4.5)

        assert await send_and_receive(old.port, b"x") == b"1x"


async def test_a_node_without_a_data_plane_starts_none(tmp_path: Path) -> None:
    await replace_process(tmp_path)

    assert await asyncio.to_thread(os.listdir, tmp_path) == []
