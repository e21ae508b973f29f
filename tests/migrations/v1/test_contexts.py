"""The present CLI reaches the upgrade routes of a real agent of version 1, through a context of that version's CLI."""

import json
import os
import subprocess
from pathlib import Path

import pytest

from lab import earlier
from lab.cluster import cluster
from lab.release import PRESENT, Release
from swarmlet.migrations.v1 import COMMIT

pytestmark = pytest.mark.full


def test_the_present_cli_uses_an_old_context_against_an_old_agent(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    old = earlier.check_out(COMMIT)
    environment = {"PATH": os.environ["PATH"], "HOME": str(tmp_path)}

    def run(release: Release, *arguments: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
        command = [str(release.program), *arguments]
        return subprocess.run(command, input=stdin, env=environment, capture_output=True, text=True, check=False)

    with cluster(1, "process") as lab:
        (agent,) = lab.agents
        agent.release = old
        agent.before_start = lambda _extra: None
        agent.own_settings["bootstrap"] = "true"
        agent.has_automatic_backups = True  # version 1 lacks the setting that turns them off
        settings = {key: value for key, value in agent.host.settings().items() if key != "outbound.allow"}
        monkeypatch.setattr(agent.host, "settings", lambda: settings)
        lab.start()
        token = agent.cli("auth", "token", "laptop", "--role=admin").stdout
        address = f"{agent.host.address}:8420"
        run(old, "context", "create", "shop", address, "--token-stdin", stdin=token).check_returncode()
        run(old, "context", "use", "shop").check_returncode()

        status = run(PRESENT, "cluster", "upgrade", "--status", "--output=json")
        plan = run(PRESENT, "cluster", "upgrade", "--dry-run")

    assert json.loads(status.stdout)["release"] is None, status.stderr
    # The lab's agent is no installed release, which its plan tells.
    assert "nothing was changed: node1:" in plan.stderr
