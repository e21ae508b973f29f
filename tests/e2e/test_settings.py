"""Real agents apply the cluster's settings without a restart: those that run, join later, or boot without a quorum."""

import json
import socket
import ssl
import time
from collections.abc import Iterator

import pytest

from lab import init_and_join
from lab.cluster import Agent, Cluster, cluster, eventually
from lab.pebble import certificate_authority, why_no_pebble
from lab.ports import is_port_listening
from lab.workspace import stop_data_planes
from swarmlet.client import ApiClient
from swarmlet.features.ingress.certificates.internal_ca import IngressCa, create_ingress_ca
from swarmlet.features.nodes.endpoints import CHANGE_SETTINGS
from swarmlet.features.nodes.schema.settings import SettingsChange

pytestmark = pytest.mark.cluster

SHOP, HTTP_PORT, HTTPS_PORT, OTHER_PORT, WITHIN_S = "shop.example.org", 8088, 8443, 8089, 30.0
PORTS = (f"ingress.http_port={HTTP_PORT}", f"ingress.https_port={HTTPS_PORT}")
WEB = {"image": "swarmlet-demo:latest", "command": ["web"], "x-swarmlet": {"ingress": {"host": SHOP, "port": 8080}}}


@pytest.fixture(scope="module")
def lab() -> Iterator[Cluster]:
    """A voter, and a worker that joins after the ingress's ports have been changed."""
    with cluster(2, "process", workers=1) as lab:
        for agent in lab.agents:
            agent.own_settings["scheduling.agent_grace"] = "60s"
        voter, worker = lab.agents
        voter.start(lab.addresses)
        eventually("there is a leader", lambda: voter.get("/v1/status")["leader"], WITHIN_S)
        voter.cli("cluster", "settings", "set", *PORTS)
        worker.start(lab.addresses)
        lab.wait_formed(WITHIN_S)
        lab.deploy("shop", json.dumps({"services": {"web": WEB}}))
        yield lab


def change(agent: Agent, values: dict[str, str | None]) -> None:
    ApiClient(f"unix://{agent.socket}").call(CHANGE_SETTINGS, body=SettingsChange(values=values))


def wait_for_port(agent: Agent, port: int, *, is_open: bool = True) -> None:
    state = "open" if is_open else "closed"
    eventually(f"{port} is {state}", lambda: is_port_listening(agent.host.address, port) == is_open, WITHIN_S)


def serves_https(agent: Agent, trusted_pem: str) -> bool:
    context = ssl.create_default_context(cadata=trusted_pem)
    with socket.create_connection((agent.host.address, HTTPS_PORT), 5) as plain:
        context.wrap_socket(plain, server_hostname=SHOP).close()
    return True


def test_ingress_follows_its_settings_on_a_running_node_and_on_a_new_one(lab: Cluster) -> None:
    voter, worker = lab.agents
    wait_for_port(voter, HTTP_PORT)
    wait_for_port(worker, HTTP_PORT)

    change(voter, {"ingress.nodes": '["node1"]'})
    wait_for_port(worker, HTTP_PORT, is_open=False)
    eventually("one is listed", lambda: [node["node"] for node in voter.get("/v1/ingress")["nodes"]] == ["node1"])

    voter.cli("cluster", "settings", "unset", "ingress.nodes", "--yes")
    wait_for_port(worker, HTTP_PORT)


@pytest.mark.skipif(why_no_pebble() is not None, reason=str(why_no_pebble()))
def test_one_command_replaces_the_internal_certificate(lab: Cluster, tmp_path_factory: pytest.TempPathFactory) -> None:
    voter, directory = lab.agents[0], tmp_path_factory.mktemp("pebble")
    (directory / "shop.json").write_text(json.dumps({"services": {"web": WEB}}))
    voter.cli("rm", "shop", "--yes")  # only a deploy with new addresses describes them
    *_, url, records, trust = voter.cli("deploy", "shop", "-f", str(directory / "shop.json")).stdout.splitlines()
    assert url == f"  web: https://{SHOP}:{HTTPS_PORT}/" and "no ingress node has a public address" in records
    assert "browsers do not trust" in trust and "swarmlet cluster settings set ingress.acme.email=" in trust
    internal = voter.get("/v1/certificate-authority")["certificate"]
    for agent in lab.agents:
        eventually("it has the internal one", lambda agent=agent: serves_https(agent, internal), WITHIN_S)

    pem, key = create_ingress_ca("pebble")
    own = IngressCa(pem, key).issue_certificate(["localhost"], time.time())
    with certificate_authority(directory, own, pem, HTTP_PORT, HTTPS_PORT) as authority:
        authority.point(SHOP, lab.agents[1].host.address)
        change(voter, {"ingress.acme.directory": authority.url, "ingress.acme.ca_file": str(authority.ca_file)})

        voter.cli("cluster", "settings", "set", "ingress.acme.email=ops@example.org")

        for agent in lab.agents:
            eventually("it has the new one", lambda agent=agent: serves_https(agent, authority.root()), WITHIN_S)
    change(voter, {"ingress.acme.email": None})


def test_file_that_contradicts_the_cluster_is_reported_by_every_node(lab: Cluster) -> None:
    voter = lab.agents[0]
    command = "swarmlet cluster settings set scheduling.observation=0.2"

    change(voter, {"scheduling.observation": "0.3"})

    eventually("both say so", lambda: str(voter.get("/v1/status")["problems"]).count(command) == 2, WITHIN_S)
    eventually("doctor has both reports", lambda: str(voter.get("/v1/doctor")).count(command) == 2, WITHIN_S)
    voter.cli(*command.split()[1:])
    eventually("they agree again", lambda: command not in str(voter.get("/v1/status")), WITHIN_S)


def test_node_has_the_last_settings_after_a_boot_without_a_quorum(lab: Cluster) -> None:
    voter, worker = lab.agents
    change(voter, {"ingress.http_port": str(OTHER_PORT)})
    wait_for_port(worker, OTHER_PORT)
    wait_for_port(worker, HTTP_PORT, is_open=False)
    voter.stop()
    worker.kill()
    stop_data_planes(worker.host.directory)

    worker.start(lab.addresses)

    assert eventually("it responds", lambda: worker.get("/v1/ingress"), WITHIN_S)["http_port"] == OTHER_PORT


@pytest.mark.full
def test_init_seeds_the_cluster_and_keeps_the_settings_out_of_the_file() -> None:
    with cluster(3, "process") as lab:
        agent = lab.agents[2]  # the shared cluster has the first two addresses
        init_and_join.init(lab, agent)

        settings = {item["key"]: item["value"] for item in agent.get("/v1/settings")["items"] if item["is_set"]}
        assert settings == {"scheduling.agent_grace": "1.0"}
        assert "agent_grace" not in (agent.host.directory / "node.toml").read_text()
