"""A request that cannot be retried is not sent on a connection that its task is about to close."""

import asyncio

import pytest

from swarmlet.dataplane.ingress import pools
from tests.dataplane.ingress.ingress_builders import HOST, OK, a_request, a_server, a_service, an_ingress
from tests.network.network_builders import until

CLOSE = "Connection: close"
GET = a_request("/", "GET", HOST, CLOSE)


def a_request_with_a_body(method: str = "POST") -> bytes:
    return a_request("/", method, HOST, CLOSE, "Content-Length: 2") + b"ab"


@pytest.fixture(autouse=True)
def generous_idle_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pools, "POOL_IDLE_TIMEOUT_S", 120.0)
    monkeypatch.setattr(pools, "NON_IDEMPOTENT_IDLE_MAX_S", 60.0)


async def close_as_the_next_request_arrives(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    if b"Content-Length" in await reader.readuntil(b"\r\n\r\n"):
        await reader.readexactly(2)
    writer.write(OK)
    await reader.read(1)
    writer.close()


@pytest.mark.parametrize("method", ["GET", "PUT", "POST"])
async def test_body_is_not_sent_on_a_long_idle_connection(method: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pools, "NON_IDEMPOTENT_IDLE_MAX_S", -1.0)
    async with a_server(close_as_the_next_request_arrives) as web, an_ingress(to=[web]) as served:
        await served.ask(GET)
        answer = await served.ask(a_request_with_a_body(method))

    assert answer.startswith(b"HTTP/1.1 200 ")


async def test_task_that_closes_unannounced_gets_each_post_on_a_new_connection() -> None:
    """uWSGI closes after every response, without `Connection: close`."""
    async with a_server(close_as_the_next_request_arrives) as web, an_ingress(to=[web]) as served:
        answers = [await served.ask(request) for request in (GET, GET, *[a_request_with_a_body()] * 4)]

    assert [answer.split()[1] for answer in answers] == [b"200"] * 6


async def test_posts_share_connections_again_once_the_task_keeps_one_open(monkeypatch: pytest.MonkeyPatch) -> None:
    async with a_service() as web, an_ingress(to=[web.address]) as served:

        async def count_connections_for_two_posts() -> int:
            earlier_count = len(web.connections)
            for _ in range(2):
                await served.ask(a_request_with_a_body())
            return len(web.connections) - earlier_count

        assert await count_connections_for_two_posts() == 1
        web.connections[0].close()
        await until(lambda: not served.ingress.upstreams)
        assert await count_connections_for_two_posts() == 2

        with monkeypatch.context() as patch:
            patch.setattr(pools, "POOL_IDLE_TIMEOUT_S", -1.0)
            served.ingress.tick()
        assert await count_connections_for_two_posts() == 1
