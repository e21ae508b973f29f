"""The CLI and API of real agents on loopback with the process runtime."""

import base64
import http.client
import json
import os
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from itertools import cycle, repeat
from pathlib import Path
from typing import Any

import pytest

from lab.cluster import EXAMPLE, SWARMLET, ApiFailure, Cluster, cluster, eventually, fetch_body, kill_container

WEB = "hello.web"
REPLICAS = 6

pytestmark = pytest.mark.cluster


@pytest.fixture(scope="module")
def hello() -> Iterator[Cluster]:
    with cluster(3, "process") as lab:
        # no host fails here, and on a busy machine a restart takes longer than the lab's 1 s grace period
        for agent in lab.agents:
            agent.own_settings["scheduling.agent_grace"] = "60s"
        lab.start()
        lab.agents[0].cli("deploy", "hello", "-f", str(EXAMPLE))
        yield lab
        assert lab.stalls() == [], "no agent's event loop may stall"


@pytest.fixture(autouse=True)
def restored(request: pytest.FixtureRequest) -> None:
    """Ensure that each test starts with three running agents and a converged stack."""
    if "hello" not in request.fixturenames:
        return
    created: Cluster = request.getfixturevalue("hello")
    for agent in created.agents:
        if agent not in created.alive():
            agent.start(created.addresses)
    created.wait_formed(30)
    created.wait_converged("hello")


def over_tcp(address: str, method: str, path: str, headers: dict[str, str]) -> tuple[int, dict[str, Any]]:
    connection = http.client.HTTPConnection(address, 8420, timeout=5)
    try:
        connection.request(method, path, headers=headers)
        response = connection.getresponse()
        return response.status, json.loads(response.read())
    finally:
        connection.close()


def events_from(lab: Cluster, revision: int, count: int) -> list[dict[str, Any]]:
    """Return the first committed changes after a revision, as replayed by the event stream."""
    connection = http.client.HTTPConnection(lab.agents[1].host.address, 8420, timeout=5)
    try:
        headers = {"Authorization": f"Bearer {lab.token}", "Last-Event-ID": str(revision)}
        connection.request("GET", "/v1/events", headers=headers)
        response = connection.getresponse()
        found: list[dict[str, Any]] = []
        while len(found) < count:
            line = response.readline().decode()
            if line.startswith("data: ") and json.loads(line[6:])["kind"] in ("put", "delete"):
                found.append(json.loads(line[6:]))
        return found
    finally:
        connection.close()


def test_published_port_on_every_node_reaches_all_tasks(hello: Cluster) -> None:
    expected = {task["id"] for task in hello.tasks(WEB) if task["ready"]}
    assert len(expected) == REPLICAS

    for address in hello.addresses:
        eventually(
            f"{address} answers from all", lambda at=address: {fetch_body(at).split()[0] for _ in range(40)} == expected
        )


def test_a_killed_process_comes_back_as_the_same_task(hello: Cluster) -> None:
    victim = hello.tasks(WEB)[0]
    owner = next(agent for agent in hello.agents if agent.name == victim["node"])

    kill_container(owner, victim["id"])

    def back() -> bool:
        task = owner.get(f"/v1/tasks/{victim['id']}")
        return bool(task["ready"] and task["restarts"] == victim["restarts"] + 1)

    eventually("it is ready again", back)


def test_an_agent_that_crashes_adopts_its_processes(hello: Cluster) -> None:
    agent = hello.agents[2]

    def restarts() -> dict[str, int]:
        return {task["id"]: task["restarts"] for task in hello.tasks() if task["node"] == agent.name}

    before = restarts()
    assert before

    agent.kill()
    agent.start(hello.addresses)

    hello.wait_formed(30)
    hello.wait_converged("hello")
    assert restarts() == before


def test_a_write_through_any_peer_is_read_everywhere(hello: Cluster) -> None:
    for replicas, agent in zip((7, 5, 6), hello.agents, strict=True):
        agent.request("PATCH", f"/v1/services/{WEB}", {"replicas": replicas})
        for other in hello.agents:
            assert other.get(f"/v1/services/{WEB}?consistency=linearizable")["desired"] == replicas


def test_the_event_stream_resumes_without_a_gap(hello: Cluster) -> None:
    start = hello.agents[0].get("/v1/status")["revision"]
    for replicas in (7, 6):
        hello.agents[0].request("PATCH", f"/v1/services/{WEB}", {"replicas": replicas})
        hello.wait_converged("hello")  # otherwise the leader may see both changes at once and create no task

    once = events_from(hello, start, 4)
    middle = once[1]["revision"]
    again = events_from(hello, middle, 1)

    assert [event["revision"] for event in once] == sorted(event["revision"] for event in once)
    assert once[0]["revision"] == start + 1
    assert again[0]["revision"] == middle + 1


