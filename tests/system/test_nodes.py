"""Cordoning, draining under load, labels, taints, node removal and exclusive tasks, on three hosts with Podman."""

import re
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from lab.cluster import EXAMPLE, Agent, Cluster, eventually, fetch_body
from lab.hosts import NamespaceHost
from lab.workspace import run
from swarmlet.model.exclusive import KILL_S, LEADER_WAIT_FACTOR

pytestmark = [pytest.mark.full, pytest.mark.can_lose_power]

WEB = "hello.web"
ONLY = "single.only"
LEASE_S = 10
BEAT_S = 0.1


@pytest.fixture(scope="module")
def hello(three_hosts: Cluster) -> Cluster:
    three_hosts.agents[0].cli("deploy", "hello", "-f", str(EXAMPLE))
    return three_hosts


@pytest.fixture(autouse=True)
def restored(hello: Cluster) -> Iterator[None]:
    for agent in hello.agents:
        if agent not in hello.alive():
            agent.start(hello.addresses)
    hello.wait_formed(30)
    for agent in hello.agents:
        hello.agents[0].cli("machine", "uncordon", agent.name)
    hello.wait_converged("hello")
    yield


def on(cluster: Cluster, node: Agent, service: str = WEB) -> list[dict]:
    return [task for task in cluster.tasks(service) if task["node"] == node.name]


@contextmanager
def steady_requests(address: str) -> Iterator[list[str]]:
    """Send requests continuously during the block, and yield the list that collects the failures."""
    failures: list[str] = []
    over = threading.Event()

    def go_on() -> None:
        while not over.is_set():
            try:
                fetch_body(address)
            except Exception as error:  # noqa: BLE001  (whatever it is, it is a failed request)
                failures.append(repr(error))

    asking = threading.Thread(target=go_on)
    asking.start()
    try:
        yield failures
    finally:
        over.set()
        asking.join()


@pytest.mark.alone
def test_a_drained_node_empties_without_one_failed_request(hello: Cluster) -> None:
    agent, drained = hello.agents[0], hello.agents[1]
    assert on(hello, drained)

    with steady_requests(agent.host.address) as failures:
        shown = agent.cli("machine", "drain", drained.name, "--deadline", "2m", "--yes")

    assert failures == []
    assert re.search(rf"remaining: \d+ tasks? of ({WEB}|hello\.counter)", shown.stdout)
    assert f"{drained.name}: drained after" in shown.stdout
    assert [task for task in hello.tasks() if task["node"] == drained.name] == []
    assert isinstance(drained.host, NamespaceHost)
    row = next(line for line in agent.cli("machine", "ls").stdout.splitlines() if line.startswith(drained.name))
    assert "drained" in row
    hello.wait_converged("hello")


PINNED = """\
services:
  app:
    image: swarmlet-demo:latest
    pull_policy: never
    command: [counter]
    deploy: {{placement: {{constraints: [node.hostname=={node}]}}}}
"""
ONE_BY_ONE = """\
services:
  app:
    image: swarmlet-demo:latest
    pull_policy: never
    command: [counter]
    deploy: {replicas: 3, update_config: {order: stop-first}}
    x-swarmlet: {max_unavailable: 1}
"""


MOVED = """\
services:
  app:
    image: swarmlet-demo:latest
    pull_policy: never
    command: {command}
    deploy:
      replicas: {replicas}
      update_config: {{parallelism: 1, order: {order}}}
      placement: {{constraints: [{constraint}]}}
    x-swarmlet: {{rollout: {{failure_grace_period: 2s}}}}
"""


