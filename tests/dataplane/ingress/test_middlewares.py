"""Tests for denial, internal routes, regex redirects and rewrites, and compression."""

import gzip
import time

import pytest

from swarmlet.dataplane.ingress import patterns
from swarmlet.dataplane.ingress.compression import start_compression
from swarmlet.dataplane.ingress.cpu_budget import CpuBudget
from swarmlet.dataplane.ingress.heads import RequestHead, ResponseHead
from swarmlet.dataplane.ingress.replies import IngressGeneratedResponse
from tests.dataplane.ingress.ingress_builders import (
    HOST,
    RunningIngress,
    a_request,
    a_rule,
    a_service,
    an_ingress,
)

CLOSE = "Connection: close"


async def status_at(served: RunningIngress, path: str, *fields: str) -> int:
    return int((await served.ask(a_request(path, "GET", HOST, CLOSE, *fields))).split(b" ", 2)[1])


async def test_denied_string_prefix_covers_partial_segments() -> None:
    rules = a_rule(), a_rule("/admin", backend=None, denial="no", is_string_prefix=True), a_rule("/admin/open")
    async with a_service() as web, an_ingress(*rules, to=[web.address]) as served:
        for path in ("/admin", "/admin.php", "/administrator/", "/%61dminx", "/admin/opened"):
            assert await status_at(served, path) == 403, path
        for path in ("/", "/admi", "/x/admin", "/admin/open/a"):
            assert await status_at(served, path) == 200, path


async def test_stripping_a_string_prefix_cannot_produce_a_parent_segment() -> None:
    rule = a_rule("/api", is_string_prefix=True, strips_path=True)
    async with a_service() as web, an_ingress(rule, to=[web.address]) as served:
        assert [await status_at(served, path) for path in ("/apis", "/api../x")] == [200, 400]

    assert [head.split()[1] for head in web.asked] == [b"/s"]


async def test_stripping_a_string_prefix_cannot_reach_the_path_of_a_restricted_route() -> None:
    rules = a_rule("/api", is_string_prefix=True, strips_path=True), a_rule("/api/admin", denial="no")
    async with a_service() as web, an_ingress(*rules, to=[web.address]) as served:
        for path in ("/apiadmin", "/api./admin/a", "/apiadmin;x"):
            assert await status_at(served, path) == 400, path
        assert [await status_at(served, path) for path in ("/apix", "/api/admin")] == [200, 403]


@pytest.mark.parametrize(
    ("internal", "trusted", "forwarded_for", "status"),
    [
        ("", (), "", 200),
        ("", ("127.0.0.1/32",), "192.0.2.1", 403),
        ("", ("127.0.0.1/32",), "unknown", 403),
        ("", ("127.0.0.1/32",), "", 200),
        ("10.0.0.0/8", (), "", 403),
        ("10.0.0.0/8", (), "10.0.0.1", 403),
        ("127.0.0.0/8", (), "192.0.2.1", 403),
        ("10.0.0.0/8", ("127.0.0.1/32",), "10.0.0.1", 200),
        ("127.0.0.0/8", ("127.0.0.1/32",), "192.0.2.1", 403),
        ("10.0.0.0/8", ("127.0.0.1/32",), "192.0.2.1, 10.0.0.1", 403),
    ],
)
async def test_internal_route_admits_only_internal_clients(
    internal: str, trusted: tuple[str, ...], forwarded_for: str, status: int
) -> None:
    fields = [f"X-Forwarded-For: {forwarded_for}"] if forwarded_for else []
    rule, networks = a_rule(is_internal=True), (internal,) if internal else None
    async with a_service() as web, an_ingress(rule, to=[web.address], internal=networks, trusted=trusted) as served:
        assert await status_at(served, "/", *fields) == status


async def test_regex_redirect_sees_the_whole_url_in_any_spelling() -> None:
    redirects = (r"^http://shop\.example\.org/admin(.*)", "https://other${1}", False), ("/same$", "/same", True)
    async with a_service() as web, an_ingress(a_rule(regex_redirects=redirects), to=[web.address]) as served:
        for path, host in (("/admin/a?b", HOST), ("/%61dmin/a?b", HOST), ("/admin/a?b", f"{HOST.upper()}:80")):
            answer = await served.ask(a_request(path, "GET", host, CLOSE))
            assert answer.startswith(b"HTTP/1.1 302 ") and b": https://other/a?b\r\n" in answer
        assert (await served.ask(a_request("/admin", "DELETE", HOST, CLOSE))).startswith(b"HTTP/1.1 307 ")
        assert b"\r\nX: 1" not in await served.ask(a_request("/%61dmin%0d%0aX:%201", "GET", HOST, CLOSE))
        assert await status_at(served, "/same") == 200


async def test_rewrites_apply_in_order_and_keep_the_query() -> None:
    rule = a_rule(rewrites=(("^/v1(?P<rest>.*)", "/api/$rest"), ("//", "/")))
    async with a_service() as web, an_ingress(rule, to=[web.address]) as served:
        assert [await status_at(served, path) for path in ("/v1/a?b", "/other", "/v1../x")] == [200, 200, 400]

    assert [head.split()[1] for head in web.asked] == [b"/api/a?b", b"/other"]


