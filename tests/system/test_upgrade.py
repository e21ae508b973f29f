"""Three hosts with an earlier release are upgraded one after the other, under load, and one goes back between.

What is measured: containers (none may end, and none may be made); requests to the published port at a steady rate, to
all three hosts in turn and never repeated, unless a release without a traffic process takes part; and writes to the
key-value API (what was acknowledged has to be there in the end).
"""

import itertools
import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from lab.cluster import Agent, ApiFailure, Cluster, ask, cluster, eventually
from lab.release import PRESENT, Release, earlier, why_not_in_history
from lab.workspace import run
from swarmlet.model.releases.versions import LEVEL
from tests.system.one_service import host_of

pytestmark = pytest.mark.cluster

EARLIER = {1: "17ace7e", 2: "f7e9cf0", 3: "0ec7848"}
"""All releases before this one, by their feature levels."""
WITH_NAMES = "d8731078"
"""An earlier commit at feature level 6, which has names and an ingress."""
LEVEL_BEFORE = max(EARLIER)
LEVEL_OF_TRAFFIC_PROCESS = 3
"""In releases below it, a host's ports are closed while its agent restarts, and requests go on to the next host."""
RATE = 200
WRITE_PAUSE_S = 0.02
LEADERS_TURNS = (0, 1, 2)
"""When the leader is upgraded. These are all orders: the other two hosts are alike."""
REPLICAS = 6
WEB = ("--filter", "label=io.swarmlet.service=web.web")
STACK = f"""
services:
  web:
    image: swarmlet-demo:latest
    pull_policy: never
    # A file: the image's own `web` starts a shell for each request, which takes most of a small machine.
    command: [sh, -c, 'echo $$SWARMLET_TASK >/tmp/index.html; exec httpd -f -p 8080 -h /tmp']
    ports: ["8080:8080"]
    configs: [greeting]
    deploy: {{replicas: {REPLICAS}}}
configs:
  greeting: {{content: hello}}
"""
EVERYWHERE = """
services:
  all:
    image: swarmlet-demo:latest
    pull_policy: never
    command: [counter]
    environment: {{VERSION: "{version}"}}
    stop_grace_period: 1s
    deploy: {{mode: global}}
"""
"""On old nodes, too."""
NEW_FIELD = """
services:
  new: {image: "swarmlet-demo:latest", pull_policy: never, command: [web], x-swarmlet: {ingress: {port: 8080}}}
"""


def release_of(commit: str) -> Release:
    if (reason := why_not_in_history(commit)) is not None:
        pytest.skip(reason)
    return earlier(commit)


class Writer:
    """Writes one key after the other through whichever agent takes it, and remembers what was acknowledged."""

    def __init__(self, agents: list[Agent]) -> None:
        self._agents = agents
        self._numbers = itertools.count(1)
        self._ended = threading.Event()
        self.acknowledged: list[int] = []

    def run(self) -> None:
        while not self._ended.wait(WRITE_PAUSE_S):
            number = next(self._numbers)
            for agent in (*self._agents[number % 3 :], *self._agents[: number % 3]):
                with suppress(OSError, ApiFailure):  # restarting, or without a leader: the next one may take it
                    agent.request("PUT", f"/v1/kv/upgrade/{number:06d}", number, timeout_s=5)
                    self.acknowledged.append(number)
                    break

    def lost(self) -> list[int]:
        """Of what was acknowledged."""
        kept: set[int] = set()
        after = ""
        while True:
            found = self._agents[0].get(f"/v1/kv?prefix=upgrade/&after={after}&consistency=linearizable")
            kept |= {int(item["key"].rpartition("/")[2]) for item in found["items"]}
            if not found["more"]:
                return sorted(set(self.acknowledged) - kept)
            after = found["items"][-1]["key"]

    @contextmanager
    def writing(self) -> Iterator[None]:
        self._ended.clear()
        thread = threading.Thread(target=self.run)
        thread.start()
        try:
            yield
        finally:
            self._ended.set()
            thread.join()


def containers(three: Cluster) -> dict[str, str]:
    """Of the stack `web`, on all hosts: since when each runs, by id."""
    found = {}
    for host in map(host_of, three.agents):
        for line in run(*host.podman(), "ps", "--no-trunc", *WEB, "--format", "{{.ID}} {{.StartedAt}}").splitlines():
            id_, _, since = line.partition(" ")
            found[id_] = since
    return found


def listen_overflows(three: Cluster) -> int:
    """How often the tasks' own servers had no room for a connection (busybox queues nine).

    Requests that fail without any were lost on their way to the task.
    """
    count = 0
    for host in map(host_of, three.agents):
        for pid in run(*host.podman(), "ps", *WEB, "--format", "{{.Pid}}").split():
            names, values, *_ = map(str.split, Path(f"/proc/{pid}/net/netstat").read_text().splitlines())
            count += int(values[names.index("ListenOverflows")])
    return count


def run_release(three: Cluster, agent: Agent, release: Release) -> None:
    """Restart one agent as a packet manager would: stopped, replaced, started."""
    agent.stop()
    agent.release = release
    agent.start(three.addresses)
    three.wait_formed(60)
    three.wait_converged("web", asked=agent)


def in_order(three: Cluster, leaders_turn: int) -> list[Agent]:
    leader = three.leader()
    order = [agent for agent in three.agents if agent is not leader]
    order.insert(leaders_turn, leader)
    return order


def wait_for_level(three: Cluster, level: int) -> None:
    eventually(f"level {level}", lambda: all(each.get("/v1/status")["feature_level"] == level for each in three.agents))


