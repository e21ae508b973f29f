"""The setting `api.public`, and what `swarmlet auth token` says about it."""

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import closing
from pathlib import Path

import pytest

from lab.ports import a_free_port
from swarmlet._util.connection_budget import DescriptorQuota
from swarmlet._util.memory_budget import MemoryBudget
from swarmlet.api.server import ApiPort, serve_api
from swarmlet.cli import options
from swarmlet.cluster.transport import CannotListen
from swarmlet.features.access.commands import opening
from swarmlet.main.features import load_routes
from swarmlet.model.observed import FACTS_KEY, Address, NodeFacts
from swarmlet.node.config.live import LiveConfig
from tests.api.api_builders import a_single_node_agent, an_api_app
from tests.features.stacks.routes.test_variables import Cluster, cluster
from tests.node.config.config_builders import a_config

__all__ = ["cluster"]
TOKEN_COMMAND = "auth token ci --role viewer"


def report_listening(cluster: Cluster, host: str) -> None:
    facts = NodeFacts(
        name="node1", version="1", runtime="process", architecture="x86_64", cpus=1, memory_bytes=1,
        api_listen=Address(host, 8420),
    )  # fmt: skip
    cluster.agent.membership.publish(FACTS_KEY, facts)


@pytest.fixture
def terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (opening, options):
        monkeypatch.setattr(module, "is_interactive", lambda: True)


@pytest.mark.parametrize(
    ("text", "host"),
    [("", "0.0.0.0"), ('advertise = "[2001:db8::1]:8421"', "::"), ('api.listen = "127.0.0.1:8420"', "127.0.0.1")],
)
async def test_the_setting_opens_a_node_unless_its_file_has_an_address(cluster: Cluster, text: str, host: str) -> None:
    config = LiveConfig(a_config(text), cluster.agent.consensus.replica, lambda: ("", 0, ""))
    assert config.current.api.listen.host == "127.0.0.1"

    await cluster.run("cluster settings set api.public=true")
    assert (config.current.api.listen, config.problems()) == (Address(host, 8420), [])

    await cluster.run("cluster settings set api.public=false")
    assert config.current.api.listen.host == "127.0.0.1"


async def test_a_script_gets_its_token_and_is_told_that_the_api_is_closed(cluster: Cluster) -> None:
    report_listening(cluster, "127.0.0.1")

    output = await cluster.run(TOKEN_COMMAND)

    assert output.startswith("swapi_") and "The API is closed to other machines" in output
    assert "'swarmlet cluster settings set api.public=true'" in output
    assert not cluster.agent.config.current.api.public


@pytest.mark.usefixtures("terminal")
async def test_a_terminal_is_asked_and_the_token_waits_for_the_voters(cluster: Cluster) -> None:
    report_listening(cluster, "127.0.0.1")

    command = asyncio.create_task(cluster.run(TOKEN_COMMAND, "y\n"))
    while not cluster.agent.config.current.api.public and not command.done():
        await asyncio.wait([command], timeout=0.01)
    report_listening(cluster, "192.0.2.7")

    assert "SWARMLET_ADDR=192.0.2.7:8420" in await command


@pytest.mark.usefixtures("terminal")
async def test_declining_leaves_the_api_closed(cluster: Cluster) -> None:
    output = await cluster.run(TOKEN_COMMAND, "n\n")

    assert "swapi_" in output and "works only on a node or through a tunnel" in output
    assert not cluster.agent.config.current.api.public


@pytest.mark.usefixtures("terminal")
async def test_nothing_is_asked_if_a_nodes_file_opens_the_api(cluster: Cluster) -> None:
    report_listening(cluster, "192.0.2.7")

    output = await cluster.run(TOKEN_COMMAND)

    assert "SWARMLET_ADDR=192.0.2.7:8420" in output and "[y/N]" not in output


@pytest.fixture
async def port(tmp_path: Path) -> AsyncIterator[ApiPort]:
    listen = Address("127.0.0.2", a_free_port())
    async with a_single_node_agent(tmp_path) as agent:
        app = an_api_app(agent, None, load_routes())
        async with serve_api(app, listen, None, DescriptorQuota("API", 8), MemoryBudget()) as open_api:
            open_api()
            yield agent.get(ApiPort)


async def check_health(address: Address) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    reader, writer = await asyncio.open_connection(*address)
    writer.write(b"HEAD /healthz HTTP/1.1\r\nHost: localhost\r\n\r\n")
    assert (await reader.readuntil(b"\r\n\r\n")).startswith(b"HTTP/1.1 ")
    return reader, writer


async def test_a_moved_port_ends_the_connections_to_its_old_address(port: ApiPort) -> None:
    old = port.address
    reader, old_writer = await check_health(old)

    port.move(Address("127.0.0.1", old.port))
    kept_reader, writer = await check_health(port.address)
    port.drop_other_connections()

    with closing(old_writer), closing(writer):
        await asyncio.wait_for(reader.read(), 30)
        assert not kept_reader.at_eof()
    with pytest.raises(ConnectionRefusedError):
        await check_health(old)


async def test_a_port_that_cannot_move_keeps_serving(port: ApiPort) -> None:
    taken = Address("127.0.0.1", port.address.port)

    with socket.create_server(taken), pytest.raises(CannotListen):
        port.move(taken)

    _, writer = await check_health(port.address)
    writer.close()