async def test_rewrite_matches_a_path_in_any_spelling() -> None:
    rule = a_rule(rewrites=(("^/app/admin(/.*)?$", "/blocked"),))
    paths = "/app/%61dmin", "/app//admin", "/./app/admin/x", "/app;x/admin", "/app%2Fadmin", "/app/admin%2Fx"
    async with a_service() as web, an_ingress(rule, to=[web.address]) as served:
        for path in (*paths, "/a%2Fb;c//%7e"):
            await status_at(served, path)
        assert await status_at(served, "/app/%%36%31dmin") == 400

    assert [head.split()[1] for head in web.asked] == [b"/blocked"] * len(paths) + [b"/a%2Fb;c//%7e"]


async def test_regex_redirect_matches_a_query_in_any_spelling() -> None:
    rule = a_rule(regex_redirects=((r"\?action=delete", "", False),))
    async with a_service() as web, an_ingress(rule, to=[web.address]) as served:
        assert await status_at(served, "/?action=%64elete") == 302


def test_costly_patterns_exhaust_their_budget() -> None:
    rule, budget = a_rule(rewrites=(("^(.*a){15}(.*)b$", "/"),)), CpuBudget(0.001)
    with pytest.raises(IngressGeneratedResponse, match="too much CPU time"):
        for _ in range(1_000):
            patterns.rewrite_path(rule, b"/" + b"a" * 16_000 + b"b", budget)


def test_unusable_pattern_stops_the_request() -> None:
    with pytest.raises(IngressGeneratedResponse, match="unusable pattern"):
        patterns.rewrite_path(a_rule(rewrites=(("(", "/"),)), b"/", CpuBudget(1))


async def test_text_is_compressed_for_clients_that_accept_it() -> None:
    text = b"some text " * 50_000
    response = b'HTTP/1.1 200 OK\r\nContent-Type: text/html\r\nETag: "a"\r\nContent-Length: %d\r\n\r\n' % len(text)
    async with a_service(response + text) as web, an_ingress(a_rule(compresses=True), to=[web.address]) as served:
        request = a_request("/", "GET", HOST, "Accept-Encoding: br, gzip").replace(b"HTTP/1.1", b"HTTP/1.0")
        head, _, body = (await served.ask(request)).partition(b"\r\n\r\n")
        plain = await served.ask(a_request("/", "GET", HOST, CLOSE))

    assert gzip.decompress(body) == text and len(body) < len(text) / 10
    assert b"content-encoding: gzip" in head.lower() and b'etag: "a"' not in head.lower()
    assert plain.endswith(text) and b"vary: accept-encoding" in plain.lower()


async def test_entity_tag_of_a_compressed_response_works_in_preconditions() -> None:
    response = b'HTTP/1.1 200 OK\r\nContent-Type: text/calendar\r\nETag: "a"\r\nContent-Length: 2000\r\n\r\n'
    rule = a_rule(compresses=True)
    async with a_service(response + b"a" * 2_000) as web, an_ingress(rule, to=[web.address]) as served:
        answer = await served.ask(a_request("/", "GET", HOST, CLOSE, "Accept-Encoding: gzip"))
        tag = answer.lower().partition(b"etag: ")[2].split()[0].decode().replace("w/", "W/")
        await status_at(served, "/", f"If-Match: {tag}", f'If-None-Match: W/"b", {tag}', f"If-Range: {tag}")

    assert b'\r\nif-match: "a"\r\nif-none-match: w/"b", "a"\r\n' in web.asked[1].lower()
    assert b'if-range: "a"' not in web.asked[1].lower(), "a range of plain bytes cannot continue a gzip download"


@pytest.mark.parametrize(
    ("accepted", "field", "is_compressed"),
    [
        (b"gzip;q=0.5", (b"Content-Type", b"image/svg+xml"), True),
        (b"br, gzip;q=0", (b"X", b""), False),
        (b"gzip", (b"Content-Type", b"image/png"), False),
        (b"gzip", (b"Content-Type", b"text/event-stream"), False),
        (b"gzip", (b"Content-Type", b"application/grpc+json"), False),
        (b"gzip", (b"Content-Encoding", b"br"), False),
        (b"gzip", (b"Content-Range", b"bytes 0-9/99"), False),
        (b"gzip", (b"Cache-Control", b"no-transform"), False),
    ],
)
def test_only_suitable_responses_are_compressed(
    accepted: bytes, field: tuple[bytes, bytes], is_compressed: bool
) -> None:
    request = RequestHead(b"GET", b"", b"", b"/", b"", [(b"Accept-Encoding", accepted)], {})
    head = ResponseHead(200, [(b"Content-Type", b"text/plain"), field])
    spent = CpuBudget(0.1)
    spent.charge(100, time.monotonic())

    assert start_compression(request, head, spent) is None
    assert (start_compression(request, head, CpuBudget(1)) is not None) == is_compressed