def test_deploy_with_a_new_constraint_waits_until_the_tasks_have_moved(hello: Cluster, tmp_path: Path) -> None:
    agent, source, target = hello.agents
    compose = tmp_path / "compose.yaml"

    def declare(node: Agent) -> None:
        text = MOVED.format(
            command="[counter]", replicas=2, order="stop-first", constraint=f"node.hostname=={node.name}"
        )
        compose.write_text(text)

    declare(source)
    agent.cli("deploy", "moved", "-f", str(compose))
    assert len(on(hello, source, "moved.app")) == 2

    declare(target)
    foreseen = agent.cli("plan", "moved", "-f", str(compose)).stdout
    agent.cli("deploy", "moved", "-f", str(compose))

    assert target.name in foreseen
    assert len(on(hello, target, "moved.app")) == 2
    assert on(hello, source, "moved.app") == []
    agent.cli("rm", "moved", "--yes")


def test_drain_completes_despite_a_failed_and_paused_rollout(hello: Cluster, tmp_path: Path) -> None:
    agent = hello.agents[0]
    compose = tmp_path / "compose.yaml"
    for command in ("[counter]", "[sh, -c, exit 1]"):
        constraint = "node.hostname!=nowhere"
        compose.write_text(MOVED.format(command=command, replicas=3, order="start-first", constraint=constraint))
        agent.cli("deploy", "paused", "-f", str(compose), check=command == "[counter]")
    served = {task["id"]: task["node"] for task in hello.tasks("paused.app") if task["ready"]}
    (failed,) = [task for task in hello.tasks("paused.app") if not task["ready"]]
    (beside,) = [task for task in hello.tasks("paused.app") if task["slot"] == failed["slot"] and task["ready"]]

    agent.cli("machine", "drain", beside["node"], "--timeout", "60")

    after = hello.tasks("paused.app")
    assert len(served) == len([task for task in after if task["ready"]]) == 3
    assert beside["node"] not in {task["node"] for task in after}
    agent.cli("rm", "paused", "--yes")


def test_unmovable_task_is_stopped_at_the_drain_deadline(hello: Cluster, tmp_path: Path) -> None:
    agent, drained = hello.agents[0], hello.agents[2]
    compose = tmp_path / "compose.yaml"
    compose.write_text(PINNED.format(node=drained.name))
    agent.cli("deploy", "pinned", "-f", str(compose))

    shown = agent.cli("machine", "drain", drained.name, "--deadline", "6s", "--yes")

    assert (
        "1 task of pinned.app (the relocation waits: no capacity for new tasks alongside the old ones)" in shown.stdout
    )
    assert f"{drained.name}: drained after" in shown.stdout
    assert hello.tasks("pinned.app") == []
    no_place = "no node can run 1 of 1 tasks"
    eventually("it says why", lambda: agent.get("/v1/services/pinned.app")["problem"].startswith(no_place))

    agent.cli("machine", "uncordon", drained.name)
    hello.wait_converged("pinned")
    agent.cli("rm", "pinned", "--yes")


@pytest.mark.cluster
def test_a_drain_keeps_within_the_disruption_budget(hello: Cluster, tmp_path: Path) -> None:
    agent, drained, other = hello.agents
    compose = tmp_path / "compose.yaml"
    compose.write_text(ONE_BY_ONE)
    for other_agent in (agent, other):
        agent.cli("machine", "cordon", other_agent.name)
    agent.cli("deploy", "budget", "-f", str(compose))
    for other_agent in (agent, other):
        agent.cli("machine", "uncordon", other_agent.name)
    assert len(on(hello, drained, "budget.app")) == 3
    ready: list[int] = []

    agent.cli("machine", "drain", drained.name, "--detach")

    def left() -> bool:
        tasks = [task for task in hello.tasks("budget.app") if task["ready"]]
        ready.append(len(tasks))
        return len(tasks) == 3 and drained.name not in {task["node"] for task in tasks}

    eventually("all three have left", left, 60)
    assert min(ready) == 2, "one after the other"
    agent.cli("rm", "budget", "--yes")


