"""Tests for each ACME challenge type against a real CA (Pebble)."""

import asyncio
import json
import time
from base64 import urlsafe_b64decode
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from random import Random

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer, TestServer

from lab.pebble import CertificateAuthority, certificate_authority, why_no_pebble
from lab.ports import a_free_port
from swarmlet.cluster.pki.host_certificates import generate_server_key
from swarmlet.dataplane.ingress.certificates import Certificates
from swarmlet.dataplane.protocol.messages import ControlKind
from swarmlet.features.ingress.certificates.acme import (
    INVALID_CONTACT,
    AcmeClient,
    CaRejectedRequest,
    CaUnreachable,
    RenewalInfo,
)
from swarmlet.features.ingress.certificates.address_watch import AddressWatcher
from swarmlet.features.ingress.certificates.core.planning import AcmeOptions
from swarmlet.features.ingress.certificates.core.problems import list_certificate_problems
from swarmlet.features.ingress.certificates.dns import DnsChallengeRecords
from swarmlet.features.ingress.certificates.host import IngressCertificates
from swarmlet.features.ingress.certificates.internal_ca import IngressCa, create_ingress_ca
from swarmlet.features.ingress.certificates.ordering import AcmeOrderManager
from swarmlet.outbound.rules import OutboundRules
from tests.features.ingress.certificates.acme_simulation import AcmeSimulation

HTTP_PORT, HTTPS_PORT = a_free_port(), a_free_port()
AUTHORITY, KEY = create_ingress_ca("test")
SHOP = "shop.example.org"


@pytest.fixture(scope="module")
def authority(tmp_path_factory: pytest.TempPathFactory) -> Iterator[CertificateAuthority]:
    if (missing := why_no_pebble()) is not None:
        pytest.skip(missing)
    pem = IngressCa(AUTHORITY, KEY).issue_certificate(["localhost"], time.time())
    with certificate_authority(tmp_path_factory.mktemp("pebble"), pem, AUTHORITY, HTTP_PORT, HTTPS_PORT) as authority:
        yield authority