def test_a_host_with_another_address_is_the_same_node(hello: Cluster) -> None:
    agent = hello.agents[2]
    node_id = agent.get("/v1/status")["node_id"]
    agent.stop()

    moved = ("address=127.0.0.33:8421", "api.listen=127.0.0.33:8420", "proxy.listen_address=127.0.0.33")
    agent.start(hello.addresses, *(argument for setting in moved for argument in ("--set", setting)))

    def known_there() -> bool:
        nodes = hello.agents[0].get("/v1/nodes")["items"]
        found = next(node for node in nodes if node["id"] == node_id)
        return found["address"] == "127.0.0.33:8421" and found["liveness"] == "alive" and found["role"] != "none"

    eventually("it is known at its new address, in its old role", known_there, 20)
    assert len(hello.agents[0].get("/v1/nodes")["items"]) == 3
    agent.stop()


def test_a_cold_start_of_all_agents_brings_everything_back(hello: Cluster) -> None:
    before = {task["id"] for task in hello.tasks()}
    for agent in hello.agents:
        agent.kill()
    for agent in hello.agents:
        agent.start(hello.addresses)

    hello.wait_formed(30)
    hello.wait_converged("hello")

    assert {task["id"] for task in hello.tasks()} == before
    assert all(task["restarts"] == 0 for task in hello.tasks())


def test_tcp_requests_need_the_token_and_no_foreign_origin(hello: Cluster) -> None:
    address = hello.agents[1].host.address
    token = {"Authorization": f"Bearer {hello.token}"}

    assert over_tcp(address, "GET", "/v1/status", {})[0] == 401
    assert over_tcp(address, "GET", "/v1/status", {"Authorization": "Bearer wrong"})[0] == 401
    assert over_tcp(address, "GET", "/v1/status", token)[0] == 200
    assert over_tcp(address, "DELETE", "/v1/stacks/hello", token | {"Origin": "http://evil.example"})[0] == 403


def test_errors_are_problem_documents(hello: Cluster) -> None:
    agent = hello.agents[0]
    for path in ("/v1/stacks/none", "/v1/services/no.ne", "/v1/tasks/none", "/v1/nodes/none", "/v1/nothing"):
        with pytest.raises(ApiFailure) as raised:
            agent.get(path)
        assert raised.value.status == 404
    with pytest.raises(ApiFailure, match='"line":3,"column":5'):
        hello.deploy("bad", "services:\n  web:\n    imag: x\n")


@pytest.mark.parametrize(
    ("body", "reason"),
    [
        pytest.param("image: nowhere:1\n    command: [x]", "nowhere", marks=pytest.mark.full),
        ("image: scratch\n    command: [sh, -c, 'exit 3']", "exited with status 3"),
        ("image: scratch\n    command: [x]\n    deploy: {resources: {reservations: {memory: 900g}}}", "node1: needs"),
    ],
    ids=["missing image", "crash loop", "does not fit"],
)
def test_a_deploy_that_cant_succeed_says_why_and_fails(hello: Cluster, tmp_path: Path, body: str, reason: str) -> None:
    compose = tmp_path / "compose.yaml"
    compose.write_text(f"services:\n  app:\n    {body}\n")

    done = hello.agents[0].cli("deploy", "--timeout", "40", "failing", "-f", str(compose), check=False)

    assert done.returncode == 1
    assert reason in done.stderr
    hello.agents[0].cli("rm", "failing", "--yes")


