"""Tests for the handover of a data plane that serves DNS, as happens on every upgrade."""

from tests.network.own_network import said_in_own_network

SUCCEEDED = """
import asyncio, os, sys, tempfile
from contextlib import suppress
from pathlib import Path
from lab.ports import a_free_port
from lab.bridge import join
from tests.network.traffic_builders import a_backend, a_table, an_endpoint, ask, until
from tests.network.traffic_host import Host, heard
from swarmlet.model.ids import Address
from swarmlet.network.dataplane.launch import build_command_line, build_environment
from swarmlet.network.protocol.messages import ControlKind, write_message
from swarmlet.network.protocol.table import StateVersion, RoutingUpdate

async def succeed(host, backend):
    port, others = a_free_port(), host.setup._replace(version="2")
    async with host.agent() as (agent, said):
        _, before = await heard(said, ControlKind.SETUP)
        routes = a_table(port, an_endpoint("a", backend.address))
        write_message(agent, ControlKind.UPDATE,
                      RoutingUpdate(StateVersion(("log", 1, ""), 1), True, True, routes).pack())
        write_message(agent, ControlKind.SERVICES,
                      (("log", 1, ""), 1), True, [("shop.db", "10.211.0.5", {"front": ()})])
        write_message(agent, ControlKind.CLIENTS, {"10.210.7.2": "shop.db"}, True, "10.210.7.0/24")
        write_message(agent, ControlKind.NODES, {"node1": "192.0.2.1"})
        await heard(said, ControlKind.REPORT)
        write_message(agent, ControlKind.SUCCEED, others, build_command_line(host.directory), build_environment())
        async for _ in said:
            pass
    async with host.agent() as (agent, said):
        setup, after = await heard(said, ControlKind.SETUP)
        host.started.append(after)
        assert setup[0] == "2" and after != before
        assert await ask(port, b"x") == b"1x"
        with suppress(ConnectionResetError):  # it listens, and sends away whoever is no task, maybe at once
            _, names = await asyncio.open_connection("127.0.0.1", host.setup.relays.port + 1)
            names.close()

async def main():
    join("10.210.7", 24, [2])
    with tempfile.TemporaryDirectory() as folder:
        host = Host(Path(folder))
        host.setup = host.setup._replace(virtual="10.211.0.0/16", containers="10.210.0.0/16")
        process = host.start()
        try:
            async with asyncio.timeout(30), a_backend("1") as backend:
                await succeed(host, backend)
        finally:
            process.kill()
            for each in host.started[1:]:
                os.kill(each, 9)

asyncio.run(main())
print("succeeded")
"""


def test_successor_takes_over_dns_and_published_ports() -> None:
    assert said_in_own_network(SUCCEEDED) == "succeeded\n"
