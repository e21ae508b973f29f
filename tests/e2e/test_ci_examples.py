"""The `swarmlet` commands of the CI guide and its examples, run with the guide's token against a real agent."""

import re
import shlex
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from lab.cluster import SWARMLET, Agent, cluster, eventually
from lab.terminal import client_environment

DOCS = Path(__file__).parents[2] / "docs"
COMPOSE = """
services:
  web:
    image: swarmlet-demo:latest
    command: [counter]
    stop_grace_period: 0s
    environment: {GREETING: "${GREETING:?}", RELEASE: "${RELEASE:-0}"}
"""


def read_jobs(platform: str) -> dict[str, list[str]]:
    """Return the `swarmlet` commands of each job in an example."""
    document = yaml.safe_load((DOCS / f"examples/ci/{platform}.yml").read_text())
    jobs = {name: job for name, job in document.get("jobs", document).items() if "steps" in job or "script" in job}
    scripts = {name: job.get("script") or [step.get("run", "") for step in job["steps"]] for name, job in jobs.items()}
    return {name: [line for line in script if line.startswith("swarmlet ")] for name, script in scripts.items()}


@pytest.fixture
def agent() -> Iterator[Agent]:
    with cluster(1, "process") as lab:
        lab.start()
        yield lab.agents[0]


def test_both_examples_run_the_same_commands() -> None:
    assert read_jobs("github") == read_jobs("gitlab")


@pytest.mark.cluster
def test_pipeline_deploys_and_previews_with_stored_variables(agent: Agent, tmp_path: Path) -> None:
    (tmp_path / "compose.yaml").write_text(COMPOSE)
    (token_command,) = re.findall(r"(?m)^swarmlet (auth token .*)$", (DOCS / "guides/git.md").read_text())
    environment = client_environment(agent, agent.cli(*shlex.split(token_command)).stdout.strip())
    environment["SWARMLET_ADDR"] = f"{agent.host.address}:8420"  # a loopback address needs no TLS
    environment |= {"PATH": f"{Path(SWARMLET).parent}:{environment['PATH']}", "PREVIEW": "shop-pr-12"}
    jobs = read_jobs("github")

    def run(script: list[str], release: int = 0) -> str:
        command, variables = ["sh", "-ec", "\n".join(script)], environment | {"RELEASE": str(release)}
        done = subprocess.run(
            command, cwd=tmp_path, env=variables, capture_output=True, text=True, timeout=180, check=False
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def describe(stack: str) -> str:
        return run([f"swarmlet run --entrypoint 'sh -c' {stack}.web 'echo $GREETING $RELEASE'"]).strip()

    run(["swarmlet env set --stack shop GREETING=hush-hush", "swarmlet deploy shop"])

    assert "Rehearsal of shop: PASSED" in run(jobs["production"], release=1)
    for release in (2, 3):  # only the first push clones
        run(jobs["preview"], release)
    assert (describe("shop"), describe("shop-pr-12")) == ("hush-hush 1", "hush-hush 3")

    run(jobs["remove-preview"])
    eventually("no clone is left", lambda: not agent.get("/v1/clones")["items"])
    audit = agent.cli("auth", "audit", "-o", "json").stdout
    assert "change GREETING of shop" in audit and "hush-hush" not in audit
