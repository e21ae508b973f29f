"""The client or the data's agent is killed at each stage of a restore, which is then repeated three times.

The simulation in tests/features/deployments does the same with the leader, and with other faults.

One stack waits in each stage, so that a single fault strikes all stages at once. A stack has its data on two hosts.
Its tasks wait for a gate: a file that the test creates in their containers, since a restore replaces their volumes.
"""

import json
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

from lab.cluster import SWARMLET, Agent, Cluster, ConditionTimeout, NotYet, eventually
from lab.terminal import client_environment
from lab.volumes import volume_cluster, volumes_directory
from tests.system.databases import IDLE, WITHIN_S, only_on

pytestmark = [pytest.mark.full, pytest.mark.timeout(1500)]
STATUSES = {"copying": "restoring", "sealing": "restoring", "stopping": "stopping", "starting": "rolling out"}
"""The deployment's status by stage. `sealing` waits for the tasks that have the data, and `stopping` for the others."""
OPERATION_STEPS = {"copying": "preparing", "sealing": "stopping"}
VICTIMS = ("client", "data")
VOLUMES = ("rows", "uploads")
COPIED_FILES = 10_000
"""No gate can prolong the copy, but this many files do."""
WAIT_AT_GATE = "until test -e /tmp/open; do sleep 0.5; done"
SERVE = "trap 'exit 0' TERM; web & wait"
SERVE_AND_LINGER = f"trap '{WAIT_AT_GATE}; exit 0' TERM; web & wait"


class Restore:
    """A stack whose second release has overwritten its data, and a restore of it that waits in one stage."""

    def __init__(self, lab: Cluster, stack: str, stage: str, entry: Agent, home: Agent) -> None:
        """All requests go to `entry`, which also has the uploads. The rows are on `home`."""
        self.stack = stack
        self.stage = stage
        self.entry = entry
        self.home = home
        self.clients: list[subprocess.Popen[bytes]] = []
        self._lab = lab
        self._output_file = lab.workspace.path / f"{stack}.log"
        self._gate_name = f"{lab.workspace.path.name}-{stack}"

    def deploy(self, version: int) -> None:
        scripts = dict.fromkeys(("db", "files", "worker"), SERVE)
        if (version, self.stage) == (1, "starting"):
            scripts["db"] = f"{WAIT_AT_GATE}; {SERVE}"
        if version == 2 and self.stage in ("sealing", "stopping"):
            scripts["db" if self.stage == "sealing" else "worker"] = SERVE_AND_LINGER
        services = {name: self._define_service(script, version) for name, script in scripts.items()}
        services["db"] |= {"volumes": ["rows:/data"], "deploy": only_on(self.home)}
        services["db"]["depends_on"] = {"migrate": {"condition": "service_completed_successfully"}}
        services["files"] |= {"volumes": ["uploads:/data"], "deploy": only_on(self.entry)}
        services["migrate"] = {
            **IDLE,
            "command": ["sh", "-c", f"echo {version} >>/data/schema"],
            "restart": "no",
            "volumes": ["rows:/data"],
            "deploy": only_on(self.home),
        }
        compose = {"services": services, "volumes": {name: {} for name in VOLUMES}}
        self._lab.deploy(self.stack, json.dumps(compose), self.entry)

    def wait_until_healthy(self, version: int) -> None:
        def is_healthy() -> bool:
            if version == 1:
                self.open_gates()
            return bool(self.get(f"/deployments/{version}")["status"] == "healthy")

        eventually(f"deployment {version} of {self.stack} is healthy", is_healthy, 2 * WITHIN_S, 0.5)

    def write(self, text: str) -> None:
        for name in VOLUMES:
            (self.find_data(name) / "content").write_text(text)

    def read(self) -> list[str]:
        return [(self.find_data(name) / "content").read_text() for name in VOLUMES]

    def find_data(self, name: str) -> Path:
        volume = self.entry.get(f"/v1/volumes/{self.stack}_{name}?consistency=linearizable")
        agent = next(agent for agent in self._lab.agents if agent.name == volume["node"])
        return volumes_directory(agent) / str(volume["id"]) / "data"

    def get(self, path: str = "") -> Any:
        return self.entry.get(f"/v1/stacks/{self.stack}{path}?consistency=linearizable")

    def start_client(self, *choice: str) -> subprocess.Popen[bytes]:
        """Run `swarmlet restore` in the background. By default, it undoes the second release."""
        with self._output_file.open("a") as output:
            client = subprocess.Popen(
                [SWARMLET, "restore", self.stack, *(choice or ("--before", "2")), "--yes"],
                env=client_environment(self.entry),
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
            )
        self.clients.append(client)
        return client

    def kill_clients(self) -> None:
        for client in self.clients:
            client.kill()
            client.wait(WITHIN_S)

    def is_in_stage(self) -> bool:
        status = self.get("/deployments/3")["status"]
        if status != STATUSES[self.stage]:
            raise NotYet(status)
        if self.stage not in OPERATION_STEPS:
            return True
        operation = self.entry.get(f"/v1/volumes/{self.stack}_rows")["operation"]
        return bool(operation["kind"] == "restore" and operation["step"] == OPERATION_STEPS[self.stage])

    def open_gates(self) -> None:
        marker = f"GATE={self._gate_name}\0".encode()
        for process in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):  # it has exited
                if marker in (process / "environ").read_bytes():
                    (process / "root/tmp/open").touch()

    @contextmanager
    def explain_failure(self) -> Iterator[None]:
        try:
            yield
        except AssertionError as error:
            parts = [*self.get("/deployments")["items"], *self.get()["services"], self._output_file.read_text()]
            error.add_note("\n".join(map(str, parts)))
            raise

    def _define_service(self, script: str, version: int) -> dict[str, Any]:
        return {
            **IDLE,
            "command": ["sh", "-c", script],
            "environment": {"VERSION": str(version), "GATE": self._gate_name},
            "stop_grace_period": "10m",
            "deploy": only_on(self.entry),
            "healthcheck": {"interval": "1s", "start_period": "10m"},
            "x-swarmlet": {"health": {"http": {"port": 8080, "path": "/"}}},
        }


