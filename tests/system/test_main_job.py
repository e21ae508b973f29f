"""The demo as tests: three hosts with real Podman under the main failure scenarios."""

import json
import os
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from lab.cluster import EXAMPLE, Agent, ApiFailure, Cluster, eventually, fetch_body, kill_container
from lab.hosts import NamespaceHost
from lab.workspace import run, secret_folders

pytestmark = [pytest.mark.full, pytest.mark.can_lose_power]

WEB = "hello.web"
REPLICAS = 6


@pytest.fixture(scope="module")
def hello(three_hosts: Cluster) -> Cluster:
    done = three_hosts.agents[0].cli("deploy", "hello", "-f", str(EXAMPLE))
    assert "healthy after" in done.stdout
    return three_hosts


def ready(cluster: Cluster, agent: Agent) -> list[dict]:
    return [task for task in cluster.tasks(WEB, agent=agent) if task["ready"]]


def restore(cluster: Cluster) -> None:
    """Restart any agents that a test stopped."""
    for agent in cluster.agents:
        if agent not in cluster.alive():
            agent.start(cluster.addresses)
    cluster.wait_formed(30)


@pytest.fixture(autouse=True)
def restored(hello: Cluster) -> Iterator[None]:
    """Ensure that each test starts with three running agents and a converged stack, whatever the previous test did."""
    restore(hello)
    if "hello" in {stack["name"] for stack in hello.agents[0].get("/v1/stacks")["items"]}:
        hello.wait_converged("hello")
    yield


def answering(address: str, requests: int = 60) -> set[str]:
    return {fetch_body(address).split()[0] for _ in range(requests)}


@pytest.mark.cluster
def test_published_port_on_every_host_reaches_all_tasks(hello: Cluster) -> None:
    expected = {task["id"] for task in ready(hello, hello.agents[0])}
    assert len(expected) == REPLICAS

    for agent in hello.agents:
        address = agent.host.address
        seen: set[str] = set()
        eventually(f"{address} answers from all", lambda: seen.update(answering(address)) or seen >= expected)  # noqa: B023


