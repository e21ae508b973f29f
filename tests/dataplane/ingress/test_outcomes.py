"""The counts by path shape that probation uses, and the copies of requests that a trial gets."""

import pytest

from swarmlet.dataplane.ingress.mirror import BODY_BYTES_MAX, READS_MAX
from swarmlet.dataplane.ingress.outcome_counter import SHAPES_MAX, OutcomeCounter
from tests.dataplane.ingress.ingress_builders import HOST, a_request, a_rule, a_service, an_ingress
from tests.dataplane.ingress.test_process import ask


@pytest.mark.parametrize(
    ("path", "shape"),
    [
        ("/", "/"),
        ("/api/v2/sign-in/", "/api/v2/sign-in/"),
        ("/Users/ForgotPassword", "/Users/ForgotPassword"),
        ("/orders/1234/items.json", "/orders/#/items.json"),
        ("/reset/kQzXwPbTnRmVcYdL", "/reset/#"),
        ("/hook/abcdefghijklmnopqrstuvwxyzabcdef", "/hook/#"),
        ("/users/ada@example.org", "/users/#"),
        ("/caf\xe9/%1b[2J", "/#/#"),
        ("/" + "a" * 5000, "/..."),
    ],
)
def test_a_shape_has_no_id_and_no_token(path: str, shape: str) -> None:
    assert OutcomeCounter().find_shape(path.encode("latin-1")).decode("ascii") == shape


def test_only_a_client_that_has_written_before_can_be_refused() -> None:
    counter = OutcomeCounter()
    counter.count(b"POST", b"/login", 302, 0.1, "192.0.2.1")

    for client in ("192.0.2.1", "203.0.113.9", "203.0.113.9"):
        counter.count(b"POST", b"/login", 401, 0.1, client)

    (outcomes,) = counter.collect("shop.web")
    assert (outcomes.request, sum(outcomes.latencies), outcomes.refusals) == ("POST /login", 1, 1)


def test_a_flood_of_paths_takes_limited_room() -> None:
    counter = OutcomeCounter()

    for number in range(5_000):
        word = "".join(chr(ord("a") + int(digit)) for digit in f"{number:04}")
        counter.count(b"GET", f"/{word}".encode(), 200, 0.1, "")

    outcomes = list(counter.collect("shop.web"))
    assert len(outcomes) == SHAPES_MAX + 1 and sum(sum(one.latencies) for one in outcomes) == 5_000


async def test_the_ingress_counts_each_response_once() -> None:
    async with a_service() as web, an_ingress(to=[web.address]) as served:
        await ask(served.port, "/orders/1?token=secret")
        web.answer = b"HTTP/1.1 500 No\r\nContent-Length: 0\r\n\r\n"
        await ask(served.port, "/orders/2")

        (outcomes,) = served.ingress.collect_outcomes()

        assert (outcomes.stack, outcomes.request) == ("shop", "GET /orders/#")
        assert (sum(outcomes.latencies), outcomes.errors, outcomes.gateway_errors) == (1, 1, 0)
        assert served.ingress.collect_outcomes() == []


async def test_a_private_path_is_never_shown() -> None:
    async with a_service() as web, an_ingress(a_rule("/sesame", is_path_private=True), to=[web.address]) as served:
        served.ingress.collect_mirrored("shop", 0)
        await ask(served.port, "/sesame/open")

        assert [outcomes.request for outcomes in served.ingress.collect_outcomes()] == ["GET /#"]
        assert [request.label for request in served.ingress.collect_mirrored("shop", 0)] == ["GET /#"]


async def test_requests_are_copied_only_on_request_and_as_their_task_gets_them() -> None:
    write = a_request("/app/notes?draft", "POST", HOST, "Cookie: session=sesame", "Content-Length: 4") + b"text"
    async with a_service() as web, an_ingress(a_rule("/app", strips_path=True), to=[web.address]) as served:
        web.answer = b"HTTP/1.1 200 OK\r\nSet-Cookie: session=new\r\nContent-Length: 2\r\n\r\nok"
        await served.ask(write, b"ok")
        assert served.ingress.collect_mirrored("shop", 0) == []

        await served.ask(write, b"ok")

        (copy,) = served.ingress.collect_mirrored("shop", 0)
        assert (copy.method, copy.target, copy.body) == (b"POST", b"/notes?draft", b"text")
        assert (b"Cookie", b"session=sesame") in copy.fields and copy.set_cookies == (b"session=new",)
        assert "sesame" not in repr(copy)
        assert served.ingress.collect_mirrored("shop", 1) == [], "a later stack of that name"


async def test_a_mirror_takes_a_sample_and_no_large_body() -> None:
    size = BODY_BYTES_MAX + 1
    upload = a_request("/upload", "POST", HOST, f"Content-Length: {size}") + b"x" * size
    async with a_service() as web, an_ingress(to=[web.address]) as served:
        served.ingress.collect_mirrored("shop", 0)

        await served.ask(upload, b"ok")
        for _ in range(2 * READS_MAX):
            await ask(served.port, "/")

        assert [copy.method for copy in served.ingress.collect_mirrored("shop", 0)] == [b"GET"] * READS_MAX
