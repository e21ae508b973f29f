"""Disaster recovery with real agents on loopback, real files and real disk failures."""

import contextlib
import json
import os
import re
import resource
import shutil
import signal
import subprocess
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from lab.cluster import EXAMPLE, ROOT, SWARMLET, Agent, ApiFailure, Cluster, cluster, eventually, fetch_body
from lab.register import grow_log

pytestmark = pytest.mark.cluster

FILE_SYSTEM_BYTES = 8 * 1024 * 1024


@pytest.fixture(scope="module")
def hosts_lab() -> Iterator[Cluster]:
    with cluster(3, "process") as lab:
        lab.start()
        lab.agents[0].cli("deploy", "hello", "-f", str(EXAMPLE))
        yield lab


@pytest.fixture(autouse=True)
def whole(hosts_lab: Cluster) -> None:
    """Ensure that each test starts with three voters at their original addresses and a running stack."""
    for agent in hosts_lab.agents:
        if agent not in hosts_lab.alive():
            agent.start(hosts_lab.addresses)
    hosts_lab.wait_formed(30)
    hosts_lab.wait_converged("hello", 60)


def put(agent: Agent, key: str, value: str) -> None:
    """Store a value in an alert silence, which a restore brings back without a key."""
    agent.request("POST", "/v1/silences", {"subject": key, "reason": value, "duration_s": 3_600}, timeout_s=30)


def get(agent: Agent, key: str, consistency: str = "linearizable") -> str | None:
    silences = agent.get(f"/v1/silences?consistency={consistency}")["items"]
    return next((silence["reason"] for silence in silences if silence["subject"] == key), None)


def offline(lab: Cluster, agent: Agent, *arguments: str, check: bool = True) -> subprocess.CompletedProcess[str]:
    """Run a command on the data directory of a stopped agent."""
    config = ROOT / "configs" / f"node{agent.host.index}.toml"
    settings = ["--config", str(config), *agent.settings(lab.addresses), "--set", f"name={agent.name}"]
    return agent.cli(*arguments, *settings, check=check)


def problems(agent: Agent) -> str:
    return "\n".join(agent.get("/v1/status")["problems"])


def gauge(agent: Agent, name: str) -> float:
    found = re.search(rf"^{name} (\S+)$", agent.get("/metrics"), re.MULTILINE)
    assert found is not None, name
    return float(found[1])


# Disk failure


def copy_data(directory: Path, to: Path) -> None:
    """Copy a data directory except for sockets: the data plane's socket outlives the agent."""
    shutil.copytree(directory, to, dirs_exist_ok=True, symlinks=True, ignore=shutil.ignore_patterns("*.sock"))


class FullFileSystem:
    """A fault that puts the agent's data directory on a small file system and fills it."""

    def __init__(self, lab: Cluster, agent: Agent) -> None:
        self._agent, self._there = agent, lab.addresses
        agent.stop()
        self._before = agent.data_directory.rename(agent.data_directory.with_name("data.before"))
        agent.data_directory.mkdir(mode=0o700)
        options = f"size={FILE_SYSTEM_BYTES},mode=0700"
        subprocess.run(["mount", "-t", "tmpfs", "-o", options, "tmpfs", str(agent.data_directory)], check=True)
        copy_data(self._before, agent.data_directory)
        agent.start(lab.addresses)
        lab.wait_formed(30)

    def fail(self) -> None:
        with (self._agent.data_directory / "ballast").open("wb", buffering=0) as file, contextlib.suppress(OSError):
            while True:
                file.write(bytes(4096))

    def heal(self) -> None:
        (self._agent.data_directory / "ballast").unlink()

    def close(self) -> None:
        self._agent.stop()
        shutil.rmtree(self._before)
        copy_data(self._agent.data_directory, self._before)
        # Unmount lazily: containers started in the meantime outlive the agent and write their logs there.
        subprocess.run(["umount", "--lazy", str(self._agent.data_directory)], check=True)
        self._agent.data_directory.rmdir()
        self._before.rename(self._agent.data_directory)


class FileSizeLimit:
    """Every write beyond a few hundred kilobytes of a file fails (EFBIG), which SQLite reports as an I/O error."""

    def __init__(self, lab: Cluster, agent: Agent) -> None:
        self._agent = agent

    def fail(self) -> None:
        assert self._agent.process is not None
        limit = self._agent.log_file.stat().st_size + 128 * 1024
        resource.prlimit(self._agent.process.pid, resource.RLIMIT_FSIZE, (limit, resource.RLIM_INFINITY))

    def heal(self) -> None:
        assert self._agent.process is not None
        unlimited = (resource.RLIM_INFINITY, resource.RLIM_INFINITY)
        resource.prlimit(self._agent.process.pid, resource.RLIMIT_FSIZE, unlimited)

    def close(self) -> None:
        if self._agent.process is not None:
            self.heal()


