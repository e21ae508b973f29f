"""Host-based HTTP routing with the process runtime on nodes without service discovery, also during an agent upgrade."""

import json
from collections.abc import Iterator
from http.client import HTTPConnection

import bcrypt
import pytest

from lab.cluster import Cluster, cluster, eventually
from lab.release import under_another_version
from lab.workspace import data_plane_pids

NAME, PORT, RATE = "shop.example.org", 8088, 30
SETTINGS = (
    *("--set", f"ingress.http_port={PORT}", "--set", "ingress.https_port=0"),
    *("--set", "scheduling.agent_grace=60s"),
)
SHOP = json.dumps(
    {
        "services": {
            "web": {
                "image": "swarmlet-demo:latest",
                "command": ["web"],
                "deploy": {"replicas": 2},
                "x-swarmlet": {"ingress": {"host": NAME, "port": 8080}},
            }
        }
    }
)

pytestmark = pytest.mark.cluster


@pytest.fixture(scope="module")
def hosts_lab() -> Iterator[Cluster]:
    with cluster(3, "process") as lab:
        lab.start(*SETTINGS)
        lab.deploy("shop", SHOP)
        lab.wait_converged("shop")
        yield lab
        assert lab.stalls() == [], "no agent's event loop may stall"


def status(address: str, name: str) -> int:
    connection = HTTPConnection(address, PORT, timeout=5)
    try:
        connection.request("GET", "/", headers={"Host": name})
        return connection.getresponse().status
    finally:
        connection.close()


def test_every_node_serves_requests_even_without_a_local_task(hosts_lab: Cluster) -> None:
    assert len({task["node"] for task in hosts_lab.tasks("shop.web")}) < len(hosts_lab.agents)

    for address in hosts_lab.addresses:
        eventually("it answers", lambda address=address: status(address, NAME) == 200)
        assert status(address, "other.example.org") == 404


def test_clone_refuses_the_clients_that_its_parent_refuses_later(hosts_lab: Cluster) -> None:
    name, agent = "crm.example.org", hosts_lab.agents[0]

    def deploy(**restrictions: object) -> None:
        route = {"host": name, "port": 8080, **restrictions}
        web = {"image": "swarmlet-demo:latest", "command": ["web"], "x-swarmlet": {"ingress": route}}
        hosts_lab.deploy("crm", json.dumps({"services": {"web": web}}))

    def expect(code: int) -> None:
        eventually(f"the clone responds with {code}", lambda: status(agent.host.address, f"trial.{name}") == code)

    deploy()
    agent.request("POST", "/v1/stacks/crm/clones", {"name": "trial"})
    hosts_lab.wait_converged("trial")
    expect(200)
    tasks = [task["id"] for task in hosts_lab.tasks("trial.web")]

    deploy(basic_auth={"ada": bcrypt.hashpw(b"secret", bcrypt.gensalt(4)).decode().replace("$", "$$")})
    expect(401)
    deploy(allow_from=["192.0.2.0/24"])
    expect(403)

    assert [task["id"] for task in hosts_lab.tasks("trial.web")] == tasks
    agent.cli("rm", "trial", "--yes", "--force")
    agent.cli("rm", "crm", "--yes", "--force")


@pytest.mark.full
def test_shared_forward_auth_protects_another_stack_on_every_node(hosts_lab: Cluster) -> None:
    name, web = "wiki.example.org", json.loads(SHOP)["services"]["web"] | {"deploy": {"replicas": 1}}

    def deploy(stack: str, own_status: int, **extension: object) -> str:
        service = web | {"environment": {"STATUS": str(own_status)}, "x-swarmlet": extension}
        reply = hosts_lab.deploy(stack, json.dumps({"services": {"web": service}}))
        hosts_lab.wait_converged(stack)
        return " ".join(reply["warnings"])

    def expect(code: int) -> None:
        eventually(
            f"all nodes respond with {code}", lambda: all(status(at, name) == code for at in hosts_lab.addresses), 60
        )

    warnings = deploy("wiki", 202, ingress={"host": name, "port": 8080, "middlewares": ["sso"]})
    assert "the middleware sso is not defined" in warnings
    expect(403)
    for auth_status, client_status in ((401, 401), (200, 202)):
        deploy("auth", auth_status, middlewares={"sso": {"forward_auth": "http://web:8080/"}})
        expect(client_status)
    hosts_lab.agents[0].cli("rm", "auth", "--yes", "--force")
    expect(403)


@pytest.mark.alone
def test_no_request_fails_while_an_agent_is_upgraded(hosts_lab: Cluster) -> None:
    eventually("all nodes respond", lambda: all(status(address, NAME) == 200 for address in hosts_lab.addresses))
    agent = hosts_lab.agents[0]
    before = data_plane_pids(agent.data_directory)

    with hosts_lab.under_load(RATE, "--name", NAME, port=PORT) as load:
        agent.release = under_another_version("0.1.1", agent.host.directory / "next")
        agent.stop()
        agent.start(hosts_lab.addresses, *SETTINGS)
        hosts_lab.wait_formed(60)
        eventually("another process has taken over", lambda: set(data_plane_pids(agent.data_directory)) - {*before})
        assert status(agent.host.address, NAME) == 200

    assert load["failures"] == []
    assert load["answered"] == load["sent"] > RATE


def test_request_metrics_promote_a_good_canary_and_roll_back_a_failing_one(hosts_lab: Cluster) -> None:
    name, agent = "blog.example.org", hosts_lab.agents[0]
    canary = {"steps": ["50%"], "hold": "0s", "analysis": {"max_error_rate": "20%", "min_requests": 20}}

    def outcome_of(number: int, answers: int) -> tuple[str, str]:
        web = json.loads(SHOP)["services"]["web"] | {
            "environment": {"VERSION": str(number), "STATUS": str(answers)},
            "x-swarmlet": {"ingress": {"host": name, "port": 8080}, "rollout": {"canary": canary}},
        }
        hosts_lab.deploy("blog", json.dumps({"services": {"web": web}}))

        def ended() -> dict[str, str]:
            history = agent.get("/v1/services/blog.web/history")["items"]
            return next(
                revision for revision in history if revision["number"] == number and revision["outcome"] != "rolling"
            )

        revision = eventually(f"the rollout of revision {number} ends", ended, 60)
        return revision["outcome"], revision["reason"]

    assert outcome_of(1, 200) == ("healthy", "")
    with hosts_lab.under_load(RATE, "--name", name, port=PORT):
        assert outcome_of(2, 200) == ("healthy", "")
        outcome, reason = outcome_of(3, 500)

    assert outcome == "failed"
    assert "requests to the canary failed (100 %, the limit is 20 %)" in reason
    hosts_lab.wait_converged("blog")
    eventually("no request fails any more", lambda: all(status(agent.host.address, name) == 200 for _ in range(4)))