def test_several_files_are_deployed_as_one_stack(hello: Cluster, tmp_path: Path) -> None:
    files = {
        "compose.yaml": "include: [more/more.yaml]\nservices:\n  app:\n    image: scratch\n"
        "    command: [sh, -c, 'echo $$A $$B; exec sleep 600']\n    environment: {A: one, B: two}\n",
        "live.yaml": "services:\n  app: {environment: [B=three]}\n"
        "  debug: {extends: {service: app, file: compose.yaml}, profiles: [debug]}\n",
        "more/more.yaml": "services:\n  other:\n    image: scratch\n    env_file: a.env\n"
        "    command: [sh, -c, 'echo $$X; exec sleep 600']\n",
        "more/a.env": "X=from $HOME_OF_X\n",
        ".env": "HOME_OF_X=more\n",
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
    merged = ["-f", str(tmp_path / "compose.yaml"), "-f", str(tmp_path / "live.yaml"), "merged"]
    agent = hello.agents[1]

    agent.cli("deploy", "--profile", "debug", *merged)

    printed = {name: agent.cli("task", "output", f"merged.{name}").stdout.strip() for name in ("app", "other")}
    assert printed == {"app": "one three", "other": "from more"}
    services = {task["service"] for task in hello.tasks() if task["service"].startswith("merged.")}
    assert services == {"merged.app", "merged.debug", "merged.other"}
    again = agent.cli("deploy", "--accept-risk", "removes-services:debug", *merged)
    assert "removed: merged.debug" in again.stdout
    agent.cli("rm", "merged", "--yes")


def test_a_secret_is_shown_nowhere(hello: Cluster, tmp_path: Path) -> None:
    (tmp_path / "key").write_text("hush-hush-hush")
    shown = ("hush-hush-hush", base64.b64encode(b"hush-hush-hush").decode())
    compose = tmp_path / "compose.yaml"
    script = "say() { echo bytes=$$(wc -c <$$SWARMLET_FILES/run/secrets/key); }; trap say USR1; say; "
    app = {
        "image": "scratch",
        "command": ["sh", "-c", script + "while :; do sleep 600 & wait; done"],
        "secrets": ["key"],
    }
    compose.write_text(json.dumps({"services": {"app": app}, "secrets": {"key": {"file": "key"}}}))
    agent = hello.agents[0]
    start = agent.get("/v1/status")["revision"]

    done = agent.cli("deploy", "--detach", "hidden", "-f", str(compose))

    def printed() -> list[str]:
        return agent.cli("logs", "hidden.app", check=False).stdout.split()

    eventually("the process has read it", lambda: "bytes=14" in printed(), 30)
    (tmp_path / "key").write_text("hush-hush-hush-hush")
    agent.cli("secret", "rotate", "hidden:key", "--file", str(tmp_path / "key"), "--signal", "USR1")
    eventually("and again on the signal", lambda: "bytes=19" in printed(), 30)
    messages = [done.stdout + done.stderr, *(json.dumps(event) for event in events_from(hello, start, 2))]
    messages += [json.dumps(agent.get(f"/v1/{path}")) for path in ("stacks", "services", "tasks?all=1", "status")]
    messages += [path.read_text() for path in hello.workspace.path.rglob("*.log")]
    assert len(messages) > 10
    for text in messages:
        assert not any(secret in text for secret in shown)
    agent.cli("rm", "hidden", "--yes")


def test_a_task_is_inspected_by_its_id(hello: Cluster) -> None:
    task = hello.tasks(WEB)[0]

    shown = json.loads(hello.agents[1].cli("inspect", task["id"]).stdout)

    assert (shown["id"], shown["node"]) == (task["id"], task["node"])


def test_an_agent_warns_where_tasks_are_processes_of_root(hello: Cluster) -> None:
    assert ("processes_may_run_as_root" in hello.agents[0].log_file.read_text()) == (os.geteuid() == 0)


def test_every_listing_prints_json(hello: Cluster) -> None:
    for command in ("status", "machine ls", "cluster voters", "ls", "service ls", "ps --all"):
        assert json.loads(hello.agents[1].cli(*command.split(), "--output", "json").stdout)


def test_voters_can_be_set_manually_and_reset_to_automatic(hello: Cluster) -> None:
    first, *others = hello.agents
    names = {agent.name for agent in others}

    def voters() -> set[str]:
        return {one["name"] for one in first.get("/v1/voters")["items"] if one["votes"]}

    done = first.cli("cluster", "voters", "--set", ",".join(names))
    assert "no more failures than 1" in done.stderr
    assert voters() == names
    eventually("one of them leads", lambda: first.get("/v1/voters")["leader"] in names)
    first.cli("scale", WEB, str(REPLICAS))

    refused = first.cli("cluster", "voters", "--set", "nobody", check=False)
    assert refused.returncode == 1 and "there is no node 'nobody'" in refused.stderr

    first.cli("cluster", "voters", "--auto")
    eventually("all three vote again", lambda: voters() == {*names, first.name})
    eventually("all have the log", lambda: all(one["lag"] == 0 for one in first.get("/v1/voters")["items"]))


def test_waiting_command_survives_a_restart_of_its_agent(hello: Cluster) -> None:
    """Right after the restart, the agent knows no services at all."""
    agent = hello.agents[0]
    env = {**os.environ, "SWARMLET_ADDR": f"unix://{agent.socket}"}

    with subprocess.Popen(
        [SWARMLET, "restart", "--rolling", WEB], stdout=subprocess.PIPE, text=True, env=env
    ) as command:
        assert command.stdout is not None
        command.stdout.readline()
        agent.kill()
        agent.start(hello.addresses)
        output = command.stdout.read()

    assert command.returncode == 0 and f"{WEB}: restarted" in output, output


def test_logs_are_read_through_another_peer(hello: Cluster) -> None:
    (counter,) = hello.tasks("hello.counter")
    other = next(agent for agent in hello.agents if agent.name != counter["node"])

    assert "count 1 on" in other.cli("logs", "hello.counter").stdout
    line = json.loads(other.cli("logs", "--tail", "1", "--output", "json", counter["id"]).stdout)
    assert line["node"] == counter["node"]


def agent_refuses(tmp_path: Path, text: str) -> str:
    """Start an agent that must not start: exit status 2, one line, nothing written."""
    config = tmp_path / "node.toml"
    config.write_text(text)
    settings = (f"data_dir={tmp_path}/data", "api.listen=127.0.0.9:8420")
    arguments = [argument for setting in settings for argument in ("--set", setting)]
    argv = [str(SWARMLET), "agent", "--config", str(config), *arguments]
    done = subprocess.run(argv, capture_output=True, text=True, timeout=30, check=False)
    assert done.returncode == 2, done.stderr
    assert len(done.stderr.splitlines()) == 1
    assert "node.toml" in done.stderr
    assert not (tmp_path / "data").exists()
    return done.stderr


@pytest.mark.parametrize(
    ("text", "named"),
    [
        ('name = "a"\naddress = "127.0.0.9:8421"\njion = []', "jion"),
        ('name = "a"\naddress = "127.0.0.9:8421"\nbootstrap = "yes"', "bootstrap"),
        ('name = "a"\naddress = "203.0.113.9:8421"\nbootstrap = true', "address"),
        ('name = "a"\naddress = "0.0.0.0:18421"\nadvertise = "10.1.2.3"', "swarmlet init"),
        ('name = "a"\naddress = "127.0.0.9:8421"\nbootstrap = true\napi.token_file = "/no/such"', "token_file"),
    ],
    ids=["unknown key", "wrong type", "not this host's", "in no cluster", "no such token file"],
)
def test_a_configuration_mistake_is_one_line_and_writes_nothing(tmp_path: Path, text: str, named: str) -> None:
    assert named in agent_refuses(tmp_path, text)


def test_the_example_configuration_is_good(tmp_path: Path) -> None:
    example = subprocess.run(
        [str(SWARMLET), "agent", "example-config"], capture_output=True, text=True, check=True, timeout=30
    )

    assert "join_token" in example.stdout
    config = tmp_path / "node.toml"
    config.write_text(
        f'name = "one"\nbootstrap = true\naddress = "127.0.0.77:8421"\ndata_dir = "{tmp_path}/data"\n'
        '[api]\nlisten = "127.0.0.77:8420"\n'
        '[runtime]\nkind = "process"\n'
    )
    done = subprocess.run(
        [str(SWARMLET), "agent", "check-config", str(config)], capture_output=True, text=True, check=True, timeout=30
    )
    assert ": valid: " in done.stdout
    assert not (tmp_path / "data").exists()


def test_write_is_validated_against_writes_acknowledged_by_other_agents(hello: Cluster) -> None:
    """Each agent validates against its own replica, which may briefly miss a creation or a deletion."""
    compose = "services: {one: {image: sleep, command: [sleep, '60'], deploy: {replicas: 0}}}"
    headers = {"Authorization": f"Bearer {hello.token}", "Content-Type": "application/json"}

    def answered(peer: http.client.HTTPConnection, method: str, path: str, body: object = None) -> int:
        peer.request(method, path, json.dumps(body or {}), headers)
        with peer.getresponse() as response:
            response.read()
            return response.status

    with ExitStack() as connected:
        one, other = (
            connected.enter_context(closing(http.client.HTTPConnection(agent.host.address, 8420, timeout=10)))
            for agent in hello.agents[1:]
        )
        for number in range(20):
            stack, service = f"/v1/stacks/new{number}", f"/v1/services/new{number}.one"
            assert answered(one, "PUT", stack, {"compose": compose}) == 200
            assert answered(other, "PATCH", service, {"replicas": 0}) == 200
            assert answered(other, "DELETE", stack) == 200
            assert answered(one, "PATCH", service, {"replicas": 0}) == 404


def test_concurrent_deploys_of_many_stacks_with_configs_all_succeed(hello: Cluster) -> None:
    compose = "services: {one: {image: sleep, configs: [note], deploy: {replicas: 0}}}\nconfigs: {note: {content: hi}}"
    stacks = [f"rush{number}" for number in range(15)]

    with ThreadPoolExecutor(len(stacks)) as threads:
        replies = list(threads.map(hello.deploy, stacks, repeat(compose), cycle(hello.agents)))

    assert len({reply["revision"] for reply in replies}) == len(stacks)
    for stack in stacks:
        hello.agents[0].request("DELETE", f"/v1/stacks/{stack}")
