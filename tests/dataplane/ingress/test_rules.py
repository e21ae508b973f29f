"""Tests for how ingress rules restrict, redirect and modify requests."""

import asyncio
import re

import bcrypt
import pytest

from swarmlet.dataplane.ingress.rules import Backend, RateLimit, Rule
from swarmlet.model.ids import ServiceId
from tests.dataplane.ingress.ingress_builders import (
    HOST,
    a_request,
    a_rule,
    a_service,
    an_ingress,
    is_listening,
)
from tests.network.network_builders import until

CLOSE = "Connection: close"
NEXT = ServiceId("shop.next")


def status_of(answer: bytes) -> int:
    return int(answer.split(b" ", 2)[1])


async def test_longest_path_prefix_wins() -> None:
    async with a_service() as web, a_service() as api:
        rules = a_rule(), a_rule("/api", backend=Backend(NEXT, 80), strips_path=True)
        async with an_ingress(*rules, to=[web.address]) as served:
            served.route(api.address, service=NEXT)
            for path in ("/", "/apis", "/api", "/api/v1?x=/api", "//./%61pi/./v2"):
                await served.ask(a_request(path, "GET", HOST, CLOSE))

    assert [head.split(b" ")[1] for head in web.asked] == [b"/", b"/apis"]
    assert [head.split(b" ")[1] for head in api.asked] == [b"/", b"/v1?x=/api", b"/v2"]
    assert b"\r\nX-Forwarded-Prefix: /api\r\n" in api.asked[0]


async def test_obfuscated_path_cannot_bypass_a_rule() -> None:
    async with a_service() as web:
        rules = a_rule(), a_rule("/admin", allow_from=("192.0.2.0/24",))
        async with an_ingress(*rules, to=[web.address]) as served:
            for path in ("/admin", "//admin", "/%61dmin/", "/.%2fadmin", "/admin;x/y", "/./admin", "/.\\admin"):
                assert status_of(await served.ask(a_request(path, "GET", HOST, CLOSE))) == 403, path
            for path in ("/x/../admin", "/x%2f..%2fadmin", "/admin/a.php/..;/..;/"):
                assert status_of(await served.ask(a_request(path, "GET", HOST, CLOSE))) == 400, path
            assert status_of(await served.ask(a_request("/administrator", "GET", HOST, CLOSE))) == 200


async def test_obfuscated_path_cannot_borrow_an_open_rule() -> None:
    async with a_service() as web:
        rules = a_rule("/app", allow_from=("192.0.2.0/24",)), a_rule("/app/public"), a_rule("/up", is_exact=True)
        async with an_ingress(*rules, to=[web.address]) as served:
            for path in ("/app/;x/public", "/app/%2Fpublic", "/app/\\public", "/;x/up"):
                assert status_of(await served.ask(a_request(path, "GET", HOST, CLOSE))) == 400, path
            for path in ("/app/public/a%2Fb;c", "/app/%70ublic"):
                assert status_of(await served.ask(a_request(path, "GET", HOST, CLOSE))) == 200, path


async def test_a_redirect_keeps_the_rest_of_the_path() -> None:
    moved = Rule(HOST, "/old", None, redirect="https://new.example.org/shop/")
    async with an_ingress(moved) as served:
        answer = await served.ask(a_request("/old/cart?id=1", "POST", HOST, CLOSE, "Content-Length: 0"))

    assert status_of(answer) == 308
    assert b"\r\nLocation: https://new.example.org/shop/cart?id=1\r\n" in answer


async def test_headers_are_set_and_removed() -> None:
    rule = a_rule(
        request_headers=(("X-Env", "prod"), ("Cookie", ""), ("Host", "internal")),
        response_headers=(("Strict-Transport-Security", "max-age=60"), ("Server", "")),
    )
    secretive = b"HTTP/1.1 200 OK\r\nServer: secret/1.0\r\nContent-Length: 2\r\n\r\nok"
    async with a_service(secretive) as web, an_ingress(rule, to=[web.address]) as served:
        answer = await served.ask(a_request("/", "GET", HOST, CLOSE, "cookie: a=b", "x-env: test", "X_Env: test"))

    assert b"\r\nX-Env: prod\r\n" in web.asked[0] and b"\r\nHost: internal\r\n" in web.asked[0]
    assert b"a=b" not in web.asked[0] and b"test" not in web.asked[0]
    assert b"\r\nStrict-Transport-Security: max-age=60\r\n" in answer and b"secret" not in answer


