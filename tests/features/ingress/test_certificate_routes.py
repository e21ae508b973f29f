"""Importing and listing certificates over the API. No response, listing or event contains a private key."""

import json
import ssl
import time
from base64 import b64encode
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding

from swarmlet.cluster.pki.host_certificates import generate_server_key, key_pem
from swarmlet.cluster.pki.peer_tls import load_chain_from_memory
from swarmlet.cluster.recovery.backup_file import read_backup
from swarmlet.features.ingress.certificates.internal_ca import IngressCa, create_ingress_ca
from swarmlet.model.certificates import CERTIFICATES, Certificate, CertificateSource
from swarmlet.model.transaction import Transaction, put
from tests.api.api_builders import a_single_node_agent, add_backup_recipient, an_api
from tests.workloads.controllers.certificates_builders import a_service

SHOP = "shop.example.org"
AUTHORITY, KEY = create_ingress_ca("company")
PEM = IngressCa(AUTHORITY, KEY).issue_certificate([SHOP], time.time()).decode()
SECRET = "".join(PEM.partition("PRIVATE KEY-----")[2].split()[:2])
FILES = {"certificate": PEM, "key": PEM}


async def test_imported_certificate_is_listed_stored_encrypted_and_removed(tmp_path: Path) -> None:
    async with a_single_node_agent(tmp_path) as agent, an_api(agent) as api:
        await agent.consensus.submit(
            Transaction((), (put(a_service(SHOP, "b.example.org").key, a_service(SHOP, "b.example.org")),))
        )

        assert (await api.put(f"/v1/certificates/{SHOP}", json=FILES)).status == 200
        items = {item["host"]: item for item in (await (await api.get("/v1/certificates")).json())["items"]}
        assert (items[SHOP]["source"], items[SHOP]["issuer"]) == ("imported", "swarmlet cluster company")
        assert items[SHOP]["valid_until"] > time.time()
        assert "swarmlet cluster settings set ingress.acme.email=" in items["b.example.org"]["problem"]

        await add_backup_recipient(api)
        (tmp_path / "backup").write_bytes(await (await api.get("/v1/backup")).read())
        stored = b"".join(read_backup(tmp_path / "backup")[1])
        assert b"BEGIN CERTIFICATE" in stored and SECRET.encode() not in stored and b"PRIVATE KEY" not in stored

        assert (await api.delete(f"/v1/certificates/{SHOP}")).status == 200
        assert (await api.delete(f"/v1/certificates/{SHOP}")).status == 404
        items = {item["host"]: item for item in (await (await api.get("/v1/certificates")).json())["items"]}
        assert items[SHOP]["source"] == "internal-ca"


async def test_unusable_certificate_is_rejected_without_leaking_the_key(tmp_path: Path) -> None:
    async with a_single_node_agent(tmp_path) as agent, an_api(agent) as api:
        for host, files, reason in (
            ("b.example.org", FILES, f"the certificate is not for b.example.org, but for {SHOP}"),
            (SHOP, {**FILES, "key": KEY.decode()}, "the private key does not match the certificate"),
            (SHOP, {**FILES, "key": "?"}, "there is no private key: it begins with"),
        ):
            answer = await api.put(f"/v1/certificates/{host}", json=files)
            assert answer.status == 422 and (await answer.json())["detail"].startswith(reason)

        malformed = await api.put(f"/v1/certificates/{SHOP}", json={"certificate": PEM, "kee": PEM})
        assert malformed.status == 422 and SECRET not in await malformed.text()
        assert (await api.post(f"/v1/certificates/{SHOP}/renew")).status == 404
        assert (await api.get("/v1/certificate-authority")).status == 404


def a_deploy(*hosts: str, pem: str = PEM) -> dict[str, object]:
    web = {"image": "web", "x-swarmlet": {"ingress": {"host": hosts, "certificate": {"cert": "tls", "key": "tls"}}}}
    compose = {"services": {"web": web}, "secrets": {"tls": {"environment": "TLS"}}}
    return {"compose": json.dumps(compose), "variables": {"TLS": pem}}


async def test_deploy_imports_a_certificate_from_secrets_encrypted_and_only_on_change(tmp_path: Path) -> None:
    renewed = IngressCa(AUTHORITY, KEY).issue_certificate([SHOP], time.time()).decode()
    async with a_single_node_agent(tmp_path) as agent, an_api(agent) as api:
        changed, imported = [], []
        for pem in (PEM, PEM, renewed):
            reply = await (await api.put("/v1/stacks/shop", json=a_deploy(SHOP, pem=pem))).json()
            changed.append(reply["changed"] + reply["imported"])
            imported += agent.consensus.replica.state.tables[CERTIFICATES].objects.values()

        assert changed == [["shop.web", SHOP], [], [SHOP]]
        assert imported[0] == imported[1] and imported[2].value.chain in renewed
        await add_backup_recipient(api)
        (tmp_path / "backup").write_bytes(await (await api.get("/v1/backup")).read())
        stored = b"".join(read_backup(tmp_path / "backup")[1])
        assert b"PRIVATE KEY" not in stored and b64encode(renewed.encode()) not in stored


