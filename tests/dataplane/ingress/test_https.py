"""Tests for HTTPS, the redirect from plain HTTP, and ACME HTTP-01 responses."""

import asyncio
from typing import Any

import pytest

from swarmlet.dataplane.ingress.rules import AuthService
from tests.dataplane.ingress.ingress_builders import (
    HOST,
    PEM,
    WEB,
    RunningIngress,
    a_request,
    a_rule,
    a_service,
    an_ingress,
    trusting_ssl_context,
)
from tests.network.network_builders import until


async def connected(served: RunningIngress) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    return await asyncio.open_connection(
        "127.0.0.1", served.https_port, ssl=trusting_ssl_context(), server_hostname=HOST
    )


async def test_https_is_served_and_http_redirects_with_a_trusted_certificate() -> None:
    async with a_service() as web, an_ingress(to=[web.address], certificates={HOST: (PEM, True)}) as served:
        reader, writer = await connected(served)
        writer.write(a_request())
        assert (await reader.readuntil(b"\r\n\r\n")).startswith(b"HTTP/1.1 200")
        writer.close()

        plain = await served.ask(a_request("/cart"), b"\r\n\r\n")

    assert b"308" in plain and b"Location: https://" + HOST.encode() in plain
    assert len(web.asked) == 1


@pytest.mark.parametrize("login", [{"users": (("ann", "hash"),)}, {"auth_services": (AuthService(WEB, 80),)}])
async def test_login_is_never_asked_for_over_plain_http_even_with_an_untrusted_certificate(login: Any) -> None:
    rules = a_rule("/admin", **login), a_rule()
    async with a_service() as web, an_ingress(*rules, to=[web.address], certificates={HOST: (PEM, False)}) as served:
        protected = await served.ask(a_request("/admin"), b"\r\n\r\n")
        assert web.asked == []
        public = await served.ask(a_request("/"), b"\r\n\r\n")

    assert protected.startswith(b"HTTP/1.1 308") and b"Location: https://" + HOST.encode() in protected
    assert public.startswith(b"HTTP/1.1 200")


async def test_closing_an_upgraded_tls_connection_logs_nothing(caplog: pytest.LogCaptureFixture) -> None:
    switched = b"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n"
    async with a_service(switched) as web, an_ingress(to=[web.address], certificates={HOST: (PEM, True)}) as served:
        reader, writer = await connected(served)
        writer.write(a_request("/", "GET", HOST, "Connection: Upgrade", "Upgrade: websocket"))
        await reader.readuntil(b"\r\n\r\n")
        writer.close()
        await until(lambda: served.proxy.counters.active == 0 and not served.ingress.upstreams)

    assert not caplog.records


async def test_acme_challenge_bypasses_redirects_and_access_rules() -> None:
    rule = a_rule(plain="redirect", allow_from=("192.0.2.0/24",))
    async with an_ingress(rule, certificates={HOST: (PEM, True)}) as served:
        served.ingress.certificates.set_challenges({"token": "token.key"}, {})

        answer = await served.ask(a_request("/.well-known/acme-challenge/token"), b"token.key")
        other = await served.ask(a_request("/.well-known/acme-challenge/other"), b"\r\n\r\n")

    assert answer.startswith(b"HTTP/1.1 200") and answer.endswith(b"\r\n\r\ntoken.key")
    assert b"308" in other
