"""The guard, with curl as its program."""

import asyncio
import os
from subprocess import DEVNULL

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from lab.outbound import LOOPBACK_RULES
from swarmlet._util.child_process import run_child
from swarmlet.model.ids import Address
from swarmlet.outbound.errors import AddressRefused
from swarmlet.outbound.guard import open_guard
from swarmlet.outbound.rules import OutboundRules
from tests.outbound.test_http import Server

pytestmark = pytest.mark.needs("curl")


async def curl(proxy: str, *arguments: object) -> tuple[int, str]:
    command = ("curl", "--silent", "--location", "--noproxy", "", "--proxy", proxy, *map(str, arguments))
    return await run_child(command, 60, stderr=DEVNULL)


async def test_large_bodies_pass_unchanged_in_both_directions(tmp_path) -> None:
    async def echo(request: web.BaseRequest) -> web.Response:
        return web.Response(body=await request.content.read())

    sent, received = tmp_path / "sent", tmp_path / "received"
    sent.write_bytes(os.urandom(5 << 20))

    async with RawTestServer(echo) as server, open_guard(LOOPBACK_RULES, "http") as guard:
        await curl(guard.format_url("socks5h"), "-H", "Expect:", "-T", sent, "-o", received, server.make_url("/echo"))

    assert received.read_bytes() == sent.read_bytes()


async def test_a_redirect_to_a_refused_address_is_not_followed_and_the_guard_says_why() -> None:
    async with Server() as server, Server() as private:
        rules = OutboundRules(allowed=(Address("127.0.0.1", server.port),))
        async with open_guard(rules, "http") as guard:
            url = server.make_url("/").with_query(to=f"http://localhost:{private.port}/")
            status, _ = await curl(guard.format_url("socks5h"), url)

    assert status and server.requests and not private.requests
    assert isinstance(guard.failure, AddressRefused)


@pytest.mark.parametrize("login", ["", "swarmlet:wrong@"])
async def test_another_program_of_the_host_cannot_use_it(login: str) -> None:
    async with Server() as server, open_guard(LOOPBACK_RULES, "http") as guard:
        address = guard.format_url("socks5h").partition("@")[2]
        status, _ = await curl(f"socks5h://{login}{address}", server.make_url("/"))

    assert status and not server.requests


async def test_a_name_cannot_change_its_address_after_the_check(monkeypatch: pytest.MonkeyPatch) -> None:
    answers = iter(["127.0.0.1", "127.0.0.2"])
    loop = asyncio.get_running_loop()
    resolve = loop.getaddrinfo

    async def rebind(host: str, port: int, **options: int) -> list:
        return await resolve(next(answers) if host == "rebinding.test" else host, port, **options)

    monkeypatch.setattr(loop, "getaddrinfo", rebind)
    async with Server() as server, open_guard(LOOPBACK_RULES, "http") as guard:
        url = f"http://rebinding.test:{server.port}/"
        assert await curl(guard.format_url("socks5h"), url) == (0, "page")
        await curl(guard.format_url("socks5h"), url)

    assert isinstance(guard.failure, AddressRefused)