@pytest.mark.cluster
def test_tasks_are_spread_evenly(hello: Cluster) -> None:
    nodes = [task["node"] for task in hello.tasks(WEB)]

    assert {nodes.count(agent.name) for agent in hello.agents} == {REPLICAS // 3}


@pytest.mark.cluster
def test_a_killed_container_comes_back_as_the_same_task(hello: Cluster) -> None:
    first = hello.agents[0]
    victim = ready(hello, first)[0]
    owner = next(agent for agent in hello.agents if agent.name == victim["node"])

    kill_container(owner, victim["id"])

    def back() -> bool:
        task = first.get(f"/v1/tasks/{victim['id']}")
        return task["ready"] and task["restarts"] == victim["restarts"] + 1

    eventually("the task is ready again", back)


@pytest.mark.cluster
def test_an_agent_that_crashes_adopts_its_containers_again(hello: Cluster) -> None:
    agent = hello.agents[1]
    assert isinstance(agent.host, NamespaceHost)
    before = set(run(*agent.host.podman(), "ps", "-q").split())
    assert before
    tasks = {task["id"] for task in hello.tasks() if task["node"] == agent.name}

    agent.kill()
    witness = hello.agents[0]
    eventually(
        "the others miss the agent, not its host", lambda: witness.get(f"/v1/nodes/{agent.name}")["status"] == "left"
    )
    agent.start(hello.addresses)

    hello.wait_formed(30)
    hello.wait_converged("hello")
    restarts = {task["id"]: task["restarts"] for task in hello.tasks() if task["node"] == agent.name}
    assert restarts == dict.fromkeys(tasks, 0), "an adopted container is neither replaced nor restarted"
    assert set(run(*agent.host.podman(), "ps", "-q").split()) == before


def test_containers_keep_running_when_the_agent_stops(hello: Cluster) -> None:
    agent = hello.agents[2]
    assert isinstance(agent.host, NamespaceHost)
    before = run(*agent.host.podman(), "ps", "-q").split()
    tasks = {task["id"] for task in hello.tasks() if task["node"] == agent.name}

    agent.stop()
    assert run(*agent.host.podman(), "ps", "-q").split() == before
    eventually(
        "its endpoints leave the proxies at once",
        lambda: not (tasks & answering(hello.agents[0].host.address, 12)),
    )
    agent.start(hello.addresses)

    hello.wait_formed(30)
    hello.wait_converged("hello")
    assert {task["id"] for task in hello.tasks() if task["node"] == agent.name} == tasks, "nothing was moved"


@pytest.mark.cluster
def test_containers_of_others_are_never_touched(hello: Cluster) -> None:
    host = hello.agents[0].host
    assert isinstance(host, NamespaceHost)
    run(*host.podman(), "run", "-d", "--name", "mine", "--network", "none", "swarmlet-demo:latest", "sleep", "600")
    orphan = [
        "--label=io.swarmlet.cluster=swarmlet",
        f"--label=io.swarmlet.node={hello.agents[0].get('/v1/status')['node_id']}",
        "--label=io.swarmlet.task=000000000000",
        "--label=io.swarmlet.service=gone.gone",
    ]
    run(
        *host.podman(),
        "run",
        "-d",
        "--name",
        "orphan",
        "--network",
        "none",
        *orphan,
        "swarmlet-demo:latest",
        "sleep",
        "600",
    )

    eventually(
        "the orphan of this cluster is removed",
        lambda: "orphan" not in run(*host.podman(), "ps", "-a", "--format", "{{.Names}}").split(),
        30,
    )
    assert "mine" in run(*host.podman(), "ps", "--format", "{{.Names}}").split()
    run(*host.podman(), "rm", "-f", "--time", "0", "mine")


@pytest.mark.cluster
def test_a_lost_hosts_tasks_run_elsewhere_and_it_is_used_again(hello: Cluster) -> None:
    leader = hello.leader()
    lost = next(agent for agent in hello.agents if agent is not leader)

    lost.lose_host()

    eventually(
        "all tasks run on the other two",
        lambda: len([task for task in ready(hello, leader) if task["node"] != lost.name]) == REPLICAS,
        15,
    )
    lost.host.power_on()
    restore(hello)
    leader.cli("scale", WEB, "9")
    eventually(
        "the returned host runs new tasks", lambda: any(task["node"] == lost.name for task in ready(hello, leader))
    )
    leader.cli("scale", WEB, str(REPLICAS))
    hello.wait_converged("hello")


def test_tasks_move_only_when_a_majority_considers_their_node_dead(hello: Cluster) -> None:
    leader = hello.leader()
    other, accused = (agent for agent in hello.agents if agent is not leader)
    assert isinstance(leader.host, NamespaceHost) and isinstance(accused.host, NamespaceHost)
    before = {task["id"] for task in hello.tasks(agent=leader)}

    # Cut the leader off from the accused node and from the third node's gossip, so it cannot learn that the node is
    # alive.
    leader.host.drop(f"ip PEER {accused.host.address}", f"ip PEER {other.host.address} meta l4proto udp")
    eventually(
        "the leader alone holds it for dead, and says so",
        lambda: any(
            f"{accused.name} appears down from this node" in problem for problem in leader.get("/v1/status")["problems"]
        ),
        15,
    )
    rounds = leader_rounds(leader)
    eventually("it has looked at everything again", lambda: leader_rounds(leader) > rounds + 1, 15)
    assert {task["id"] for task in hello.tasks(agent=leader)} == before, "nothing is moved"
    assert leader.get(f"/v1/nodes/{accused.name}")["status"] == "up"
    # The third node may receive the leader's suspicion and share it until the accused node refutes it.
    eventually("it is alive for the other one", lambda: other.get(f"/v1/nodes/{accused.name}")["liveness"] == "alive")

    accused.host.cut()
    leader.host.undrop()
    eventually(
        "all tasks run on the two that agree",
        lambda: len([task for task in ready(hello, leader) if task["node"] != accused.name]) == REPLICAS,
        15,
    )
    accused.host.heal()


def leader_rounds(agent: Agent) -> float:
    lines = agent.get("/metrics").splitlines()
    return float(next(line for line in lines if 'component="leader",name="rounds"' in line).split()[-1])


@pytest.mark.cluster
def test_a_write_is_accepted_after_the_leader_is_killed(hello: Cluster) -> None:
    leader = hello.leader()
    survivor = next(agent for agent in hello.agents if agent is not leader)
    term = survivor.get("/v1/status")["term"]

    leader.kill()

    def accepted() -> bool:
        survivor.request("PATCH", f"/v1/services/{WEB}", {"replicas": REPLICAS + 1}, timeout_s=3)
        return survivor.get("/v1/status")["term"] > term

    eventually("a write is accepted in a later term", accepted)
    survivor.cli("scale", WEB, str(REPLICAS))


def test_tasks_are_rescheduled_when_the_leaders_host_is_lost(hello: Cluster) -> None:
    leader = hello.leader()
    rest = [agent for agent in hello.agents if agent is not leader]

    leader.lose_host()

    eventually(
        "all tasks run on the other two",
        lambda: len([task for task in ready(hello, rest[0]) if task["node"] != leader.name]) == REPLICAS,
        15,
    )
    leader.host.power_on()


def test_without_a_quorum_writes_are_refused_in_time_and_traffic_goes_on(hello: Cluster) -> None:
    busy = {task["node"] for task in ready(hello, hello.agents[0])}
    # a node that has just failed has no tasks for a while
    alone = next(agent for agent in hello.agents if agent.name in busy)
    for agent in hello.agents:
        if agent is not alone:
            agent.kill()

    def refused() -> bool:
        try:
            alone.request("PATCH", "/v1/services/hello.counter", {"replicas": 2}, timeout_s=10)
        except ApiFailure as error:
            return error.status == 503
        return False

    eventually("a write is refused", refused, 20)
    eventually("its own tasks still answer", lambda: fetch_body(alone.host.address), 10)
    assert len(hello.tasks(agent=alone)) == REPLICAS + 1, "reads answer from memory"
    eventually(
        "it says that it is alone", lambda: "no quorum: 1 of 3 voters" in str(alone.get("/v1/status")["problems"])
    )
    assert {node["status"] for node in alone.get("/v1/nodes")["items"]} == {"up"}, "it declares nobody dead"
    restore(hello)
    # The outcome of the rejected write is unknown by design: a majority may still have committed it.
    alone.cli("deploy", "hello", "-f", str(EXAMPLE))


@pytest.mark.cluster
def test_any_peer_takes_a_write_and_every_peer_reads_it(hello: Cluster) -> None:
    for replicas, agent in zip((7, 5, 6), hello.agents, strict=True):
        revision = agent.request("PATCH", f"/v1/services/{WEB}", {"replicas": replicas})["revision"]
        for other in hello.agents:
            view = other.get(f"/v1/services/{WEB}?consistency=linearizable")
            assert view["desired"] == replicas
            assert other.get("/v1/status")["revision"] >= revision
    hello.wait_converged("hello")


@pytest.mark.cluster
def test_logs_are_read_through_any_peer(hello: Cluster) -> None:
    (counter,) = hello.tasks("hello.counter")
    for agent in hello.agents:
        eventually("lines arrive", lambda: "count 1 on" in agent.cli("logs", counter["id"]).stdout)  # noqa: B023


def test_unavailable_image_fails_the_deploy_with_the_reason(hello: Cluster, tmp_path: Path) -> None:
    compose = tmp_path / "compose.yaml"
    compose.write_text("services:\n  ghost:\n    image: localhost/no-such-image:1\n")

    done = hello.agents[0].cli("deploy", "ghost", "-f", str(compose), check=False)

    assert done.returncode == 1
    assert "no-such-image" in done.stderr
    hello.agents[0].cli("rm", "ghost", "--yes")


@pytest.mark.cluster
def test_a_redeploy_changes_only_what_differs_and_keeps_serving(hello: Cluster, tmp_path: Path) -> None:
    before = {task["id"] for task in hello.tasks()}
    text = EXAMPLE.read_text()
    compose = tmp_path / "compose.yaml"
    compose.write_text(text.replace('command: ["web"]', 'command: ["web"]\n    environment: {GREETING: hello}'))
    assert compose.read_text() != text

    done = hello.agents[0].cli("deploy", "hello", "-f", str(compose))

    assert "changed: hello.web" in done.stdout
    after = hello.tasks()
    kept = {task["id"] for task in after} & before
    assert {task["id"] for task in after if task["service"] == "hello.counter"} <= kept
    assert not {task["id"] for task in after if task["service"] == WEB} & kept
    unchanged = hello.agents[0].cli("deploy", "hello", "-f", str(compose))
    assert "nothing changed" in unchanged.stdout
    hello.agents[0].cli("deploy", "hello", "-f", str(EXAMPLE))


def test_a_revision_that_cant_start_leaves_the_old_one_serving(hello: Cluster, tmp_path: Path) -> None:
    compose = tmp_path / "compose.yaml"
    compose.write_text(EXAMPLE.read_text().replace('command: ["web"]', 'command: ["no-such-program"]'))

    done = hello.agents[0].cli("deploy", "--timeout", "30", "hello", "-f", str(compose), check=False)

    assert done.returncode == 1
    assert "no-such-program" in done.stderr
    assert {fetch_body(agent.host.address).split()[1] for agent in hello.agents for _ in range(6)}, "still answers"
    hello.agents[0].cli("deploy", "hello", "-f", str(EXAMPLE))


def task_files(cluster: Cluster) -> list[Path]:
    return [path for folder in secret_folders(cluster.workspace.path) for path in folder.glob("*/files/*")]


@pytest.mark.cluster
def test_configs_secrets_and_options_reach_every_host_and_change_with_a_redeploy(
    hello: Cluster, tmp_path: Path
) -> None:
    (tmp_path / "key").write_text("first")
    (tmp_path / "base.yaml").write_text(
        "services:\n  seen:\n    image: swarmlet-demo:latest\n    pull_policy: never\n    hostname: box\n"
        "    command: [sh, -c, 'cat /conf /run/secrets/key /etc/hostname; exec sleep 600']\n"
        "    stop_grace_period: 0s\n    init: false\n    deploy: {mode: global}\n"
    )
    (tmp_path / "files.yaml").write_text(
        "services: {seen: {configs: [conf], secrets: [key]}}\n"
        'configs: {conf: {content: "given\\n"}}\nsecrets: {key: {file: key}}\n'
    )
    agent, *others = hello.agents
    files = [argument for name in ("base.yaml", "files.yaml") for argument in ("-f", str(tmp_path / name))]

    def printed(agent: Agent) -> list[str]:
        outputs = [agent.cli("task", "output", task["id"], check=False).stdout for task in hello.tasks("optional.seen")]
        return "".join(outputs).splitlines()

    agent.cli("deploy", *files, "optional")
    first = set(printed(others[0]))
    (tmp_path / "key").write_text("second")
    again = agent.cli("deploy", *files, "optional")

    assert first == {"given", "firstbox"}
    assert "changed: optional.seen" in again.stdout
    eventually("every host has the new secret", lambda: printed(others[1]).count("secondbox") == len(hello.agents))
    assert task_files(hello)
    agent.cli("rm", "optional", "--yes")
    eventually("files go with their containers", lambda: not task_files(hello))


def test_the_command_tries_several_addresses_in_turn(hello: Cluster) -> None:
    agent = hello.agents[0]
    addresses = f"unix:///nowhere.sock,127.0.0.1:1,unix://{agent.socket}"

    listing = run(
        str(Path(sys.executable).with_name("swarmlet")), "machine", "ls", "--output", "json",
        env={**os.environ, "SWARMLET_ADDR": addresses},
    )  # fmt: skip

    assert {node["name"] for node in json.loads(listing)} == {other.name for other in hello.agents}


@pytest.mark.cluster
def test_a_removed_stack_is_gone_from_every_host(hello: Cluster) -> None:
    hello.agents[1].cli("rm", "hello", "--yes")

    def left() -> list[str]:
        hosts = [agent.host for agent in hello.agents if isinstance(agent.host, NamespaceHost)]
        assert len(hosts) == 3
        labelled = ("ps", "-a", "-q", "--filter", "label=io.swarmlet.task")
        return [container for host in hosts for container in run(*host.podman(), *labelled).split()]

    eventually("its containers are removed", lambda: not left())
    for agent in hello.agents:
        with pytest.raises(OSError):
            fetch_body(agent.host.address)
