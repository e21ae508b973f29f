"""Five real agents and a real ACME CA: every host keeps serving HTTPS through leader and key changes."""

import socket
import ssl
import time
from collections.abc import Iterator

import pytest

from lab.cluster import Agent, Cluster, cluster, eventually
from lab.pebble import ISSUED, ORDERED, POLLED, CertificateAuthority, certificate_authority, why_no_pebble
from lab.workspace import stop_data_planes
from swarmlet.features.ingress.certificates.internal_ca import IngressCa, create_ingress_ca

pytestmark = [pytest.mark.cluster, pytest.mark.skipif(why_no_pebble() is not None, reason=str(why_no_pebble()))]

HTTP_PORT, HTTPS_PORT = 8088, 8443
SHOP, INTERNAL = "shop.example.org", "shop.localhost"
COMPOSE = """
services:
  web:
    image: swarmlet-demo:latest
    command: ["web"]
    deploy: {{replicas: 3}}
    x-swarmlet: {{ingress: {{host: [{hosts}], port: 8080}}}}
"""
ISSUED_WITHIN_S = 60.0


@pytest.fixture(scope="module")
def authority(tmp_path_factory: pytest.TempPathFactory) -> Iterator[CertificateAuthority]:
    pem, key = create_ingress_ca("pebble")
    own = IngressCa(pem, key).issue_certificate(["localhost"], time.time())
    with certificate_authority(tmp_path_factory.mktemp("pebble"), own, pem, HTTP_PORT, HTTPS_PORT) as authority:
        yield authority


@pytest.fixture(scope="module")
def settings(authority: CertificateAuthority) -> list[str]:
    acme = f'{{ email = "ops@example.org", directory = "{authority.url}", ca_file = "{authority.ca_file}" }}'
    reported = {"http_port": HTTP_PORT, "https_port": HTTPS_PORT, "acme": acme}
    ingress = [argument for key, value in reported.items() for argument in ("--set", f"ingress.{key}={value}")]
    return [*ingress, "--set", "scheduling.agent_grace=60s"]


@pytest.fixture(scope="module")
def five(settings: list[str]) -> Iterator[Cluster]:
    with cluster(5, "process") as lab:
        for agent in lab.agents:
            agent.start(lab.addresses[:3], *settings)
        lab.wait_formed(ISSUED_WITHIN_S)
        yield lab
        assert lab.stalls() == [], "no agent's event loop may stall"


def greeted(agent: Agent, host: str, trusted_pem: str) -> bytes:
    """Return the start of the host's HTTPS response to a client that trusts only this CA."""
    context = ssl.create_default_context(cadata=trusted_pem)
    address = (agent.host.address, HTTPS_PORT)
    with socket.create_connection(address, 5) as plain, context.wrap_socket(plain, server_hostname=host) as secure:
        secure.sendall(f"GET / HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n".encode())
        return secure.recv(12)


def answers_everywhere(lab: Cluster, host: str, trusted_pem: str) -> None:
    for agent in lab.alive():
        eventually(
            f"{agent.name} answers as {host}",
            lambda agent=agent: greeted(agent, host, trusted_pem) == b"HTTP/1.1 200",
            ISSUED_WITHIN_S,
        )


def test_non_public_hosts_get_a_certificate_from_the_cluster_ca(five: Cluster) -> None:
    five.deploy("shop", COMPOSE.format(hosts=INTERNAL))

    own = eventually(
        "there is an authority",
        lambda: five.agents[1].cli("network", "cert", "authority", "--any-domain", check=False).stdout,
    )

    answers_everywhere(five, INTERNAL, own)


def test_leader_crash_during_an_acme_order_leaves_one_order_and_one_certificate(
    five: Cluster, authority: CertificateAuthority, settings: list[str]
) -> None:
    leader = five.leader()
    entry_agent = next(agent for agent in five.agents if agent is not leader)
    authority.point(SHOP, leader.host.address)  # the worst case: the CA validates against the host whose agent is down
    five.deploy("shop", COMPOSE.format(hosts=f"{SHOP}, {INTERNAL}"))
    eventually("the leader polls its order", lambda: authority.logged(POLLED), ISSUED_WITHIN_S, pause_s=0.001)

    leader.kill()

    assert authority.logged(ISSUED) == 0
    answers_everywhere(five, SHOP, authority.root())
    assert not entry_agent.get("/v1/objects/certificate_orders")["items"]
    shown = entry_agent.cli("network", "cert", "ls").stdout
    assert shown.count("Pebble") == 1 and "it is not a public domain name" in shown
    leader.start(five.addresses, *settings)
    five.wait_formed(30)
    answers_everywhere(five, SHOP, authority.root())
    assert (authority.logged(ORDERED), authority.logged(ISSUED)) == (1, 1)


@pytest.mark.full
def test_certificates_survive_a_data_key_rotation(
    five: Cluster, authority: CertificateAuthority, settings: list[str]
) -> None:
    agent, root = five.agents[0], authority.root()
    authority.point(SHOP, agent.host.address)
    five.deploy("shop", COMPOSE.format(hosts=f"{SHOP}, {INTERNAL}"))
    answers_everywhere(five, SHOP, root)

    def data_keys() -> set[str]:
        return {item["key"] for item in agent.get("/v1/objects/data_keys")["items"]}

    old = data_keys()
    assert old
    agent.cli("machine", "demote", five.agents[4].name)
    eventually("the old data keys are retired", lambda: data_keys().isdisjoint(old), ISSUED_WITHIN_S)

    agent.stop()
    stop_data_planes(agent.host.directory)
    agent.start(five.addresses, *settings)
    five.wait_formed(30)

    answers_everywhere(five, SHOP, root)
    assert agent.cli("network", "cert", "renew", SHOP).returncode == 0
    eventually(
        "another one is there",
        lambda: agent.get("/v1/objects/certificates")["items"] and not agent.get("/v1/status")["problems"],
        ISSUED_WITHIN_S,
    )