async def test_a_dry_run_and_a_refused_deploy_import_nothing(tmp_path: Path) -> None:
    async with a_single_node_agent(tmp_path) as agent, an_api(agent) as api:
        assert (await api.put("/v1/dry-run/stacks/shop", json=a_deploy(SHOP))).status == 200
        refused = await api.put("/v1/stacks/shop", json=a_deploy(SHOP, "b.example.org"))

        assert "certificate: the certificate is not for b.example.org" in (await refused.json())["detail"]
        state = agent.consensus.replica.state
        assert not state.services and not state.tables[CERTIFICATES].objects


async def test_the_dry_run_of_an_import_checks_the_certificate_and_keeps_nothing(tmp_path: Path) -> None:
    async with a_single_node_agent(tmp_path) as agent, an_api(agent) as api:
        before = agent.consensus.store.revision

        assert (await (await api.put(f"/v1/dry-run/certificates/{SHOP}", json=FILES)).json())["changes"]
        assert (await api.put("/v1/dry-run/certificates/b.example.org", json=FILES)).status == 422
        assert agent.consensus.store.revision == before


async def test_the_dry_run_of_a_removal_keeps_the_certificate(tmp_path: Path) -> None:
    async with a_single_node_agent(tmp_path) as agent, an_api(agent) as api:
        await api.put(f"/v1/certificates/{SHOP}", json=FILES)

        assert (await api.delete(f"/v1/dry-run/certificates/{SHOP}")).status == 200
        assert agent.consensus.replica.state.tables[CERTIFICATES].objects


def is_trusted(root: str, host: str) -> bool:
    """Return whether OpenSSL accepts the CA's certificate for a host."""
    serving, trusting = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.create_default_context(cadata=root)
    load_chain_from_memory(serving, IngressCa(AUTHORITY, KEY).issue_certificate([host], time.time()))
    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    client, server = trusting.wrap_bio(down, up, server_hostname=host), serving.wrap_bio(up, down, server_side=True)
    for side in (client, server):
        with suppress(ssl.SSLWantReadError):
            side.do_handshake()
    try:
        client.do_handshake()
    except ssl.SSLCertVerificationError:
        return False
    return True


async def test_t4_28_a_root_limited_to_domains_vouches_for_no_other_name(tmp_path: Path) -> None:
    async with a_single_node_agent(tmp_path) as agent, an_api(agent) as api:
        await agent.consensus.read_barrier()
        if (first := agent.vault.plan_missing_data_key(agent.consensus.replica.state)) is not None:
            await agent.consensus.submit(first)
        key = agent.vault.encrypt(agent.consensus.replica.state, KEY)
        fields = {"names": (), "issuer": "", "valid_from": 0, "expires_at": 0}
        root = Certificate(
            source=CertificateSource.INTERNAL_CA, name="root", chain=AUTHORITY, private_key=key, **fields
        )
        await agent.consensus.submit(Transaction((), (put(root.key, root),)))

        limited = (await (await api.get("/v1/certificate-authority?domains=internal,a.test")).json())["certificate"]
        assert (await api.get("/v1/certificate-authority?domains=")).status == 400

    hosts = ("wiki.internal", "a.test", "login.example.com", "10.0.0.1")
    assert [is_trusted(limited, host) for host in hosts] == [True, True, False, False]
    assert all(is_trusted(AUTHORITY, host) for host in hosts)


def a_self_signed_pem(host: str) -> str:
    key = generate_server_key()
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, host)])
    now = datetime.now(UTC)
    builder = x509.CertificateBuilder(
        name, name, key.public_key(), 1, now - timedelta(days=1), now + timedelta(days=90)
    )
    builder = builder.add_extension(x509.SubjectAlternativeName([x509.DNSName(host)]), critical=False)
    return (builder.sign(key, SHA256()).public_bytes(Encoding.PEM) + key_pem(key)).decode()


@pytest.mark.parametrize(
    ("pem", "is_trusted", "trust"),
    [
        ("", False, "browsers do not trust its certificate, which comes from the cluster's own CA"),
        (a_self_signed_pem(SHOP), False, "browsers do not trust its certificate, which is self-signed"),
        (PEM, None, "browsers trust its certificate only if they trust its issuer, swarmlet cluster company"),
    ],
    ids=["internal", "self-signed", "private CA"],
)
async def test_a_certificate_and_its_route_say_whether_browsers_trust_it(
    tmp_path: Path, pem: str, is_trusted: bool | None, trust: str
) -> None:
    async with a_single_node_agent(tmp_path) as agent, an_api(agent) as api:
        await agent.consensus.submit(Transaction((), (put(a_service(SHOP).key, a_service(SHOP)),)))
        if pem:
            assert (await api.put(f"/v1/certificates/{SHOP}", json={"certificate": pem, "key": pem})).status == 200

        (certificate,) = (await (await api.get("/v1/certificates")).json())["items"]
        (route,) = (await (await api.get("/v1/ingress")).json())["routes"]

        assert certificate["is_trusted"] is route["is_trusted"] is is_trusted
        assert certificate["trust"] == trust and route["trust"].startswith(trust)
        assert certificate["is_public"]


async def test_a_private_name_is_not_told_to_use_lets_encrypt(tmp_path: Path) -> None:
    service = a_service("shop.internal")
    async with a_single_node_agent(tmp_path) as agent, an_api(agent) as api:
        await agent.consensus.submit(Transaction((), (put(service.key, service),)))

        (certificate,) = (await (await api.get("/v1/certificates")).json())["items"]
        (route,) = (await (await api.get("/v1/ingress")).json())["routes"]

        assert not certificate["is_public"] and not route["is_public"]
        assert "Encrypt" not in json.dumps([certificate, route])
