"""Measure the way from a one-line edit to serving, beside Docker Compose: `scripts/bench edit`.

`swarmlet deploy` updates three tasks on three hosts with the default settings, and `docker compose up --build --wait`
updates one container. Both build with Docker. The observation window is subtracted, since Compose has none.
"""

import json
import sys
import time
from collections.abc import Callable

from benchmarks.report import Row, finish, ratio_row, row
from benchmarks.three_hosts import options
from lab.cluster import cluster
from lab.docker_engine import DockerEngine, docker_engine
from lab.projects import NOTES_PORT, NotesProject
from lab.upstream import Upstream
from swarmlet.node.config.settings import SchedulingSettings

RATIO_BAR = 1.5
PEER = "Docker Compose"
SERVICE = {
    "build": ".",
    "ports": [f"{NOTES_PORT}:8080"],
    "stop_grace_period": "1s",
    "healthcheck": {"test": "wget -qO- localhost:8080/cgi-bin/index.cgi", "interval": "1s"},
    "deploy": {"replicas": "${REPLICAS}"},
}


def measure(project: NotesProject, docker: DockerEngine, rounds: int) -> list[Row]:
    """Time edits of the image's source with both systems in turn, after a first deploy that is not counted."""
    (project.directory / "compose.yaml").write_text(json.dumps({"services": {"web": SERVICE}}))
    project.environment = {**docker.environment, "SWARMLET_BUILD_ENGINE": "docker", "REPLICAS": "3"}

    def compose_up() -> None:
        docker.compose(project.directory, "up", "--build", "--wait", variables={"REPLICAS": "1"}).check_returncode()

    def time_edit(version: str, apply: Callable[[], object]) -> float:
        project.edit(version)
        started = time.monotonic()
        apply()
        return time.monotonic() - started

    ours_s, theirs_s = [], []
    for number in range(rounds + 1):
        theirs_s.append(time_edit(f"compose{number}", compose_up))
        ours_s.append(time_edit(f"swarmlet{number}", project.deploy))
        project.wait_until_served(NOTES_PORT, f"swarmlet{number}")
    without_window_s = [total_s - SchedulingSettings().observation for total_s in ours_s[1:]]
    return [
        row("one-line edit until the command ends", ours_s[1:], "s", peer=PEER, peer_samples=theirs_s[1:]),
        ratio_row("one-line edit, less the 5 s window", without_window_s, PEER, theirs_s[1:], RATIO_BAR),
    ]


def main() -> int:
    arguments = options("edit", __doc__, rounds=5)
    with cluster(3, "podman") as hosts, docker_engine(hosts.workspace, Upstream(hosts).address) as docker:
        hosts.use_default_observation()
        hosts.start()
        rows = measure(NotesProject(hosts), docker, arguments.rounds)
    return finish("edit", rows)


if __name__ == "__main__":
    sys.exit(main())
