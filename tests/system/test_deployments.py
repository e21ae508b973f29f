"""The client, the leader or the data's node is killed at each stage of a deployment, on three hosts.

One stack waits in each stage, so that a single fault strikes all stages at once. The stacks wait for gates: files that
the test creates in their project or in their volumes.
"""

import json
import os
import signal
import subprocess
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

from lab import image
from lab.cluster import SWARMLET, Agent, Cluster, ConditionTimeout, NotYet, eventually
from lab.projects import Project
from lab.terminal import client_environment
from lab.volumes import boot, volume_cluster, volumes_directory
from tests.system.databases import IDLE, WITHIN_S, host_of, only_on

pytestmark = pytest.mark.timeout(1500)
STAGES = ("building", "rehearsing", "held", "snapshotting", "rolling out", "observing", "rolling back")
VICTIMS = ("client", "leader", "data")
EXIT_STATUSES = {"healthy": 0, "failed": 1, "rolled back": 1}
HELD_STATUS, INTERRUPTED_STATUS = 3, 130
OBSERVATION = "45s"
"""No gate can prolong this stage. The time must suffice for another stack to get from its build to its snapshot."""
SNAPSHOT_FILES = 10_000
"""No gate can prolong a snapshot either, but copying this many files does."""
BUILD_OUTPUT = "compiling the release"
GATED_PODMAN = """\
#!/bin/sh
if [ "$1" = build ]; then
    echo {output}
    until [ -e {gate} ]; do sleep 0.2; done
fi
exec {podman} "$@"
"""
WAIT_AT_GATE = "until test -e /data/open; do sleep 0.5; done"
SERVE_UNLESS_BROKEN = f"if test -e /data/broken; then {WAIT_AT_GATE}; fi; exec web"


