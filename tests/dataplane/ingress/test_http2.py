"""Frame-level HTTP/2 tests: server requirements from RFC 9113, and known attacks."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import cast

import pytest
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.errors import ErrorCodes
from h2.events import ResponseReceived
from hpack import Encoder

from swarmlet.dataplane.ingress import limits
from swarmlet.dataplane.ingress.http2 import library
from tests.dataplane.ingress.http2_client import (
    CONTINUATION,
    DATA,
    END_HEADERS,
    END_STREAM,
    GOAWAY,
    HEADERS,
    PING,
    PREFACE,
    PRIORITY,
    PUSH_PROMISE,
    RST_STREAM,
    SETTINGS,
    WINDOW_UPDATE,
    Answer,
    Http2Client,
    a_client,
    a_header_block,
    frame,
    headers,
    setting,
)
from tests.dataplane.ingress.ingress_builders import (
    HOST,
    OK,
    OWN_CERTIFICATE,
    RunningIngress,
    a_request,
    a_rule,
    a_server,
    a_service,
    an_ingress,
    trusting_ssl_context,
)
from tests.network.network_builders import DEADLINE_S, until

pytestmark = pytest.mark.needs("libnghttp2-14")
GET, CANCEL, INITIAL_WINDOW = headers(a_header_block()), ErrorCodes.CANCEL.to_bytes(4), 4


def post(*fields: tuple[str, str], stream: int = 1) -> bytes:
    return headers(a_header_block(*fields, method="POST"), stream, END_HEADERS)


def in_frames(block: bytes, stream: int = 1) -> bytes:
    first, *others = (block[at : at + 16_000] for at in range(0, len(block), 16_000))
    continued = b"".join(frame(CONTINUATION, stream, other) for other in others)
    return frame(HEADERS, stream, first, END_STREAM) + continued + frame(CONTINUATION, stream, b"", END_HEADERS)


LAST_INDEXED = bytes([0x80 | 62])
TOO_LARGE = {
    "a long field": in_frames(Encoder().encode(a_header_block(("x", "a" * limits.HEAD_BYTES_MAX)))),
    "many fields": in_frames(
        Encoder().encode(a_header_block(*((f"x-{n}", "a") for n in range(limits.FIELDS_MAX + 1))))
    ),
    "a bomb in the table (CVE-2016-6581)": in_frames(
        Encoder().encode(a_header_block(("x", "a" * 3_000))) + LAST_INDEXED * 10_000
    ),
}
MALFORMED = {
    "a name in capitals": headers(a_header_block(("X-A", "b"))),
    "a line end in a value": headers(a_header_block(("x", "a\r\ntransfer-encoding: chunked"))),
    "a line end in a name": headers(a_header_block(("x: a\r\ny", "b"))),
    "a zero byte": headers(a_header_block(("x", "a\0"))),
    "a request in the method": headers(a_header_block(method="GET /admin HTTP/1.1")),
    "a space in the path": headers(a_header_block(path="/ HTTP/1.1")),
    "a path in the host": headers(a_header_block(authority="shop.example.org/admin")),
    "an empty path": headers(a_header_block(path="")),
    "no path": headers(a_header_block(path=None)),
    "no method": headers(a_header_block(method=None)),
    "no scheme": headers(a_header_block(scheme=None)),
    "no host": headers(a_header_block(authority=None)),
    "two paths": headers(a_header_block((":path", "/admin"))),
    "a status": headers(a_header_block(status="200")),
    "an unknown pseudo-header": headers(a_header_block(other="x")),
    "a late pseudo-header": headers(a_header_block(("x", "y"), (":path", "/"), path=None)),
    "chunks": post(("transfer-encoding", "chunked")) + frame(DATA, 1, b"0\r\n\r\n", END_STREAM),
    "a field of a connection": headers(a_header_block(("connection", "keep-alive"))),
    "another TE than trailers": headers(a_header_block(("te", "gzip"))),
    "a length without a body": headers(a_header_block(("content-length", "5"), method="POST")),
    "a length that is none": post(("content-length", "+5")),
    "a request beyond the length": post(("content-length", "0")) + frame(DATA, 1, a_request("/admin"), END_STREAM),
    "a short body": post(("content-length", "5")) + frame(DATA, 1, b"a", END_STREAM),
    "a short body before trailers": post(("content-length", "5")) + frame(DATA, 1, b"a") + headers([("x", "y")]),
    "a zero byte in a name": headers(a_header_block(("x\0y", "a"))),
    "trailers that do not end the request": post() + headers([("x", "y")], flags=END_HEADERS),
    "a line end in a trailer": post() + headers([("x", "y\r\n\r\nGET /admin HTTP/1.1")]),
    "a pseudo-header among trailers": post() + headers([(":path", "/")]),
}
ENDS_THE_CONNECTION = {
    "data without a stream": frame(DATA, 0, b"a"),
    "data on an idle stream": frame(DATA, 1, b"a"),
    "a stream of the server's": headers(a_header_block(), 2),
    "a frame that is too large": post() + frame(HEADERS, 3, bytes(20_000)),
    "a frame without an end": frame(HEADERS, 1, bytes((1 << 24) - 1))[: 1 << 20],
    "more padding than data": post() + frame(DATA, 1, b"\x09a", 8),
    "a block that can't be decoded": frame(HEADERS, 1, b"\x80", END_HEADERS),
    "a block that is interrupted": headers(a_header_block(), flags=0) + frame(PING, 0, bytes(8)),
    "a continuation of nothing": frame(CONTINUATION, 1, b"", END_HEADERS),
    "a short ping": frame(PING, 0, bytes(6)),
    "a ping on a stream": frame(PING, 1, bytes(8)),
    "half a setting": frame(SETTINGS, 0, bytes(3)),
    "a window beyond all numbers": setting(INITIAL_WINDOW, 1 << 31),
    "frames of one byte": setting(5, 1),
    "a window that grows by nothing": frame(WINDOW_UPDATE, 0, bytes(4)),
    "a window that overflows": frame(WINDOW_UPDATE, 0, ((1 << 31) - 1).to_bytes(4)),
    "a push by the client": post() + frame(PUSH_PROMISE, 1, (2).to_bytes(4), END_HEADERS),
    "rapid reset": b"".join(post(stream=n) + frame(RST_STREAM, n, CANCEL) for n in range(1, 4_000, 2)),
    "a flood of pings": frame(PING, 0, bytes(8)) * 50_000,
    "a flood of settings": frame(SETTINGS) * 50_000,
    "a flood of priorities": frame(PRIORITY, 1, bytes(5)) * 50_000,
    "a flood of window updates": frame(WINDOW_UPDATE, 0, (1).to_bytes(4)) * 50_000,
    "a flood of unknown frames": frame(0xEE) * 50_000,
    "a flood of data on a reset stream": post() + frame(RST_STREAM, 1, CANCEL) + frame(DATA, 1, b"a") * 50_000,
    "a flood of provoked resets": b"".join(
        post(("content-length", "0"), stream=n) + frame(DATA, n, b"a") for n in range(1, 4_000, 2)
    ),
    "a flood of empty data": post() + frame(DATA, 1) * 50_000,
    "a flood of continuations": headers(a_header_block(), flags=0) + frame(CONTINUATION, 1) * 50_000,
}
MORE_EXACT_CODES = {
    **{what: [ErrorCodes.ENHANCE_YOUR_CALM] for what in ENDS_THE_CONNECTION if what.startswith(("a flood", "rapid"))},
    **{what: [ErrorCodes.FRAME_SIZE_ERROR] for what in ("a frame that is too large", "a short ping", "half a setting")},
    **{what: [ErrorCodes.FLOW_CONTROL_ERROR] for what in ("a window beyond all numbers", "a window that overflows")},
    "a frame without an end": [ErrorCodes.FRAME_SIZE_ERROR, ErrorCodes.ENHANCE_YOUR_CALM],
    "a block that can't be decoded": [ErrorCodes.COMPRESSION_ERROR],
}


async def reaching_no_task(frames: bytes) -> tuple[Http2Client, Answer]:
    """Send the frames, then assert that a follow-up request is the first one to reach the backend."""
    async with a_service() as web, an_ingress(to=[web.address]) as served, a_client(served) as client:
        client.send(frames)
        answer = await client.answer()

        await served.ask(a_request("/next"), b"ok")
        assert [request.split()[1] for request in web.asked] == [b"/next"]
    return client, answer


@pytest.mark.parametrize("what", MALFORMED)
async def test_a_malformed_request_is_refused_and_reaches_no_task(what: str) -> None:
    client, answer = await reaching_no_task(MALFORMED[what])

    code = client.go_away.error_code if client.go_away else answer.reset
    assert code == ErrorCodes.PROTOCOL_ERROR or answer.fields.get(":status") == "400", answer


@pytest.mark.parametrize("what", ENDS_THE_CONNECTION)
async def test_framing_violation_closes_the_connection(what: str) -> None:
    async with a_service() as web, an_ingress(to=[web.address]) as served, a_client(served) as client:
        client.send(ENDS_THE_CONNECTION[what])

        await client.until(lambda: client.is_closed)

        # RFC 9113, section 5.4: the generic code may replace any specific one.
        codes = {ErrorCodes.PROTOCOL_ERROR, *MORE_EXACT_CODES.get(what, ())}
        assert (client.go_away and client.go_away.error_code) in codes
        await served.ask(a_request(), b"ok")


@pytest.mark.parametrize("what", TOO_LARGE)
async def test_oversized_headers_are_refused_and_reach_no_task(what: str) -> None:
    client, answer = await reaching_no_task(TOO_LARGE[what])

    assert answer.fields.get(":status") == "431" or answer.reset or client.go_away.error_code, answer


async def test_oversized_cookies_give_431_and_spare_the_other_streams() -> None:
    cookies = [("cookie", f"{number}={'a' * 4_000}") for number in range(20)]
    async with a_service() as web, an_ingress(to=[web.address]) as served, a_client(served) as client:
        client.send(post() + in_frames(Encoder().encode(a_header_block(*cookies), huffman=False), 3))
        assert (await client.answer(3)).fields.get(":status") == "431"

        client.send(frame(DATA, 1, b"body", END_STREAM))

        assert (await client.answer(1)).body == b"ok"


async def test_requests_are_multiplexed_and_unknown_frames_are_ignored() -> None:
    async with a_service() as web, an_ingress(to=[web.address]) as served, a_client(served) as client:
        client.send(frame(0xEE, 0, b"?") + setting(0xFF, 1) + frame(PING, 0, b"12345678"))
        client.send(
            b"".join(headers(a_header_block(("cookie", "a=1"), ("cookie", "b=2")), n) for n in range(1, 200, 2))
        )

        assert [(await client.answer(n)).body for n in range(1, 200, 2)] == [b"ok"] * 100
        assert client.pongs == [b"12345678"]
        assert b"\r\ncookie: a=1; b=2\r\n" in web.asked[0].lower()


async def test_an_empty_frame_does_not_end_a_body() -> None:
    async with a_service() as web, an_ingress(to=[web.address]) as served, a_client(served) as client:
        client.send(post() + frame(DATA, 1) + frame(DATA, 1, b"body", END_STREAM))

        assert (await client.answer()).body == b"ok"
        assert web.asked[0].endswith(b"\r\n\r\n4\r\nbody\r\n0\r\n\r\n")


async def test_exhausted_window_blocks_only_its_own_stream() -> None:
    async with a_service() as web, an_ingress(to=[web.address]) as served, a_client(served) as client:
        client.send(setting(INITIAL_WINDOW, 1) + GET)
        await client.until(lambda: client.answers[1].body)
        client.send(headers(a_header_block(), 3) + frame(WINDOW_UPDATE, 3, (9).to_bytes(4)))
        assert ((await client.answer(3)).body, client.answers[1].body) == (b"ok", b"o")

        client.send(setting(INITIAL_WINDOW, 9))

        assert (await client.answer()).body == b"ok"


async def test_truncated_response_resets_its_stream() -> None:
    async with a_service(OK[:-1]) as web, an_ingress(to=[web.address]) as served, a_client(served) as client:
        client.send(GET)
        await client.until(lambda: client.answers[1].body)
        web.connections[0].close()

        assert (await client.answer()).reset is not None and not client.answers[1].has_ended


async def test_client_gets_its_response_after_sending_goaway() -> None:
    async with a_service() as web, an_ingress(to=[web.address]) as served, a_client(served) as client:
        client.send(GET + frame(GOAWAY, 0, bytes(8)))

        assert (await client.answer()).body == b"ok"


async def test_backend_without_http_2_returns_502() -> None:
    async with a_service() as web, an_ingress(a_rule(is_http2=True), to=[web.address]) as served:
        assert (await served.ask(a_request(), b"\r\n")).startswith(b"HTTP/1.1 502 ")


async def test_draining_port_finishes_open_streams_and_refuses_new_ones() -> None:
    async with a_service(b"") as web, an_ingress(to=[web.address]) as served, a_client(served) as client:
        client.send(GET)
        await until(lambda: web.asked)
        served.proxy.stop_accepting()
        client.send(headers(a_header_block(), 3))
        web.connections[0].write(OK)

        await client.until(lambda: client.is_closed)
        assert (client.go_away.error_code, client.go_away.last_stream_id) == (ErrorCodes.NO_ERROR, 1)
        assert (client.answers[1].body, client.answers[3].reset) == (b"ok", ErrorCodes.REFUSED_STREAM)


async def test_stalled_streams_use_bounded_memory_and_time_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "STALL_TIMEOUT_S", 0.5)
    endless = b"HTTP/1.1 200 OK\r\n\r\n" + bytes(32 << 20)
    async with a_service(endless) as web, an_ingress(to=[web.address]) as served, a_client(served) as client:
        ended = []
        monkeypatch.setattr(served.ingress._context, "on_finished", ended.append)
        client.send(GET + post(stream=3))

        assert (await client.answer(1)).reset is not None
        assert (await client.answer(3)).fields[":status"] == "408"
        assert max(connection.sent_bytes for connection in ended) < 1 << 20
        await until(lambda: served.ingress.account.used == 2)  # the listening socket and the client


async def test_streams_over_the_quota_are_refused_and_the_quota_is_released() -> None:
    async with a_service(b"") as web, an_ingress(to=[web.address], descriptors=32) as served:
        async with a_client(served) as client:
            client.send(b"".join(headers(a_header_block(), n) for n in range(1, 100, 2)))
            assert (await client.answer(99)).reset == ErrorCodes.REFUSED_STREAM
            await until(lambda: web.asked)

        await until(lambda: served.ingress.account.used == 1)


async def test_one_client_cannot_exhaust_the_descriptor_quota() -> None:
    async with an_ingress(a_rule("/other"), descriptors=64) as served, a_client(served) as client:
        client.send(setting(INITIAL_WINDOW, 0) + b"".join(headers(a_header_block(), n) for n in range(1, 200, 2)))
        await client.answer(199)

        assert b" 404 " in await served.ask(a_request(), b"\r\n")


async def test_excess_stream_or_short_body_does_not_affect_other_streams() -> None:
    last = 2 * limits.STREAMS_MAX + 1
    async with a_service() as web, an_ingress(to=[web.address]) as served, a_client(served) as client:
        client.send(b"".join(post(("content-length", "2"), stream=n) for n in range(1, last + 1, 2)))
        client.send(frame(DATA, 1, b"a", END_STREAM) + frame(DATA, 3, b"ab", END_STREAM))

        assert (await client.answer(3)).body == b"ok"
        assert [client.answers[n].reset for n in (1, last)] == [ErrorCodes.PROTOCOL_ERROR, ErrorCodes.REFUSED_STREAM]


async def test_huge_hpack_table_size_is_ignored_and_tiny_frames_stay_in_order() -> None:
    body = bytes(range(256)) * 40
    async with a_service() as web, an_ingress(to=[web.address]) as served, a_client(served) as client:
        # the client's decoder allows 4,096
        client.send(setting(1, (1 << 32) - 1) + post(("content-length", str(len(body)))))
        client.send(b"".join(frame(DATA, 1, bytes([item])) for item in body) + frame(DATA, 1, b"", END_STREAM))

        assert (await client.answer()).body == b"ok" and web.asked[0].endswith(body)


@pytest.mark.parametrize("refusal", [frame(RST_STREAM, 1, (7).to_bytes(4)), frame(GOAWAY, 0, bytes(8))], ids=len)
async def test_post_refused_by_the_backend_before_processing_is_retried(refusal: bytes) -> None:
    answers = [refusal, headers([(":status", "204")])]

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"the body")
        writer.write(frame(SETTINGS) + answers.pop(0))

    async with (
        a_server(serve) as one,
        a_server(serve) as two,
        an_ingress(a_rule(is_http2=True), to=[one, two]) as served,
    ):
        assert b" 204 " in await served.ask(a_request("/", "POST", HOST, "Content-Length: 8") + b"the body", b"\r\n")


async def test_fields_of_an_unfinished_block_do_not_reach_the_next_request() -> None:
    async with a_service() as web, an_ingress(to=[web.address]) as served, a_client(served) as client:
        client.send(
            post(("content-length", "0")) + frame(DATA, 1, b"a") + headers([("x-left", "over")], flags=END_STREAM)
        )
        await client.answer()
        client.send(frame(CONTINUATION, 1, b"", END_HEADERS) + headers(a_header_block(), 3))

        assert (await client.answer(3)).body == b"ok" and b"x-left" not in web.asked[-1]


async def test_response_headers_are_lowercased_trimmed_and_may_be_large() -> None:
    large = b"".join(b"X-%d: %b\r\n" % (number, b"a" * 1_000) for number in range(100))
    answer = b"HTTP/1.1 204 No Content\r\nX-Name: value \r\n%b\r\n" % large
    async with a_service(answer) as web, an_ingress(to=[web.address]) as served:
        reader, writer = await asyncio.open_connection("127.0.0.1", served.port)
        client = H2Connection(H2Configuration(header_encoding="ascii"))
        client.decoder.max_header_list_size = 1 << 20
        client.initiate_connection()
        client.send_headers(1, a_header_block(), end_stream=True)
        writer.write(client.data_to_send())
        responses: list[ResponseReceived] = []
        async with asyncio.timeout(DEADLINE_S):
            while not responses:
                received = client.receive_data(await reader.read(1 << 20))
                responses += [event for event in received if isinstance(event, ResponseReceived)]
        writer.close()

    assert ("x-name", "value") in responses[0].headers and len(responses[0].headers) > 100


@pytest.mark.parametrize(
    "answer",
    [
        headers([(":status", "103")]),
        headers([(":status", "103")], flags=END_HEADERS) + frame(DATA, 1, b"early", END_STREAM),
        frame(DATA, 1, b"no head", END_STREAM),
        headers([(":status", "200"), ("x", "a\0b")]),
    ],
    ids=["only an interim head", "a body after an interim head", "a body without a head", "a zero byte"],
)
async def test_malformed_response_of_a_backend_gives_502(answer: bytes) -> None:
    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"the body")
        writer.write(frame(SETTINGS) + answer)

    async with a_server(serve) as task, an_ingress(a_rule(is_http2=True), to=[task]) as served:
        request = a_request("/", "POST", HOST, "Content-Length: 8", "Connection: close") + b"the body"

        assert b"HTTP/1.1 502 " in await served.ask(request)


@asynccontextmanager
async def a_pending_response() -> AsyncIterator[tuple[RunningIngress, asyncio.StreamWriter, asyncio.StreamReader]]:
    """Yield the ingress, the writer of an HTTP/2 task that has stopped reading, and the reader of its client."""
    tasks: list[asyncio.StreamWriter] = []

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"the body")
        cast(asyncio.Transport, writer.transport).pause_reading()
        writer.write(frame(SETTINGS))
        tasks.append(writer)

    async with a_server(serve) as task, an_ingress(a_rule(is_http2=True), to=[task]) as served:
        reader, writer = await asyncio.open_connection("127.0.0.1", served.port)
        writer.write(a_request("/", "POST", HOST, "Content-Length: 8") + b"the body")
        await until(lambda: tasks)
        try:
            yield served, tasks[0], reader
        finally:
            writer.transport.abort()


def early_hints(encoder: Encoder) -> bytes:
    """Build an interim response of 60 kB, which takes 30 bytes once the encoder has sent it."""
    block = [(":status", "103"), *[("link", "a" * 4_000)] * 15]
    return frame(HEADERS, 1, encoder.encode(block, huffman=False), END_HEADERS)


async def read_until_status(client: asyncio.StreamReader, status: int) -> int:
    """Read up to the line with a final status, and return the number of early hints before it."""
    count = 0
    async with asyncio.timeout(DEADLINE_S):
        while not (line := await client.readuntil()).startswith(b"HTTP/1.1 %d " % status):
            count += line.startswith(b"HTTP/1.1 103 ")
    return count


async def test_burst_of_interim_responses_gives_502() -> None:
    encoder = Encoder()
    async with a_pending_response() as (_, task, client):
        task.write(b"".join(early_hints(encoder) for _ in range(100)))

        assert await read_until_status(client, 502) <= 2


async def test_interim_responses_are_dropped_while_the_client_does_not_read() -> None:
    encoder, count = Encoder(), 400
    async with a_pending_response() as (_, task, client):
        for _ in range(count):
            task.write(early_hints(encoder))
            await asyncio.sleep(0.001)
        task.write(headers([(":status", "204")]))

        assert 0 < await read_until_status(client, 204) < count / 2


async def test_backend_that_pings_without_reading_is_disconnected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "UNSENT_BYTES_MAX", 100_000)
    async with a_pending_response() as (served, task, client):
        for _ in range(1_500):
            if served.ingress.upstreams:
                task.write(frame(PING, 0, bytes(8)) * 900)  # too few at once for the library's own limit
                await asyncio.sleep(0.001)

        assert not served.ingress.upstreams
        assert (await client.readline()).startswith(b"HTTP/1.1 502 ")


async def test_without_the_library_http_1_is_served_until_it_is_installed(monkeypatch: pytest.MonkeyPatch) -> None:
    async def negotiate() -> str:
        context = trusting_ssl_context("h2", "http/1.1")
        _, writer = await asyncio.open_connection("127.0.0.1", served.https_port, ssl=context, server_hostname=HOST)
        protocol = writer.get_extra_info("ssl_object").selected_alpn_protocol()
        writer.transport.abort()
        return str(protocol)

    library.load_library.cache_clear()
    monkeypatch.setattr(library, "LIBRARY_NAME", "libmissing.so")
    rules = a_rule(), a_rule("/grpc", is_http2=True)
    async with a_service() as web, an_ingress(*rules, to=[web.address], certificates=OWN_CERTIFICATE) as served:
        assert "apt-get install libnghttp2-14" in served.ingress.http2_problem
        assert await negotiate() == "http/1.1"
        assert b" 200 " in await served.ask(a_request(), b"ok")
        assert b" 502 " in await served.ask(a_request("/grpc"), b"swarmlet status")
        assert (await served.ask(PREFACE, b"\r\n")).startswith((b"HTTP/1.1 4", b"HTTP/1.1 5"))

        monkeypatch.undo()
        served.ingress.tick()

        assert (served.ingress.http2_problem, await negotiate()) == ("", "h2")