@pytest.mark.full
@pytest.mark.parametrize("kind", [FullFileSystem, FileSizeLimit])
def test_leader_with_a_failed_disk_steps_down_keeps_serving_and_recovers(
    hosts_lab: Cluster, kind: Callable[[Cluster, Agent], Any]
) -> None:
    if kind is FullFileSystem and os.geteuid() != 0:
        pytest.skip("needs root to mount a small file system")
    failing = hosts_lab.agents[0]
    disk = kind(hosts_lab, failing)
    try:
        others = [agent for agent in hosts_lab.agents if agent is not failing]
        _make_leader(hosts_lab, failing)
        put(failing, "before", "yes")
        disk.fail()

        def refused() -> bool:
            grow_log(others[0])
            return gauge(failing, "swarmlet_storage_failed") == 1

        eventually("the disk fails", refused, 30)
        assert "can't be written" in problems(failing)
        eventually("another leads", lambda: hosts_lab.leader() is not failing)
        put(others[1], "meanwhile", "yes")
        assert get(failing, "before", "local") == "yes"
        assert fetch_body(failing.host.address)

        disk.heal()

        eventually("it has caught up", lambda: get(failing, "meanwhile") == "yes", 20)
        eventually("nothing is wrong any more", lambda: not problems(failing), 20)
        assert gauge(failing, "swarmlet_storage_failed") == 0
    finally:
        disk.close()


def _make_leader(lab: Cluster, agent: Agent) -> None:
    """Make the agent the leader, retrying because another may win the election on a busy machine."""

    def leads() -> bool:
        if (leader := lab.leader()) is not agent:
            _hand_over(lab, leader, agent)
        return lab.leader() is agent

    eventually("it leads", leads, 90)


def _hand_over(lab: Cluster, leader: Agent, agent: Agent) -> None:
    """Stop the leader while the third agent is paused, so that only `agent` can take over."""
    (third,) = (other_agent for other_agent in lab.agents if other_agent not in (leader, agent))
    third.signal(signal.SIGSTOP)
    try:
        eventually("the leader misses the third", lambda: _status_of(third, leader) != "up", 30)
        leader.stop()
    finally:
        third.signal(signal.SIGCONT)
    lab.leader()  # before the former leader can be a candidate again
    leader.start(lab.addresses)
    lab.wait_formed(30)


def _status_of(agent: Agent, entry_agent: Agent) -> str:
    nodes = entry_agent.get("/v1/nodes")["items"]
    return next(str(node["status"]) for node in nodes if node["name"] == agent.name)


# A damaged log


@pytest.mark.full
def test_corrupt_log_is_reported_and_refetched_under_the_same_node_id(hosts_lab: Cluster) -> None:
    agent = hosts_lab.agents[2]
    node_id = agent.get("/v1/status")["node_id"]
    put(agent, "agreed", "yes")
    agent.stop()
    log = agent.data_directory / "raft.db"
    content = bytearray(log.read_bytes())
    content[4096:] = bytes(len(content) - 4096)
    log.write_bytes(content)

    agent.start(hosts_lab.addresses)
    assert agent.process is not None
    assert agent.process.wait(20) == 1
    assert "swarmlet cluster recover --discard" in agent.log_file.read_text().splitlines()[-1]

    reported = offline(hosts_lab, agent, "cluster", "recover", "--discard", check=False)
    assert reported.returncode == 1
    assert "nothing was changed" in reported.stderr
    offline(hosts_lab, agent, "cluster", "recover", "--discard", "--yes")
    agent.start(hosts_lab.addresses)

    hosts_lab.wait_formed(30)
    eventually("it has the log", lambda: get(agent, "agreed") == "yes")
    assert agent.get("/v1/status")["node_id"] == node_id
    eventually("it may vote again", lambda: gauge(agent, "swarmlet_storage_lost_tail") == 0)


# Address changes


@pytest.mark.full
def test_a_cluster_whose_hosts_all_have_new_addresses_comes_back_by_itself(hosts_lab: Cluster) -> None:
    put(hosts_lab.agents[0], "moved", "yes")
    before = {agent.name: agent.get("/v1/status")["node_id"] for agent in hosts_lab.agents}
    for agent in hosts_lab.agents:
        agent.stop()

    moved = {agent.name: f"127.0.0.{agent.host.index + 40}" for agent in hosts_lab.agents}
    for agent in hosts_lab.agents:
        address = moved[agent.name]
        settings = {
            "address": f"{address}:8421",
            "api.listen": f"{address}:8420",
            "proxy.listen_address": address,
            "join": json.dumps([f"{other}:8421" for name, other in moved.items() if name != agent.name]),
        }
        agent.start(
            hosts_lab.addresses, *(argument for pair in settings.items() for argument in ("--set", "=".join(pair)))
        )

    hosts_lab.wait_formed(30)
    assert {agent.name: agent.get("/v1/status")["node_id"] for agent in hosts_lab.agents} == before
    assert all(get(agent, "moved") == "yes" for agent in hosts_lab.agents)
    eventually("its port answers at the new address", lambda: fetch_body(moved["node1"]), 20)
    for agent in hosts_lab.agents:
        agent.stop()


# A lost quorum


