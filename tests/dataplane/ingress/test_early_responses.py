"""A response that precedes the end of its request's body reaches the client."""

import asyncio
import socket
import ssl
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from swarmlet.dataplane.ingress import limits
from swarmlet.dataplane.ingress.rules import TaskTls
from swarmlet.dataplane.protocol.table import Route, backend_route_key
from swarmlet.model.ids import Address
from tests.dataplane.ingress import http2_client as http2
from tests.dataplane.ingress.generated_requests import HTTP1, HTTP2
from tests.dataplane.ingress.ingress_builders import (
    HOST,
    PEM,
    PORT,
    RunningIngress,
    a_request,
    a_rule,
    an_ingress,
)
from tests.dataplane.relay_nodes import two_nodes
from tests.network.network_builders import BOB, DEADLINE_S, WEB, an_endpoint

REFUSAL = b"HTTP/1.1 413 Content Too Large\r\nContent-Length: 5\r\nConnection: close\r\n\r\nquota"
UPLOAD_BYTES = 30 << 20
PIECE = bytes(16 << 10)
UPLOADS = 20


@contextmanager
def a_refusing_service(response: bytes, tls: ssl.SSLContext | None = None) -> Iterator[Address]:
    """Run a service that responds after reading a little, and closes. The unread body makes the kernel send a reset.

    It runs in a thread, so that the reset can arrive while the ingress is writing.
    """

    def serve() -> None:
        with suppress(OSError):
            while True:
                connection, _ = listener.accept()
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                with tls.wrap_socket(connection, server_side=True) if tls else connection as stream:
                    received_bytes = 0
                    while received_bytes < 2 * len(PIECE) and (data := stream.recv(len(PIECE))):
                        received_bytes += len(data)
                    stream.sendall(response)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        thread = threading.Thread(target=serve, daemon=True)
        thread.start()
        try:
            yield Address(*listener.getsockname())
        finally:
            listener.shutdown(socket.SHUT_RDWR)
            thread.join(DEADLINE_S)


async def upload(served: RunningIngress, version: str) -> tuple[int, bytes]:
    """Upload until a response arrives, and return its status and the end of its body."""
    if version == HTTP2:
        async with http2.a_client(served) as client:
            client.send(http2.frame(http2.SETTINGS, flags=http2.ACK))  # the ingress's window applies from here on
            block = http2.a_header_block(("content-length", str(UPLOAD_BYTES)), method="PUT")
            client.send(http2.headers(block, 1, http2.END_HEADERS))
            client.send(http2.frame(http2.DATA, 1, PIECE) * (limits.WINDOW_BYTES // len(PIECE) - 1))
            answer = await client.answer()
            assert answer.has_ended
            return int(answer.fields[":status"]), answer.body
    request = a_request("/", "PUT", HOST, f"Content-Length: {UPLOAD_BYTES}") + PIECE * 128
    response = await served.ask(request)
    return int(response.split()[1]), response.removesuffix(b"\r\n0\r\n\r\n")[-5:]


async def assert_refusals_arrive(served: RunningIngress, version: str) -> None:
    assert [await upload(served, version) for _ in range(UPLOADS)] == [(413, b"quota")] * UPLOADS


@pytest.mark.parametrize("version", [HTTP1, HTTP2])
@pytest.mark.parametrize("response", [REFUSAL, b"HTTP/1.0 413 Too Large\r\n\r\nquota"], ids=["length", "no length"])
async def test_refusal_survives_the_reset_that_follows_it(version: str, response: bytes) -> None:
    with a_refusing_service(response) as web:
        async with an_ingress(to=[web]) as served:
            await assert_refusals_arrive(served, version)


async def test_success_without_a_length_is_not_completed_by_a_reset() -> None:
    with a_refusing_service(b"HTTP/1.0 200 OK\r\n\r\nhalf") as web:
        async with an_ingress(to=[web]) as served:
            request = a_request("/", "PUT", HOST, f"Content-Length: {UPLOAD_BYTES}") + PIECE * 128
            with pytest.raises((ConnectionError, asyncio.IncompleteReadError)):
                await served.ask(request, until=b"\r\n0\r\n\r\n")


async def test_refusal_over_h2c_survives_the_reset() -> None:
    head = http2.headers([(":status", "413")], 1, http2.END_HEADERS)
    body = http2.frame(http2.DATA, 1, b"quota", http2.END_STREAM)
    # Without GOAWAY, the ingress may send the next upload on the connection that the service is about to close.
    farewell = http2.frame(http2.GOAWAY, 0, (1).to_bytes(4) + bytes(4))
    with a_refusing_service(http2.frame(http2.SETTINGS) + farewell + head + body) as web:
        async with an_ingress(a_rule(is_http2=True), to=[web]) as served:
            await assert_refusals_arrive(served, HTTP1)


async def test_refusal_over_tls_survives_the_reset(tmp_path: Path) -> None:
    (tmp_path / "web.pem").write_bytes(PEM)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "web.pem")
    with a_refusing_service(REFUSAL, context) as web:
        async with an_ingress(a_rule(tls=TaskTls(skips_verification=True)), to=[web]) as served:
            await assert_refusals_arrive(served, HTTP1)


@pytest.mark.parametrize("version", [HTTP1, HTTP2])
async def test_refusal_of_a_task_on_another_node_survives_the_reset(version: str) -> None:
    with a_refusing_service(REFUSAL) as web:
        async with two_nodes() as nodes, an_ingress(proxy=nodes.proxy) as served:
            endpoint = an_endpoint("1", node=BOB)
            nodes.serving[endpoint.task, endpoint.target_port] = web
            served.ingress.update_routes({backend_route_key(WEB, PORT): Route(WEB, (endpoint,))})
            await assert_refusals_arrive(served, version)


async def test_client_that_reads_only_after_a_slow_upload_gets_the_refusal(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "LINGER_S", 0.0)
    async with an_ingress(a_rule(denial="closed")) as served, asyncio.timeout(DEADLINE_S):
        reader, writer = await asyncio.open_connection("127.0.0.1", served.port)
        writer.transport.pause_reading()  # type: ignore[attr-defined]
        writer.write(a_request("/", "PUT", HOST, f"Content-Length: {UPLOAD_BYTES}"))
        for _ in range(25):  # for longer than two checks of the ingress's deadlines
            writer.write(PIECE)
            await writer.drain()
            await asyncio.sleep(0.1)
        writer.transport.resume_reading()  # type: ignore[attr-defined]
        assert (await reader.read(-1)).startswith(b"HTTP/1.1 403 ")
        writer.close()
