"""A valid request reaches the service as it was sent, and no spelling of a path gets past an access rule."""

import asyncio
import posixpath
import re
from collections.abc import Callable
from random import Random
from urllib.parse import unquote

import pytest

from swarmlet.dataplane.ingress.rules import AuthService, Rule
from swarmlet.model.ids import ServiceId
from tests.dataplane.ingress.generated_requests import (
    HTTP1,
    HTTP2,
    Request,
    a_recording_service,
    escape_randomly,
    generate_request,
)
from tests.dataplane.ingress.ingress_builders import HOST, OK, a_request, a_rule, a_server, a_service, an_ingress
from tests.network.network_builders import DEADLINE_S, until
from tests.tiers import scaled

ADDED_HEADERS = {"forwarded", "x-real-ip", *(f"x-forwarded-{name}" for name in ("for", "host", "port", "proto"))}
SIGNED = "/%21r%3Aa%2Eorg/%40bob%5f1/a%7Eb?c=%7e"
AUTH = AuthService(ServiceId("shop.auth"), 80)
CLOSE = "Connection: close"
both_versions = pytest.mark.parametrize("version", [HTTP1, HTTP2])


@pytest.mark.scaled
@both_versions
@pytest.mark.parametrize("service_version", [HTTP1, HTTP2])
async def test_generated_requests_arrive_as_they_were_sent(version: str, service_version: str) -> None:
    rule = a_rule(is_http2=service_version == HTTP2)
    async with a_recording_service(service_version) as web, an_ingress(rule, to=[web.address]) as served:
        for seed in range(scaled(300)):
            sent = generate_request(Random(seed))
            received = await web.receive(served.port, version, sent)

            assert isinstance(received, Request), sent
            assert (received.method, received.target, received.host) == (sent.method, sent.target, sent.host)
            assert (received.body, received.trailers) == (sent.body, sent.trailers)
            headers = received.group_headers()
            added_names = ADDED_HEADERS | ({"x-request-id"} - sent.group_headers().keys())
            assert {name: headers[name] for name in headers.keys() - added_names} == sent.group_headers()


@both_versions
@pytest.mark.parametrize(
    ("rule", "prefix", "new_prefix"),
    [
        (a_rule("/_matrix"), "/_matrix", "/_matrix"),
        (a_rule("/caf%C3%A9"), "/caf%c3%a9", "/caf%c3%a9"),
        (a_rule("/api", strips_path=True), "/api", ""),
        (a_rule("/api", strips_path=True, is_string_prefix=True), "/api", ""),
        (a_rule("/v1", rewrites=(("^/v1/", "/api/"),)), "/v1", "/api"),
        (a_rule("/v1", rewrites=(("^/other", "/"),), regex_redirects=(("/old", "/new", False),)), "/v1", "/v1"),
        (a_rule("/v1", auth_services=(AUTH,)), "/v1", "/v1"),
    ],
)
async def test_rule_keeps_the_spelling_of_the_rest(version: str, rule: Rule, prefix: str, new_prefix: str) -> None:
    async with (
        a_recording_service() as web,
        a_service() as auth,
        an_ingress(rule, a_rule(denial="closed"), to=[web.address]) as served,
    ):
        served.route(auth.address, service=AUTH.service)
        received = await web.receive(served.port, version, Request(target=prefix + SIGNED))

    assert isinstance(received, Request) and received.target == new_prefix + SIGNED


@pytest.mark.parametrize(
    "rule",
    [
        a_rule(backend=None, redirect="https://new.example.org"),
        a_rule(regex_redirects=((r"^http://[^/]+/(.*)", "https://new.example.org/${1}", True),)),
    ],
)
async def test_redirect_keeps_the_spelling_of_the_target(rule: Rule) -> None:
    async with an_ingress(rule) as served:
        answer = await served.ask(a_request(SIGNED, "GET", HOST, CLOSE))

    assert f"\r\nLocation: https://new.example.org{SIGNED}\r\n".encode() in answer