@pytest.fixture(scope="module")
def hosts() -> Iterator[Cluster]:
    with volume_cluster(None) as lab:
        lab.use_default_node_wait()
        lab.start(timeout_s=60)
        yield lab


def deploy_both_releases(restores: Sequence[Restore]) -> None:
    for version, text in ((1, "good"), (2, "destroyed")):
        for restore in restores:
            restore.deploy(version)
        for restore in restores:
            restore.wait_until_healthy(version)
            restore.write(text)
            if (version, restore.stage) == (1, "copying"):
                data = restore.find_data("rows")
                for number in range(COPIED_FILES):
                    (data / f"file{number}").write_text("row")


def strike(lab: Cluster, victim: str, restores: Sequence[Restore]) -> None:
    """Kill a victim, and bring an agent back once the others have noticed."""
    if victim == "client":
        for restore in restores:
            restore.kill_clients()
        return

    entry = restores[0].entry
    agent = restores[0].home
    agent.kill()

    def is_noticed() -> bool:
        status = entry.get("/v1/status")
        return bool(status["nodes_alive"] == len(lab.agents) - 1 and status["leader"] not in ("", None, agent.name))

    eventually("the others go on without it", is_noticed, WITHIN_S, 0.2)
    agent.start(lab.addresses)
    lab.wait_formed(WITHIN_S)


def finish(restores: Sequence[Restore]) -> None:
    """Open all gates until every client has exited."""

    def have_exited() -> bool:
        for restore in restores:
            restore.open_gates()
        return all(client.poll() is not None for restore in restores for client in restore.clients)

    eventually("all clients exit", have_exited, 2 * WITHIN_S, 0.5)


@pytest.fixture(scope="module", params=VICTIMS)
def interrupted(hosts: Cluster, request: pytest.FixtureRequest) -> Iterator[dict[str, Restore]]:
    """The restores by stage, after the fault and after a first repetition that began while their gates were closed."""
    victim, leader = request.param, hosts.leader()
    entry, home = (agent for agent in hosts.agents if agent is not leader)
    restores = {stage: Restore(hosts, f"{victim}-{stage}", stage, entry, home) for stage in STATUSES}
    copying, *gated = restores.values()
    with ExitStack() as cleanup:
        cleanup.callback(hosts.remove_stacks)
        for restore in restores.values():
            cleanup.callback(restore.open_gates)
            cleanup.callback(restore.kill_clients)
        deploy_both_releases([copying, *gated])

        # The copy ends by itself, so it begins last.
        for batch, pause_s in ((gated, 0.5), ([copying], 0.02)):
            for restore in batch:
                restore.start_client()
            for restore in batch:
                with restore.explain_failure():
                    eventually(f"{restore.stack} is in its stage", restore.is_in_stage, WITHIN_S, pause_s)
        strike(hosts, victim, [copying, *gated])

        for restore in restores.values():
            restore.start_client()
        with suppress(ConditionTimeout):  # a restore without an outcome fails only its own case
            finish([copying, *gated])
        yield restores


@pytest.mark.parametrize("stage", STATUSES)
def test_interrupted_and_repeated_restore_equals_one_run(interrupted: dict[str, Restore], stage: str) -> None:
    restore = interrupted[stage]

    with restore.explain_failure():
        assert restore.clients[-1].poll() == 0
        assert restore.read() == ["good", "good"]
        restore.write("later")
        history = restore.get("/deployments")["items"]

        for _ in range(2):
            assert restore.start_client().wait(WITHIN_S) == 0

        assert restore.read() == ["later", "later"]
        assert restore.get("/deployments")["items"] == history
        assert sum(bool(deployment["activated_at"]) for deployment in history) == 3
        assert restore.get()["state"] == "healthy"
        assert (restore.find_data("rows") / "schema").read_text() == "1\n"
        if stage == "copying":
            assert len(list(restore.find_data("rows").glob("file*"))) == COPIED_FILES
        for service in ("db", "files", "worker"):
            assert restore.entry.cli("exec", f"{restore.stack}.{service}", "sh", "-c", "echo $VERSION").stdout == "1\n"

        # The data that was replaced is kept once, and no repetition has overwritten it with restored data.
        (replaced,) = (point for point in restore.get("/timeline")["items"] if point["kind"] == "replaced")
        return_client = restore.start_client("--from", replaced["id"])
        finish([restore])
        assert return_client.returncode == 0
        assert restore.read() == ["destroyed", "destroyed"]
