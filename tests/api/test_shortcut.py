"""The short way to an object answers as aiohttp does, and leaves to aiohttp all that it is not sure of."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
from aiohttp import StreamReader
from aiohttp.base_protocol import BaseProtocol
from aiohttp.http import HttpRequestParser
from hypothesis import given
from hypothesis import strategies as st

from lab.ports import a_free_address
from swarmlet._util.connection_budget import Account
from swarmlet.api import shortcut
from swarmlet.api.peer import Peer
from swarmlet.api.resources import kv
from swarmlet.api.server import make_app, serve
from swarmlet.api.shortcut import plain_request
from tests.api.api_builders import TOKEN, a_peer

BEARER = f"Authorization: Bearer {TOKEN}"
Answer = tuple[str, dict[str, str], bytes]


def request(line: str, *headers: str, body: bytes = b"", token: str = BEARER) -> bytes:
    size = [f"Content-Length: {len(body)}"] if body else []
    return "\r\n".join([f"{line} HTTP/1.1", "Host: localhost", token, *headers, *size, "", ""]).encode() + body


class Client:
    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader, self.writer = reader, writer

    async def ask(self, data: bytes) -> Answer:
        self.writer.write(data)
        return await self.answer()

    async def answer(self) -> Answer:
        async with asyncio.timeout(10):
            status, *lines = (await self.reader.readuntil(b"\r\n\r\n")).decode().strip().split("\r\n")
            headers = dict(line.split(": ", 1) for line in lines)
            return status, headers, await self.reader.readexactly(int(headers["Content-Length"]))

    def close(self) -> None:
        self.writer.transport.abort()

    async def is_ended(self) -> bool:
        async with asyncio.timeout(10):
            return await self.reader.read() == b""


def is_of_aiohttp(answer: Answer) -> bool:
    return "Server" in answer[1]


class Api:
    def __init__(self, peer: Peer, clients: AsyncExitStack) -> None:
        self.peer, self._clients, self.address = peer, clients, a_free_address()
        self.serving = AsyncExitStack()

    async def client(self) -> Client:
        client = Client(*await asyncio.open_connection(*self.address))
        self._clients.callback(client.close)
        return client


@pytest.fixture
async def api(tmp_path: Path) -> AsyncIterator[Api]:
    async with a_peer(tmp_path) as peer, AsyncExitStack() as clients, (api := Api(peer, clients)).serving:
        served = serve(make_app(peer, TOKEN, dict), api.address, None, Account("API", 8))
        (await api.serving.enter_async_context(served))()
        await (await api.client()).ask(request("PUT /v1/kv/known", "Swarmlet-Request: me:2", body=b"1"))
        yield api


class Held:
    """In the place of the handler of `GET`: it answers when it is let."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, value: bytes = b"") -> None:
        self.value = value
        self.has_begun, self.may_end, self.has_ended = asyncio.Event(), asyncio.Event(), asyncio.Event()
        monkeypatch.setitem(kv.OBJECT_HANDLERS, "GET", self._get)

    async def _get(self, peer: Peer, asked: kv.ObjectRequest) -> kv.ObjectReply:
        self.has_begun.set()
        try:
            await self.may_end.wait()
        finally:
            self.has_ended.set()
        return kv.ObjectReply({}, self.value) if self.value else await kv.get_value(peer, asked)


@pytest.mark.parametrize(
    "asked, status",
    [
        (request("GET /v1/kv/known"), 200),
        (request("GET /v1/kv/known?consistency=linearizable"), 200),
        (request("GET /v1/kv/known?consistency=eventual"), 400),
        (request("GET /v1/kv/none"), 404),
        (request("GET /v1/kv/known", token="Authorization: Bearer wrong"), 401),
        (request("PUT /v1/kv/known", token="Accept: */*", body=b"2"), 401),
        (request("PUT /v1/kv/known", 'if-match: "7000"', body=b"2"), 412),
        (request("PUT /v1/kv/known?revision=7000", body=b"2"), 412),
        (request("PUT /v1/kv/known", "Swarmlet-Request: none", body=b"2"), 400),
        (request("PUT /v1/kv/known", "Swarmlet-Request: me:2", body=b"2"), 200),
        (request("PUT /v1/kv/known", "Swarmlet-Request: me:1", body=b"2"), 409),
        (request("PUT /v1/kv/" + "k" * 600, body=b"2"), 400),
        (request("DELETE /v1/kv/known", "If-None-Match: *"), 412),
        (request("DELETE /v1/kv/none"), 200),
    ],
)
async def test_either_way_answers_alike(api: Api, asked: bytes, status: int) -> None:
    client = await api.client()
    short = await client.ask(asked)
    await client.ask(request("GET /healthz"))
    long = await client.ask(asked)

    assert (is_of_aiohttp(short), is_of_aiohttp(long)) == (False, True)
    assert short[0] == long[0] and f" {status} " in short[0]
    assert {**short[1], "Date": "", "Server": ""} == {**long[1], "Date": "", "Server": ""}
    assert short[2] == long[2]


