"""A power cut takes all hosts, and one returns alone: it serves its last known tasks until the quorum is back."""

import copy
import socket
import ssl
from contextlib import suppress

import pytest

from lab import image
from lab.cluster import Agent, Cluster, cluster, eventually, fetch_body
from lab.tasks import containers, deploy

WITHIN_S = 90.0
HOST = "shop.example"
SERVE = """
echo started >>/data/starts; busybox sync /data/starts
cat /run/secrets/word >/data/word
exec httpd -f -p 8080 -h /data
"""


def deploy_shop(lab: Cluster, agent: Agent) -> None:
    def on_node(*command: str, **keys: object) -> dict[str, object]:
        placement = {"placement": {"constraints": [f"node.hostname == {agent.name}"]}}
        return {"image": image.NAME, "command": command, "stop_grace_period": "0s", "deploy": placement, **keys}

    services = {
        "init": on_node("sh", "-c", "echo ran >>/data/inits; busybox sync /data/inits", volumes=["data:/data"]),
        "web": on_node(
            "sh",
            "-c",
            SERVE,
            volumes=["data:/data"],
            secrets=["word"],
            ports=["8080:8080"],
            depends_on={"init": {"condition": "service_completed_successfully"}},
            **{"x-swarmlet": {"ingress": {"host": HOST, "port": 8080}}},
        ),
        "client": on_node("sleep", "86400"),
        "hidden": on_node("web", networks=["back"]),
        "single": on_node("sleep", "86400", **{"x-swarmlet": {"exclusive": True}}),
    }
    lab.agents[0].cli("secret", "create", "word", "--stack", "shop", "--command", "printf sesame")
    deploy(lab, "shop", services, volumes={"data": {}}, networks={"back": None}, secrets={"word": {"external": True}})


def serves_https(agent: Agent, authority: str) -> bool:
    with socket.create_connection((agent.host.address, 443), 10) as plain:
        ssl.create_default_context(cadata=authority).wrap_socket(plain, server_hostname=HOST).close()
    return True


@pytest.mark.parametrize(
    ("count", "workers"),
    [
        pytest.param(2, 1, id="worker", marks=pytest.mark.cluster),
        pytest.param(3, 0, id="voter", marks=pytest.mark.full),
    ],
)
def test_a_host_that_boots_alone_serves_its_last_known_tasks(count: int, workers: int) -> None:
    with cluster(count, workers=workers, can_lose_power=True) as lab:
        lab.start(timeout_s=WITHIN_S)
        first, last = lab.agents[0], lab.agents[-1]
        address = last.host.address
        kept, revoked = (
            first.request("POST", "/v1/access/tokens", {"name": name, "role": "viewer"})["credential"]
            for name in ("stayer", "leaver")
        )
        deploy_shop(lab, last)
        first.request("DELETE", "/v1/access/credentials/leaver")
        last.get("/v1/status?consistency=linearizable")
        authority = first.get("/v1/certificate-authority")["certificate"]
        eventually("it serves HTTPS", lambda: serves_https(last, authority), WITHIN_S)
        assert ("shop.single does not survive" in str(first.get("/v1/status")["problems"])) == (count == 2)
        lab.cut_power(lab.agents)

        alone = copy.copy(lab)
        alone.agents = [last]  # the other hosts' engines are down
        last.host.power_on()
        last.host.cut()
        last.start(lab.addresses)

        eventually("it starts a task without any network", lambda: containers(alone, "shop.web"), WITHIN_S)
        last.host.heal()
        eventually("it serves its port", lambda: fetch_body(address, path="/starts").count("started") == 2, WITHIN_S)
        assert (fetch_body(address, path="/word"), fetch_body(address, path="/inits")) == ("sesame", "ran\n")
        eventually("it serves HTTPS", lambda: serves_https(last, authority), WITHIN_S)
        (client,) = eventually("the client runs", lambda: containers(alone, "shop.client"), WITHIN_S)
        (hidden,) = eventually("the other network runs", lambda: containers(alone, "shop.hidden"), WITHIN_S)

        def ask(host: str) -> bytes:
            return client.ask((host, 8080), b"GET /word HTTP/1.0\r\n\r\n", socket.SOCK_STREAM, 2.0)

        eventually("names work", lambda: b"200" in ask(next(iter(client.resolve("web")))), WITHIN_S)
        with suppress(OSError):
            assert ask(hidden.address) == b""
        problems = str(last.get("/v1/status")["problems"])
        assert "runs its last known tasks" in problems and "wait for a quorum: shop.single (" in problems
        assert not containers(alone, "shop.single")
        last.cli("ps", environment={"SWARMLET_TOKEN": kept})
        assert "revoked" in last.cli("ps", environment={"SWARMLET_TOKEN": revoked}, check=False).stderr

        first.host.power_on()
        first.start(lab.addresses)

        eventually("the exclusive task runs", lambda: containers(alone, "shop.single"), WITHIN_S)
        assert "last known tasks" not in str(last.get("/v1/status")["problems"])
        assert client.is_running() and fetch_body(address, path="/starts").count("started") == 2