@asynccontextmanager
async def a_host(world: AcmeSimulation, *, has_http: bool = True) -> AsyncIterator[None]:
    """Run a host that answers the ACME challenges stored in the cluster state."""
    reported, certificates = IngressCertificates(world.vault, (), time.time), Certificates()

    def learn() -> None:
        for kind, *what in reported.pending_updates(world.state, [SHOP], True):
            (certificates.apply_update if kind == ControlKind.HOST_CERTIFICATES else certificates.set_challenges)(*what)

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        learn()
        path = (await reader.readline()).split()[1]
        body = certificates.challenges.http01_response(path) or b""
        writer.write(b"HTTP/1.0 %d -\r\n\r\n%s" % (200 if body else 404, body))
        writer.close()

    async def greet(_reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.close()

    def meet() -> asyncio.BaseProtocol:
        learn()
        return asyncio.StreamReaderProtocol(asyncio.StreamReader(), greet)

    plain = await asyncio.start_server(answer, "127.0.0.1", HTTP_PORT if has_http else 0)
    world.observe = learn
    secure = await asyncio.get_running_loop().create_server(meet, "127.0.0.1", HTTPS_PORT, ssl=certificates.context)
    async with plain, secure:
        yield


def an_ordering(world: AcmeSimulation, authority: CertificateAuthority) -> AcmeOrderManager:
    return AcmeOrderManager(
        AcmeOptions(authority.url),
        "ops@example.org",
        lambda key, account: AcmeClient(OutboundRules(), authority.url, key, account, authority.ca_file),
        DnsChallengeRecords(world.dns),
        AddressWatcher(world.dns.resolve, set),
        world,
        world.vault,
        time.time,
        Random(1),
    )


async def work(ordering: AcmeOrderManager, world: AcmeSimulation) -> None:
    """Reconcile until a certificate is issued or an order reports a problem."""
    async with asyncio.timeout(60):
        while not world.certificates and not any(order.problem for order in world.orders):
            wait_s = await ordering.reconcile()
            world.observe()
            await asyncio.sleep(min(wait_s, 0.05))
    await ordering.close()


async def test_certificate_is_issued_with_http_01(authority: CertificateAuthority) -> None:
    world = AcmeSimulation()
    world.route(SHOP)

    async with a_host(world):
        await work(an_ordering(world, authority), world)

    (found,) = world.certificates
    assert found.names == (SHOP,) and found.issuer.startswith("Pebble")
    assert found.valid_from < time.time() < found.renew_at < found.expires_at
    assert found.chain.count("BEGIN CERTIFICATE") == 2


async def test_retry_uses_tls_alpn_01_when_port_80_is_closed(authority: CertificateAuthority) -> None:
    world = AcmeSimulation()
    world.route(SHOP)
    ordering = an_ordering(world, authority)

    async with a_host(world, has_http=False):
        await work(ordering, world)
        assert "no new certificate" in list_certificate_problems(world.state, time.time())[0]
        (order,) = world.state.tables["certificate_orders/"].objects.values()
        await world.commit(order.build_update(wait_until=0.0, problem=""))
        await work(ordering, world)

    assert [certificate.names for certificate in world.certificates] == [(SHOP,)]


async def test_private_ca_certifies_a_private_name(authority: CertificateAuthority) -> None:
    world = AcmeSimulation()
    world.route("wiki.internal")

    async with a_host(world):
        await work(an_ordering(world, authority), world)

    assert [certificate.names for certificate in world.certificates] == [("wiki.internal",)]


async def test_rejected_request_and_unreachable_ca_raise_different_errors(authority: CertificateAuthority) -> None:
    client = AcmeClient(OutboundRules(), authority.url, generate_server_key(), "", authority.ca_file)
    with pytest.raises(CaRejectedRequest) as refused:
        await client.register("no address at all")
    assert refused.value.kind == "invalidContact"
    await client.close()

    for url, ca_file in ((authority.url, None), (f"https://localhost:{a_free_port()}/dir", authority.ca_file)):
        away = AcmeClient(OutboundRules(), url, generate_server_key(), "", ca_file)
        with pytest.raises(CaUnreachable):
            await away.register("")
        await away.close()


async def test_renewal_info_is_parsed_and_unknown_certificates_are_rejected() -> None:
    # The example from RFC 9773, section 4.2. Debian's Pebble predates that RFC.
    window = {"start": "2026-01-03T00:00:00Z", "end": "2026-01-07T00:00:00.123456789Z"}

    async def tell(request: web.Request) -> web.Response:
        if request.path == "/directory":
            paths = dict.fromkeys(("newNonce", "newAccount", "newOrder"), "")
            return web.json_response({**paths, "renewalInfo": str(request.url.with_path("/renewal-info"))})
        if request.match_info["what"] != "renewal-info/known":
            return web.Response(status=404)
        return web.json_response({"suggestedWindow": window}, headers={"Retry-After": "21600"})

    app = web.Application()
    app.router.add_get("/{what:.*}", tell)
    async with TestServer(app) as server:
        client = AcmeClient(OutboundRules(), str(server.make_url("/directory")), generate_server_key(), "")
        found = await client.fetch_renewal_info("known")
        with pytest.raises(CaRejectedRequest, match="it returned status 404"):
            await client.fetch_renewal_info("unknown")
        await client.close()

    assert found == RenewalInfo((1_767_398_400.0, 1_767_744_000.123457), 21_600.0)


@asynccontextmanager
async def a_ca_that_refuses_replacements(status: int, kind: str) -> AsyncIterator[tuple[AcmeClient, list[str]]]:
    """Yield a client of such a CA, and the `replaces` field of each order that the CA receives."""
    replaced_ids: list[str] = []

    async def respond(request: web.Request) -> web.Response:
        headers = {"Replay-Nonce": "nonce", "Location": "order"}
        if request.method != "POST":
            paths = dict.fromkeys(("newNonce", "newAccount", "newOrder", "renewalInfo"), str(request.url))
            return web.json_response(paths, headers=headers)
        payload = json.loads(urlsafe_b64decode((await request.json())["payload"] + "=="))
        replaced_ids.append(payload.get("replaces", ""))
        if "replaces" in payload:
            return web.json_response({"type": f"urn:ietf:params:acme:error:{kind}"}, status=status, headers=headers)
        return web.json_response({"status": "pending", "authorizations": [], "finalize": ""}, headers=headers)

    async with RawTestServer(respond) as server:
        client = AcmeClient(OutboundRules(), str(server.make_url("/")), generate_server_key(), "account")
        try:
            yield client, replaced_ids
        finally:
            await client.close()


@pytest.mark.parametrize("status, kind", [(409, "alreadyReplaced"), (403, "unauthorized"), (404, "malformed")])
async def test_renewal_is_ordered_as_a_new_certificate_if_the_ca_refuses_the_replacement(
    status: int, kind: str
) -> None:
    """go-acme/lego#2789: the old certificate is another account's."""
    async with a_ca_that_refuses_replacements(status, kind) as (client, replaced_ids):
        order = await client.create_order([SHOP], "old")

    assert order.status == "pending"
    assert replaced_ids == ["old", ""]


async def test_rate_limited_renewal_is_not_ordered_again() -> None:
    async with a_ca_that_refuses_replacements(429, "rateLimited") as (client, replaced_ids):
        with pytest.raises(CaRejectedRequest):
            await client.create_order([SHOP], "old")

    assert replaced_ids == ["old"]


async def test_a_real_ca_accepts_a_new_contact(authority: CertificateAuthority) -> None:
    client = AcmeClient(OutboundRules(), authority.url, generate_server_key(), "", authority.ca_file)
    try:
        with pytest.raises(CaRejectedRequest) as refusal:
            await client.register("ops@@example.org")
        await client.register("opps@example.org")
        await client.update_contact("ops@example.org")
    finally:
        await client.close()

    assert refusal.value.kind == INVALID_CONTACT
