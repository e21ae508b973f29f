"""The DNS provider's child program, with the real Lexicon against a real PowerDNS."""

import os
from collections.abc import Iterator
from pathlib import Path

import boto3
import pytest
from moto.server import ThreadedMotoServer

from lab.power_dns import DnsServer, dns_server
from swarmlet.cluster.pki.envelope import SecretEnvelope
from swarmlet.features.ingress.certificates import dns_child, dns_provider
from swarmlet.features.ingress.certificates.dns import DnsChallengeFailed, TxtRecord
from swarmlet.features.ingress.certificates.dns_provider import LexiconProvider
from swarmlet.features.ingress.dns_zone import Change, Record
from swarmlet.features.secrets.changes import SecretWrites
from swarmlet.model.ids import Address
from swarmlet.model.secrets import Secret, SecretKind
from swarmlet.model.transaction import Transaction
from swarmlet.outbound.rules import ANY_PORT, OutboundRules
from tests.features.ingress.certificates.acme_simulation import AcmeSimulation

ZONE = "example.org"
RECORD = TxtRecord(ZONE, "_acme-challenge.example.org", "-first_Value")
LOOPBACK_ALLOWED = OutboundRules(allowed=(Address("127.0.0.1", ANY_PORT),))


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[DnsServer]:
    with dns_server(tmp_path_factory.mktemp("dns"), ZONE, "sub.example.org", "example.net") as server:
        yield server


async def a_provider(content: str, rules: OutboundRules = LOOPBACK_ALLOWED, name: str = "dns") -> LexiconProvider:
    world = AcmeSimulation()
    writes = SecretWrites(world.state, world.vault, world.now)
    writes.set(Secret(kind=SecretKind.SECRET, name=name), SecretEnvelope.encrypt(content.encode()))
    assert await world.commit(writes.merge_into(Transaction((), ())))
    return LexiconProvider("dns", lambda: world.state, world.vault, rules, Path(os.devnull))


async def describe_failure(provider: LexiconProvider) -> str:
    with pytest.raises(DnsChallengeFailed) as failure:
        await provider.create(RECORD)
    return str(failure.value)


@pytest.mark.parametrize(
    ("content", "expected"),
    [
        ("hunter2", "line 1 of the secret dns is not of the form 'name: value'"),
        ("auth_token: hunter2", "needs a line such as 'provider: cloudflare'"),
        ("provider: cloudflair\nauth_token: hunter2", "did you mean cloudflare?"),
        ("# Ours\r\nPROVIDER='hetzner'\r\n\r\nhunter2=\"x\"", "an unknown option; hetzner takes auth_token"),
        ("provider: powerdns\nauth_token: hunter2\npdns_server: http://127.0.0.1:1", "a loopback or metadata address"),
    ],
)
async def test_wrong_secret_is_explained_without_quoting_it(content: str, expected: str) -> None:
    failure = await describe_failure(await a_provider(content, OutboundRules()))

    assert expected in failure and "hunter2" not in failure


async def test_missing_secret_is_explained() -> None:
    assert "run 'swarmlet secret create dns'" in await describe_failure(await a_provider("-", name="other"))


async def test_credential_in_the_error_of_a_provider_is_hidden() -> None:
    failure = await describe_failure(await a_provider("provider: ddns\nttl: hunter2"))

    assert "ValueError" in failure and "hunter2" not in failure


@pytest.mark.root
@pytest.mark.full
@pytest.mark.parametrize("describe", [DnsServer.describe_api, DnsServer.describe_rfc_2136])
async def test_record_is_created_and_deleted_beside_another(server: DnsServer, describe) -> None:
    server.set_record(ZONE, RECORD.name, "TXT", '"of another client"')
    provider = await a_provider(describe(server))

    assert await provider.locate(RECORD.name, RECORD.value) == RECORD
    for _ in range(2):
        await provider.create(RECORD)
    assert sorted(server.list_texts(ZONE)[RECORD.name]) == [RECORD.value, "of another client"]

    for _ in range(2):
        await provider.delete(RECORD)
    assert server.list_texts(ZONE)[RECORD.name] == ["of another client"]