@pytest.mark.parametrize(
    "asked",
    [
        request("PUT /v1/kv/a%2Fb", body=b"1"),
        request("POST /v1/kv/a"),
        request("GET /v1/kv/a?consistency=local&consistency=linearizable"),
        request("GET /v1/kv/a", "Origin: http://elsewhere"),
        request("GET /v1/kv/a", "Connection: close"),
        request("GET /v1/kv/a", "Accept: " + "x" * 5000),
        request("GET /v1/kv/a", "Accept: a\r\n b"),
        request("GET /v1/kv/a", "Accept: a\nContent-Length: 5"),
        request("GET /v1/kv/a").replace(b"1.1", b"1.0"),
        request("GET /v1/kv/a").replace(b"Host: localhost\r\n", b""),
        request("GET /v1/kv/a") * 2,
        request("PUT /v1/kv/a", body=b"12")[:-1],
        request("PUT /v1/kv/a", "Transfer-Encoding: chunked", body=b"0\r\n\r\n"),
        request("PUT /v1/kv/a", "Content-Encoding: gzip", body=b"1"),
        request("PUT /v1/kv/a", "Expect: 100-continue", body=b"1"),
        request("PUT /v1/kv/a", "content-length: 1", body=b"1"),
        request("PUT /v1/kv/a", "Content-Length : 0", body=b"1"),
        request("PUT /v1/kv/a", "Content-Length: +1") + b"1",
    ],
)
def test_what_could_be_read_in_two_ways_is_not_plain(asked: bytes) -> None:
    assert plain_request(asked) is None


PLAIN = request("PUT /v1/kv/a/b?revision=3", "Swarmlet-Request: me:2", "Connection: keep-alive", body=b"value")
SIGNS = st.sampled_from([bytes([each]) for each in b"\r\n\t :;,?#%./=0A\0\x7f\xff"])


@given(st.lists(st.tuples(st.integers(0, len(PLAIN)), st.integers(0, 2), st.just(b"") | SIGNS), max_size=2))
def test_aiohttp_reads_a_plain_request_as_it_is_read_here(edits: list[tuple[int, int, bytes]]) -> None:
    data = PLAIN
    for at, dropped, added in edits:
        data = data[:at] + added + data[at + dropped :]
    ours = plain_request(data)
    assert ours is not None or edits
    if ours is None:
        return

    loop = asyncio.new_event_loop()
    try:
        [(theirs, body)], _, _ = HttpRequestParser(BaseProtocol(loop), loop, 1 << 16).feed_data(data)
    finally:
        loop.close()
    assert isinstance(body, StreamReader) and body.is_eof() and not theirs.should_close
    assert (theirs.method, theirs.url.path, dict(theirs.url.query)) == (ours.method, kv.ROOT + ours.key, ours.query)
    assert (dict(theirs.headers), body.read_nowait()) == (dict(ours.headers), ours.body)


async def test_a_body_that_comes_later_is_waited_for(api: Api) -> None:
    writer, reader, value = await api.client(), await api.client(), b"x" * 900_000

    assert is_of_aiohttp(await writer.ask(request("PUT /v1/kv/large", body=value)))
    answer = await reader.ask(request("GET /v1/kv/large"))
    assert answer[2] == value and not is_of_aiohttp(answer)


@pytest.mark.parametrize("second", ["GET /v1/kv/none", "GET /v1/nodes/none"])
async def test_a_request_that_comes_early_waits_its_turn(
    api: Api, monkeypatch: pytest.MonkeyPatch, second: str
) -> None:
    held, client = Held(monkeypatch), await api.client()
    client.writer.write(request("GET /v1/kv/known"))
    await held.has_begun.wait()
    client.writer.write(request(second))
    await (await api.client()).ask(request("GET /healthz"))  # by now it has come
    held.may_end.set()

    assert (await client.answer())[2] == b"1"
    assert " 404 " in (await client.answer())[0]
    assert (await client.ask(request("GET /v1/kv/known")))[2] == b"1"


async def test_who_does_not_read_is_not_answered_further(api: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    answered, value = 0, b"x" * 1_000_000

    async def get(_peer: Peer, _asked: kv.ObjectRequest) -> kv.ObjectReply:
        nonlocal answered
        answered += 1
        return kv.ObjectReply({}, value)

    monkeypatch.setitem(kv.OBJECT_HANDLERS, "GET", get)
    client, other = await api.client(), await api.client()
    for _ in range(100):
        client.writer.write(request("GET /v1/kv/large"))
        await other.ask(request("GET /healthz"))

    assert answered < 50, "the kernel holds a few"
    for _ in range(100):
        assert (await client.answer())[2] == value


async def test_the_work_for_a_client_that_has_gone_ends(api: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    held, client = Held(monkeypatch), await api.client()
    client.writer.write(request("GET /v1/kv/known"))
    await held.has_begun.wait()
    client.writer.close()

    await asyncio.wait_for(held.has_ended.wait(), 10)


async def test_a_connection_that_is_not_used_is_ended(api: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shortcut, "IDLE_S", 0.05)
    client = await api.client()
    client.writer.write(request("GET /v1/kv/known"))

    async with asyncio.timeout(10):
        await client.reader.read()


async def test_an_agent_that_stops_answers_what_it_has_begun(api: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("swarmlet.api.server.SHUTDOWN_S", 30.0)
    value = b"x" * 30_000_000  # more than the kernel holds
    held, client, idle = Held(monkeypatch, value), await api.client(), await api.client()
    await idle.ask(request("DELETE /v1/kv/none"))
    client.writer.write(request("GET /v1/kv/known"))
    await held.has_begun.wait()

    async with asyncio.TaskGroup() as group:
        group.create_task(api.serving.aclose())
        assert await idle.is_ended()
        held.may_end.set()
        assert (await client.answer())[2] == value and await client.is_ended()