async def test_basic_auth_is_enforced() -> None:
    hashed = bcrypt.hashpw(b"secret", bcrypt.gensalt(4)).decode().replace("$2b$", "$2y$")
    async with a_service() as web, an_ingress(a_rule(users=(("ann", hashed),)), to=[web.address]) as served:
        nobody = await served.ask(a_request("/", "GET", HOST, CLOSE))
        assert status_of(nobody) == 401 and b'\r\nWWW-Authenticate: Basic realm="' in nobody
        for reported, status in (
            ("YW5uOnNlY3JldA==", 200),  # ann:secret
            ("YW5uOndyb25n", 401),  # ann:wrong
            ("Ym9iOnNlY3JldA==", 401),  # bob:secret
            ("YW5u", 401),
            ("!", 401),
        ):
            fields = CLOSE, f"Authorization: Basic {reported}"
            assert status_of(await served.ask(a_request("/", "GET", HOST, *fields))) == status
        assert len(web.asked) == 1


async def test_basic_auth_checks_the_client_header_before_it_is_rewritten() -> None:
    users = (("ann", bcrypt.hashpw(b"secret", bcrypt.gensalt(4)).decode()),)
    ann = "Authorization: Basic YW5uOnNlY3JldA=="
    for instead in ("", ann.partition(" ")[2]):
        rule = a_rule(users=users, request_headers=(("Authorization", instead),))
        async with a_service() as web, an_ingress(rule, to=[web.address]) as served:
            assert status_of(await served.ask(a_request("/", "GET", HOST, CLOSE))) == 401
            assert status_of(await served.ask(a_request("/", "GET", HOST, CLOSE, ann))) == 200
            assert (b"Authorization" in web.asked[0]) is bool(instead)


async def test_verified_password_is_cached(monkeypatch: pytest.MonkeyPatch) -> None:
    hashed = bcrypt.hashpw(b"secret", bcrypt.gensalt(4)).decode()
    async with a_service() as web, an_ingress(a_rule(users=(("ann", hashed),)), to=[web.address]) as served:
        request = a_request("/", "GET", HOST, CLOSE, "Authorization: Basic YW5uOnNlY3JldA==")
        assert status_of(await served.ask(request)) == 200
        monkeypatch.setattr(bcrypt, "checkpw", lambda *_: pytest.fail("it is compared again"))
        assert status_of(await served.ask(request)) == 200


async def test_rate_limited_client_gets_429_with_retry_after() -> None:
    async with a_service() as web, an_ingress(a_rule(rate=RateLimit(0.1, 3)), to=[web.address]) as served:
        answers = [await served.ask(a_request("/", "GET", HOST, CLOSE)) for _ in range(4)]

    assert [status_of(answer) for answer in answers] == [200, 200, 200, 429]
    assert 1 <= int(re.search(rb"Retry-After: (\d+)", answers[3])[1]) <= 11  # type: ignore[index]


async def test_oversized_body_is_refused_with_content_length_or_chunks() -> None:
    async with a_service() as web, an_ingress(a_rule(body_bytes_max=10), to=[web.address]) as served:
        announced = await served.ask(a_request("/", "POST", HOST, "Content-Length: 11"))
        chunked = a_request("/", "POST", HOST, "Transfer-Encoding: chunked") + b"6\r\nabcdef\r\n" * 2
        assert (status_of(announced), status_of(await served.ask(chunked))) == (413, 413)
        taken = a_request("/", "POST", HOST, CLOSE, "Content-Length: 10") + bytes(10)
        assert status_of(await served.ask(taken)) == 200


async def test_sticky_cookie_pins_a_client_to_its_task() -> None:
    rule = a_rule(is_sticky=True)
    async with a_service() as one, a_service() as two, an_ingress(rule, to=[one.address, two.address]) as served:
        first = await served.ask(a_request("/", "GET", HOST, CLOSE))
        cookie = re.search(rb"Set-Cookie: (swarmlet-task=\w+); Path=/; HttpOnly; SameSite=Lax\r\n", first)
        assert cookie is not None
        for _ in range(5):
            request = a_request("/", "GET", HOST, CLOSE, f"Cookie: a=b; {cookie[1].decode()}")
            assert b"Set-Cookie" not in await served.ask(request)

        assert sorted((len(one.asked), len(two.asked))) == [0, 6]
        served.route(two.address if one.asked else one.address)
        assert status_of(await served.ask(request)) == 200, "by the other one, when its own is gone"


async def test_rule_changes_apply_from_the_next_request() -> None:
    async with a_service() as web, an_ingress(to=[web.address]) as served:
        reader, writer = await asyncio.open_connection("127.0.0.1", served.port)
        writer.write(a_request())
        await reader.readuntil(b"ok")

        served.learn(a_rule("/other"))

        writer.write(a_request())
        assert (await reader.readuntil(b"\r\n")).startswith(b"HTTP/1.1 404 ")
        served.learn()
        assert await reader.read(-1), "the connection ends with its last rule"

        writer.close()
        await until(lambda: not is_listening(served.port))
