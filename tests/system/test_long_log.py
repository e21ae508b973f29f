"""`swarmlet logs` prints a long log completely, in order and once, with real containers on another node."""

import json
import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import pairwise
from pathlib import Path

import pytest

from lab.cluster import Cluster, cluster, eventually
from lab.hosts import NamespaceHost
from lab.workspace import run
from tests.system.test_deaths import PASSWORD, PATIENCE_S, a_service

pytestmark = pytest.mark.full

LINES = 200_000
TEXT = "GET a page 200"
WAIT = "while :; do sleep 600 & wait; done"
SAY = f"say() {{ seq $1 $2 | sed 's/$/ {TEXT}/'; }}"
COUNTER = (
    f"{SAY}; if [ -e /tmp/ran ]; then say 190001 {LINES}; echo $DB_PASSWORD >&2; else touch /tmp/ran; say 1 1;"
    f"trap 'say 2 180000' USR1; trap 'say 180001 190000; exit 1' USR2; fi; {WAIT}"
)
"""Its first burst is larger than the 10 MiB at which Podman rotates a log. Its last lines come after a restart."""
FLOOD = f"{SAY}; trap 'say 2 {LINES}' USR1; say 1 1; {WAIT}"


@pytest.fixture(scope="module")
def lab() -> Iterator[Cluster]:
    with cluster(2, "podman", workers=1) as hosts:
        hosts.start()
        yield hosts


def deploy(lab: Cluster, stack: str, script: str, **keys: object) -> None:
    placement = {"placement": {"constraints": [f"node.hostname == {lab.agents[1].name}"]}}
    lab.deploy(stack, json.dumps({"services": {"app": a_service(script, deploy=placement, **keys)}}))
    lab.wait_converged(stack, PATIENCE_S)


def podman(lab: Cluster, stack: str, *arguments: str) -> str:
    """Run a Podman command on the container of a stack."""
    host = lab.agents[1].host
    assert isinstance(host, NamespaceHost)
    container = run(*host.podman(), "ps", "-q", "--filter", f"name={stack}.app").strip()
    return run(*host.podman(), *arguments, container)


@contextmanager
def following(lab: Cluster, stack: str, output: Path) -> Iterator[None]:
    """Follow a stack's logs into a file, which also gets the gaps, from its first line on."""
    voter = lab.agents[0]
    command = [str(voter.release.program), "logs", "-f", "--no-log-prefix", stack]
    environment = {**os.environ, "SWARMLET_ADDR": f"unix://{voter.socket}"}
    with output.open("w") as file, subprocess.Popen(command, stdout=file, stderr=file, env=environment) as follower:
        try:
            wait_for(output, f"1 {TEXT}")
            yield
        finally:
            follower.kill()


def wait_for(output: Path, text: str) -> None:
    eventually(f"the follower has printed {text}", lambda: text in output.read_text(), PATIENCE_S, 0.2)


def test_all_lines_are_printed_across_a_rotation_and_restarts_of_the_task_and_the_agents(
    lab: Cluster, tmp_path: Path
) -> None:
    voter, worker = lab.agents
    output = tmp_path / "followed"
    deploy(lab, "long", COUNTER, restart="always", environment={"DB_PASSWORD": PASSWORD})
    with following(lab, "long", output):
        podman(lab, "long", "kill", "--signal", "USR1")
        wait_for(output, f"60000 {TEXT}")
        voter.kill()  # in the middle of the burst
        voter.start(lab.addresses)
        wait_for(output, f"180000 {TEXT}")
        worker.kill()
        worker.start(lab.addresses)
        lab.wait_formed(PATIENCE_S)
        podman(lab, "long", "kill", "--signal", "USR2")
        wait_for(output, "${DB_PASSWORD}")
        wait_for(output, f"{LINES} {TEXT}")

    def read(*options: str) -> list[str]:
        done = voter.cli("logs", "long", "--no-log-prefix", *options)
        assert done.stderr == ""
        return done.stdout.splitlines()

    lines = read()
    # The two streams are separate pipes, so the line on standard error has no fixed place.
    assert [line for line in lines if line != "${DB_PASSWORD}"] == [f"{n} {TEXT}" for n in range(1, LINES + 1)]
    assert len(lines) == LINES + 1
    assert [line for line in output.read_text().splitlines() if not line.startswith("swarmlet: ")] == lines
    assert "rotated" not in output.read_text()
    assert read("--since", "1h") == read("--grep", ".") == read("--tail", str(2 * LINES)) == lines
    assert read("--tail", "50000") == lines[-50_000:]

    raw = voter.cli("task", "output", "long.app")
    assert "was rotated" in raw.stderr and PASSWORD in raw.stderr


def test_lines_lost_to_a_writer_that_outruns_the_collector_are_stated_in_their_place(
    lab: Cluster, tmp_path: Path
) -> None:
    output = tmp_path / "followed"
    deploy(lab, "flood", FLOOD, logging={"options": {"max-size": "256k"}})
    with following(lab, "flood", output):
        podman(lab, "flood", "kill", "--signal", "USR1")
        wait_for(output, f"{LINES} {TEXT}")

    stream = [json.loads(line) for line in lab.agents[0].cli("logs", "flood", "-o", "json").stdout.splitlines()]
    assert any(line["stream"] == "gap" for line in stream), "the writer has outrun the collector"
    texts = [line["text"] for line in stream if line["stream"] != "gap"]
    numbers = [int(text.removesuffix(TEXT)) for text in texts]
    assert numbers == sorted(set(numbers))
    for before, after in pairwise(stream):
        if "gap" not in (before["stream"], after["stream"]):
            assert int(after["text"].split()[0]) == int(before["text"].split()[0]) + 1
    assert [line for line in output.read_text().splitlines() if not line.startswith("swarmlet: ")] == texts
