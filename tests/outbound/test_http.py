"""Requests to real servers: addresses, redirects, sizes, deadlines and what errors reveal."""

import asyncio
import gzip
from collections.abc import AsyncIterator
from contextlib import closing
from pathlib import Path

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from yarl import URL

from lab.outbound import LOOPBACK_RULES
from swarmlet.model.ids import Address
from swarmlet.outbound.errors import AddressRefused, RequestFailed
from swarmlet.outbound.http import fetch, open_client
from swarmlet.outbound.rules import OutboundRules
from swarmlet.outbound.sockets import open_tunnel


class Server(RawTestServer):
    """Records its requests, and redirects to the query's `to`."""

    def __init__(self) -> None:
        super().__init__(self._respond)
        self.requests: list[web.BaseRequest] = []

    async def _respond(self, request: web.BaseRequest) -> web.Response:
        self.requests.append(request)
        if request.path == "/bomb":
            return web.Response(body=gzip.compress(bytes(8 << 20)), headers={"Content-Encoding": "gzip"})
        if "to" in request.query:
            return web.Response(status=302, headers={"Location": request.query["to"]})
        return web.Response(text="page")


@pytest.fixture
async def server() -> AsyncIterator[Server]:
    async with Server() as started:
        yield started


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost", "0.0.0.0", "0x7f.1", "[::ffff:127.0.0.1]"])
async def test_no_spelling_reaches_loopback(server: Server, host: str) -> None:
    with pytest.raises(RequestFailed, match="leads to a loopback"):
        await fetch(OutboundRules(), f"http://{host}:{server.port}/", or_plain=True)

    assert not server.requests


async def test_each_redirect_is_checked(server: Server) -> None:
    rules = OutboundRules().trust_configured_url(str(server.make_url("/")))

    async with Server() as private, open_client(rules, stall_s=60) as client:
        async with await client.get_following_redirects(server.make_url("/?to=/moved")) as response:
            assert await response.text() == "page"
        with pytest.raises(AddressRefused):
            await client.get_following_redirects(server.make_url("/").with_query(to=str(private.make_url("/"))))

    assert not private.requests


async def test_the_size_is_counted_after_decompression(server: Server) -> None:
    with pytest.raises(RequestFailed, match="larger than"):
        await fetch(LOOPBACK_RULES, str(server.make_url("/bomb")), or_plain=True, timeout_s=60)


async def test_the_logins_in_netrc_are_not_sent(
    server: Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "netrc").write_text("default login root password secret\n")
    monkeypatch.setenv("NETRC", str(tmp_path / "netrc"))

    await fetch(LOOPBACK_RULES, str(server.make_url("/")), or_plain=True, timeout_s=60)

    assert "Authorization" not in server.requests[0].headers


@pytest.mark.parametrize(
    ("reply", "timeout_s", "cause"),
    [
        (b"220 a private banner\r\n\r\n", 60, "no valid response"),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 99\r\n\r\nprivate", 0.3, "in time"),
    ],
)
async def test_an_error_quotes_no_response(reply: bytes, timeout_s: float, cause: str) -> None:
    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            writer.write(reply)
            await reader.read()

    async with await asyncio.start_server(respond, "127.0.0.1", 0) as listener:
        url = f"http://{Address(*listener.sockets[0].getsockname())}/"
        with pytest.raises(RequestFailed, match=cause) as failure:
            await fetch(LOOPBACK_RULES, url, or_plain=True, timeout_s=timeout_s)

    assert "private" not in str(failure.value)


@pytest.mark.parametrize("target", ["https://169.254.169.254", "https://2852039166", "http://localhost.localdomain"])
async def test_t8_9_a_proxy_is_not_asked_for_a_forbidden_address(target: str, monkeypatch: pytest.MonkeyPatch) -> None:
    resolve = (loop := asyncio.get_running_loop()).getaddrinfo
    monkeypatch.setattr(
        loop, "getaddrinfo", lambda host, port, **rest: resolve(host.removesuffix(".localdomain"), port, **rest)
    )
    rules = OutboundRules(proxies={"HTTPS_PROXY": "127.0.0.1:1", "HTTP_PROXY": "127.0.0.1:1"})

    async with open_client(rules, stall_s=60) as client:
        with pytest.raises(AddressRefused):
            await client.request("GET", URL(target), {}, tls=False)
    with pytest.raises(AddressRefused):
        await open_tunnel(rules, URL(target))
