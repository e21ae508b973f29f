"""How the API responds when it has more clients than its connection limit allows."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

import pytest

from lab.ports import a_free_address
from swarmlet._util.connection_budget import DescriptorQuota
from swarmlet._util.memory_budget import MemoryBudget
from swarmlet.api import connections
from swarmlet.api.server import serve_api
from swarmlet.main.features import load_routes
from swarmlet.model.observed import Address
from tests.api.api_builders import TOKEN, a_single_node_agent, an_api_app

HEADERS = f"Host: localhost\r\nAuthorization: Bearer {TOKEN}\r\n".encode()


@asynccontextmanager
async def an_api_for(clients: int, directory: Path) -> AsyncIterator[tuple[Address, DescriptorQuota]]:
    address, account = a_free_address(), DescriptorQuota("API", clients)
    async with (
        a_single_node_agent(directory) as agent,
        serve_api(
            an_api_app(agent, TOKEN, load_routes()), address, directory / "api.sock", account, MemoryBudget()
        ) as open_api,
    ):
        open_api()
        yield address, account


class Client:
    """A connection that stays open until the block ends."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader, self.writer = reader, writer

    async def ask(self) -> str:
        """Send a request and return the response head."""
        self.writer.write(b"GET /v1/whoami HTTP/1.1\r\n%b\r\n" % HEADERS)
        async with asyncio.timeout(5):
            return (await self.reader.readuntil(b"\r\n\r\n")).decode()

    def close(self) -> None:
        self.writer.transport.abort()


@asynccontextmanager
async def clients(at: Address | Path, count: int = 1) -> AsyncIterator[list[Client]]:
    connect = (
        partial(asyncio.open_unix_connection, at) if isinstance(at, Path) else partial(asyncio.open_connection, *at)
    )
    created = [Client(*await connect()) for _ in range(count)]
    try:
        yield created
    finally:
        for client in created:
            client.close()
        await asyncio.sleep(0)


async def test_client_over_the_limit_gets_503_while_the_unix_socket_still_works(tmp_path: Path) -> None:
    async with an_api_for(2, tmp_path) as (address, account), clients(address, 2) as served:
        assert all(["200 OK" in await client.ask() for client in served])

        async with clients(address) as [one_more], clients(tmp_path / "api.sock") as [local]:
            refused = await one_more.ask()
            assert refused.startswith("HTTP/1.1 503") and "Retry-After: 1" in refused
            assert "200 OK" in await local.ask()
        assert account.refused == 1

        served[0].close()
        async with asyncio.timeout(5):
            answer = refused
            while "200 OK" not in answer:
                async with clients(address) as [later]:
                    answer = await later.ask()


async def test_idle_unauthenticated_connections_do_not_block_others(tmp_path: Path) -> None:
    async with an_api_for(8, tmp_path) as (address, account), clients(address, 64):
        async with asyncio.timeout(5), clients(address) as [honest]:
            assert "200 OK" in await honest.ask()
        assert account.refused == 0


async def test_incomplete_request_times_out(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    # the slow client must start its request within this time
    monkeypatch.setattr(connections, "REQUEST_TIMEOUT_S", 1.5)
    async with an_api_for(8, tmp_path) as (address, _), clients(address, 2) as [silent, slow]:
        slow.writer.write(b"PUT /v1/stacks/a HTTP/1.1\r\n%bContent-Length: 10\r\n\r\nhalf" % HEADERS)

        async with asyncio.timeout(5):
            assert await silent.reader.read() == b""
            assert (await slow.reader.readline()).startswith(b"HTTP/1.1 408")


async def test_malformed_request_gets_400_and_is_not_logged(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async with an_api_for(8, tmp_path) as (address, _), clients(address) as [stranger]:
        stranger.writer.write(b"GET / HTTP/1.1\r\nHost: localhost\r\n\x00: \x01\r\n\r\n")

        async with asyncio.timeout(5):
            assert (await stranger.reader.readline()).startswith(b"HTTP/1.0 400")
    assert not caplog.records
