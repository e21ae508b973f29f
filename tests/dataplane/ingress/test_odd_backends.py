"""Tests for tasks that hang, send sloppy responses or authenticate whole connections."""

import asyncio

import pytest

from swarmlet.dataplane.ingress import exchange
from tests.dataplane.ingress import http2_client as http2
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
STATUS = b"HTTP/1.1 200 OK\r\n"
SLOPPY = {
    "bare line feeds": b"HTTP/1.1 200 OK\nX-A: b c\nContent-Length: 2\n\nok",
    "a script's line feeds": STATUS + b"Content-Length: 2\r\nX-A: b c\n\nok",
    "a folded line": STATUS + b"X-A: b\r\n  c\r\nContent-Length: 2\r\n\r\nok",
    "the same length twice": STATUS + b"X-A: b c\r\nContent-Length: 2\r\ncontent-length: 2\r\n\r\nok",
    "a length and chunks": STATUS
    + b"X-A: b c\r\nContent-Length: 9\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nok\r\n0\r\n\r\n",
    "chunked twice": STATUS
    + b"X-A: b c\r\nTransfer-Encoding: chunked\r\ntransfer-encoding: Chunked\r\n\r\n2\r\nok\r\n0\r\n\r\n",
    "a space before the colon": STATUS + b"X-A : b c\r\nContent-Length : 2\r\n\r\nok",
    "after interim responses": b"HTTP/1.1 103 A\r\n\r\nHTTP/1.1 103 B\n\n"
    + STATUS
    + b"X-A: b c\nContent-Length: 2\n\nok",
}


@pytest.mark.parametrize("piece_bytes", [3, 1_000])
@pytest.mark.parametrize("fault", SLOPPY)
async def test_sloppy_response_is_repaired_and_its_connection_closed(fault: str, piece_bytes: int) -> None:
    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        for start in range(0, len(SLOPPY[fault]), piece_bytes):
            writer.write(SLOPPY[fault][start : start + piece_bytes])
            await asyncio.sleep(0)

    async with a_server(serve) as web, an_ingress(to=[web]) as served:
        answer = await served.ask(a_request("/", "GET", HOST, CLOSE))
        assert not any(connection.is_open for connection in served.ingress.upstreams)

    assert answer.count(b" 103 ") == SLOPPY[fault].count(b" 103 ")
    head, _, body = answer.partition(STATUS)[2].partition(b"\r\n\r\n")
    assert head.startswith(b"X-A: b c\r\n") and head.count(b"Content-Length: 2") + head.count(b"chunked") == 1
    assert body == b"ok" or (body.endswith(b"k\r\n0\r\n\r\n") and b"chunked" in head)


@pytest.mark.parametrize("lines", [b"Content-Length: 2\r\nContent-Length: 3", b"X: a\rb", b"X Y: a", b"no colon"])
async def test_ambiguous_response_is_refused_with_the_reason(lines: bytes) -> None:
    async with a_service(STATUS + lines + b"\r\n\r\nok") as web, an_ingress(to=[web.address]) as served:
        answer = await served.ask(a_request("/", "GET", HOST, CLOSE))

    assert answer.startswith(b"HTTP/1.1 502 ") and b"shop.web sent an invalid HTTP response: " in answer


@pytest.mark.parametrize(
    ("response", "reason"),
    [
        (STATUS + b"Transfer-Encoding: gzip\r\nTransfer-Encoding: chunked\r\n\r\n", b"unsupported transfer encoding"),
        (b"HTTP/1.1 101 A\r\nConnection: Upgrade\r\nUpgrade: a\r\n\r\n", b"unrequested protocol upgrade"),
    ],
)
async def test_response_that_no_repair_helps_is_refused_with_its_own_reason(response: bytes, reason: bytes) -> None:
    async with a_service(response) as web, an_ingress(to=[web.address]) as served:
        answer = await served.ask(a_request("/", "GET", HOST, CLOSE))

    assert answer.startswith(b"HTTP/1.1 502 ") and reason in answer