async def test_unknown_method_may_arrive_in_pieces_on_a_used_connection() -> None:
    request = a_request("/\xc3\xbc", "PROPOSE", HOST, "Content-Length: 2") + b"ab"
    async with a_service() as web, an_ingress(to=[web.address]) as served, asyncio.timeout(DEADLINE_S):
        reader, writer = await asyncio.open_connection("127.0.0.1", served.port)
        for cut in range(1, request.index(b"\n")):
            writer.write(request[:cut])
            await served.ask(a_request(host="other.example.org"), until=b"\r\n\r\n")  # the first piece is read by then
            writer.write(request[cut:] + a_request())
            await reader.readuntil(b"ok")
            await reader.readuntil(b"ok")
        writer.close()

    assert {head.partition(b" HTTP")[0] for head in web.asked[::2]} == {b"PROPOSE /%C3%BC"}
    assert {head.partition(b" HTTP")[0] for head in web.asked[1::2]} == {b"GET /"}


FAKE = b"\r\n\r\nBAN /fake HTTP/1.1\r\n\r\n"
PIPELINE = [
    (Request("GET", "/1"), a_request("/1")),
    (Request("BAN", "/2", body=FAKE), a_request("/2", "BAN", HOST, f"Content-Length: {len(FAKE)}") + FAKE),
    (
        Request("PU", "/3", body=FAKE + b"0"),
        a_request("/3", "PU", HOST, "Transfer-Encoding: chunked")
        + b"%016X;a=1\r\n%b\r\n1\r\n0\r\n0\r\n\r\n" % (len(FAKE), FAKE),
    ),
    (
        Request("POST", "/%C3%BC"),
        a_request("/\xc3\xbc", "POST", HOST, "Transfer-Encoding: chunked") + b"00\r\nA: b\r\n\r\n",
    ),
    (Request("PROPOSE", "/5"), b"\r\n" + a_request("/5", "PROPOSE", HOST, CLOSE)),
]
"""Requests, each with the bytes that send it."""


@pytest.mark.scaled
async def test_pipelined_requests_may_have_any_method_wherever_a_read_ends() -> None:
    data = b"".join(encoded for _, encoded in PIPELINE)
    expected = [(request.method, request.target, request.body) for request, _ in PIPELINE]
    cuts = Random(0).sample(range(1, len(data)), scaled(len(data) - 1))
    async with a_recording_service() as web, an_ingress(to=[web.address]) as served:
        for cut in (0, *cuts):
            web.requests.clear()
            reader, writer = await asyncio.open_connection("127.0.0.1", served.port)
            writer.write(data[:cut])
            await served.ask(a_request(host="other.example.org"), until=b"\r\n\r\n")  # the first piece is read by then
            writer.write(data[cut:])
            await asyncio.wait_for(reader.read(-1), DEADLINE_S)
            writer.close()

            assert [(request.method, request.target, request.body) for request in web.requests] == expected, cut


async def test_text_within_a_pipelined_request_is_not_taken_for_a_request_line() -> None:
    async with a_service() as web, an_ingress(to=[web.address]) as served, asyncio.timeout(DEADLINE_S):
        reader, writer = await asyncio.open_connection("127.0.0.1", served.port)
        writer.write(a_request() + b"GET / HTTP/1.1\r\n")
        await until(lambda: bool(web.asked))
        writer.write(a_request("/smuggled", "BAN"))
        answer = await reader.read(-1)
        writer.close()

    assert re.findall(rb"HTTP/1.1 (\d+)", answer) == [b"200", b"400"] and len(web.asked) == 1


def resolve(path: str) -> str:
    return posixpath.normpath("/" + path.lstrip("/"))


def drop_parameters(path: str) -> str:
    return re.sub(";[^/]*", "", path)


READINGS: dict[str, Callable[[str], str]] = {
    "literal, as in Express": lambda path: path,
    "decoded, as in WSGI": unquote,
    "decoded except for slashes": lambda path: unquote(re.sub("(?i)%2f", "%252F", path)),
    "resolved, as in nginx": lambda path: resolve(unquote(path)),
    "without parameters, as in Tomcat": lambda path: resolve(unquote(drop_parameters(path))),
    "with backslashes, as in IIS": lambda path: resolve(unquote(path).replace("\\", "/")),
    "as a URL, as in Node.js": lambda path: resolve(re.sub("^//+[^/]*", "", path.replace("\\", "/"))),
}
"""How services interpret a path."""
SEPARATORS = (*["/"] * 12, "//", "/./", "/%2e/", "%2F", "%2f", "\\", "%5C", ";x/", "/;x/", "%3B/", "/;%2Fx/")
NAMES = (*["admin"] * 4, *["public"] * 4, "x", "..", "..;")