class Release:
    """The second deployment of a stack, which builds and runs a migration, and waits in one stage."""

    def __init__(self, lab: Cluster, stack: str, stage: str, entry: Agent, home: Agent) -> None:
        """Deploy the stack's first release, with its data on `home`. All requests go to `entry`."""
        self.stack = stack
        self.stage = stage
        self.entry = entry
        self.home = home
        self._project = Project(lab, stack)
        self._gate = self._project.directory / "bin/open"
        self._output_file = self._project.directory / "bin/output"
        self._app: dict[str, Any] = {
            **IDLE,
            "command": ["sh", "-c", SERVE_UNLESS_BROKEN],
            # A service that keeps neither its command nor a variable would look like that of another project.
            "environment": {"STACK": stack, "VERSION": "1"},
            "volumes": ["data:/data"],
            "deploy": only_on(home),
            "healthcheck": {"interval": "1s", "start_period": "10m"},
            "x-swarmlet": {"health": {"http": {"port": 8080, "path": "/"}}},
        }
        # The second release lacks this mount, which is a risk.
        mounts = ["data:/data", "old:/old"] if stage == "held" else ["data:/data"]
        lab.deploy(stack, self._format({"app": {**self._app, "volumes": mounts}}), entry)

    def wait_for_first_deployment(self) -> None:
        eventually("it is healthy", lambda: self.get("/deployments/1")["status"] == "healthy", WITHIN_S, 0.2)

    def start_client(self, cleanup: ExitStack) -> None:
        """Run `swarmlet deploy` in the background."""
        directory = self._project.directory
        self._write_project()
        options = {
            "rehearsing": ["--rehearse", "--apply", "--check", f"app sh -c '{WAIT_AT_GATE}'"],
            "snapshotting": ["--snapshot"],
        }
        environment = client_environment(self.entry) | self._project.environment
        environment["PATH"] = f"{directory / 'bin'}:{environment['PATH']}"
        with self._output_file.open("w") as output:
            self.client = subprocess.Popen(
                [SWARMLET, "deploy", self.stack, "--timeout=900", *options.get(self.stage, ())],
                cwd=directory,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
        cleanup.callback(self.kill_client)

    def kill_client(self) -> None:
        if self.client.poll() is None:
            os.killpg(self.client.pid, signal.SIGKILL)
            self.client.wait(WITHIN_S)

    def read_client_output(self) -> str:
        return self._output_file.read_text()

    def get(self, path: str = "") -> Any:
        return self.entry.get(f"/v1/stacks/{self.stack}{path}?consistency=linearizable")

    def read_log(self) -> list[str]:
        return [line["text"] for line in self.get("/deployments/2/log")["lines"]]

    def describe(self) -> str:
        """Return the stack's deployments, services and log, and the client's output, to explain a failure."""
        parts = [*self.get("/deployments")["items"], *self.get()["services"], *self.read_log()]
        return "\n".join([*map(str, parts), "The client has printed:", self.read_client_output()])

    def is_watched(self) -> bool:
        """Return whether the client has printed a step of the rollout."""
        lines = self.get("/deployments/2/log")["lines"]
        steps = [line["text"] for line in lines if line["kind"] == "progress"]
        output = self.read_client_output()
        if not any(step in output for step in steps):
            raise NotYet(f"{steps}\n{output}")
        return True

    def read_version(self) -> str:
        """Return the version in the environment of the task that is running."""
        return self.entry.cli("exec", f"{self.stack}.app", "sh", "-c", "echo $VERSION").stdout.strip()

    def count_migrations(self) -> int:
        file = self._find_data() / "schema"
        return len(file.read_text().splitlines()) if file.exists() else 0

    def wait_for(self, status: str, pause_s: float = 0.5) -> None:
        def has_status() -> bool:
            deployment = self.get("/deployments/2")
            assert not deployment["ended_at"], f"{self.stack} has ended before it was {status}"
            return bool(deployment["status"] == status)

        with self.explain_failure():
            eventually(f"{self.stack} is {status}", has_status, 2 * WITHIN_S, pause_s)

    @contextmanager
    def explain_failure(self) -> Iterator[None]:
        try:
            yield
        except AssertionError as error:
            error.add_note(self.describe())
            raise

    def wait_for_build_output(self) -> None:
        eventually("the build has logged", lambda: BUILD_OUTPUT in str(self.read_log()), WITHIN_S, 0.5)

    def finish_build(self) -> None:
        self._gate.touch()

    def open_gates(self) -> None:
        """Let the build go on, and the tasks of the stack and of its rehearsal's clones."""
        self.finish_build()
        for volume in self.entry.get("/v1/volumes")["items"]:
            if self.stack in volume["stack"]:
                self._open_gate_in(volume["id"])

    def approve(self) -> None:
        arguments = (self.stack, "2", f"--accept-risk=detaches-data:{self.stack}_old", "--detach")
        self.entry.cli("approve", *arguments)

    def _open_gate_in(self, volume_id: str) -> None:
        # A clone's volume can be on any host.
        for agent in self._project.cluster.agents:
            directory = volumes_directory(agent) / volume_id
            if directory.exists():
                # A clone's file system is mounted only on its host. The volume may be incomplete, or go meanwhile.
                touch = [*host_of(agent).enter_mounts(), "touch", str(directory / "data/open")]
                subprocess.run(touch, capture_output=True, timeout=WITHIN_S, check=False)

    def _find_data(self) -> Path:
        volume = self.entry.get(f"/v1/volumes/{self.stack}_data")
        return volumes_directory(self.home) / str(volume["id"]) / "data"

    def _format(self, services: dict[str, Any]) -> str:
        return json.dumps({"services": services, "volumes": {"data": {}, "old": {}}})

    def _write_project(self) -> None:
        directory = self._project.directory
        # The migration waits before it writes, because one that a power failure interrupts must run again.
        wait = WAIT_AT_GATE if self.stage in ("rolling out", "observing") else "true"
        migrate = {
            "build": "migration",
            "command": ["sh", "-c", f"{wait}; echo 2 >>/data/schema; busybox sync /data/schema"],
            "restart": "no",
            "volumes": ["data:/data"],
        }
        app = {**self._app, "environment": {"STACK": self.stack, "VERSION": "2"}}
        app["depends_on"] = {"migrate": {"condition": "service_completed_successfully"}}
        if self.stage == "observing":
            app["deploy"] = {**only_on(self.home), "update_config": {"monitor": OBSERVATION}}
        if self.stage == "rolling back":
            app["command"] = ["sh", "-c", "echo >/data/broken; exit 1"]
            # Only the old release needs the long start period, in which it waits at its gate.
            app["healthcheck"] = {"interval": "1s"}
            app["x-swarmlet"] = {**self._app["x-swarmlet"], "rollout": {"failure_grace_period": "3s"}}
        if self.stage == "snapshotting":
            data = self._find_data()
            for number in range(SNAPSHOT_FILES):
                (data / f"file{number}").write_text("row")
        (directory / "compose.yaml").write_text(self._format({"app": app, "migrate": migrate}))

        (directory / "migration").mkdir()
        (directory / "migration/Dockerfile").write_text("FROM scratch\nADD busybox.tar /\n")
        image.build_archive(directory / "migration/busybox.tar")
        (directory / "bin").mkdir()
        podman = self._project.cluster.workspace.path / "dev/bin/podman"
        (directory / "bin/podman").write_text(GATED_PODMAN.format(output=BUILD_OUTPUT, gate=self._gate, podman=podman))
        (directory / "bin/podman").chmod(0o755)


@pytest.fixture(scope="module")
def hosts() -> Iterator[Cluster]:
    with volume_cluster(None, can_lose_power=True) as lab:
        lab.use_default_node_wait()
        lab.start(timeout_s=60)
        yield lab


@contextmanager
def releases_in_stages(lab: Cluster, prefix: str, stages: Sequence[str]) -> Iterator[dict[str, Release]]:
    """Yield a release in each stage. Its client, the leader and its data each use another host."""
    leader = lab.leader()
    entry, home = (agent for agent in lab.agents if agent is not leader)
    releases = {stage: Release(lab, f"{prefix}-{stage.replace(' ', '-')}", stage, entry, home) for stage in stages}
    with ExitStack() as cleanup:
        cleanup.callback(lab.remove_stacks)
        for release in releases.values():
            release.wait_for_first_deployment()
            release.start_client(cleanup)
        for stage, release in releases.items():
            release.wait_for_build_output()
            if stage not in ("building", "snapshotting"):
                release.finish_build()
        for stage, release in releases.items():
            release.wait_for({"snapshotting": "building", "observing": "rolling out"}.get(stage, stage))

        # These two stages end by themselves, so they begin last.
        if "observing" in releases:
            releases["observing"].open_gates()
            releases["observing"].wait_for("observing")
        if "snapshotting" in releases:
            releases["snapshotting"].finish_build()
            releases["snapshotting"].wait_for("snapshotting", pause_s=0.02)
        yield releases


def strike(lab: Cluster, victim: str, releases: Sequence[Release]) -> float:
    """Kill a victim, and bring a host back once the others have noticed. Return the Unix time of the fault."""
    if victim == "client":
        # The snapshot is the shortest stage.
        for release in sorted(releases, key=lambda release: release.stage != "snapshotting"):
            release.kill_client()
        return time.time()

    entry = releases[0].entry
    agent = lab.leader() if victim == "leader" else releases[0].home
    assert agent is not entry, "the leader has changed before the fault"
    # The time is taken once the host is silent, so that a stage which ends just before that does not count as struck.
    agent.host.cut()
    struck_at = time.time()
    agent.lose_host()

    def is_noticed() -> bool:
        status = entry.get("/v1/status")
        return bool(status["nodes_alive"] == len(lab.agents) - 1 and status["leader"] not in ("", None, agent.name))

    eventually("the others go on without it", is_noticed, WITHIN_S, 0.2)
    boot(lab, agent)
    lab.wait_formed(WITHIN_S)
    return struck_at


def finish(releases: Sequence[Release]) -> None:
    """Approve the held release, and open all gates until every release has ended."""
    for release in releases:
        if release.stage == "held":
            assert release.get("/deployments/2")["status"] == "held"
            assert release.count_migrations() == 0
            release.approve()

    def have_ended() -> bool:
        for release in releases:
            release.open_gates()
        for release in releases:
            deployment = release.get("/deployments/2")
            if not deployment["ended_at"]:
                raise NotYet(deployment)
        return True

    eventually("all deployments end", have_ended, 2 * WITHIN_S, 1)


def list_possible_outcomes(victim: str, stage: str) -> set[str]:
    if stage == "rolling back":
        return {"rolled back"}
    if (victim, stage) == ("client", "building"):
        return {"failed"}  # only the client had the files
    # The loss of the data's node interrupts a snapshot or an observation, which then proves nothing.
    if victim == "data" and stage in ("snapshotting", "observing"):
        return {"healthy", "rolled back"}
    return {"healthy"}


def check_outcome(release: Release, victim: str, struck_at: float) -> None:
    """Check that a release has one outcome, which its tasks, its data, its log and its client confirm."""
    deployment = release.get("/deployments/2")
    outcome = deployment["status"]
    statuses = [change["status"] for change in deployment["timeline"]]
    earlier_statuses = [change["status"] for change in deployment["timeline"] if change["at"] <= struck_at]
    assert earlier_statuses[-1] == release.stage, f"the fault at {struck_at} has missed its stage"
    assert outcome in list_possible_outcomes(victim, release.stage), deployment
    assert [status for status in statuses if status in EXIT_STATUSES] == [outcome], deployment

    has_started = "rolling out" in statuses
    assert statuses.count("rolling out") <= 1 and statuses.count("snapshotting") <= 1, statuses
    assert release.count_migrations() == int(has_started)
    numbers = [entry["number"] for entry in release.get("/deployments")["items"]]
    assert numbers == ([3, 2, 1] if outcome == "rolled back" else [2, 1])
    eventually("the stack is healthy", lambda: release.get()["state"] == "healthy", WITHIN_S, 0.5)
    assert release.get()["deployment"] == {"failed": 1, "healthy": 2, "rolled back": 3}[outcome]
    assert release.read_version() == ("2" if outcome == "healthy" else "1")

    log = release.read_log()
    assert sum(BUILD_OUTPUT in line for line in log) == 1, log
    assert log.count(outcome) == 1, log
    if victim != "client":
        # A rehearsal that loses its node blames no release. It is held, which ends the client, until the node is back.
        is_held = release.stage == "held" or (victim, release.stage) == ("data", "rehearsing")
        expected_status = HELD_STATUS if is_held else EXIT_STATUSES[outcome]
        assert release.client.wait(WITHIN_S) == expected_status, release.read_client_output()


@pytest.mark.cluster
def test_held_deployment_outlives_the_leader_and_is_applied_once(hosts: Cluster) -> None:
    with releases_in_stages(hosts, "one", ["held"]) as releases:
        release = releases["held"]

        struck_at = strike(hosts, "leader", [release])
        finish([release])

        check_outcome(release, "leader", struck_at)


@pytest.mark.full
def test_ctrl_c_says_how_to_watch_or_cancel_and_the_deployment_continues(hosts: Cluster) -> None:
    with releases_in_stages(hosts, "quit", ["rolling out"]) as releases:
        release = releases["rolling out"]
        eventually("the client watches", release.is_watched, WITHIN_S, 0.5)

        struck_at = time.time()
        release.client.send_signal(signal.SIGINT)

        assert release.client.wait(WITHIN_S) == INTERRUPTED_STATUS
        output = release.read_client_output()
        assert f"'swarmlet history {release.stack} 2 --follow'" in output, output
        assert f"'swarmlet cancel {release.stack} 2'" in output
        finish([release])
        check_outcome(release, "client", struck_at)


@pytest.fixture(scope="module", params=VICTIMS)
def fault(hosts: Cluster, request: pytest.FixtureRequest) -> Iterator[tuple[dict[str, Release], str, float]]:
    """The releases after they have ended, the victim, and the time of its death."""
    victim = request.param
    with releases_in_stages(hosts, victim, STAGES) as releases:
        struck_at = strike(hosts, victim, list(releases.values()))
        with suppress(ConditionTimeout):  # a release without an outcome fails only its own case
            finish(list(releases.values()))
        yield releases, victim, struck_at


@pytest.mark.full
@pytest.mark.parametrize("stage", STAGES)
def test_fault_at_any_stage_leaves_one_true_outcome(fault: tuple[dict[str, Release], str, float], stage: str) -> None:
    releases, victim, struck_at = fault

    with releases[stage].explain_failure():
        check_outcome(releases[stage], victim, struck_at)
