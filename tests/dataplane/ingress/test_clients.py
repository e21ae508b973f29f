"""Tests with third-party clients over HTTPS: grpcio, `websockets` and a browser."""

import asyncio
import os
import shutil
from base64 import b64encode
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from hashlib import sha256
from pathlib import Path

import grpc
import pytest
import websockets
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from lab.dashboard import build_browser_environment
from swarmlet.model.ids import Address
from tests.dataplane.ingress.ingress_builders import (
    AUTHORITY,
    HOST,
    OWN_CERTIFICATE,
    PEM,
    a_rule,
    a_service,
    an_ingress,
    trusting_ssl_context,
)
from tests.network.network_builders import DEADLINE_S, until

BIG = bytes(range(256)) * (12 << 10)


class Echo:
    def __init__(self) -> None:
        self.ended = asyncio.Event()
        self.server = grpc.aio.server()
        methods = {
            "Once": grpc.unary_unary_rpc_method_handler(self.once),
            "Each": grpc.stream_stream_rpc_method_handler(self.each),
        }
        self.server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("Echo", methods)])

    async def once(self, request: bytes, context: grpc.aio.ServicerContext) -> bytes:
        if not request:
            await context.abort(grpc.StatusCode.NOT_FOUND, "nothing there")
        context.set_trailing_metadata([("client", dict(context.invocation_metadata())["x-forwarded-for"])])
        return request

    async def each(self, requests: AsyncIterator[bytes], context: grpc.aio.ServicerContext) -> AsyncIterator[bytes]:
        context.add_done_callback(lambda _: self.ended.set())
        async for request in requests:
            yield request


@asynccontextmanager
async def a_channel(echo: Echo) -> AsyncIterator[grpc.aio.Channel]:
    task = Address("127.0.0.1", echo.server.add_insecure_port("127.0.0.1:0"))
    await echo.server.start()
    rule, trusted = a_rule(is_http2=True), grpc.ssl_channel_credentials(AUTHORITY.encode())
    options = [("grpc.ssl_target_name_override", HOST), ("grpc.enable_http_proxy", 0)]
    try:
        async with (
            an_ingress(rule, to=[task], certificates=OWN_CERTIFICATE) as served,
            grpc.aio.secure_channel(f"127.0.0.1:{served.https_port}", trusted, options) as channel,
            asyncio.timeout(3 * DEADLINE_S),
        ):
            yield channel
    finally:
        await echo.server.stop(None)


@pytest.mark.needs("libnghttp2-14")
async def test_grpc_calls_get_their_answers_trailers_and_errors() -> None:
    async with a_channel(Echo()) as channel:
        once, requests = channel.unary_unary("/Echo/Once"), [BIG, *(b"%d" % number for number in range(200))]

        assert await asyncio.gather(*map(once, requests)) == requests
        assert (await once(b"x").trailing_metadata())["client"] == "127.0.0.1"
        failed = once(b"")
        assert (await failed.code(), await failed.details()) == (grpc.StatusCode.NOT_FOUND, "nothing there")


@pytest.mark.needs("libnghttp2-14")
async def test_grpc_streams_both_ways_until_its_client_cancels() -> None:
    echo = Echo()
    async with a_channel(echo) as channel:
        call = channel.stream_stream("/Echo/Each")()
        for message in (b"a", BIG, b"", b"z"):
            await call.write(message)
            assert await call.read() == message

        call.cancel()

        await echo.ended.wait()


@pytest.mark.needs("libnghttp2-14")
async def test_a_grpc_stream_is_finished_by_a_task_that_stops_gracefully() -> None:
    echo = Echo()
    async with a_channel(echo) as channel:
        call = channel.stream_stream("/Echo/Each")()
        await call.write(b"before")
        await call.read()
        stopping = asyncio.create_task(echo.server.stop(DEADLINE_S))
        for _ in range(20):
            await call.write(b"after")
            assert await call.read() == b"after"
        await call.done_writing()

        assert await call.code() == grpc.StatusCode.OK
        await stopping


async def test_websocket_survives_changes_to_rules_tasks_and_certificates() -> None:
    async def echo(connection: websockets.ServerConnection) -> None:
        async for message in connection:
            await connection.send(message)

    async with websockets.serve(echo, "127.0.0.1", 0, subprotocols=["chat"], max_size=None) as server:
        rule, task = a_rule(), Address(*server.sockets[0].getsockname())
        async with an_ingress(rule, to=[task], certificates=OWN_CERTIFICATE) as served, asyncio.timeout(3 * DEADLINE_S):
            at = {"host": "127.0.0.1", "port": served.https_port, "ssl": trusting_ssl_context(), "proxy": None}
            async with websockets.connect(f"wss://{HOST}/", subprotocols=["chat"], max_size=None, **at) as client:
                served.learn(a_rule("/other"))
                served.route()
                served.ingress.certificates.apply_update({HOST: (b"\n" + PEM, True)})

                for sent, heard in (("größe", "größe"), (BIG, BIG), (["frag", "ments"], "fragments"), ("", "")):
                    await client.send(sent)
                    assert await client.recv() == heard
                await (await client.ping())
                await client.close(1001, "bye")
                assert (client.subprotocol, client.close_code, client.close_reason) == ("chat", 1001, "bye")


PAGE = b"""<body><script>
const asked = [...Array(30).keys()].map(n => fetch('/' + n, {method: 'POST', body: 'x'.repeat(n * 30000)}));
Promise.all(asked).then(all => fetch('/result/' +
  all.filter(each => each.ok).length + '/' + performance.getEntriesByType('navigation')[0].nextHopProtocol));
</script>"""


@pytest.mark.skipif(shutil.which("chromium") is None, reason="there is no browser: scripts/setup chromium")
@pytest.mark.cluster
async def test_a_browser_loads_a_page_by_http_2(tmp_path: Path) -> None:
    answer = b"HTTP/1.1 200 OK\r\nContent-Type: text/html\r\nContent-Length: %d\r\n\r\n%b" % (len(PAGE), PAGE)
    key = x509.load_pem_x509_certificate(PEM).public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    async with a_service(answer) as web, an_ingress(to=[web.address], certificates=OWN_CERTIFICATE) as served:
        browser = await asyncio.create_subprocess_exec(
            *("timeout", "120", "chromium", "--headless", "--disable-gpu", "--disable-quic", "--no-proxy-server"),
            *("--disable-background-networking", "--disable-component-update", f"--user-data-dir={tmp_path}"),
            *(["--no-sandbox"] if os.geteuid() == 0 else []),
            f"--host-resolver-rules=MAP {HOST} 127.0.0.1, MAP * ~NOTFOUND",
            f"--ignore-certificate-errors-spki-list={b64encode(sha256(key).digest()).decode()}",
            *("--remote-debugging-port=0", f"https://{HOST}:{served.https_port}/"),  # keeps the browser open
            env=await asyncio.to_thread(build_browser_environment, str(tmp_path)),
        )

        def results() -> list[bytes]:
            return [request.split()[1] for request in web.asked if request.startswith(b"GET /result/")]

        try:
            await until(lambda: bool(results()), 120)
        finally:
            browser.terminate()
            await browser.wait()

    assert results() == [b"/result/30/h2"]
