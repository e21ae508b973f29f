"""A real agent obtains certificates from Pebble through a real PowerDNS, and leaves port 80 to another program."""

import json
import socket
import ssl
import time
from collections.abc import Iterator

import pytest

from lab.cluster import Cluster, cluster, eventually
from lab.pebble import ISSUED, CertificateAuthority, certificate_authority
from lab.ports import a_free_port, is_port_listening
from lab.power_dns import API_KEY, DnsServer, dns_server
from swarmlet.features.ingress.certificates.internal_ca import IngressCa, create_ingress_ca

pytestmark = [pytest.mark.root, pytest.mark.full]

HTTP_PORT, HTTPS_PORT = a_free_port(), a_free_port()
ZONE = "corp.internal"
WITHIN_S = 120.0
"""Less than the first backoff."""


@pytest.fixture(scope="module")
def dns(tmp_path_factory: pytest.TempPathFactory) -> Iterator[DnsServer]:
    with dns_server(tmp_path_factory.mktemp("dns"), ZONE) as server:
        yield server


@pytest.fixture(scope="module")
def authority(tmp_path_factory: pytest.TempPathFactory, dns: DnsServer) -> Iterator[CertificateAuthority]:
    pem, key = create_ingress_ca("pebble")
    own_pem = IngressCa(pem, key).issue_certificate(["localhost"], time.time())
    directory = tmp_path_factory.mktemp("pebble")
    with certificate_authority(directory, own_pem, pem, HTTP_PORT, HTTPS_PORT, dns=dns.address) as authority:
        yield authority


@pytest.fixture(scope="module")
def lab(authority: CertificateAuthority) -> Iterator[Cluster]:
    settings = {
        "ingress.http_port": HTTP_PORT,
        "ingress.https_port": HTTPS_PORT,
        "ingress.acme.email": "ops@example.org",
        "ingress.acme.directory": authority.url,
        "ingress.acme.ca_file": authority.ca_file,
        "outbound.allow": '["127.0.0.1"]',
    }
    with cluster(1, "process") as lab:
        lab.start(*(f"--set={key}={value}" for key, value in settings.items()), timeout_s=WITHIN_S)
        yield lab
        assert lab.stalls() == []


def deploy(lab: Cluster, stack: str, *hosts: str) -> None:
    web = {
        "image": "swarmlet-demo:latest",
        "command": ["web"],
        "x-swarmlet": {"ingress": {"host": hosts, "port": 8080}},
    }
    lab.deploy(stack, json.dumps({"services": {"web": web}}))
    lab.wait_converged(stack, WITHIN_S)


def wait_for_problem(lab: Cluster, text: str) -> None:
    eventually(f"status says {text}", lambda: text in str(lab.agents[0].get("/v1/status")["problems"]), WITHIN_S, 0.5)


def wait_for_certificate(lab: Cluster, authority: CertificateAuthority, host: str) -> list[str]:
    """Wait until a host is served with a certificate from the CA, and return the certificate's names."""
    context = ssl.create_default_context(cadata=authority.root())

    def list_names() -> list[str]:
        with (
            socket.create_connection((lab.addresses[0], HTTPS_PORT), 5) as connection,
            context.wrap_socket(connection, server_hostname=host) as tls,
        ):
            return [name for _kind, name in tls.getpeercert()["subjectAltName"]]

    return eventually(f"{host} is trusted", list_names, WITHIN_S, 0.5)


def test_port_stays_free_while_its_program_restarts(lab: Cluster) -> None:
    address = lab.addresses[0]
    with socket.create_server((address, HTTP_PORT)):
        deploy(lab, "site", "site.localhost")
        wait_for_problem(lab, "it is left to another program")

    # Another port that is opened later shows that the data plane has had its chance.
    port = a_free_port()
    web = {"image": "swarmlet-demo:latest", "command": ["web"], "ports": [f"{port}:8080"]}
    lab.deploy("other", json.dumps({"services": {"web": web}}))
    eventually("the other port is open", lambda: is_port_listening(address, port), WITHIN_S)
    socket.create_server((address, HTTP_PORT)).close()

    deploy(lab, "site", "site.localhost")
    eventually("the ingress has the port", lambda: is_port_listening(address, HTTP_PORT), WITHIN_S)


def test_unchanged_deploy_retries_a_failed_order(lab: Cluster, authority: CertificateAuthority, dns: DnsServer) -> None:
    deploy(lab, "shop", "shop.corp.internal")
    wait_for_problem(lab, "shop.corp.internal: no new certificate")

    dns.set_record(ZONE, "shop.corp.internal", "A", lab.addresses[0])
    deploy(lab, "shop", "shop.corp.internal")

    assert wait_for_certificate(lab, authority, "shop.corp.internal") == ["shop.corp.internal"]


def test_corrected_token_yields_a_wildcard(lab: Cluster, authority: CertificateAuthority, dns: DnsServer) -> None:
    agent = lab.agents[0]
    agent.cli("secret", "create", "dns", "--command", f"printf '{dns.describe_api('wrong')}'")
    agent.cli("cluster", "settings", "set", "ingress.acme.dns_from=dns")
    deploy(lab, "tenants", "*.tenants.corp.internal")
    wait_for_problem(lab, "status 401")

    agent.cli("secret", "rotate", "dns", "--command", f"printf '{dns.describe_api()}'")

    wait_for_certificate(lab, authority, "a.tenants.corp.internal")
    eventually("the record is removed", lambda: not dns.list_texts(ZONE), WITHIN_S, 0.5)
    for file in agent.host.directory.rglob("*"):
        assert not file.is_file() or API_KEY.encode() not in file.read_bytes(), file


def test_clones_share_one_wildcard(lab: Cluster, authority: CertificateAuthority, dns: DnsServer) -> None:
    agent = lab.agents[0]
    agent.cli("secret", "rotate", "dns", "--command", f"printf '{dns.describe_rfc_2136()}'")
    issued_count = authority.logged(ISSUED)

    for name in ("one", "two"):
        agent.cli("preview", "create", "shop", name)
        assert wait_for_certificate(lab, authority, f"{name}.shop.corp.internal") == ["*.shop.corp.internal"]

    assert authority.logged(ISSUED) == issued_count + 1