def test_cordoned_node_gets_no_new_tasks_and_keeps_existing_ones(hello: Cluster) -> None:
    agent, cordoned = hello.agents[0], hello.agents[2]
    before = {task["id"] for task in on(hello, cordoned)}

    agent.cli("machine", "cordon", cordoned.name)
    agent.cli("scale", WEB, "9")
    hello.wait_converged("hello")

    assert {task["id"] for task in on(hello, cordoned)} == before
    agent.cli("scale", WEB, "6")


def test_a_label_decides_where_tasks_go(hello: Cluster, tmp_path: Path) -> None:
    agent, chosen = hello.agents[0], hello.agents[1]
    agent.cli("machine", "label", chosen.name, "disk=ssd")
    compose = tmp_path / "compose.yaml"
    compose.write_text(
        'services:\n  app:\n    image: swarmlet-demo:latest\n    command: ["counter"]\n'
        "    deploy:\n      replicas: 2\n      placement:\n        constraints: [node.labels.disk == ssd]\n"
    )

    agent.cli("deploy", "labelled", "-f", str(compose))

    assert {task["node"] for task in hello.tasks("labelled.app")} == {chosen.name}
    agent.cli("rm", "labelled", "--yes")
    agent.cli("machine", "label", chosen.name, "disk-")


def test_no_execute_taint_evicts_tasks_until_it_is_removed(hello: Cluster) -> None:
    agent, tainted = hello.agents[0], hello.agents[2]

    agent.cli("machine", "taint", tainted.name, "broken:no-execute")
    eventually("everything leaves", lambda: not [t for t in hello.tasks() if t["node"] == tainted.name], 60)
    hello.wait_converged("hello")

    agent.cli("machine", "taint", tainted.name, "broken-")
    agent.cli("scale", WEB, "9")
    eventually("it gets new ones", lambda: on(hello, tainted), 30)
    agent.cli("scale", WEB, "6")


def test_lost_node_can_be_removed_and_rejoin_as_a_new_node(hello: Cluster) -> None:
    agent, lost = hello.agents[0], hello.agents[2]
    had = {task["id"] for task in on(hello, lost)}
    assert had
    lost.lose_host()
    eventually("it is down", lambda: agent.get(f"/v1/nodes/{lost.name}")["status"] == "down", 20)
    eventually("its tasks are replaced", lambda: not on(hello, lost), 20)
    agent.cli("machine", "rm", lost.name, "--yes")

    assert lost.name not in {node["name"] for node in agent.get("/v1/nodes")["items"]}
    lost.host.power_on()
    lost.start(hello.addresses)
    eventually("it says why it is alone", lambda: "was removed" in str(lost.get("/v1/status")["problems"]), 30)
    lost.stop()
    lost.data_directory.rename(lost.data_directory.with_name("data.forgotten"))
    lost.join_token = agent.request("POST", "/v1/join-tokens", {"role": "voter"})["token"]
    lost.start(hello.addresses)
    hello.wait_formed(30)

    assert isinstance(lost.host, NamespaceHost)
    listing = (*lost.host.podman(), "ps", "--format", '{{index .Labels "io.swarmlet.task"}}')
    agent.cli("scale", WEB, "9")
    assert on(hello, lost), "it gets tasks again"
    assert not {*run(*listing).split()} & had, "and has started none of its old ones"
    agent.cli("scale", WEB, "6")


# Exclusive services


def deploy_single(cluster: Cluster, folder: Path) -> dict:
    """Deploy a task that appends the time to its own file ten times a second. All hosts share one clock."""
    folder.mkdir(exist_ok=True)
    folder.chmod(0o777)
    beat = 'trap "" TERM; while :; do read up rest </proc/uptime; echo $$up >>/beats/$$SWARMLET_TASK; sleep 0.1; done'
    cluster.agents[0].cli("deploy", "single", "-f", str(_compose(folder, beat)))
    (task,) = cluster.tasks(ONLY)
    eventually("it beats", lambda: beats(folder, task["id"]))
    return task


