"""Seeded generation of unusual but valid requests, clients that send them verbatim, and services that record them."""

import asyncio
import string
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from random import Random

import h2.config
import h2.connection
import h2.events
import hpack

from swarmlet.model.ids import Address
from tests.dataplane.ingress import http2_client as http2
from tests.dataplane.ingress.ingress_builders import HOST, a_server
from tests.network.network_builders import DEADLINE_S

HTTP1, HTTP2 = "HTTP/1.1", "HTTP/2"
REACHED = 299
"""Only the recording services respond with this status."""
Headers = list[tuple[str, str]]

METHODS = (
    "GET", "GET", "GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS", "TRACE", "QUERY", "PROPFIND", "REPORT",
    "MKCALENDAR", "M-SEARCH", "PURGE", "BAN", "VERSION-CONTROL", "UNCHECKOUT", "RDG_OUT_DATA", "GETS", "PU", "PLAY",
    "Search", "X509.v3!",
)  # fmt: skip
TOKEN = string.ascii_letters + string.digits + "!#$%&'*+-.^_`|~"
PATH_CHARACTERS = string.ascii_letters + string.digits + "-._~!$&'()*+,;=:@"
SEGMENTS = (
    "%21r%3Aa%2Eorg", "%40bob%5F1%3ab%2eorg", "a%7Eb", "%61", "a%2Fb", "a%2fb", "%25", "%252F", "%252e%252e", "%3F%23",
    "caf%C3%A9", "%ff", "%0d%0a", "%5C", "a%20b", "a+b", "a;v=1", ";", "...", "..a", ".git", "@scope", "*", "v1",
)  # fmt: skip
QUERIES = ("", "", "?", "?a=1&a=2", "?b=%7e&a=%2F+", "??", "?a=/../b", "?=&&", "?a=%00", "?u=http://x//y", "?a=1;b=2")
HEADERS = (
    ("Accept", "*/*;q=0.1, text/html"), ("Accept-Encoding", "br;q=1.0, identity"), ("User-Agent", "test/1 (a; b)"),
    ("Authorization", "AWS4-HMAC-SHA256 Credential=a/b, SignedHeaders=host;x-a"), ("Cookie", 'a=1;b="2 3";  c'),
    ("Range", "bytes=0-0,-1"), ("If-None-Match", 'W/"a", "b"'), ("Date", "Sun, 06 Nov 1994 08:49:37 GMT"),
    ("Content-Type", "a/b; c=d"), ("Content-Encoding", "gzip"), ("Destination", "http://a/%7Eb"), ("Via", "1.1 a"),
    ("Max-Forwards", "0"), ("X-Empty", ""), ("X-Twice", "1"), ("x-twice", "2"), ("api_key", "a"), ("X.Dot", "a"),
    ("X-Latin", "caf\xe9"), ("X-Tab", "a\tb"), ("X-Long", "a" * 3_000), ("X-Request-Id", "signed-1"),
    ("X-Forwarded-User", "ann"), ("X-Original-URL", "/a"), ("Priority", "u=1, i"), ("Idempotency-Key", "1"),
)  # fmt: skip
HOSTS = (HOST, HOST, HOST.upper(), f"{HOST}:8443", f"{HOST}.")


@dataclass
class Request:
    """A request as a client sends it, or as a service receives it. Texts are Latin-1."""

    method: str = "GET"
    target: str = "/"
    host: str = HOST
    headers: Headers = field(default_factory=list)
    body: bytes = b""
    is_chunked: bool = field(default=False, compare=False)
    """The body has no declared length."""
    trailers: Headers = field(default_factory=list)

    def group_headers(self) -> dict[str, list[str]]:
        """Return the values of each header by its lowercase name."""
        values: dict[str, list[str]] = {}
        for name, value in self.headers:
            values.setdefault(name.lower(), []).append(value)
        return values


def generate_request(rng: Random) -> Request:
    """Return a request that the ingress must forward as it is."""
    method = rng.choice(METHODS) if rng.random() < 0.9 else "X" + _generate_text(rng, TOKEN)
    segments = [_generate_segment(rng) for _ in range(rng.randint(0, 4))]
    if segments and rng.random() < 0.3:
        segments.insert(rng.randint(1, len(segments)), rng.choice(("", ".", "%2e", "a%2F..%2Fb", "..;a", "..%5Ca")))
    headers = rng.sample(HEADERS, rng.randint(0, 6))
    if rng.random() < 0.5:
        headers.append(("X" + _generate_text(rng, TOKEN), _generate_text(rng, TOKEN + '"(),/:;<=>?@[\\]{}\x80\xff')))
    request = Request(method, "/" + "/".join(segments) + rng.choice(QUERIES), rng.choice(HOSTS), headers)

    framing = rng.choice(("none", "none", "empty", "length", "chunks"))
    if framing in ("length", "chunks"):
        request.body = rng.randbytes(rng.choice((1, 100, 10_000)))
    if framing == "chunks":
        request.is_chunked = True
        if rng.random() < 0.5:
            request.headers.append(("Trailer", "X-Sum"))
            request.trailers = [("x-sum", "1")]
    elif framing != "none" or method in ("POST", "PUT", "PATCH"):
        request.headers.append(("Content-Length", str(len(request.body))))
    return request


def _generate_text(rng: Random, alphabet: str) -> str:
    return "".join(rng.choices(alphabet, k=rng.randint(1, 8)))


