"""Tests for retries, timeouts and error responses when backends fail."""

import asyncio
import json
import socket

import pytest

from lab.ports import a_free_port
from swarmlet.cluster.transport.sockets import borrow_socket
from swarmlet.dataplane.ingress import limits
from swarmlet.dataplane.proxy import endpoints
from swarmlet.model.ids import Address
from tests.dataplane.ingress.ingress_builders import (
    HOST,
    OK,
    a_request,
    a_rule,
    a_server,
    a_service,
    an_ingress,
)
from tests.network.network_builders import DEADLINE_S, until

CLOSE = "Connection: close"


@pytest.fixture
def patience(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(endpoints, "CONNECT_TIMEOUT_S", 0.3)


async def fails(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    await reader.readuntil(b"\r\n\r\n")
    writer.close()


async def test_failed_request_is_retried_on_another_task() -> None:
    async with a_service() as web, a_server(fails) as bad, an_ingress(to=[bad, bad, web.address]) as served:
        for _ in range(6):
            assert (await served.ask(a_request("/", "GET", HOST, CLOSE))).endswith(b"ok")


async def test_non_idempotent_request_is_not_retried() -> None:
    async with a_service() as web, a_server(fails) as bad, an_ingress(to=[bad, web.address]) as served:
        request = a_request("/", "POST", HOST, CLOSE, "Content-Length: 0")
        served_well = 0
        async with asyncio.timeout(DEADLINE_S):
            while (answer := await served.ask(request)).endswith(b"ok"):
                served_well += 1

        assert answer.startswith(b"HTTP/1.1 502 ") and b"shop.web closed the connection without a response" in answer
        assert len(web.asked) == served_well


async def test_any_request_is_retried_when_the_connection_is_refused() -> None:
    nobody = Address("127.0.0.1", a_free_port())
    async with a_service() as web, an_ingress(to=[nobody, web.address]) as served:
        for _ in range(4):
            request = a_request("/", "POST", HOST, CLOSE, "Content-Length: 4") + b"body"
            assert (await served.ask(request)).endswith(b"ok")
        assert all(other_request.endswith(b"\r\n\r\nbody") for other_request in web.asked)


async def test_request_is_retried_when_a_pooled_connection_was_closed() -> None:
    """Some servers close a keep-alive connection without notice just as the next request arrives."""
    asked = 0

    async def once(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        nonlocal asked
        await reader.readuntil(b"\r\n\r\n")
        asked += 1
        writer.write(OK)
        await reader.readuntil(b"\r\n\r\n")
        writer.transport.abort()

    async with a_server(once) as web, an_ingress(to=[web]) as served:
        for number in range(1, 4):
            assert (await served.ask(a_request("/", "GET", HOST, CLOSE))).endswith(b"ok")
            assert asked == number


async def test_request_waits_longer_while_its_service_is_replaced(patience: None) -> None:
    async with a_service() as web, an_ingress() as served:
        served.route(is_being_replaced=True)
        held = asyncio.create_task(served.ask(a_request("/", "GET", HOST, CLOSE)))
        await asyncio.wait([held], timeout=3 * endpoints.CONNECT_TIMEOUT_S)
        served.route(web.address)

        assert (await held).startswith(b"HTTP/1.1 200 ")


async def test_wait_for_a_replacement_has_a_limit(monkeypatch: pytest.MonkeyPatch, patience: None) -> None:
    monkeypatch.setattr(endpoints, "WAKE_TIMEOUT_S", 0.5)
    async with an_ingress() as served:
        served.route(is_being_replaced=True)

        assert (await served.ask(a_request("/", "GET", HOST, CLOSE))).startswith(b"HTTP/1.1 503 ")


async def test_error_page_gives_the_reason_and_leaks_no_address(patience: None) -> None:
    nobody = Address("127.0.0.1", a_free_port())
    async with an_ingress(a_rule("/shop")) as served:
        none = await served.ask(a_request("/shop/x", "GET", HOST, CLOSE))
        served.route(nobody)
        deaf = await served.ask(a_request("/shop/x", "GET", HOST, CLOSE, "Accept: application/json"))
        unknown = await served.ask(a_request("/", "GET", "other.example.org", CLOSE))

    assert none.startswith(b"HTTP/1.1 503 Service Unavailable\r\n") and b"\r\nRetry-After: 5\r\n" in none
    assert b"no healthy task of shop.web\nroute: shop.example.org/shop\nrequest: " in none
    reported = json.loads(deaf.partition(b"\r\n\r\n")[2])
    assert (reported["status"], reported["reason"]) == (502, "no task of shop.web accepts connections")
    assert unknown.startswith(b"HTTP/1.1 404 Not Found\r\n")
    assert b"127.0.0.1" not in none + deaf + unknown


async def test_response_timeout_returns_504() -> None:
    async def hangs(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(-1)

    async with a_server(hangs) as web, an_ingress(a_rule(response_timeout_s=0.5), to=[web]) as served:
        answer = await served.ask(a_request("/", "GET", HOST, CLOSE))

        assert answer.startswith(b"HTTP/1.1 504 ")
        assert b"shop.web did not respond within 0.5 s" in answer
        await until(lambda: not served.ingress.upstreams)


async def test_request_waits_for_a_task_to_become_available() -> None:
    async with a_service() as web, an_ingress() as served:
        asking = asyncio.create_task(served.ask(a_request("/", "GET", HOST, CLOSE)))
        await until(lambda: served.proxy.counters.active == 1)

        served.route(web.address)

        assert (await asking).endswith(b"ok")


async def test_incomplete_request_headers_time_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "HEAD_TIMEOUT_S", 0.2)
    monkeypatch.setattr(limits, "IDLE_TIMEOUT_S", 1.0)
    async with an_ingress() as served:
        silent, slow = await asyncio.gather(served.ask(b""), served.ask(a_request()[:-2]))

        assert silent == b""
        assert slow.startswith(b"HTTP/1.1 408 ")
        await until(lambda: served.proxy.counters.active == 0)


async def test_incomplete_request_body_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "STALL_TIMEOUT_S", 0.2)
    async with a_service() as web, an_ingress(a_rule(response_timeout_s=0.2), to=[web.address]) as served:
        answer = await served.ask(a_request("/", "POST", HOST, "Content-Length: 4") + b"bo")

        assert answer.startswith(b"HTTP/1.1 408 ")
        await until(lambda: not served.ingress.upstreams)


async def test_clients_over_the_descriptor_quota_are_refused_and_others_served() -> None:
    async with a_service() as web, an_ingress(to=[web.address], descriptors=16) as served, asyncio.timeout(DEADLINE_S):
        reader, early = await asyncio.open_connection("127.0.0.1", served.port)
        slow = [socket.create_connection(("127.0.0.1", served.port)) for _ in range(30)]
        await until(lambda: served.proxy.counters.over_limit == 30 - served.proxy.counters.active + 1)

        early.write(a_request())
        await reader.readuntil(b"ok")

        for connection in (early, *slow):
            connection.close()
        await until(lambda: served.proxy.counters.active == 0)
        assert (await served.ask(a_request("/", "GET", HOST, CLOSE))).endswith(b"ok")
        await until(lambda: served.ingress.account.used == 1 + len(served.ingress.upstreams))


async def test_fast_failing_task_does_not_attract_all_requests() -> None:
    """A task that fails immediately always has the fewest requests in flight."""
    async with a_service() as web, a_server(fails) as bad, an_ingress(to=[bad, web.address]) as served:
        request = a_request("/", "POST", HOST, CLOSE, "Content-Length: 0")
        answers = [await served.ask(request) for _ in range(20)]

        assert sum(answer.endswith(b"ok") for answer in answers) >= 17


async def test_connection_closed_by_the_backend_is_not_reused() -> None:
    async def once(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(OK)
        writer.close()

    async with a_server(once) as web, an_ingress(to=[web]) as served:
        for _ in range(10):
            answer = await served.ask(a_request("/", "POST", HOST, CLOSE, "Content-Length: 0"))
            assert answer.endswith(b"ok")
            await until(lambda: all(not upstream.is_open for upstream in served.ingress.upstreams))


async def test_non_idempotent_request_avoids_a_just_closed_connection() -> None:
    async with a_service() as web, an_ingress(to=[web.address]) as served:
        reader, writer = await asyncio.open_connection("127.0.0.1", served.port)
        writer.write(a_request())
        await reader.readuntil(b"ok")
        writer.write(a_request("/buy", "POST", HOST, "Content-Length: 0"))
        with borrow_socket(web.connections[0].get_extra_info("socket")) as connection:
            connection.shutdown(socket.SHUT_WR)  # the ingress sees both events in one iteration, the request first
        answer = await reader.readuntil(b"\r\n\r\n")
        writer.close()

    assert answer.startswith(b"HTTP/1.1 200 ")
