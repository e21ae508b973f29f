"""A real agent opens the data directory of each version, and restores its backups (see README.md here)."""

import json
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from lab.cluster import Cluster, cluster, eventually
from lab.earlier import COMMITS
from recordings import RECORDINGS
from recordings.cluster_data import REPOSITORY, ROWS, WITHIN_S, read_rows
from soaking.machines import give_clock, set_clock
from swarmlet.client import ApiClient
from swarmlet.features.access.endpoints import WHOAMI

pytestmark = pytest.mark.cluster
VERSIONS = sorted(file.parent.name for file in RECORDINGS.glob("*/facts.json"))


@pytest.fixture(params=VERSIONS)
def recording(request: pytest.FixtureRequest) -> Path:
    return RECORDINGS / request.param


@pytest.fixture
def facts(recording: Path) -> Any:
    recorded = json.loads((recording / "facts.json").read_text())
    return rename_first_facts(recorded) if recording.name == COMMITS[0] else recorded


def rename_first_facts(facts: Any) -> Any:
    """Return the facts of version 1 under the names that the changelog gives."""
    replies = facts["cluster"]
    for stack in replies["stacks"]:
        stack["deployment"] = stack.pop("revision_number")
    for policy in replies["policies"]:
        del policy["rules"]  # its one rule allows everything
    (web,) = (service for service in replies["services"] if service["id"] == "shop.web")
    del web["revision"]  # its probe's default path is no longer stored, which gives its template another hash
    for revision in replies["stacks/shop/revisions"]:
        del revision["service_revisions"]
    replies["stacks/shop/deployments"] = replies.pop("stacks/shop/revisions")
    replies["stacks/shop/source?deployment=1&reveal=1"] = replies.pop("stacks/shop/source?revision=1&reveal=1")
    facts["kinds"] = ["deployments" if kind == "stack-revisions" else kind for kind in facts["kinds"]]
    return facts


@pytest.fixture
def lab(facts: Any) -> Iterator[Cluster]:
    """An empty host whose clock shows the time of the recording, so that nothing in it has expired."""
    with cluster(1, "process") as one:
        (agent,) = one.agents
        agent.before_start = lambda _: None  # which would create a cluster
        give_clock(agent)
        set_clock(agent, round(facts["recorded_at"] - time.time()) + 1)
        yield one


def unpack(recording: Path, lab: Cluster, member: str = "") -> None:
    argv = ["tar", "--no-same-owner", "-xpf", recording / "node.tar.xz", "-C", lab.hosts[0].directory, *member.split()]
    subprocess.run(argv, check=True)


def restore(lab: Cluster, source: Path, option: str, key: str) -> None:
    (agent,), key_file = lab.agents, lab.workspace.path / "key"
    key_file.write_text(key)
    config = ("--config", str(agent.release.configs / "node1.toml"), *agent.settings([]))
    agent.cli("cluster", "restore", str(source), option, str(key_file), *config)


def contains(now: Any, recorded: Any) -> bool:
    """Compare API replies, which may have gained fields and items."""
    if isinstance(recorded, dict):
        return all(key in now and contains(now[key], value) for key, value in recorded.items())
    if isinstance(recorded, list):
        return all(any(contains(item, expected) for item in now) for expected in recorded)
    return now == recorded


def check_replies(lab: Cluster, expected: dict[str, list[Any]]) -> None:
    for path, recorded in expected.items():
        rows = read_rows(lab.agents[0], path)
        assert [row for row in recorded if not contains(rows, [row])] == [], f"{path} now has {rows}"


def check_cluster(lab: Cluster, facts: Any) -> None:
    (agent,) = lab.agents
    check_replies(lab, facts["cluster"])
    assert "object_unreadable" not in agent.log_file.read_text()
    assert agent.cli("secret", "reveal", "pin").stdout == "hush"
    assert lab.deploy("shop", facts["compose"])["changed"] == [], "the same file must not replace any task"
    search = f"stacks/shop/logs?grep=count&since={facts['recorded_at']}"
    eventually("a task runs with its secret and its config", lambda: read_rows(agent, search), WITHIN_S)


def read_volume(lab: Cluster) -> list[str]:
    return [file.read_text() for file in lab.hosts[0].directory.glob("data-volumes/*/data/rows")]


def test_an_agent_opens_the_data_directory(recording: Path, facts: Any, lab: Cluster) -> None:
    unpack(recording, lab)

    lab.start(timeout_s=WITHIN_S)

    # This comes first, because the deploy in `check_cluster` withdraws the held deployment and deletes its inputs.
    assert [kind for kind in facts["kinds"] if not read_rows(lab.agents[0], f"objects/{kind}")] == []
    check_cluster(lab, facts)
    check_replies(lab, facts["node"])
    assert ApiClient(f"{lab.hosts[0].address}:8420", facts["test_only"]["token"]).call(WHOAMI).name == "token:ada"
    assert read_volume(lab) == [ROWS]


def test_the_backup_file_is_restored(recording: Path, facts: Any, lab: Cluster) -> None:
    restore(lab, recording / "cluster.backup", "--identity", facts["test_only"]["age_key"])

    lab.start(timeout_s=WITHIN_S)

    check_cluster(lab, facts)


@pytest.mark.full
def test_the_cluster_and_its_volume_are_restored_from_the_repository(recording: Path, facts: Any, lab: Cluster) -> None:
    unpack(recording, lab, REPOSITORY)
    restore(lab, lab.hosts[0].directory / REPOSITORY, "--password-file", facts["test_only"]["repository_password"])

    lab.start(timeout_s=WITHIN_S)

    check_cluster(lab, facts)
    assert eventually("the volume is restored", lambda: read_volume(lab), WITHIN_S) == [ROWS]