def spell_path(rng: Random) -> str:
    names = rng.choices(NAMES, k=rng.randint(1, 3))
    pieces = [rng.choice(SEPARATORS) + rng.choice((name, escape_randomly(rng, name))) for name in names]
    return "/" + "".join(pieces).removeprefix("/") + rng.choice(("", "", "/", ";x", "%2F"))


def is_admin(path: str) -> bool:
    return f"{path}/".startswith("/admin/")


def is_not_public(path: str) -> bool:
    return not f"{path}/".startswith("/public/")


def is_admin_but_not_public(path: str) -> bool:
    return is_admin(path) and is_not_public(path.removeprefix("/admin"))


LAN = ("192.0.2.0/24",)
ADMIN = "/admin([/?].*)?$"
GUARDS: dict[str, tuple[list[Rule], Callable[[str], bool]]] = {
    "a closed path": ([a_rule(), a_rule("/admin", allow_from=LAN)], is_admin),
    "a closed path beside any host": ([a_rule(host="*"), a_rule("/admin", denial="closed")], is_admin),
    "an open path": ([a_rule(allow_from=LAN), a_rule("/public")], is_not_public),
    "the only path": ([a_rule("/public", is_exact=True)], lambda path: path != "/public"),
    "an open path in a closed one": (
        [a_rule(), a_rule("/admin", denial="closed"), a_rule("/admin/public")],
        is_admin_but_not_public,
    ),
    "a redirect": ([a_rule(regex_redirects=((f"^http://[^/]+{ADMIN}", "/", False),))], is_admin),
    "a rewrite": ([a_rule(rewrites=((f"^{ADMIN}", "/blocked"),))], is_admin),
    "an added prefix": ([a_rule(rewrites=(("^/", "/public/"),))], is_not_public),
    "an auth service that closes a path": ([a_rule(auth_services=(AUTH,))], is_admin),
    "an auth service with an exception": ([a_rule(auth_services=(AUTH,))], is_admin_but_not_public),
    "an auth service that opens a path": ([a_rule(auth_services=(AUTH,))], is_not_public),
}
"""Rules, and the paths that they protect."""


KNOWN_TRICKS = (
    "/%70ublic/x", "/%2fadmin/;x/public", "/./admin//public", "/./admin/%70ublic", "/;%2Fx/admin", "/;\\x/admin",
    "/public/..%2Fadmin", "/x/..;/admin", "//x/admin",
)  # fmt: skip


@pytest.mark.scaled
@both_versions
@pytest.mark.parametrize("guard", GUARDS)
async def test_no_spelling_gets_past_an_access_rule(version: str, guard: str) -> None:
    rules, is_protected = GUARDS[guard]

    async def authorize_literally(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while True:
            uri = (await reader.readuntil(b"\r\n\r\n")).partition(b"X-Forwarded-Uri: ")[2].split()[0]
            writer.write(OK.replace(b"200", b"401") if is_protected(uri.decode()) else OK)

    forwarded_count = 0
    async with (
        a_recording_service() as web,
        a_server(authorize_literally) as auth,
        an_ingress(*rules, to=[web.address]) as served,
    ):
        served.route(auth, service=AUTH.service)
        generated_paths = [spell_path(Random(f"{version} {seed}")) for seed in range(scaled(400))]
        for path in (*KNOWN_TRICKS, *generated_paths, "/public", "/x"):
            received = await web.receive(served.port, version, Request(target=path))
            if isinstance(received, Request):
                forwarded_count += 1
                for reading, interpret in READINGS.items():
                    assert not is_protected(interpret(received.target)), f"{path} became {received.target}, {reading}"

    assert forwarded_count, "refusing everything would pass this test"
