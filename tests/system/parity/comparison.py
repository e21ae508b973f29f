"""Take one project through the same steps under Docker Compose and under swarmlet, and collect what differs.

Docker goes first in each step, and tells how many runs to wait for. A project is a directory in
`projects/`. Its edit sets RELEASE from 1 to 2, copies `edited/` over it, and deletes files that are empty there.
"""

import json
import shutil
import subprocess
import time
from collections import Counter
from collections.abc import Callable
from contextlib import chdir, suppress
from datetime import datetime
from pathlib import Path
from typing import NamedTuple

import yaml

from lab.cluster import Cluster, ConditionTimeout, eventually
from lab.docker_engine import DockerEngine
from lab.projects import Project
from tests.system.parity.differences import Difference, find_explanation
from tests.system.parity.images import Images
from tests.system.parity.journal import RUNS, Entry, Observations, count, summarize

PROJECTS = Path(__file__).with_name("projects")
STEP_DEADLINE_S = 60.0
QUIET_S = 2.0
"""How long no program may report before a step counts as over. A run too many has no other sign."""
VARIABLES = {"FROM_SHELL": "shell", "TOKEN": "token"}


class Lab(NamedTuple):
    cluster: Cluster
    docker: DockerEngine
    images: Images
    entries: list[Entry]


class Comparison:
    """One project, with a copy of its directory for each system."""

    def __init__(self, lab: Lab, name: str) -> None:
        self._lab, self.name = lab, name
        self._project = Project(lab.cluster, name, PROJECTS / name)
        self._reference = Path(shutil.copytree(PROJECTS / name, lab.docker.host.directory / "projects" / name))
        self._variables = {**VARIABLES, "RELEASE": "1"}
        self.directories = self._reference, self._project.directory
        self.differences: list[Difference] = []
        self.observed: dict[str, Observations] = {}
        """Docker's observations by step."""
        self.warnings = ""
        services = yaml.safe_load((PROJECTS / name / "compose.yaml").read_text())["services"]
        names = {"services": {service: {"environment": {"PROBE": service}} for service in services}}
        for directory in self.directories:
            (directory / "compose.override.yaml").write_text(json.dumps(names))

    def deploy(self, *options: str, step: str = "deploy", forces_build: bool = True) -> None:
        """Deploy the project. `options` are for `swarmlet deploy`, and `forces_build` is for Compose."""
        reference = ["up", "--detach", "--build"] if forces_build else ["up", "--detach"]
        self.warnings += self._step(step, reference, ["deploy", *options]).stderr

    def edit(self) -> None:
        """Edit the project and deploy it again."""
        self._variables["RELEASE"] = "2"
        for directory in self.directories:
            for file in filter(Path.is_file, directory.glob("edited/**/*")):
                target = directory / file.relative_to(directory / "edited")
                target.write_bytes(file.read_bytes()) if file.stat().st_size else target.unlink()
        self.deploy(step="edit")

    def pull(self) -> None:
        """Deploy the project again with the newest images."""
        done = self._lab.docker.compose(self._reference, "pull", "--ignore-buildable", variables=self._variables)
        assert done.returncode == 0, done.stderr
        self.deploy("--pull", step="pull")

    def restart(self) -> None:
        self._step("restart", ["restart"], ["restart", self.name])

    def run(self, options: list[str], service: str, *command: str) -> None:
        """Run a one-off command."""
        reference = ["run", "--rm", "--no-deps", "-T", *options, service, *command]
        self._step("run", reference, ["run", *options, f"{self.name}.{service}", "--", *command])

    def remove(self) -> None:
        """Remove the project from both systems, so that its programs report nothing more."""
        self._lab.docker.remove_containers()
        self._lab.docker.docker("network", "prune", "--force")
        self._lab.cluster.remove_stacks()

    def _step(self, step: str, reference: list[str], command: list[str]) -> subprocess.CompletedProcess[str]:
        self._lab.entries.clear()
        started_at = time.time()
        done = self._lab.docker.compose(self._reference, "--progress=quiet", *reference, variables=self._variables)
        assert done.returncode == 0, done.stderr
        result = self._swarmlet(command)
        eventually("Docker's programs have reported", lambda: self._is_docker_done(started_at), STEP_DEADLINE_S, 0.3)
        with suppress(ConditionTimeout):  # the comparison says what is missing
            eventually("swarmlet's programs have reported", lambda: self._is_swarmlet_done(step), STEP_DEADLINE_S, 0.1)
        _wait_until_constant(lambda: len(self._lab.entries))
        self.observed[step] = summarize(self._entries(is_docker=True))
        self.differences += _compare(step, self.observed[step], summarize(self._entries(is_docker=False)))
        return result

    def _swarmlet(self, command: list[str]) -> subprocess.CompletedProcess[str]:
        with chdir(self._project.directory):
            environment = {**self._project.environment, **self._variables}
            return self._lab.cluster.agents[0].cli(*command, timeout_s=600, environment=environment)

    def _entries(self, *, is_docker: bool) -> list[Entry]:
        return [entry for entry in self._lab.entries if (entry.sender == self._lab.docker.host.address) == is_docker]

    def _is_docker_done(self, since: float) -> bool:
        docker, entries = self._lab.docker.docker, self._entries(is_docker=True)
        expected: Counter[str] = Counter()
        for container in json.loads(docker("inspect", *docker("ps", "--all", "--quiet").split())):
            if container["State"]["Restarting"]:
                return False
            if datetime.fromisoformat(container["State"]["StartedAt"]).timestamp() > since:
                expected[container["Config"]["Labels"]["com.docker.compose.service"]] += 1 + container["RestartCount"]
        return count(entries, "report") >= count(entries, "start") | expected

    def _is_swarmlet_done(self, step: str) -> bool:
        entries, reference = self._entries(is_docker=False), self._entries(is_docker=True)
        expected = [entry for entry in reference if not find_explanation(self.name, step, entry.service, RUNS)]
        has_reported = count(entries, "report") >= count(entries, "start") | count(expected, "start")
        return has_reported and count(entries, "signal") >= count(expected, "signal")


def _wait_until_constant(measure: Callable[[], int]) -> None:
    """Wait until a number has not changed for `QUIET_S`, or give up on a program that runs again and again."""
    deadline, before = time.monotonic() + STEP_DEADLINE_S, -1
    while before != measure() and time.monotonic() < deadline:
        before = measure()
        time.sleep(QUIET_S)


def _compare(step: str, docker: Observations, swarmlet: Observations) -> list[Difference]:
    differences = []
    for service, fact in sorted(docker.keys() | swarmlet.keys()):
        # If only one system has run the service, all its other facts differ as a consequence.
        is_comparable = fact == RUNS or ((service, RUNS) in docker) == ((service, RUNS) in swarmlet)
        values = docker.get((service, fact), "none"), swarmlet.get((service, fact), "none")
        if values[0] != values[1] and is_comparable:
            differences.append(Difference(step, service, fact, *values))
    return differences