@contextmanager
def nothing_lost(three: Cluster, writer: Writer, *load_options: str) -> Iterator[None]:
    """Requests and writes for as long as the block takes, of which none may fail or be lost."""
    written = len(writer.acknowledged)
    with three.under_load(RATE, *load_options) as load, writer.writing():
        yield
    load |= {"listen_overflows": listen_overflows(three), "writes": len(writer.acknowledged) - written}
    print(load)  # noqa: T201 - the figures, for `pytest -rP`
    assert (load["failed"], load["failures"]) == (0, [])
    assert load["rate"] >= 0.99 * RATE, "there was load all along"
    assert load["writes"] > 100
    assert writer.lost() == []
    for agent in three.agents:
        eventually(f"{agent.name} tells no problem", lambda agent=agent: not agent.get("/v1/status")["problems"])


@pytest.mark.parametrize("turn", LEADERS_TURNS)
def test_an_upgrade_stops_no_container_and_loses_neither_request_nor_write(turn: int, tmp_path: Path) -> None:
    before = release_of(EARLIER[LEVEL_BEFORE])
    file, everywhere = tmp_path / "compose.yaml", tmp_path / "everywhere.yaml"
    file.write_text(STACK)
    new = tmp_path / "new.yaml"
    new.write_text(NEW_FIELD)
    with cluster(3, "podman", before) as three:
        three.start()
        first, second, last = in_order(three, turn)
        first.cli("deploy", "web", str(file))
        running = containers(three)
        assert len(running) == REPLICAS

        with nothing_lost(three, Writer(three.agents)):
            run_release(three, first, PRESENT)
            assert "nothing changed" in first.cli("deploy", "web", str(file)).stdout
            everywhere.write_text(EVERYWHERE.format(version=1))
            first.cli("deploy", "everywhere", str(everywhere))
            run_release(three, second, PRESENT)
            assert second.get("/v1/status")["feature_level"] == LEVEL_BEFORE
            refused = second.cli("deploy", "new", str(new), check=False)
            assert refused.returncode == 1 and last.name in refused.stderr, refused.stderr

            run_release(three, first, before)
            run_release(three, first, PRESENT)
            assert containers(three) == running, "also one that went back leaves all as it is"

            run_release(three, last, PRESENT)
            wait_for_level(three, LEVEL)
            last.cli("deploy", "new", str(new))
            eventually("every host has the ingress", lambda: all(ask(address, 80) for address in three.addresses), 30)
            everywhere.write_text(EVERYWHERE.format(version=2))
            last.cli("deploy", "everywhere", str(everywhere))
            eventually("the config is sealed", lambda: "web.web" in str(last.get("/v1/configs")), 30)
            assert containers(three) == running

            last.cli("scale", "web.web", str(REPLICAS + 1))
            eventually("one more", lambda: len(containers(three)) == REPLICAS + 1)

        assert running.items() <= containers(three).items(), "what is stored in another way from now on runs on"


def test_an_upgrade_of_a_cluster_with_names_and_a_step_back_lose_nothing(tmp_path: Path) -> None:
    """Traffic processes of both releases take over each other's names and rules."""
    before, file = release_of(WITH_NAMES), tmp_path / "compose.yaml"
    file.write_text(STACK)
    with cluster(3, "podman", before) as three:
        three.start()
        first, second, last = in_order(three, leaders_turn=1)
        first.cli("deploy", "web", str(file))
        running = containers(three)

        with nothing_lost(three, Writer(three.agents)):
            for agent, release in (first, PRESENT), (second, PRESENT), (first, before), (first, PRESENT):
                run_release(three, agent, release)
            assert first.get("/v1/status")["feature_level"] == 6
            run_release(three, last, PRESENT)
            wait_for_level(three, LEVEL)

        assert containers(three) == running and len(running) == REPLICAS


@pytest.mark.skipif(
    not os.environ.get("SWARMLET_TEST_ALL_RELEASES"),
    reason="the first two releases bear this load on an idle machine only: there, set SWARMLET_TEST_ALL_RELEASES=1",
)
@pytest.mark.parametrize("turn", LEADERS_TURNS)
def test_a_cluster_of_the_first_release_comes_through_all_later_ones(turn: int, tmp_path: Path) -> None:
    """This release then has logs, objects and containers that the one before it never would have made."""
    if not run("podman", "--version").split()[-1].startswith("4."):
        pytest.skip("the first release runs with Podman 4 only")
    releases = {level: release_of(commit) for level, commit in EARLIER.items()} | {LEVEL: PRESENT}
    file, everywhere = tmp_path / "compose.yaml", tmp_path / "everywhere.yaml"
    file.write_text(STACK)
    with cluster(3, "podman", releases[1]) as three:
        three.start()
        agent = three.agents[0]
        agent.cli("deploy", "web", str(file))
        running, writer = containers(three), Writer(three.agents)
        assert len(running) == REPLICAS

        for old, new in itertools.pairwise(releases):
            first, second, last = in_order(three, turn)
            options = ["--elsewhere"] if old < LEVEL_OF_TRAFFIC_PROCESS else []
            with nothing_lost(three, writer, *options):
                for each, level in (first, new), (second, new), (first, old), (first, new), (last, new):
                    run_release(three, each, releases[level])
                wait_for_level(three, new)
                everywhere.write_text(EVERYWHERE.format(version=new))
                last.cli("deploy", "everywhere", str(everywhere))
            assert containers(three) == running

        agent.cli("scale", "web.web", str(REPLICAS + 1))
        assert running.items() < containers(three).items()
        agent.cli("restart", "web.web")
        eventually("all are replaced", lambda: containers(three).keys().isdisjoint(running), 30)
        assert all(ask(address) for address in three.addresses)
