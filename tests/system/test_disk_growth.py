"""A server that builds and deploys all day does not fill its disk."""

import json
import os
import shutil
import sys
from pathlib import Path

import pytest
from typer.testing import CliRunner

from lab import disk, image
from lab.cluster import Agent, cluster, eventually
from lab.workspace import run
from swarmlet.main.cli import app
from tests.system.test_builds import Project

pytestmark = pytest.mark.full
MIB = 1 << 20
DISK_MIB = 1024
LAYER_MIB = 6
"""Each build stores it in Podman and in the registry, so all builds together would not fit on the disk."""
BUILD_COUNT = 100
QUARTER = BUILD_COUNT // 4


def mount_small_disk(agent: Agent) -> Path:
    """Put Podman's storage and the registry on one small disk, and return its path."""
    host = agent.host
    path = host.directory / "small-disk"
    disk.mount(agent, DISK_MIB, path)
    host.halt()
    run("cp", "--archive", str(host.directory / "root"), str(path))
    host.workspace.record("mount", path=str(host.directory / "root"))
    run("mount", "--bind", str(path / "root"), str(host.directory / "root"))
    host.power_on()
    agent.own_settings["images.dir"] = str(path / "images")
    return path


def test_disk_use_levels_off_after_many_builds_and_deploys(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with cluster(1, "podman") as lab:
        small_disk = mount_small_disk(lab.agents[0])
        lab.start()
        project = Project(lab, tmp_path, "podman")
        project.write("COPY payload /payload")
        web = {"build": ".", "command": ["counter"], "stop_grace_period": "0s"}
        project.put("compose.yaml", json.dumps({"services": {"web": web}}))
        monkeypatch.chdir(project.folder)

        used_mib = []
        for number in range(1, BUILD_COUNT + 1):
            (project.folder / "payload").write_bytes(os.urandom(LAYER_MIB * MIB))
            options = ["--remote"] if number % 2 else []
            # Starting the command a hundred times would take longer than the builds.
            result = CliRunner().invoke(app, ["deploy", *options], env=project.environment, catch_exceptions=False)
            assert result.exit_code == 0, result.output
            used_mib.append(shutil.disk_usage(small_disk).used // MIB)
            sys.stderr.write(f"{used_mib[-1]} MiB after build {number}\n")

        # The collectors run periodically, so the curve is a sawtooth. A leak in any one store would lift its troughs,
        # and its peaks, by a layer for each build.
        third_quarter, last_quarter = used_mib[-2 * QUARTER : -QUARTER], used_mib[-QUARTER:]
        assert min(last_quarter) - min(third_quarter) < QUARTER * LAYER_MIB / 2
        assert max(last_quarter) - max(third_quarter) < QUARTER * LAYER_MIB / 2
        project.cli("rollback")

        project.cli("rm", "--yes", project.stack)
        project.cli("image", "rm", "--yes", *(f"{project.stack}/web:{tag}" for tag in project.tags()))

        def list_images() -> list[str]:
            project.cli("image", "prune", "--yes", "--older-than", "0s")
            return run(*project.host.podman(), "images", "--all", "--format={{.Repository}}:{{.Tag}}").split()

        eventually("only the operator's image is left", lambda: list_images() == [f"localhost/{image.NAME}"], 60)