@pytest.mark.root
@pytest.mark.full
@pytest.mark.parametrize("describe", [DnsServer.describe_api, DnsServer.describe_rfc_2136])
@pytest.mark.parametrize("name", [ZONE, "*.apps.example.org"])
async def test_addresses_are_created_listed_and_deleted(server: DnsServer, describe, name: str) -> None:
    deletions = [{"name": f"{name}.", "type": kind, "changetype": "DELETE"} for kind in ("A", "AAAA")]
    server.call("PATCH", f"zones/{ZONE}.", {"rrsets": deletions})

    await check_address_changes(await a_provider(describe(server)), name)

    assert server.resolve(name.replace("*", "any")) == {"192.0.2.2"}


async def check_address_changes(provider: LexiconProvider, name: str) -> None:
    additions = [Change(name, address) for address in ("192.0.2.1", "192.0.2.2", "2001:db8::1")]
    await provider.change_addresses(ZONE, [*additions, Change(name, "192.0.2.1", is_removal=True)])

    zone = await provider.list_zone("apps.example.org")

    assert zone.apex == ZONE
    assert zone.select(name, ["A"]) == [Record(name, "A", "192.0.2.2", 60)]
    assert zone.select(name, ["AAAA"]) == [Record(name, "AAAA", "2001:db8::1", 60)]


@pytest.mark.parametrize(
    ("provider", "listed", "expected"),
    [
        ("digitalocean", ("@.Example.org", "AAAA", "2001:DB8:0::1", 30), Record(ZONE, "AAAA", "2001:db8::1", 30)),
        ("route53", ("\\052.example.org", "A", "lb.example.net.", None), Record("*.example.org", "ALIAS")),
        ("cloudflare", (ZONE, "A", "192.0.2.1", 1), Record(ZONE, "ALIAS")),
        ("cloudflare", (ZONE, "A", "192.0.2.1", 60), Record(ZONE, "A", "192.0.2.1", 60)),
    ],
)
def test_spellings_and_aliases_of_providers_are_recognised(provider: str, listed: tuple, expected: Record) -> None:
    record = dict(zip(("name", "type", "content", "ttl"), listed, strict=True))

    assert Record(**dns_child._normalize_record(record, provider)) == expected


@pytest.mark.root
@pytest.mark.full
async def test_wrong_credentials_are_reported(server: DnsServer) -> None:
    assert "status 401" in await describe_failure(await a_provider(server.describe_api("wrong")))
    assert "TSIG" in await describe_failure(await a_provider(server.describe_rfc_2136("d3Jvbmc=")))


@pytest.mark.root
@pytest.mark.full
async def test_record_is_located_through_delegations_but_not_through_a_wildcard(server: DnsServer) -> None:
    server.set_record(ZONE, "_acme-challenge.a.example.org", "CNAME", "a.acme.example.net.")
    server.set_record(ZONE, "*.dev.example.org", "CNAME", "ns.example.net.")
    provider = await a_provider(server.describe_api())

    for domain, zone, name in (
        ("a.example.org", "example.net", "a.acme.example.net"),
        ("b.c.sub.example.org", "sub.example.org", "_acme-challenge.b.c.sub.example.org"),
        ("dev.example.org", ZONE, "_acme-challenge.dev.example.org"),
    ):
        assert await provider.locate(f"_acme-challenge.{domain}", "") == TxtRecord(zone, name, "")


@pytest.mark.full
async def test_record_is_created_and_deleted_at_route_53(monkeypatch: pytest.MonkeyPatch) -> None:
    moto = ThreadedMotoServer("127.0.0.1", 0, verbose=False)
    moto.start()
    try:
        environment = {
            "AWS_ENDPOINT_URL": f"http://127.0.0.1:{moto.get_host_and_port()[1]}",
            "AWS_DEFAULT_REGION": "us-east-1",
            "AWS_EC2_METADATA_DISABLED": "true",
        }
        for name, value in environment.items():
            monkeypatch.setenv(name, value)
        monkeypatch.setattr(dns_provider, "INHERITED_VARIABLES", tuple(environment))
        client = boto3.Session("key", "secret").client("route53")
        zone_id = client.create_hosted_zone(Name=ZONE, CallerReference="test")["HostedZone"]["Id"]
        provider = await a_provider(
            "provider: route53\nauth_access_key: key\nauth_access_secret: secret\nzone: example.org"
        )

        await provider.create(RECORD)
        assert RECORD.value in str(client.list_resource_record_sets(HostedZoneId=zone_id))
        await provider.delete(RECORD)
        assert RECORD.value not in str(client.list_resource_record_sets(HostedZoneId=zone_id))
        await check_address_changes(provider, "*.apps.example.org")
    finally:
        moto.stop()
