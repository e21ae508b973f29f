"""Whom the ingress keeps serving when its memory budget is reached. `tests/dataplane/test_memory.py` measures it."""

import asyncio
from contextlib import closing

from swarmlet._util.memory_budget import MemoryBudget
from swarmlet.dataplane.ingress.http2.events import ErrorCode
from swarmlet.model.ids import Address
from tests.dataplane.ingress.http2_client import a_client, a_header_block, headers
from tests.dataplane.ingress.ingress_builders import (
    HOST,
    OWN_CERTIFICATE,
    a_request,
    a_service,
    an_ingress,
    trusting_ssl_context,
)
from tests.dataplane.test_memory import LARGE_BYTES, NO_WINDOW, STREAMS, a_backend, a_block, amplified, requests
from tests.memory_floods import a_flood
from tests.network.network_builders import DEADLINE_S, until

EVENT_STREAM = b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n\r\nfirst"


async def test_an_idle_event_stream_outlasts_a_flood_from_its_own_address() -> None:
    memory = MemoryBudget(4 << 20)
    async with a_service(EVENT_STREAM) as web, an_ingress(to=[web.address], memory=memory) as served:
        reader, writer = await asyncio.open_connection("127.0.0.1", served.port)
        with closing(writer):
            writer.write(a_request())
            await asyncio.wait_for(reader.readuntil(b"first"), DEADLINE_S)

            async with a_flood(Address("127.0.0.1", served.port), 20) as flood:
                flood.send(NO_WINDOW + amplified(a_block("/", host="none")))
                await until(lambda: memory.shed_count >= 15)

                web.connections[0].write(b"second")
                await asyncio.wait_for(reader.readuntil(b"second"), DEADLINE_S)


async def test_many_slow_downloads_fit_and_finish() -> None:
    memory = MemoryBudget(1 << 30)
    async with (
        a_backend() as web,
        an_ingress(to=[web], memory=memory) as served,
        a_flood(Address("127.0.0.1", served.port), 200) as slow_clients,
    ):
        slow_clients.send(a_request("/large"))
        upstreams = served.ingress.upstreams
        await until(lambda: sum(upstream._is_paused for upstream in upstreams) == 200)  # type: ignore[attr-defined]
        memory.tick()

        assert memory.shed_count == 0
        answer = await served.ask(a_request("/large", "GET", HOST, "Connection: close"))
        assert answer.endswith(bytes(LARGE_BYTES))


async def test_a_slow_browser_may_load_a_hundred_large_files() -> None:
    memory = MemoryBudget()
    async with (
        a_backend() as web,
        an_ingress(to=[web], memory=memory) as served,
        a_flood(Address("127.0.0.1", served.port), 1) as browser,
    ):
        browser.send(NO_WINDOW + requests("/large", STREAMS[:100]))
        upstreams = served.ingress.upstreams
        await until(lambda: sum(not upstream.transport.is_reading() for upstream in upstreams) == 100)  # type: ignore[union-attr]
        memory.tick()

        assert memory.shed_count == 0
        assert memory.held_bytes < 12 << 20


async def test_streams_beyond_the_header_budget_are_refused_until_others_end() -> None:
    block = a_header_block(*[("a", "x" * 4_000)] * 4)
    async with a_service(b"") as web, an_ingress(to=[web.address]) as served, a_client(served) as client:
        client.send(amplified(a_block("/")))
        assert (await client.answer(STREAMS[-1])).reset == ErrorCode.REFUSED_STREAM
        await until(lambda: len(web.asked) >= 30)

        web.answer = b"HTTP/1.1 204 No Content\r\n\r\n"
        web.connections[0].write(web.answer)
        await client.until(lambda: any(answer.has_ended for answer in client.answers.values()))
        client.send(headers(block, 301))

        assert (await client.answer(301)).fields[":status"] == "204"


async def test_every_account_is_closed_with_its_connection() -> None:
    memory = MemoryBudget()
    async with a_service() as web, an_ingress(to=[web.address], certificates=OWN_CERTIFICATE, memory=memory) as served:
        https = Address("127.0.0.1", served.https_port)
        async with (
            a_flood(https, 1),
            a_flood(https, 1, trusting_ssl_context("http/1.1"), HOST) as http1,
            a_flood(https, 1, trusting_ssl_context("h2"), HOST) as http2,
        ):
            http1.send(a_request())
            http2.send(NO_WINDOW + requests("/", STREAMS[:1]))
            await until(lambda: len(web.asked) == 2)
            assert len(memory._holders) == 3

        await until(lambda: not memory._holders)
        assert memory.held_bytes == 0