def _compose(folder: Path, beat: str) -> Path:
    file = folder.parent / "single.yaml"
    file.write_text(
        "services:\n  only:\n    image: swarmlet-demo:latest\n"
        f"    command:\n      - sh\n      - -c\n      - '{beat}'\n"
        f"    volumes: ['{folder}:/beats']\n    stop_grace_period: 1s\n"
        f"    x-swarmlet: {{exclusive: true, lease: {LEASE_S}s, pin_to_data: false}}\n"  # the hosts share that folder
    )
    return file


def beats(folder: Path, task: str) -> list[float]:
    file = folder / task
    return [float(line) for line in file.read_text().splitlines() if line] if file.exists() else []


def host_of(cluster: Cluster, task: dict) -> Agent:
    return next(agent for agent in cluster.agents if agent.name == task["node"])


def replacement(cluster: Cluster, folder: Path, agent: Agent, before: dict) -> dict:
    def found() -> dict | None:
        others = [task for task in cluster.tasks(ONLY, agent=agent) if task["id"] != before["id"]]
        return others[0] if others and beats(folder, others[0]["id"]) else None

    new: dict = eventually("another one runs", found, 60)
    return new


@pytest.mark.cluster
def test_partitioned_exclusive_task_stops_before_its_replacement_starts(hello: Cluster, tmp_path: Path) -> None:
    folder = tmp_path / "beats"
    before = deploy_single(hello, folder)
    isolated = host_of(hello, before)
    entry_agent = next(agent for agent in hello.agents if agent is not isolated)
    last_known = beats(folder, before["id"])[-1]

    isolated.host.cut()
    try:
        new = replacement(hello, folder, entry_agent, before)
        ended, begun = beats(folder, before["id"])[-1], beats(folder, new["id"])[0]
    finally:
        isolated.host.heal()
    hello.wait_formed(30)

    assert ended > last_known, "it went on for a while"
    assert ended + BEAT_S < begun
    assert begun - last_known < LEASE_S * LEADER_WAIT_FACTOR + 15
    eventually("one is left", lambda: [task["id"] for task in hello.tasks(ONLY)] == [new["id"]])
    assert max(beats(folder, before["id"])) < begun, "and the first one never came back"
    entry_agent.cli("rm", "single", "--yes")


def test_exclusive_task_stops_when_its_agent_is_killed(hello: Cluster, tmp_path: Path) -> None:
    folder = tmp_path / "beats"
    before = deploy_single(hello, folder)
    killed = host_of(hello, before)
    entry_agent = next(agent for agent in hello.agents if agent is not killed)

    killed.kill()
    killed_at = float(Path("/proc/uptime").read_text().split()[0])
    new = replacement(hello, folder, entry_agent, before)

    ended, begun = beats(folder, before["id"])[-1], beats(folder, new["id"])[0]
    assert killed_at < ended < killed_at + LEASE_S + KILL_S
    assert ended + BEAT_S < begun
    killed.start(hello.addresses)
    hello.wait_formed(30)
    entry_agent.cli("rm", "single", "--yes")


def test_exclusive_tasks_do_not_overlap_during_a_drain_or_an_update(hello: Cluster, tmp_path: Path) -> None:
    folder = tmp_path / "beats"
    first = deploy_single(hello, folder)
    agent = hello.agents[0]

    agent.cli("machine", "drain", first["node"])
    second = replacement(hello, folder, agent, first)
    file = folder.parent / "single.yaml"
    file.write_text(file.read_text().replace("sleep 0.1", "sleep 0.10"))
    agent.cli("deploy", "single", "-f", str(file))
    (third,) = hello.tasks(ONLY)
    eventually("the last one beats", lambda: beats(folder, third["id"]))

    order = [beats(folder, task["id"]) for task in (first, second, third)]
    assert len({task["id"] for task in (first, second, third)}) == 3
    assert order[0][-1] < order[1][0] <= order[1][-1] < order[2][0]
    agent.cli("rm", "single", "--yes")
