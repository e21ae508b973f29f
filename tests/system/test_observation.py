"""A deploy's verdict with the default observation window, and a drain beside services that have finished."""

import json
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from lab.cluster import Cluster, cluster

pytestmark = pytest.mark.cluster

WORKS = ["sleep", "600"]


@pytest.fixture(scope="module")
def hosts() -> Iterator[Cluster]:
    with cluster(3, "podman") as lab:
        lab.use_default_observation()
        lab.start()
        yield lab


def a_service(command: list[str], **keys: object) -> dict[str, object]:
    return {"image": "swarmlet-demo:latest", "pull_policy": "never", "init": True, "command": command, **keys}


def deploy(
    hosts: Cluster, directory: Path, notes_command: list[str], stack: str = "mail"
) -> subprocess.CompletedProcess[str]:
    services = {"notes": a_service(notes_command, volumes=["data:/data"]), "seed": a_service(["true"])}
    file = directory / "compose.yaml"
    file.write_text(json.dumps({"services": services, "volumes": {"data": {}}}))
    return hosts.agents[0].cli("deploy", stack, "-f", str(file), check=False)


def outcomes(hosts: Cluster) -> list[str]:
    history = hosts.agents[0].get("/v1/services/mail.notes/history?consistency=linearizable")["items"]
    return [revision["outcome"] for revision in reversed(history)]


@pytest.mark.parametrize(
    "script", ["sleep 3; exit 1", pytest.param("exec htpd -f", marks=pytest.mark.full)], ids=["late", "mistyped"]
)
def test_release_that_crashes_is_rolled_back(hosts: Cluster, tmp_path: Path, script: str) -> None:
    assert deploy(hosts, tmp_path, WORKS).returncode == 0

    failed = deploy(hosts, tmp_path, ["sh", "-c", script])

    assert failed.returncode == 1 and "of mail was rolled back" in failed.stderr, failed.stdout + failed.stderr
    hosts.wait_converged("mail", 60)
    assert outcomes(hosts)[-3:] == ["healthy", "failed", "healthy"]


def test_finished_service_neither_blocks_a_drain_nor_runs_again(hosts: Cluster, tmp_path: Path) -> None:
    # A stack of its own, because a restore after a crash has stopped all tasks of the other, finished ones too.
    assert deploy(hosts, tmp_path, WORKS, "wiki").returncode == 0
    [seed] = hosts.tasks("wiki.seed", everything=True)

    hosts.agents[0].cli("machine", "drain", seed["node"], "--timeout", "90")

    [after] = hosts.tasks("wiki.seed", everything=True)
    assert (after["id"], after["phase"], after["restarts"]) == (seed["id"], "exited", 0)
