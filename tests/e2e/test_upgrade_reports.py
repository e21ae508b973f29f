"""Failed upgrades that users of other orchestrators have reported, repeated with real agents of version 1."""

import json
import os
import shutil
import stat
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import pytest

from lab import disk, earlier
from lab.cluster import Agent, ApiFailure, Cluster, cluster, eventually
from lab.release import PRESENT, Release
from soaking.machines import give_clock, set_clock
from swarmlet.cluster.pki.authority import CERTIFICATE_LIFETIME_S
from swarmlet.migrations.component import NODE_WAIT_S
from swarmlet.migrations.directory import ORIGINALS
from swarmlet.model.releases.versions import SUPPORTED_LEVEL

pytestmark = pytest.mark.full

FIRST = earlier.COMMITS[0]
WITHIN_S = 90.0
NOBODY = 65534
STACK = {
    "services": {
        "web": {
            "image": "swarmlet-demo:latest",
            "command": ["sleep", "100000"],
            "environment": {"PASSWORD": "sesame-123"},
            "deploy": {"mode": "global", "update_config": {"monitor": "1s"}},
        }
    }
}


@contextmanager
def old_cluster(count: int, workers: int = 0) -> Iterator[Cluster]:
    """Yield a cluster of version 1, with a secret and a task on each node."""
    with cluster(count, "process", workers=workers) as lab:
        earlier.start_cluster(lab, FIRST)
        first = lab.agents[0]
        first.cli("secret", "create", "pin", "--command", "printf hush")
        first.request("PUT", "/v1/stacks/shop", {"compose": json.dumps(STACK), "variables": {}, "files": {}})
        lab.wait_converged("shop", WITHIN_S)
        yield lab
        lab.show_logs()


@pytest.fixture
def server() -> Iterator[Cluster]:
    with old_cluster(1) as lab:
        yield lab


def start(lab: Cluster, agent: Agent, release: Release = PRESENT) -> None:
    agent.release = release
    agent.start(lab.addresses[:3])


def upgrade(lab: Cluster, agents: Sequence[Agent]) -> None:
    for agent in agents:
        agent.stop()
    for agent in agents:
        start(lab, agent)


def run_to_exit(lab: Cluster, agent: Agent, release: Release) -> str:
    """Start an agent that must refuse to run, and return its output."""
    offset = agent.log_file.stat().st_size
    start(lab, agent, release)
    assert agent.process is not None
    assert agent.process.wait(WITHIN_S) != 0
    return agent.log_file.read_bytes()[offset:].decode()


def list_tasks(agent: Agent) -> list[tuple[str, int]]:
    return sorted((task["id"], task["restarts"]) for task in agent.get("/v1/tasks")["items"] if task["ready"])


def wait_migrated(agent: Agent, timeout_s: float = WITHIN_S) -> None:
    eventually("the level rises", lambda: agent.get("/v1/status")["feature_level"] == SUPPORTED_LEVEL, timeout_s, 0.2)
    assert not (agent.data_directory / ORIGINALS).exists()


def check_migrated(lab: Cluster, tasks: list[tuple[str, int]]) -> None:
    first = lab.agents[0]
    for agent in lab.agents:
        wait_migrated(agent)
    lab.wait_formed(WITHIN_S)
    eventually("the same tasks are ready", lambda: list_tasks(first) == tasks, WITHIN_S)
    assert first.cli("secret", "reveal", "pin").stdout == "hush"


def test_a_node_that_waits_for_the_migration_can_return_to_the_old_version() -> None:
    """https://github.com/hashicorp/nomad/issues/3033"""
    with old_cluster(2, workers=1) as lab:
        voter, _worker = lab.agents
        tasks = list_tasks(voter)
        upgrade(lab, [voter])
        eventually("it waits", lambda: "waits for the new version on node2" in voter.log_file.read_text(), WITHIN_S)
        voter.stop()

        start(lab, voter, earlier.check_out(FIRST))

        lab.wait_formed(WITHIN_S)
        upgrade(lab, lab.agents)
        check_migrated(lab, tasks)


