"""Authentication, tested with raw bytes, including requests that no HTTP library would send."""

import asyncio
import json
import os
import socket
import tempfile
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from aiohttp.test_utils import TestServer

from lab.ports import a_free_address
from swarmlet._util.connection_budget import DescriptorQuota
from swarmlet._util.memory_budget import MemoryBudget
from swarmlet.api.server import serve_api
from swarmlet.main.features import load_routes
from tests.api.api_builders import TOKEN, a_single_node_agent, an_api_app

NOBODY = 65534
BEARER = b"Authorization: Bearer " + TOKEN.encode()

Answer = tuple[int, dict[str, str], str]
"""The status, the headers with lowercase names, and the problem's detail."""


async def ask(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, path: str, *headers: bytes) -> Answer:
    writer.write(b"\r\n".join([f"GET {path} HTTP/1.1".encode(), b"Connection: close", *headers, b"", b""]))
    head, _, body = (await reader.read()).partition(b"\r\n\r\n")
    writer.close()
    first, *rest = head.decode().split("\r\n")
    named = {name.lower(): value for name, _, value in (line.partition(": ") for line in rest)}
    return int(first.split()[1]), named, json.loads(body).get("detail", "")


async def over_tcp(directory: Path, token: str | None, *headers: bytes, path: str = "/v1/nodes/none") -> Answer:
    async with (
        a_single_node_agent(directory) as agent,
        TestServer(an_api_app(agent, token, load_routes())) as server,
    ):
        return await ask(*await asyncio.open_connection("127.0.0.1", server.port), path, *headers)


@asynccontextmanager
async def a_socket(directory: Path) -> AsyncIterator[Path]:
    """The Unix socket of an agent without a token."""
    path = directory / "api.sock"
    listen = a_free_address()
    async with (
        a_single_node_agent(directory) as agent,
        serve_api(
            an_api_app(agent, None, load_routes()), listen, path, DescriptorQuota("API", 8), MemoryBudget()
        ) as open_api,
    ):
        open_api()
        yield path


@pytest.mark.parametrize("given", [b"Bearer wrong", b"Bearer \xff\xfe", "Bearer tökén".encode(), b""])
async def test_wrong_token_returns_401_with_a_hint(tmp_path: Path, given: bytes) -> None:
    status, headers, detail = await over_tcp(tmp_path, TOKEN, b"Host: localhost", b"Authorization: " + given)

    assert (status, headers["www-authenticate"]) == (401, "Bearer")
    assert "SWARMLET_TOKEN" in detail


async def test_valid_token_is_accepted(tmp_path: Path) -> None:
    status, _, detail = await over_tcp(tmp_path, TOKEN, b"Host: any", BEARER)

    assert status == 404 and "'none'" in detail


async def test_loopback_requests_are_refused_without_a_token_file(tmp_path: Path) -> None:
    """Any local user can connect to loopback, and permission to deploy means root on the agent's host."""
    for headers in ((), (BEARER,), (b"Authorization: Bearer None",), (b"Authorization:",)):
        status, _, detail = await over_tcp(tmp_path, None, b"Host: localhost", *headers)

        assert status == 401 and "Unix socket" in detail


async def test_a_probe_needs_no_token(tmp_path: Path) -> None:
    assert (await over_tcp(tmp_path, None, b"Host: any", path="/healthz"))[0] == 200


@pytest.mark.parametrize("origin", [b"http://evil.example", b"null", b"http://[", b"http://localhost:3000", b"\xff"])
async def test_foreign_origin_is_refused_even_with_the_token(tmp_path: Path, origin: bytes) -> None:
    status, _, detail = await over_tcp(tmp_path, TOKEN, b"Host: localhost", BEARER, b"Origin: " + origin)

    assert status == 403 and "does not accept cross-" in detail


async def test_t4_11_unix_socket_needs_no_token_but_requires_a_local_host_header(tmp_path: Path) -> None:
    """The socket may be forwarded to a host with a browser, where DNS rebinding must not give a page access."""
    async with a_socket(tmp_path) as path:
        local = await ask(*await asyncio.open_unix_connection(path), "/v1/nodes/none", b"Host: localhost")
        foreign = await ask(*await asyncio.open_unix_connection(path), "/v1/nodes/none", b"Host: evil.example")

    assert local[0] == 404 and "'none'" in local[2]
    assert foreign[0] == 403 and "localhost" in foreign[2]


@pytest.fixture
def open_directory() -> Iterator[Path]:
    with tempfile.TemporaryDirectory() as name:
        Path(name).chmod(0o755)
        yield Path(name)


def connected_as(user: int, path: Path) -> socket.socket:
    """Loosen the socket's file mode and connect to it as `user`."""
    assert path.stat().st_mode & 0o777 == 0o600
    path.chmod(0o666)
    sock = socket.socket(socket.AF_UNIX)
    os.seteuid(user)
    try:
        sock.connect(str(path))
    finally:
        os.seteuid(0)
    return sock


@pytest.mark.root
async def test_another_user_is_refused_regardless_of_the_socket_mode(open_directory: Path) -> None:
    async with a_socket(open_directory) as path:
        streams = await asyncio.open_unix_connection(sock=connected_as(NOBODY, path))
        status, _, detail = await ask(*streams, "/v1/status", b"Host: localhost")

    assert status == 403 and f"user {NOBODY}" in detail