async def logs_in_connections(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    user = b"-"
    while True:
        if b"ann" in await reader.readuntil(b"\r\n\r\n"):
            user = b"A"
        writer.write(OK.replace(b"ok", user + b"!"))


@pytest.mark.parametrize("scheme", ["NTLM", "negotiate"])
@pytest.mark.parametrize("trusted", [(), ("127.0.0.1/32",)])
async def test_connection_login_is_not_shared(scheme: str, trusted: tuple[str, ...]) -> None:
    async with a_server(logs_in_connections) as web, an_ingress(to=[web], trusted=trusted) as served:
        reader, ann = await asyncio.open_connection("127.0.0.1", served.port)
        ann.write(a_request("/", "GET", HOST, f"Authorization: {scheme} ann"))
        assert (await reader.readuntil(b"!")).endswith(b"A!")

        for _ in range(3):
            assert (await served.ask(a_request("/", "GET", HOST, CLOSE))).endswith(b"-!")

        ann.write(a_request())
        assert (await reader.readuntil(b"!")).endswith(b"-!" if trusted else b"A!")
        ann.close()


async def test_hanging_task_is_avoided_after_a_timeout_and_its_request_retried() -> None:
    rule = a_rule(response_timeout_s=0.5)
    async with a_service(b"") as hung, a_service() as web, an_ingress(rule, to=[hung.address, web.address]) as served:
        for _ in range(8):
            assert (await served.ask(a_request("/", "GET", HOST, CLOSE))).endswith(b"ok")

    assert len(hung.asked) == 1


async def test_hanging_task_is_avoided_after_a_client_gave_up(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(exchange, "ABANDONED_AFTER_S", 0.0)
    rule = a_rule(response_timeout_s=0)
    async with a_service(b"") as hung, a_service() as web, an_ingress(rule, to=[hung.address]) as served:
        _, writer = await asyncio.open_connection("127.0.0.1", served.port)
        writer.write(a_request())
        await until(lambda: bool(hung.asked))
        writer.close()
        await until(lambda: not served.ingress.upstreams)
        served.route(hung.address, web.address)

        for _ in range(8):
            assert (await served.ask(a_request("/", "POST", HOST, CLOSE))).endswith(b"ok")


async def test_route_without_a_timeout_waits_indefinitely() -> None:
    async with a_service(b"") as web, an_ingress(a_rule(response_timeout_s=0), to=[web.address]) as served:
        asking = asyncio.create_task(served.ask(a_request("/", "GET", HOST, CLOSE)))
        await until(lambda: bool(web.asked))
        for upstream in served.ingress.upstreams:
            upstream._exchange.tick(1e18)  # type: ignore[attr-defined]
        web.connections[0].write(OK)

        assert (await asyncio.wait_for(asking, DEADLINE_S)).endswith(b"ok")


async def test_unencoded_utf8_in_the_target_is_percent_encoded() -> None:
    async with a_service() as web, an_ingress(to=[web.address]) as served:
        await served.ask(a_request("/ü?q=müller".encode().decode("latin-1"), "GET", HOST, CLOSE))

    assert web.asked[0].startswith(b"GET /%C3%BC?q=m%C3%BCller ")


@pytest.mark.parametrize("trusted", [(), ("127.0.0.1/32",)])
async def test_headers_that_proxies_assert_pass_only_from_trusted_proxies(trusted: tuple[str, ...]) -> None:
    names = "Uri", "Method", "Server", "Tls-Client-Cert", "Tls-Client-Cert-Info"
    fields = [f"X-Forwarded-{name}: forged" for name in names]
    async with a_service() as web, an_ingress(to=[web.address], trusted=trusted) as served:
        await served.ask(a_request("/", "GET", HOST, CLOSE, "X_Forwarded_Uri: forged", *fields))

    assert web.asked[0].count(b"forged") == (len(names) if trusted else 0)


EXPECTING = a_request("/", "PUT", HOST, "Content-Length: 4", "Expect: 100-continue", CLOSE)
CONTINUE = b"HTTP/1.1 100 Continue\r\n\r\n"


@pytest.mark.parametrize("late_interim", [b"", CONTINUE])
async def test_client_is_told_once_to_continue_if_the_task_ignores_its_expectation(late_interim: bytes) -> None:
    async with a_service(late_interim + OK) as web, an_ingress(to=[web.address]) as served, asyncio.timeout(DEADLINE_S):
        reader, writer = await asyncio.open_connection("127.0.0.1", served.port)
        writer.write(EXPECTING)
        assert await reader.readuntil(b"\r\n\r\n") == CONTINUE
        writer.write(b"body")
        answer = await reader.read(-1)
        writer.close()

    assert answer.startswith(STATUS) and web.asked[0].endswith(b"body")


async def test_http2_client_is_told_to_continue_if_the_task_ignores_its_expectation() -> None:
    block = http2.a_header_block(("content-length", "4"), ("expect", "100-continue"), method="PUT")
    async with a_service() as web, an_ingress(to=[web.address]) as served, http2.a_client(served) as client:
        client.send(http2.headers(block, flags=http2.END_HEADERS))
        await client.until(lambda: client.answers[1].fields)
        assert client.answers[1].fields == {":status": "100"}
        client.send(http2.frame(http2.DATA, 1, b"body", http2.END_STREAM))

        assert (await client.answer()).body == b"ok"