@pytest.mark.root
def test_a_migration_on_a_full_disk_succeeds_once_there_is_room(server: Cluster) -> None:
    """https://github.com/coollabsio/coolify/issues/1626"""
    (agent,) = server.agents
    agent.stop()
    agent.host.power_off()
    original = agent.data_directory.rename(agent.data_directory.with_name("original"))
    disk.mount(agent, 128)
    ignore_sockets = shutil.ignore_patterns("*.sock")
    shutil.copytree(original, agent.data_directory, dirs_exist_ok=True, symlinks=True, ignore=ignore_sockets)
    disk.fill(agent)

    output = run_to_exit(server, agent, PRESENT)

    assert "No space left on device" in output
    disk.free(agent)
    start(server, agent)
    wait_migrated(agent)
    assert agent.cli("secret", "reveal", "pin").stdout == "hush"
    server.wait_converged("shop", WITHIN_S)


def test_a_migration_that_is_killed_again_and_again_ends_with_all_data(server: Cluster) -> None:
    """https://github.com/portainer/portainer/issues/10424"""
    (agent,) = server.agents
    tasks = list_tasks(agent)
    agent.stop()
    offset = agent.log_file.stat().st_size
    stages = {
        "the originals are being saved": (agent.data_directory / ORIGINALS).exists,
        "the trust file is converted": lambda: '"link"' not in (agent.data_directory / "trust.json").read_text(),
        "the state is converted": lambda: b"snapshot_taken" in agent.log_file.read_bytes()[offset:],
    }

    for stage, is_reached in stages.items():
        start(server, agent)
        eventually(stage, is_reached, WITHIN_S, 0.001)
        agent.kill()

    start(server, agent)
    check_migrated(server, tasks)


def run_offline(agent: Agent, *argv: str) -> None:
    """Run a command that works on a stopped agent's data directory."""
    config = agent.release.configs / f"{agent.name}.toml"
    agent.cli(*argv, "--config", str(config), *agent.settings([]))


def test_a_cluster_whose_certificates_have_expired_is_recovered_by_the_new_version() -> None:
    """https://github.com/moby/moby/issues/24132"""
    with old_cluster(2, workers=1) as lab:
        voter, worker = lab.agents
        for agent in lab.agents:
            agent.stop()
            agent.host.power_off()
            give_clock(agent)
            set_clock(agent, round(2 * CERTIFICATE_LIFETIME_S))
        voter.release = PRESENT

        run_offline(voter, "cluster", "ca", "recover")

        for agent in lab.agents:
            start(lab, agent)
        wait_migrated(voter)
        wait_migrated(worker)
        lab.wait_formed(WITHIN_S)
        assert voter.cli("secret", "reveal", "pin").stdout == "hush"
        lab.wait_converged("shop", WITHIN_S)


def test_the_old_version_refuses_migrated_data_and_its_backup(server: Cluster) -> None:
    """https://github.com/portainer/portainer/issues/12382, https://github.com/hashicorp/consul/issues/4674"""
    (agent,) = server.agents
    backup, key = server.workspace.path / "cluster.backup", server.workspace.path / "key"
    agent.add_backup_recipient(key)
    upgrade(server, [agent])
    wait_migrated(agent)
    agent.cli("cluster", "backup", "save", str(backup))
    agent.stop()

    assert "written by a newer version" in run_to_exit(server, agent, earlier.check_out(FIRST))

    agent.host.power_off()
    shutil.rmtree(agent.data_directory)
    with pytest.raises(RuntimeError, match="written by a newer version"):
        run_offline(agent, "cluster", "restore", str(backup), "--identity", str(key))


