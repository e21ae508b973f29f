"""Tests for HTTP/1.1 protocol upgrades such as WebSocket."""

import asyncio

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from swarmlet.model.ids import Address
from tests.dataplane.ingress.ingress_builders import (
    HOST,
    OK,
    a_request,
    a_server,
    a_service,
    an_ingress,
)
from tests.network.network_builders import DEADLINE_S, until

SWITCH = "Connection: Upgrade", "Upgrade: websocket"
SWITCHED = b"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n"


async def echo(request: web.Request) -> web.WebSocketResponse:
    socket = web.WebSocketResponse(max_msg_size=0)
    await socket.prepare(request)
    async for message in socket:
        await socket.send_bytes(message.data)
    return socket


async def test_a_web_socket_echoes_small_and_large_messages() -> None:
    app = web.Application()
    app.router.add_get("/ws", echo)
    async with TestServer(app) as server, an_ingress(to=[Address("127.0.0.1", server.port or 0)]) as served:
        headers, url = {"Host": HOST}, f"http://127.0.0.1:{served.port}/ws"
        async with (
            aiohttp.ClientSession() as session,
            session.ws_connect(url, headers=headers, max_msg_size=0) as socket,
        ):
            for size_bytes in (1, 1_000, 3_000_000):
                await socket.send_bytes(bytes(size_bytes))
                assert len(await socket.receive_bytes(timeout=DEADLINE_S)) == size_bytes
            assert await socket.close(code=1000)
            assert socket.close_code == 1000
        await until(lambda: served.proxy.counters.active == 0 and not served.ingress.upstreams)


async def test_bytes_sent_before_the_101_response_reach_the_backend() -> None:
    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        head = await reader.readuntil(b"\r\n\r\n")
        assert b"\r\nConnection: Upgrade\r\n" in head and b"\r\nUpgrade: websocket\r\n" in head
        writer.write(SWITCHED + b"hello ")
        writer.write(await reader.readexactly(5))

    async with a_server(serve) as web_, an_ingress(to=[web_]) as served:
        answer = await served.ask(a_request("/", "GET", HOST, *SWITCH) + b"early", until=b"early")

    assert answer.startswith(b"HTTP/1.1 101 ")
    assert answer.endswith(b"\r\n\r\nhello early")


async def test_upgraded_connection_supports_half_close() -> None:
    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(SWITCHED)
        question = await reader.read(-1)
        writer.write(b"you said " + question)
        writer.close()

    async with a_server(serve) as web_, an_ingress(to=[web_]) as served, asyncio.timeout(DEADLINE_S):
        reader, writer = await asyncio.open_connection("127.0.0.1", served.port)
        writer.write(a_request("/", "GET", HOST, *SWITCH))
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"all of it")
        writer.write_eof()
        assert await reader.read(-1) == b"you said all of it"
        writer.close()
        await until(lambda: served.proxy.counters.active == 0 and not served.ingress.upstreams)


async def test_declined_upgrade_leaves_the_connection_usable() -> None:
    async with a_service(OK) as web_, an_ingress(to=[web_.address]) as served:
        first = a_request("/1", "GET", HOST, *SWITCH)
        answer = await served.ask(first + a_request("/2", "GET", HOST, "Connection: close"))

    assert answer.count(b"\r\n\r\nok") == 2
    assert [head.split(b" ")[1] for head in web_.asked] == [b"/1", b"/2"]


async def test_upgrade_to_tls_is_ignored() -> None:
    """Apache HttpClient offers this upgrade with every request."""
    async with a_service() as web_, an_ingress(to=[web_.address]) as served:
        await served.ask(a_request("/", "GET", HOST, "Connection: Upgrade", "Upgrade: TLS/1.2"), until=b"ok")


async def test_h2c_upgrade_cannot_bypass_the_rules() -> None:
    for protocols in ("h2c", "echo,h2c", "echo ,\th2c"):
        async with a_service(OK) as web_, an_ingress(to=[web_.address]) as served:
            fields = "Connection: Upgrade, HTTP2-Settings, close", f"Upgrade: {protocols}", "HTTP2-Settings: AAAA"
            await served.ask(a_request("/", "GET", HOST, *fields))

        assert not [head for head in web_.asked if b"h2c" in head or b"HTTP2" in head]


