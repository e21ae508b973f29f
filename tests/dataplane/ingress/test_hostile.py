"""Request smuggling and malformed HTTP/1 requests: each is rejected and reaches no backend."""

import pytest

from tests.dataplane.ingress.ingress_builders import HOST, a_rule, a_service, an_ingress

HEAD = f"POST / HTTP/1.1\r\nHost: {HOST}\r\n".encode()
SMUGGLED = b"GET /smuggled HTTP/1.1\r\nHost: shop.example.org\r\n\r\n"


def chunked(body: bytes) -> bytes:
    return HEAD + b"Transfer-Encoding: chunked\r\n\r\n" + body


REFUSED = {
    # Ambiguous body length
    "a length, then chunks": (
        400,
        HEAD + b"Content-Length: 5\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n" + SMUGGLED,
    ),
    "chunks, then a length": (
        400,
        HEAD + b"Transfer-Encoding: chunked\r\nContent-Length: 5\r\n\r\n0\r\n\r\n" + SMUGGLED,
    ),
    "two lengths": (400, HEAD + b"Content-Length: 0\r\nContent-Length: 44\r\n\r\n" + SMUGGLED),
    "the same length twice": (400, HEAD + b"Content-Length: 2\r\nContent-Length: 2\r\n\r\nab"),
    "a list of lengths": (400, HEAD + b"Content-Length: 2, 2\r\n\r\nab"),
    "a length with a sign": (400, HEAD + b"Content-Length: +2\r\n\r\nab"),
    "a negative length": (400, HEAD + b"Content-Length: -1\r\n\r\n"),
    "a length in hexadecimal": (400, HEAD + b"Content-Length: 0x2\r\n\r\nab"),
    "an empty length": (400, HEAD + b"Content-Length: \r\n\r\n"),
    "a length beyond all numbers": (400, HEAD + b"Content-Length: 99999999999999999999999\r\n\r\n"),
    "two lengths in one": (400, HEAD + b"Content-Length: 2 0\r\n\r\nab"),
    "an encoding that ends nowhere": (501, HEAD + b"Transfer-Encoding: identity\r\n\r\n" + SMUGGLED),
    "another encoding": (501, HEAD + b"Transfer-Encoding: gzip, chunked\r\n\r\n0\r\n\r\n"),
    "chunks inside another encoding": (400, HEAD + b"Transfer-Encoding: chunked, gzip\r\n\r\n0\r\n\r\n"),
    "chunks twice": (400, HEAD + b"Transfer-Encoding: chunked\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n"),
    "nearly chunked": (501, HEAD + b"Transfer-Encoding: xchunked\r\n\r\n0\r\n\r\n"),
    "chunked behind a tab of another kind": (400, HEAD + b"Transfer-Encoding:\x0bchunked\r\n\r\n0\r\n\r\n"),
    "chunks of HTTP/1.0": (400, b"POST / HTTP/1.0\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n" + SMUGGLED),
    "a chunk's size without its carriage return": (400, chunked(b"1\na\r\n0\r\n\r\n")),
    "a chunk's size with a space": (400, chunked(b"1 \r\na\r\n0\r\n\r\n")),
    "a chunk's size as programs write it": (400, chunked(b"0x1\r\na\r\n0\r\n\r\n")),
    "a chunk's size beyond all numbers": (400, chunked(b"fffffffffffffffff\r\na\r\n0\r\n\r\n")),
    "a chunk that is longer than it says": (400, chunked(b"1\r\nab\r\n0\r\n\r\n")),
    "a line feed in a chunk's extension": (400, chunked(b"1;a\nb\r\na\r\n0\r\n\r\n")),
    # Malformed header lines
    "bare line feeds": (400, b"GET / HTTP/1.1\nHost: shop.example.org\n\n"),
    "one bare line feed": (400, HEAD + b"X: a\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n"),
    "a bare carriage return": (400, HEAD + b"X: a\rTransfer-Encoding: chunked\r\n\r\n"),
    "a folded line": (400, HEAD + b"X: a\r\n Transfer-Encoding: chunked\r\n\r\n"),
    "a folded first line": (400, b"GET / HTTP/1.1\r\n Host: shop.example.org\r\n\r\n"),
    "a space before the colon": (400, HEAD + b"Transfer-Encoding : chunked\r\n\r\n0\r\n\r\n"),
    "a line without a colon": (400, HEAD + b"Transfer-Encoding\r\n\r\n"),
    "a name that is none": (400, HEAD + b"X(: a\r\n\r\n"),
    "no name": (400, HEAD + b": a\r\n\r\n"),
    "a zero byte": (400, HEAD + b"X: a\0b\r\n\r\n"),
    "another control character": (400, HEAD + b"X: a\x01b\r\n\r\n"),
    # Malformed host, target or method
    "no host": (400, b"GET / HTTP/1.1\r\n\r\n"),
    "two hosts": (400, b"GET / HTTP/1.1\r\nHost: a.example.org\r\nHost: shop.example.org\r\n\r\n"),
    "a host with a path": (400, b"GET / HTTP/1.1\r\nHost: shop.example.org/admin\r\n\r\n"),
    "a host with a user": (400, b"GET / HTTP/1.1\r\nHost: me@shop.example.org\r\n\r\n"),
    "a whole URI with a user": (400, b"GET http://me@shop.example.org/ HTTP/1.1\r\nHost: shop.example.org\r\n\r\n"),
    "a URI of another kind": (400, b"GET ftp://shop.example.org/ HTTP/1.1\r\nHost: shop.example.org\r\n\r\n"),
    "a fragment": (400, b"GET /#/../admin HTTP/1.1\r\nHost: shop.example.org\r\n\r\n"),
    "a space in the path": (400, b"GET /a b HTTP/1.1\r\nHost: shop.example.org\r\n\r\n"),
    "a zero byte in the path": (400, b"GET /a%00b HTTP/1.1\r\nHost: shop.example.org\r\nConnection: close\r\n\r\n"),
    "half an escape": (400, b"GET /a%2 HTTP/1.1\r\nHost: shop.example.org\r\nConnection: close\r\n\r\n"),
    "no path": (400, b"GET admin HTTP/1.1\r\nHost: shop.example.org\r\n\r\n"),
    "a way through": (501, b"CONNECT shop.example.org:22 HTTP/1.1\r\nHost: shop.example.org\r\n\r\n"),
    "a method that is no token": (501, b"HA(K / HTTP/1.1\r\nHost: shop.example.org\r\n\r\n"),
    "a long method": (501, b"A" * 33 + b" / HTTP/1.1\r\nHost: shop.example.org\r\n\r\n"),
    "an unknown method with two lengths": (
        400,
        HEAD.replace(b"POST", b"BAN") + b"Content-Length: 0\r\nContent-Length: 44\r\n\r\n" + SMUGGLED,
    ),
    "a method in lower case": (501, b"get / HTTP/1.1\r\nHost: shop.example.org\r\n\r\n"),
    # Unsupported protocols and versions
    "HTTP/0.9": (505, b"GET /\r\n\r\n"),
    "HTTP/1.2": (400, b"GET / HTTP/1.2\r\nHost: shop.example.org\r\n\r\n"),
    "HTTP/2 in the words of HTTP/1": (505, b"GET / HTTP/2.0\r\nHost: shop.example.org\r\n\r\n"),
    "TLS at the port for plain HTTP": (501, b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03"),
    "an expectation that nobody has": (417, HEAD + b"Expect: money\r\n\r\n"),
    # Size limits
    "a long head": (431, HEAD + b"X: " + b"a" * (70 << 10) + b"\r\n\r\n"),
    "a head without an end": (431, HEAD + b"X: a\r\n" * (20 << 10)),
    "many fields": (431, HEAD + b"X: a\r\n" * 300 + b"\r\n"),
    "a long path": (414, b"GET /" + b"a" * (20 << 10) + b" HTTP/1.1\r\nHost: shop.example.org\r\n\r\n"),
    "trailers without an end": (431, chunked(b"0\r\n" + b"X: a\r\n" * (90 << 10))),
}


@pytest.mark.parametrize("what", REFUSED)
async def test_malformed_request_is_rejected(what: str) -> None:
    status, request = REFUSED[what]
    async with a_service() as web, an_ingress(a_rule(host="*"), to=[web.address]) as served:
        answer = await served.ask(request)

        assert answer.startswith(f"HTTP/1.1 {status} ".encode()), answer
        assert b"\r\nConnection: close\r\n" in answer
        assert answer.count(b"HTTP/1.1 ") == 1
        assert not [head for head in web.asked if b"smuggled" in head]
