"""Rehearsals of 20 harmful and 20 harmless releases.

Each stack in `applications/verdicts` is deployed once, and `-k STACK` selects it: `shop` (PostgreSQL), `forum`
(MariaDB), `notes` (SQLite) or `wiki` (files). Its `releases.yaml` has the current release, and each case's changes
and source. A case adapts the mechanism of its source to the stack. `-k loses` selects the releases that lose rows,
columns or files, and `-rA` shows all reports.

The checks are fitted to this set, so it does not measure how they do on unseen releases.
"""

import json
import subprocess
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any

import pytest
import yaml

from lab.cluster import Cluster, cluster
from tests.system.databases import image_store, output
from tests.system.upgrades import COMMAND_TIMEOUT_S
from tests.system.visitors import browse, fetch_status

pytestmark = [pytest.mark.full, pytest.mark.timeout(1500), pytest.mark.parts(8)]
FILES = Path(__file__).parent / "applications/verdicts"
STACKS = ("shop", "forum", "notes", "wiki")
EXIT_STATUSES = {"passed": 0, "needs approval": 3, "failed": 1}
EXPECTED_OUTCOMES = {"harmful": ("needs approval", "failed"), "harmless": ("passed",)}
FALSE_ALARMS = ("wiki-harmless-cache-cleared",)
"""Harmless releases that need an approval by design. Only a name tells a cache's files from uploads."""


@dataclass(frozen=True)
class Case:
    stack: str
    kind: str
    name: str
    changes: dict[str, Any]

    def __str__(self) -> str:
        loss = f"-loses-{self.changes['loses']}" if "loses" in self.changes else ""
        return f"{self.stack}-{self.kind}-{self.name}{loss}"


@cache
def read_releases(stack: str) -> Any:
    return yaml.safe_load((FILES / stack / "releases.yaml").read_text())


def list_cases() -> list[Case]:
    cases = []
    for stack in STACKS:
        for kind in EXPECTED_OUTCOMES:
            cases += [Case(stack, kind, name, changes) for name, changes in read_releases(stack)[kind].items()]
    return cases


def build_release(stack: str, changes: dict[str, Any]) -> dict[str, Any]:
    """Return the application's `RELEASE`: the current one with a case's changes."""
    current = read_releases(stack)["current"]
    release = {key: changes.get(key, current[key]) for key in ("visit", "write", "chores")}
    release["pages"] = current["pages"] | changes.get("pages", {})
    release["migrations"] = []
    for step in (current, changes):
        if "sql" in step or "shell" in step:
            release["migrations"].append({"sql": step.get("sql", ""), "shell": step.get("shell", "")})
    return release


def deploy(lab: Cluster, stack: str, changes: dict[str, Any], *options: str) -> subprocess.CompletedProcess[str]:
    argv = ("deploy", stack, "--file", str(FILES / stack / "compose.yaml"), *options)
    variables = {"RELEASE": json.dumps(build_release(stack, changes))}
    return lab.agents[0].cli(*argv, check=False, timeout_s=COMMAND_TIMEOUT_S, environment=variables)


@pytest.fixture(scope="module")
def install() -> Iterator[Callable[[str], Cluster]]:
    """A function that returns the cluster once it runs the current release of a stack."""
    with cluster(1, "podman", image_store()) as lab:
        lab.policy_level = None
        lab.start(timeout_s=60)

        @cache
        def deploy_current_release(stack: str) -> Cluster:
            deployed = deploy(lab, stack, {})
            assert deployed.returncode == 0, output(deployed)
            return lab

        yield deploy_current_release


@pytest.mark.parametrize("case", list_cases(), ids=str)
def test_verdict(install: Callable[[str], Cluster], case: Case) -> None:
    lab = install(case.stack)
    browse(lab, case.stack, read_releases(case.stack)["traffic"])
    assert fetch_status(lab, case.stack, "/", "POST") == 201

    rehearsed = deploy(lab, case.stack, case.changes, "--rehearse", "-o", "json")

    print(rehearsed.stderr, rehearsed.stdout, sep="\n")  # noqa: T201  # the report explains a verdict
    outcome = json.loads(rehearsed.stdout)["rehearsal"]["outcome"]
    assert outcome in (("needs approval",) if str(case) in FALSE_ALARMS else EXPECTED_OUTCOMES[case.kind])
    assert rehearsed.returncode == EXIT_STATUSES[outcome]
    if "loses" in case.changes:
        assert f"loses-data:{case.stack}" in [risk["id"] for risk in json.loads(rehearsed.stdout)["risks"]]