async def test_stalled_backend_applies_backpressure_after_an_upgrade() -> None:
    stop = asyncio.Event()

    async def deaf(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.transport.pause_reading()  # type: ignore[attr-defined]
        writer.write(SWITCHED)
        await stop.wait()

    async with a_server(deaf) as web_, an_ingress(to=[web_]) as served:
        reader, writer = await asyncio.open_connection("127.0.0.1", served.port)
        writer.write(a_request("/", "GET", HOST, *SWITCH))
        await reader.readuntil(b"\r\n\r\n")
        (upstream,) = served.ingress.upstreams
        assert upstream.transport is not None
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(1.0):
                while upstream.transport.get_write_buffer_size() < 4 << 20:
                    writer.write(bytes(1 << 16))
                    await writer.drain()
        stop.set()
        writer.transport.abort()


async def test_many_pipelined_failed_upgrades_are_all_answered() -> None:
    """Each request is answered in its own loop iteration before the next one is read."""
    async with a_service() as web_, an_ingress(to=[web_.address]) as served:
        request = a_request("/", "GET", "other.example.org", *SWITCH) * 500
        answer = await served.ask(request + a_request("/", "GET", HOST, "Connection: close"))

    assert answer.count(b"HTTP/1.1 404 ") == 500 and answer.endswith(b"ok")


BODIES = {
    "length": ("Content-Length: 4", b"\r\n\r\n"),
    "chunks": ("Transfer-Encoding: chunked", b"4\r\n\r\n\r\n\r\n0\r\nA: b\r\n\r\n"),
}
with_each_body = pytest.mark.parametrize(("framing", "body"), BODIES.values(), ids=BODIES)


@with_each_body
@pytest.mark.parametrize("is_early", [False, True], ids=["after-the-body", "before-the-body"])
@pytest.mark.parametrize("options", ["Upgrade", "close, Upgrade"])
async def test_request_with_a_body_is_upgraded(framing: str, body: bytes, is_early: bool, options: str) -> None:
    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        assert b"\r\nUpgrade: websocket\r\n" in await reader.readuntil(b"\r\n\r\n")
        received = b"" if is_early else await reader.readexactly(len(body))
        writer.write(SWITCHED)
        writer.write(received + await reader.read(-1))
        writer.close()

    head = a_request("/", "POST", HOST, f"Connection: {options}", "Upgrade: websocket", framing)
    raw = b"\r\nGET /raw HTTP/1.1\r\n\r\n"
    async with a_server(serve) as web_, an_ingress(to=[web_]) as served, asyncio.timeout(DEADLINE_S):
        reader, writer = await asyncio.open_connection("127.0.0.1", served.port)
        writer.write(head if is_early else head + body + raw)
        assert (await reader.readuntil(b"\r\n\r\n")).startswith(b"HTTP/1.1 101 ")
        writer.write(body + raw + b"more" if is_early else b"more")
        writer.write_eof()
        assert await reader.read(-1) == body + raw + b"more"
        writer.close()


@with_each_body
async def test_task_that_declines_an_upgrade_with_a_body_gets_no_more_on_that_connection(
    framing: str, body: bytes
) -> None:
    """Some servers do not read such a body, and would take it for the next request."""
    heads = []

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        heads.append(await reader.readuntil(b"\r\n\r\n"))
        if b"Upgrade" in heads[-1]:
            await reader.readexactly(len(body))
        writer.write(OK)
        assert not await reader.read(-1)

    async with a_server(serve) as web_, an_ingress(to=[web_]) as served:
        first = a_request("/1", "POST", HOST, *SWITCH, framing) + body
        answer = await served.ask(first + a_request("/2", "GET", HOST, "Connection: close"))

    assert answer.count(b"\r\n\r\nok") == 2
    assert b"\r\nConnection: Upgrade, close\r\n" in heads[0] and heads[1].startswith(b"GET /2 ")


async def test_response_to_an_earlier_request_does_not_decline_a_pipelined_upgrade() -> None:
    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while b"Upgrade" not in await reader.readuntil(b"\r\n\r\n"):
            writer.write(OK)
        writer.write(SWITCHED)
        writer.write(await reader.readexactly(6))

    async with a_server(serve) as web_, an_ingress(to=[web_]) as served:
        await served.ask(a_request() + a_request("/", "GET", HOST, *SWITCH) + b"\0early", until=b"\0early")


async def test_upgrade_during_a_stalled_upload_keeps_the_backpressure() -> None:
    is_stalled, stop = asyncio.Event(), asyncio.Event()

    async def deaf(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.transport.pause_reading()  # type: ignore[attr-defined]
        await is_stalled.wait()
        writer.write(SWITCHED)
        await stop.wait()

    async with a_server(deaf) as web_, an_ingress(to=[web_]) as served, asyncio.timeout(DEADLINE_S):
        reader, writer = await asyncio.open_connection("127.0.0.1", served.port)
        writer.write(a_request("/", "POST", HOST, *SWITCH, f"Content-Length: {1 << 30}") + bytes(32 << 20))
        await until(lambda: any(task.transport.get_write_buffer_size() > 1 << 16 for task in served.ingress.upstreams))  # type: ignore[union-attr]
        is_stalled.set()
        await reader.readuntil(b"\r\n\r\n")
        for _ in range(20):
            await served.ask(a_request(host="other.example.org"), until=b"\r\n\r\n")  # gives the ingress time to read

        (upstream,) = served.ingress.upstreams
        assert upstream.transport is not None and upstream.transport.get_write_buffer_size() < 2 << 20
        stop.set()
        writer.transport.abort()
