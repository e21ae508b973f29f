"""Measure printing a long log, beside Docker Compose: `scripts/bench logs`.

One container of each system has written the same numbered lines. `swarmlet logs` and `docker compose logs` print them
into a pipe, in turn. swarmlet is timed through the task's own node, and through another node.
"""

import json
import sys
import time
from collections.abc import Callable
from functools import partial
from subprocess import CompletedProcess

from benchmarks.report import Row, finish, ratio_row, row
from benchmarks.three_hosts import options, zero_count_row
from lab.cluster import Cluster, cluster, eventually
from lab.docker_engine import DockerEngine, docker_engine
from lab.projects import NotesProject
from lab.upstream import Upstream

RATIO_BAR = 1.0
PEER = "Docker Compose"
PATIENCE_S = 120.0
TEXT = "GET a page 200"

Command = Callable[..., CompletedProcess[str]]


def start_writers(hosts: Cluster, docker: DockerEngine, line_count: int) -> tuple[Command, Command, Command]:
    """Start a writer in both systems. Return `logs` of Compose, of the task's node, and of the other node."""
    project = NotesProject(hosts)
    project.edit("logs")
    script = f"seq {line_count} | sed 's/$$/ {TEXT}/'; exec sleep 9999"
    service = {"build": ".", "command": ["sh", "-c", script], "stop_signal": "SIGKILL"}
    (project.directory / "compose.yaml").write_text(json.dumps({"services": {"web": service}}))
    project.environment = {**docker.environment, "SWARMLET_BUILD_ENGINE": "docker"}
    docker.compose(project.directory, "up", "--build", "--detach").check_returncode()
    project.deploy()

    (task,) = hosts.tasks(f"{project.stack}.web")
    other_agent, own_agent = sorted(hosts.agents, key=lambda agent: agent.name == task["node"])
    return (
        partial(docker.compose, project.directory, "logs"),
        partial(own_agent.cli, "logs", project.stack),
        partial(other_agent.cli, "logs", project.stack),
    )


def measure(hosts: Cluster, docker: DockerEngine, line_count: int, rounds: int) -> list[Row]:
    """Time the three commands in turn, and count the outputs that lack a line or have one out of order."""
    commands = start_writers(hosts, docker, line_count)
    expected_numbers = [str(number) for number in range(1, line_count + 1)]

    def has_last_line(command: Command) -> bool:
        return f"{line_count} {TEXT}" in command("--tail", "1").stdout

    for command in commands:
        eventually("the last line is written", partial(has_last_line, command), PATIENCE_S, 0.5)

    theirs_s, own_node_s, other_node_s = list[float](), list[float](), list[float]()
    wrong_count = 0
    for _ in range(rounds):
        for command, samples_s in zip(commands, (theirs_s, own_node_s, other_node_s), strict=True):
            started = time.monotonic()
            output = command().stdout
            samples_s.append(time.monotonic() - started)
            numbers = [line.removesuffix(TEXT).split()[-1] for line in output.splitlines()]
            wrong_count += numbers != expected_numbers

    name = f"printing {line_count:,} log lines"
    return [
        row(f"{name}, until the command ends", own_node_s, "s", peer=PEER, peer_samples=theirs_s),
        ratio_row(name, own_node_s, PEER, theirs_s, RATIO_BAR),
        ratio_row(f"{name} of another node", other_node_s, PEER, theirs_s, RATIO_BAR),
        zero_count_row("outputs with a missing, repeated or misplaced line", wrong_count),
    ]


def main() -> int:
    arguments = options("logs", __doc__, lines=200_000, rounds=5)
    with cluster(2, "podman") as hosts, docker_engine(hosts.workspace, Upstream(hosts).address) as docker:
        hosts.start()
        rows = measure(hosts, docker, arguments.lines, arguments.rounds)
    return finish("logs", rows)


if __name__ == "__main__":
    sys.exit(main())