def _generate_segment(rng: Random) -> str:
    if rng.random() < 0.6:
        return rng.choice(SEGMENTS)
    return escape_randomly(rng, "s" + _generate_text(rng, PATH_CHARACTERS))


def escape_randomly(rng: Random, text: str) -> str:
    """Percent-encode some characters, with hex digits of either case."""
    return "".join(rng.choice((letter, letter, f"%{ord(letter):02X}", f"%{ord(letter):02x}")) for letter in text)


async def send(port: int, version: str, request: Request) -> int:
    """Send a request on a new connection, and return the final status, or 0 if there is none."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    try:
        async with asyncio.timeout(DEADLINE_S):
            if version == HTTP2:
                client = http2.Http2Client(reader, writer)
                client.send(http2.PREFACE + http2.frame(http2.SETTINGS) + _encode_http2(request))
                return int((await client.answer()).fields.get(":status", 0))
            writer.write(_encode_http1(request))
            return int((await reader.readuntil(b"\r\n\r\n")).split()[1])
    finally:
        writer.transport.abort()


def _encode_http1(request: Request) -> bytes:
    headers = [("Host", request.host), *request.headers]
    body = request.body
    if request.is_chunked:
        headers.append(("Transfer-Encoding", "chunked"))
        body = b"%x\r\n%b\r\n0\r\n%b" % (len(body), body, _encode_lines(request.trailers))
    return f"{request.method} {request.target} HTTP/1.1\r\n".encode("latin-1") + _encode_lines(headers) + body


def _encode_lines(headers: Headers) -> bytes:
    return "".join(f"{name}: {value}\r\n" for name, value in headers).encode("latin-1") + b"\r\n"


def _encode_http2(request: Request) -> bytes:
    encoder = hpack.Encoder()

    def encode_block(headers: Headers) -> bytes:
        return encoder.encode([(name.lower().encode(), value.encode("latin-1")) for name, value in headers])

    head = http2.a_header_block(*request.headers, method=request.method, path=request.target, authority=request.host)
    frames = [(http2.HEADERS, encode_block(head), http2.END_HEADERS)]
    if request.body:
        frames.append((http2.DATA, request.body, 0))
    if request.trailers:
        frames.append((http2.HEADERS, encode_block(request.trailers), http2.END_HEADERS))
    kind, payload, flags = frames.pop()
    frames.append((kind, payload, flags | http2.END_STREAM))
    return b"".join(http2.frame(kind, 1, payload, flags) for kind, payload, flags in frames)


class RecordingService:
    """A service that records requests without interpreting them."""

    def __init__(self) -> None:
        self.address = Address("127.0.0.1", 0)
        self.requests: list[Request] = []

    async def receive(self, port: int, version: str, request: Request) -> Request | int:
        """Send a request through the proxy at `port`. Return it as it arrives, or the status of the proxy's reply."""
        self.requests.clear()
        status = await send(port, version, request)
        assert len(self.requests) == (status == REACHED), (request, status, self.requests)
        return self.requests[0] if self.requests else status

    async def serve_http1(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while True:
            method, target, _ = (await reader.readuntil(b"\r\n")).decode("latin-1").split(" ")
            request = Request(method, target)
            for name, value in await _read_lines(reader):
                if name.lower() == "host":
                    request.host = value
                elif name.lower() == "transfer-encoding":
                    request.is_chunked = True
                else:
                    request.headers.append((name, value))
            if request.is_chunked:
                while size := int(await reader.readuntil(b"\r\n"), 16):
                    request.body += (await reader.readexactly(size + 2))[:-2]
                request.trailers = [(name.lower(), value) for name, value in await _read_lines(reader)]
            else:
                request.body = await reader.readexactly(int(request.group_headers().get("content-length", "0")[0]))
            self.requests.append(request)
            writer.write(b"HTTP/1.1 %d \r\nContent-Length: 0\r\n\r\n" % REACHED)

    async def serve_http2(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        options = {"validate_inbound_headers": False, "normalize_inbound_headers": False}
        connection = h2.connection.H2Connection(h2.config.H2Configuration(False, "latin-1", **options))
        connection.initiate_connection()
        requests: dict[int, Request] = {}
        while data := await reader.read(1 << 16):
            for event in connection.receive_data(data):
                match event:
                    case h2.events.RequestReceived():
                        fields = [(str(name), str(value)) for name, value in event.headers]
                        pseudo = dict(fields)
                        headers = [header for header in fields if not header[0].startswith(":")]
                        requests[event.stream_id] = Request(
                            pseudo[":method"], pseudo[":path"], pseudo[":authority"], headers
                        )
                    case h2.events.DataReceived():
                        requests[event.stream_id].body += event.data
                        connection.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
                    case h2.events.TrailersReceived():
                        requests[event.stream_id].trailers = [(str(name), str(text)) for name, text in event.headers]
                    case h2.events.StreamEnded():
                        self.requests.append(requests.pop(event.stream_id))
                        connection.send_headers(event.stream_id, [(":status", str(REACHED))], end_stream=True)
            writer.write(connection.data_to_send())


async def _read_lines(reader: asyncio.StreamReader) -> Headers:
    headers = []
    while line := (await reader.readuntil(b"\r\n"))[:-2].decode("latin-1"):
        name, _, value = line.partition(":")
        headers.append((name, value.strip(" \t")))
    return headers


@asynccontextmanager
async def a_recording_service(version: str = HTTP1) -> AsyncIterator[RecordingService]:
    service = RecordingService()
    async with a_server(service.serve_http2 if version == HTTP2 else service.serve_http1) as service.address:
        yield service
