"""Three hosts with the release before this one are upgraded one after the other, under load, and one goes back between.

What is measured: containers (none may end, and none may be made); requests to the published port at a steady rate, to
all three hosts in turn and never repeated; and writes to the key-value API (what was acknowledged has to be there in
the end).
"""

import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest
from one_service import host_of

from lab.cluster import Agent, ApiFailure, Cluster, ask, cluster, eventually
from lab.release import PRESENT, Release, earlier, why_not_in_history
from lab.workspace import run
from swarmlet.model.releases.versions import LEVEL

pytestmark = pytest.mark.cluster

BEFORE, LEVEL_BEFORE = "0ec7848", 3
"""The release that has to be upgraded without a stop, and its feature level."""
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


@pytest.fixture(scope="module")
def before() -> Release:
    if (reason := why_not_in_history(BEFORE)) is not None:
        pytest.skip(reason)
    return earlier(BEFORE)


class Writer:
    """Writes one key after the other through whichever agent takes it, and remembers what was acknowledged."""

    def __init__(self, agents: list[Agent]) -> None:
        self._agents = agents
        self._ended = threading.Event()
        self.acknowledged: list[int] = []

    def run(self) -> None:
        number = 0
        while not self._ended.wait(WRITE_PAUSE_S):
            number += 1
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


@pytest.mark.parametrize("turn", LEADERS_TURNS)
def test_an_upgrade_stops_no_container_and_loses_neither_request_nor_write(
    before: Release, turn: int, tmp_path: Path
) -> None:
    file, everywhere = tmp_path / "compose.yaml", tmp_path / "everywhere.yaml"
    file.write_text(STACK)
    new = tmp_path / "new.yaml"
    new.write_text(NEW_FIELD)
    with cluster(3, "podman", before) as three:
        three.start()
        leader = three.leader()
        order = [agent for agent in three.agents if agent is not leader]
        order.insert(turn, leader)
        first, second, last = order
        first.cli("deploy", "web", str(file))
        running, writer = containers(three), Writer(three.agents)
        assert len(running) == REPLICAS

        with three.under_load(RATE) as load, writer.writing():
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
            eventually("new fields may be used", lambda: last.get("/v1/status")["feature_level"] == LEVEL)
            last.cli("deploy", "new", str(new))
            eventually("every host has the ingress", lambda: all(ask(address, 80) for address in three.addresses), 30)
            everywhere.write_text(EVERYWHERE.format(version=2))
            last.cli("deploy", "everywhere", str(everywhere))
            assert containers(three) == running

            last.cli("scale", "web.web", str(REPLICAS + 1))
            eventually("one more", lambda: len(containers(three)) == REPLICAS + 1)

        assert running.items() <= containers(three).items(), "what is stored in another way from now on runs on"
        load["listen_overflows"] = listen_overflows(three)
        print(load, len(writer.acknowledged), "writes")  # noqa: T201 - the figures, for `pytest -rP`
        assert (load["failed"], load["failures"]) == (0, [])
        assert load["rate"] >= 0.99 * RATE, "there was load all along"
        assert len(writer.acknowledged) > 100
        assert writer.lost() == []
        for agent in three.agents:
            eventually(f"{agent.name} tells no problem", lambda agent=agent: not agent.get("/v1/status")["problems"])
