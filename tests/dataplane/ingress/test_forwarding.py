"""Tests for forwarding headers and for which proxies are trusted to set them."""

import re
from ipaddress import ip_network

from swarmlet.dataplane.ingress.forwarding import ClientInfo, resolve_forwarding
from tests.dataplane.ingress.ingress_builders import a_request, a_rule, a_service, an_ingress

PROXIES = [ip_network("10.0.0.0/8")]
HOST = b"shop.example.org"


def told(client: ClientInfo, **message: bytes) -> tuple[ClientInfo, dict[bytes, bytes]]:
    apart = {name.replace("_", "-").encode(): value for name, value in message.items()}
    found = resolve_forwarding(client, HOST, apart, PROXIES)
    return found.client, dict(found.fields)


def test_forwarding_headers_from_an_untrusted_client_are_replaced() -> None:
    client = ClientInfo("192.0.2.1", is_secure=True, port=443)

    sender, fields = told(client, x_forwarded_for=b"10.1.1.1", forwarded=b"for=10.1.1.1")

    assert sender == client._replace(is_behind_untrusted_proxy=True)
    assert re.fullmatch(rb"[0-9a-f]{24}", fields.pop(b"X-Request-Id"))
    assert fields == {
        b"X-Forwarded-For": b"192.0.2.1",
        b"X-Real-IP": b"192.0.2.1",
        b"X-Forwarded-Host": HOST,
        b"X-Forwarded-Proto": b"https",
        b"X-Forwarded-Port": b"443",
        b"Forwarded": b"for=192.0.2.1;host=shop.example.org;proto=https",
    }


def test_forwarding_headers_from_a_trusted_proxy_are_honoured() -> None:
    proxy = ClientInfo("10.0.0.9", is_secure=False, port=80)

    sender, fields = told(
        proxy, x_forwarded_for=b"1.1.1.1, 192.0.2.1, 10.0.0.8", x_forwarded_proto=b"https", x_request_id=b"theirs"
    )

    client = ClientInfo("192.0.2.1", is_secure=True, port=443, is_behind_untrusted_proxy=True)
    assert sender == client, "who came before could have been made up by it"
    assert fields[b"X-Forwarded-For"] == b"1.1.1.1, 192.0.2.1, 10.0.0.8, 10.0.0.9"
    assert (fields[b"X-Forwarded-Proto"], fields[b"X-Real-IP"]) == (b"https", b"192.0.2.1")
    assert fields[b"X-Request-Id"] == b"theirs"
    own = b"for=10.0.0.9;host=shop.example.org;proto=http"
    assert fields[b"Forwarded"] == b"for=1.1.1.1, for=192.0.2.1, for=10.0.0.8, " + own


def test_client_cannot_spoof_its_address_through_a_trusted_proxy() -> None:
    proxy = ClientInfo("10.0.0.9", is_secure=False, port=80)

    for reported, client in (
        (b"1.1.1.1, 192.0.2.1:50123", "192.0.2.1"),
        (b"1.1.1.1, [2001:db8::1]:50123", "2001:db8::1"),
        (b"1.1.1.1, unknown", "10.0.0.9"),
        (b"1.1.1.1, unknown, 192.0.2.1", "192.0.2.1"),
        (b"fe80::1%any;text", "fe80::1"),
    ):
        assert told(proxy, x_forwarded_for=reported)[0].address == client
    _, fields = told(proxy, x_forwarded_host=b'x";for=1.1.1.1')
    assert fields[b"X-Forwarded-Host"] == HOST


def test_ipv6_addresses_are_quoted() -> None:
    _, fields = told(ClientInfo("2001:db8::1", is_secure=False, port=80))

    assert fields[b"Forwarded"].startswith(b'for="[2001:db8::1]";')
    assert fields[b"X-Forwarded-For"] == b"2001:db8::1"


def test_request_id_of_an_untrusted_client_is_passed_on_but_not_adopted() -> None:
    client = ClientInfo("192.0.2.1", is_secure=True, port=443)

    forwarded = resolve_forwarding(client, HOST, {b"x-request-id": b"mine"}, PROXIES)

    assert dict(forwarded.fields)[b"X-Request-Id"] == b"mine"
    assert re.fullmatch("[0-9a-f]{24}", forwarded.request_id)


def test_request_ids_are_unique() -> None:
    client = ClientInfo("192.0.2.1", is_secure=True, port=443)
    assert len({resolve_forwarding(client, HOST, {}, ()).request_id for _ in range(100)}) == 100


async def test_spellings_that_cgi_or_php_take_for_a_forwarding_header_are_dropped() -> None:
    forged = "X_Forwarded_For: 6.6.6.6", "X.Forwarded.For: 6.6.6.6", "X-Real.IP: 6.6.6.6"
    async with a_service() as web, an_ingress(a_rule(), to=[web.address]) as served:
        await served.ask(a_request("/", "GET", HOST.decode(), *forged), b"ok")
        assert b"6.6.6.6" not in web.asked[0]