@contextmanager
def migrated_with_spare_host() -> Iterator[Cluster]:
    """Yield a migrated server, and an empty host with a join token of version 1."""
    with cluster(2, "process", workers=1) as lab:
        first, spare = lab.agents
        lab.agents, lab.roles = [first], lab.roles[:1]
        earlier.start_cluster(lab, FIRST)
        spare.join_token = first.request("POST", "/v1/join-tokens", {})["token"]
        spare.before_start = first.before_start
        spare.omitted_settings = first.omitted_settings
        upgrade(lab, [first])
        wait_migrated(first)
        lab.agents.append(spare)
        yield lab
        lab.show_logs()


def test_a_join_token_from_before_the_migration_admits_a_new_node() -> None:
    """https://github.com/k3s-io/k3s/issues/2788"""
    with migrated_with_spare_host() as lab:
        start(lab, lab.agents[1])

        lab.wait_formed(WITHIN_S)


def link_config(lab: Cluster) -> Release:
    """Return the present release with a symlink to a configuration that has a removed key."""
    target = lab.workspace.path / "managed.toml"
    target.write_text((PRESENT.configs / "node1.toml").read_text() + "\n[proxy]\n# Ours.\nunencrypted_networks = []\n")
    target.chmod(0o640)
    os.chown(target, NOBODY, NOBODY)
    configs = lab.workspace.path / "configs"
    configs.mkdir()
    (configs / "node1.toml").symlink_to(target)
    return Release(PRESENT.name, PRESENT.program, configs)


def test_a_voter_that_was_down_during_the_migration_follows_later() -> None:
    """https://github.com/rancher/rancher/issues/26421"""
    with old_cluster(3) as lab:
        first, second, absent = lab.agents
        absent.stop()
        upgrade(lab, [first, second])
        wait_migrated(first, NODE_WAIT_S + WITHIN_S)
        wait_migrated(second)
        first.cli("secret", "create", "late", "--command", "printf written")
        start(lab, absent, earlier.check_out(FIRST))
        eventually("it is reported", lambda: "node3 runs a version older" in str(first.get("/v1/status")), WITHIN_S)
        eventually("it has a leader", lambda: absent.get("/v1/status")["leader"], WITHIN_S)

        with pytest.raises(ApiFailure, match="too old"):
            absent.request("PUT", "/v1/stacks/blog", {"compose": json.dumps(STACK), "variables": {}, "files": {}})

        upgrade(lab, [absent])

        wait_migrated(absent)
        lab.wait_formed(WITHIN_S)
        assert absent.cli("secret", "reveal", "late").stdout == "written"


@pytest.fixture(scope="class")
def lab() -> Iterator[Cluster]:
    with old_cluster(1) as lab:
        (agent,) = lab.agents
        agent.cli("cluster", "ca", "rotate", "--yes")
        agent.stop()
        start(lab, agent, link_config(lab))
        wait_migrated(agent)
        yield lab


class TestMigratedServer:
    """One server, migrated with a linked configuration and in the middle of a rotation of its CA."""

    def test_a_linked_configuration_loses_only_its_removed_key(self, lab: Cluster) -> None:
        """https://github.com/ansible-collections/ansible-consul/issues/123"""
        link = lab.agents[0].release.configs / "node1.toml"

        assert link.is_symlink()
        assert link.read_text().endswith("[proxy]\n# Ours.\n# unencrypted_networks = []\n")
        assert (stat.S_IMODE(link.stat().st_mode), link.stat().st_uid, link.stat().st_gid) == (0o640, NOBODY, NOBODY)

    def test_the_ca_can_be_rotated_again(self, lab: Cluster) -> None:
        """https://github.com/k3s-io/k3s/issues/5139"""
        (agent,) = lab.agents
        old_roots = {root["id"] for root in agent.get("/v1/ca")["roots"]}
        assert len(old_roots) == 2

        agent.cli("cluster", "ca", "rotate", "--overlap", "0s", "--yes")

        def are_retired() -> bool:
            return old_roots.isdisjoint(root["id"] for root in agent.get("/v1/ca")["roots"])

        eventually("the old roots retire", are_retired, WITHIN_S)
        assert agent.cli("secret", "reveal", "pin").stdout == "hush"