def test_survivor_recovers_the_cluster_and_the_other_nodes_rejoin(hosts_lab: Cluster) -> None:
    survivor, *dead = hosts_lab.agents
    put(survivor, "agreed", "yes")
    survivor.stop()
    put(dead[0], "only-on-the-dead", "yes")
    for agent in dead:
        agent.kill()

    found = offline(hosts_lab, survivor, "cluster", "recover", "--survivor", check=False)
    assert found.returncode == 1
    assert "the voters were: node1, node2, node3" in found.stderr
    assert re.search(r"anything that node2, node3 committed after entry \d+ will be LOST", found.stderr)
    offline(hosts_lab, survivor, "cluster", "recover", "--survivor", "--yes")
    survivor.start(hosts_lab.addresses)
    eventually("it leads alone", lambda: survivor.get("/v1/status")["voters"] == ["node1"])
    assert "1 of 3 alive" in survivor.cli("status").stdout
    put(survivor, "after", "yes")
    for agent in dead:
        agent.start(hosts_lab.addresses)

    hosts_lab.wait_formed(40)
    for agent in hosts_lab.agents:
        eventually("it has what the survivor has", lambda agent=agent: get(agent, "after") == "yes")
        assert (get(agent, "agreed"), get(agent, "only-on-the-dead")) == ("yes", None)
    assert all(list((agent.data_directory / "aside").glob("*-superseded/raft.db")) for agent in dead)
    hosts_lab.wait_converged("hello", 60)


# Backups


def test_a_backup_from_any_peer_becomes_a_new_cluster(hosts_lab: Cluster, tmp_path: Path) -> None:
    put(hosts_lab.agents[0], "kept", "yes")
    hosts_lab.agents[0].add_backup_recipient(key := tmp_path / "key")
    files = [tmp_path / f"{agent.name}.backup" for agent in hosts_lab.agents]
    for agent, file in zip(hosts_lab.agents, files, strict=True):
        agent.cli("cluster", "backup", "save", str(file))
        assert file.stat().st_mode & 0o777 == 0o600
    assert sorted(tmp_path.iterdir()) == sorted([key, *files])
    put(hosts_lab.agents[0], "later", "yes")
    refused = offline(hosts_lab, hosts_lab.agents[0], "cluster", "restore", str(files[1]), "-i", str(key), check=False)
    assert "in use by another agent" in refused.stderr
    for agent in hosts_lab.agents:
        agent.stop()
    refused = offline(hosts_lab, hosts_lab.agents[0], "cluster", "restore", str(files[1]), "-i", str(key), check=False)
    assert "holds a cluster's state already" in refused.stderr
    for agent in hosts_lab.agents:
        agent.host.power_off()
        agent.data_directory.rename(agent.data_directory.with_name("data.old"))

    offline(hosts_lab, hosts_lab.agents[0], "cluster", "restore", str(files[1]), "-i", str(key))
    first, *others = hosts_lab.agents
    first.start(hosts_lab.addresses)
    for agent in others:
        agent.join_token = eventually(
            "it makes a token", partial(first.request, "POST", "/v1/join-tokens", {"role": "voter"}), 30
        )["token"]
        agent.start(hosts_lab.addresses)

    hosts_lab.wait_formed(30)
    for agent in hosts_lab.agents:
        eventually("it has what was saved", lambda agent=agent: get(agent, "kept") == "yes")
        assert get(agent, "later") is None
    hosts_lab.wait_converged("hello", 60)


def test_local_backup_works_without_a_quorum(hosts_lab: Cluster, tmp_path: Path) -> None:
    left, *gone = hosts_lab.agents
    left.add_backup_recipient()
    put(left, "kept", "yes")
    for agent in gone:
        agent.kill()

    file = tmp_path / "backup"
    assert left.cli("cluster", "backup", "save", str(file), check=False).returncode == 1
    assert not file.exists()
    assert "revision" in left.cli("cluster", "backup", "save", "--local", str(file)).stdout
    with pytest.raises(ApiFailure):
        left.get("/v1/backup")


def test_invalid_backup_file_is_rejected_in_one_line(hosts_lab: Cluster, tmp_path: Path) -> None:
    file = tmp_path / "backup"
    hosts_lab.agents[0].add_backup_recipient()
    hosts_lab.agents[0].cli("cluster", "backup", "save", str(file))
    good = file.read_bytes()
    node = tmp_path / "node.toml"
    node.write_text(f'name = "new"\naddress = "127.0.0.9:8421"\ndata_dir = "{tmp_path}/new"\n')
    broken = {
        b"PK\x03\x04 something else": "it is not a swarmlet backup",
        good[:-1]: "it is truncated",
        good[:100] + bytes((good[100] ^ 1,)) + good[101:]: "it is damaged",
    }
    for content, reason in broken.items():
        file.write_bytes(content)
        done = subprocess.run(
            [str(SWARMLET), "cluster", "restore", str(file), "--config", str(node)],
            capture_output=True, text=True, timeout=30, check=False,
        )  # fmt: skip
        assert (done.returncode, len(done.stderr.splitlines())) == (1, 1)
        assert reason in done.stderr
        assert not (tmp_path / "new").exists()
