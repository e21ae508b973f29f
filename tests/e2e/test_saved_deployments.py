"""Restores whose deployment only a backup repository has, on real agents with real restic."""

import subprocess
from pathlib import Path

import pytest

from lab.cluster import Agent, cluster, eventually
from lab.signing import public_pem
from swarmlet.workloads.controllers.stacks.lifecycle import ACTIVATED_KEPT_MAX

pytestmark = pytest.mark.full
COMPOSE = """
services:
  db:
    image: swarmlet-demo:latest
    scale: 0
    environment: [RELEASE=%d]
    configs: [settings]
    volumes: [data:/data]
configs:
  settings: {content: "release %d"}
volumes:
  data:
"""


def deploy(agent: Agent, release: int) -> None:
    number = agent.request("PUT", "/v1/stacks/shop", {"compose": COMPOSE % (release, release)})["deployment"]
    eventually("it has ended", lambda: agent.get(f"/v1/stacks/shop/deployments/{number}")["ended_at"], 60)


def read_stack(agent: Agent, stack: str, tmp_path: Path) -> tuple[str, bytes]:
    """Return a stack's release and its rows."""
    archive = tmp_path / f"{stack}.tar"
    archive.unlink(missing_ok=True)
    agent.cli("volume", "export", f"{stack}_data", str(archive))
    rows = subprocess.check_output(["tar", "-xOf", str(archive), "--wildcards", "*rows"])
    return agent.get(f"/v1/services/{stack}.db/config")["fields"]["environment.RELEASE"], rows


def test_backup_is_restored_with_a_deployment_that_has_left_the_history(tmp_path: Path) -> None:
    source = tmp_path / "source"
    source.mkdir()
    with cluster(2, "process", workers=1) as two:
        two.start()
        voter, worker = two.agents
        (source / "rows").write_text("monday")
        voter.cli("volume", "import", "shop_data", str(source), "--node", worker.name)
        deploy(voter, 1)
        voter.cli("backup", "shop", timeout_s=180)
        points = voter.get("/v1/stacks/shop/timeline")["items"]
        monday = next(point["id"] for point in points if point["kind"] == "backup")

        # The newest saved state lacks the first deployment too.
        for release in range(2, ACTIVATED_KEPT_MAX + 3):
            deploy(voter, release)
        (source / "rows").write_text("tuesday")
        voter.cli("volume", "import", "shop_data", str(source), "--replace", "--yes")
        voter.cli("backup", "shop", timeout_s=180)

        voter.cli("restore", "shop", "--from", monday, "--yes", timeout_s=180)
        assert read_stack(voter, "shop", tmp_path) == ("1", b"monday")
        assert "Nothing changes" in voter.cli("restore", "shop", "--from", monday, "--yes").stderr

        voter.cli("rm", "shop", "--volumes", "--yes", "--force")
        voter.cli("restore", "shop", "--at", "now", "--as", "drill", "--dry-run", timeout_s=180)
        voter.cli("restore", "shop", "--at", "now", "--as", "drill", timeout_s=180)
        assert read_stack(voter, "drill", tmp_path) == (str(ACTIVATED_KEPT_MAX + 2), b"tuesday")

        # A dry run that reads the repository makes the checks of the real request.
        taken = voter.cli("restore", "shop", "--from", monday, "--as", "drill", "--dry-run", check=False, timeout_s=180)
        assert taken.returncode == 1 and "drill" in taken.stderr, taken.stderr
        (tmp_path / "cosign.pub").write_text(public_pem())
        voter.cli("policy", "add-signer", "ci", "--key", str(tmp_path / "cosign.pub"))
        for options in (["--dry-run"], []):
            unsigned = voter.cli(
                "restore", "shop", "--at", "now", "--as", "other", *options, check=False, timeout_s=180
            )
            assert unsigned.returncode == 1 and "shop.db: " in unsigned.stderr, unsigned.stderr


def test_a_removed_stack_is_restored_with_its_variables_and_source(tmp_path: Path) -> None:
    (tmp_path / "rows").write_text("monday")
    with cluster(2, "process", workers=1) as two:
        two.start()
        voter, worker = two.agents
        voter.cli("volume", "import", "shop_data", str(tmp_path), "--node", worker.name)
        voter.cli("env", "set", "--stack", "shop", "PASSWORD=generated", "DOMAIN=old.example")
        deploy(voter, 1)
        voter.cli("backup", "shop", timeout_s=180)
        voter.cli("rm", "shop", "--volumes", "--yes", "--force")
        voter.cli("env", "set", "--stack", "shop", "DOMAIN=new.example")

        restore = voter.cli("restore", "shop", "--at", "now", "--yes", timeout_s=180)

        variables = voter.cli("env", "ls", "--stack", "shop", "--reveal").stdout
        assert "generated" in variables and "new.example" in variables
        assert "present value of DOMAIN" in restore.stdout + restore.stderr
        assert "RELEASE=1" in str(voter.get("/v1/stacks/shop/source")["files"])
