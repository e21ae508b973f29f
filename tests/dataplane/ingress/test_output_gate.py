"""The responses that the ingress holds until its agent has confirmed their writes."""

import asyncio
import secrets
from collections.abc import AsyncIterator
from contextlib import closing

import pytest

from swarmlet.dataplane.ingress import output_gate
from swarmlet.dataplane.ingress.rules import GatedVolume
from swarmlet.dataplane.protocol import confirmations
from swarmlet.dataplane.protocol.messages import read_messages, write_message
from tests.dataplane.ingress.ingress_builders import HOST, OK, a_request, a_rule, a_server, a_service, an_ingress

VOLUMES = (GatedVolume("shop_data", "1", 3),)
GATED = a_rule(gated_volumes=VOLUMES)
POST = a_request("/", "POST", HOST, "Content-Length: 0")
pytestmark = pytest.mark.timeout(60)


class Agent:
    """Answers each query when the test says so."""

    def __init__(self, address: str) -> None:
        self.address = address
        self.queries = asyncio.Queue[tuple[object, asyncio.StreamWriter]]()

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            async for _, (volumes, _age_s) in read_messages(reader):
                self.queries.put_nowait((volumes, writer))

    async def answer(self, refusal: str = "") -> None:
        _, writer = await self.queries.get()
        write_message(writer, confirmations.RESULT, refusal)


@pytest.fixture
async def agent(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Agent]:
    agent = Agent(f"\0test-{secrets.token_hex(8)}")
    monkeypatch.setattr(confirmations, "name_socket", lambda _node: agent.address)
    with closing(await asyncio.start_unix_server(agent.serve, agent.address)):
        yield agent


@pytest.mark.parametrize("method", ["POST", "PUT", "PATCH", "DELETE", "MKCOL"])
async def test_a_write_is_answered_once_its_volumes_are_confirmed_and_a_read_at_once(agent: Agent, method: str) -> None:
    async with a_service() as service, an_ingress(GATED, to=[service.address]) as served:
        writing = asyncio.create_task(served.ask(a_request("/", method, HOST, "Content-Length: 0"), b"ok"))
        volumes, writer = await agent.queries.get()
        assert await served.ask(a_request(), b"ok")
        assert (volumes, writing.done(), agent.queries.empty()) == (VOLUMES, False, True)

        write_message(writer, confirmations.RESULT, "")

        assert (await writing).startswith(b"HTTP/1.1 200")


async def test_a_refusal_becomes_an_error_and_the_connection_stays_usable(agent: Agent) -> None:
    answer = b"HTTP/1.1 201 Created\r\nSet-Cookie: order=1\r\nContent-Length: 2\r\n\r\nok"
    async with a_service(answer) as service, an_ingress(GATED, to=[service.address]) as served:
        response, _ = await asyncio.gather(served.ask(POST + a_request(), b"\r\nok"), agent.answer("it has moved"))

    error, _, later = response.partition(b"HTTP/1.1 201")
    assert error.startswith(b"HTTP/1.1 504") and b"it has moved" in error and b"order=1" not in error
    assert later


async def test_without_an_agent_a_write_is_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(confirmations, "TIMEOUT_S", 0.05)
    async with a_service() as service, an_ingress(GATED, to=[service.address]) as served:
        assert (await served.ask(POST, b"retry")).startswith(b"HTTP/1.1 504")


async def test_an_agent_that_restarts_is_asked_again(agent: Agent) -> None:
    async with a_service() as service, an_ingress(GATED, to=[service.address]) as served:
        writing = asyncio.create_task(served.ask(POST, b"ok"))
        (await agent.queries.get())[1].close()
        await agent.answer()
        assert (await writing).startswith(b"HTTP/1.1 200")


async def test_the_epochs_are_those_from_the_start_of_the_request(agent: Agent) -> None:
    async with a_service(b"") as service, an_ingress(GATED, to=[service.address]) as served:
        writing = asyncio.create_task(served.ask(POST, b"ok"))
        while not service.asked:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        served.learn(a_rule(gated_volumes=(VOLUMES[0]._replace(epoch=4),)))
        service.connections[0].write(OK)
        assert (await agent.queries.get())[0] == VOLUMES
        writing.cancel()


@pytest.mark.parametrize(
    ("start", "end", "last_byte"),
    [
        (b"Content-Length: 9\r\n\r\nbegun", b"done", b"e"),
        (b"Transfer-Encoding: chunked\r\n\r\n5\r\nbegun\r\n", b"4\r\ndone\r\n0\r\n\r\n", b"0\r\n\r\n"),
    ],
    ids=["length", "chunked"],
)
@pytest.mark.parametrize("refusal", ["", "no"])
async def test_the_end_of_a_long_response_is_confirmed_too(
    agent: Agent, start: bytes, end: bytes, last_byte: bytes, refusal: str
) -> None:
    async with a_service(b"HTTP/1.1 200 OK\r\n" + start) as service, an_ingress(GATED, to=[service.address]) as served:
        reader, writer = await asyncio.open_connection("127.0.0.1", served.port)
        with closing(writer):
            writer.write(a_request("/", "POST", HOST, "Content-Length: 0", "Connection: close"))
            await agent.answer()
            await reader.readuntil(b"begun")
            service.connections[0].write(end)
            await reader.readuntil(b"don")
            await agent.answer(refusal)
            (rest,) = await asyncio.gather(reader.read(), return_exceptions=True)

    assert (isinstance(rest, bytes) and rest.endswith(last_byte)) == (not refusal)


async def test_a_large_response_is_held_in_little_memory_and_arrives_whole(agent: Agent) -> None:
    body = secrets.token_bytes(16 << 20)

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body))

    async with a_server(respond) as address, an_ingress(GATED, to=[address]) as served:
        request = a_request("/", "POST", HOST, "Content-Length: 0", "Connection: close")
        reading = asyncio.create_task(served.ask(request))
        _, writer = await agent.queries.get()
        (upstream,) = served.ingress.upstreams
        exchange = upstream._exchange
        assert output_gate.HELD_BYTES_MAX <= exchange.measure_memory() < len(body) / 8
        write_message(writer, confirmations.RESULT, "")
        await agent.answer()
        assert (await reading).endswith(body)


async def test_writes_beyond_the_open_queries_share_one(agent: Agent, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(output_gate, "QUERIES_MAX", 1)
    async with a_service() as service, an_ingress(GATED, to=[service.address]) as served:
        first = asyncio.create_task(served.ask(POST, b"ok"))
        _, writer = await agent.queries.get()
        later = asyncio.gather(*(served.ask(POST, b"ok") for _ in range(10)))
        lane = served.ingress._context.gate._lanes[VOLUMES]
        while lane.next_query is None or len(lane.next_query.is_done._waiters) < 10:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        write_message(writer, confirmations.RESULT, "")
        await first
        assert not later.done()
        await agent.answer()
        assert len(await later) == 10
