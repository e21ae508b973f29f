"""Moves, failovers and restores of PostgreSQL under load, with hosts, disks and streams failing in the middle.

After every fault, exactly one host has a mountable copy, and it has every acknowledged commit outside the window that
a failover reported.
"""

import logging
from collections.abc import Iterator
from contextlib import suppress
from itertools import product
from pathlib import Path
from typing import Any

import pytest

from lab import disk
from lab.cluster import Agent, Cluster, NotYet, eventually
from lab.ledger import DATA
from lab.volumes import Volume, boot, read_marker, volume_cluster, volumes_directory
from lab.workspace import loop_devices, run
from tests.system.databases import (
    IDLE,
    MARIADB,
    MARIADB_CLIENT,
    WITHIN_S,
    Stack,
    a_stack,
    host_of,
    image_store,
    only_on,
    output,
)

pytestmark = pytest.mark.full

SMALL_DISK_MIB = 2048
BALLAST = f"cd {DATA}; head -c 200M /dev/urandom >new; mv new ballast; md5sum <ballast"
"""Makes a transfer long enough to be interrupted."""
STEP_POLL_S = 0.005

log = logging.getLogger(__name__)


@pytest.fixture(scope="module")
def hosts() -> Iterator[Cluster]:
    with volume_cluster(image_store(), can_lose_power=True) as lab:
        last = lab.agents[-1]
        disk.mount(last, SMALL_DISK_MIB, volumes_directory(last))
        lab.start()
        yield lab
        assert lab.stalls() == [], "no agent's event loop may stall"
        pools = loop_devices(lab.workspace.path)
    for device in pools:
        with suppress(FileNotFoundError):
            assert Path(f"/sys/block/{device}/loop/backing_file").read_text().strip() != pools[device]


@pytest.fixture
def shop(hosts: Cluster, tmp_path: Path) -> Iterator[Stack]:
    yield from a_stack(hosts, tmp_path)


def last_operation(volume: Volume) -> str:
    return str((volume.inspect()["operation"] or {}).get("id"))


def wait_for_step(volume: Volume, agent: Agent, step: str, earlier: str) -> str:
    """Return the id of the operation after `earlier` as soon as it has reached a step."""

    def find() -> str:
        operation = agent.get(f"/v1/volumes/{volume.name}")["operation"]
        if operation is None or operation["id"] == earlier:
            return ""
        assert not operation["is_finished"], f"{step} was missed: {operation}"
        return str(operation["id"]) if operation["step"] == step else ""

    return str(eventually(f"an operation is {step}", find, WITHIN_S, STEP_POLL_S))


def wait_for_outcome(volume: Volume, operation_id: str) -> dict[str, Any]:
    def find() -> dict[str, Any]:
        operation: dict[str, Any] = volume.cluster.alive()[0].get(f"/v1/volume-operations/{operation_id}")
        if not operation["is_finished"]:
            raise NotYet(operation)
        return operation

    outcome: dict[str, Any] = eventually("the operation ends", find, WITHIN_S, 0.1)
    log.warning("%(kind)s %(step)s %(error)s", outcome)
    return outcome


def crash(cluster: Cluster, agent: Agent) -> None:
    agent.lose_host()
    boot(cluster, agent)


def other_than(cluster: Cluster, *excluded: Agent) -> Agent:
    return next(agent for agent in cluster.agents if agent not in excluded)


def incomplete_trees(volume_id: str, agent: Agent) -> list[str]:
    marker = read_marker(agent, volume_id)
    return [tree["directory"] for tree in marker["trees"] if tree["kind"] != "trash" and not tree.get("is_complete")]


@pytest.mark.parametrize("replicas", [1, 2])
def test_a_move_and_a_drain_under_load_lose_no_commit(shop: Stack, replicas: int) -> None:
    ledger, volume = shop.start_database(replicas)
    with ledger.writing():
        source, target = volume.primary(), volume.others()[0]
        shop.cli("volume", "move", "--force", "--yes", volume.name, target.name)
        assert volume.wait_until_settled(replicas - 1) is target
        ledger.verify()
        old_data = volumes_directory(source) / volume.inspect()["id"] / "data"
        eventually("the source has no live data", lambda: not old_data.exists(), WITHIN_S)

        assert volume.name in output(shop.cli("machine", "drain", "--force", "--yes", target.name, "--dry-run"))
        shop.cli("machine", "drain", "--force", "--yes", target.name)
        assert volume.wait_until_settled(replicas - 1) is not target
        ledger.verify()
    assert volume.loss_windows() == []


def test_mariadb_moves_with_its_rows(shop: Stack) -> None:
    shop.deploy({"db": MARIADB})
    shop.shell("db", f"{MARIADB_CLIENT} 'CREATE OR REPLACE TABLE days AS SELECT \"monday\" AS day'")
    (before,) = shop.tasks()

    shop.cli("machine", "drain", "--force", "--yes", before["node"])

    assert shop.shell("db", f"{MARIADB_CLIENT} 'SELECT day FROM days'") == "monday"
    assert [task["node"] for task in shop.tasks()] != [before["node"]]


def test_a_move_survives_the_loss_of_its_source_its_target_or_the_leader_at_each_step(shop: Stack) -> None:
    cluster, (ledger, volume) = shop.cluster, shop.start_database()
    with ledger.writing():
        for role, step in product(("source", "target", "leader"), ("preparing", "stopping", "finalizing")):
            log.warning("the %s loses power while the move is %s", role, step)
            source, leader, earlier = volume.primary(), cluster.leader(), last_operation(volume)
            target = other_than(cluster, source, leader)
            victim = {"source": source, "target": target, "leader": leader}[role]
            started = volume.start_move(target)
            assert wait_for_step(volume, leader, step, earlier) == started
            crash(cluster, victim)

            cluster.wait_formed(WITHIN_S)
            outcome = wait_for_outcome(volume, started)
            assert outcome["step"] == "done" or victim.name in outcome["error"]
            assert volume.wait_until_settled() is (target if outcome["step"] == "done" else source)
            ledger.verify()


def test_a_move_to_a_full_disk_fails_clearly_and_a_cut_stream_is_resumed(shop: Stack) -> None:
    cluster, ledger, volume = shop.cluster, shop.ledger(), shop.volume()
    target = cluster.agents[-1]
    shop.cli("machine", "cordon", target.name)
    shop.deploy({"db": ledger.service(f"data:{DATA}")}, data={})
    shop.cli("machine", "uncordon", target.name)
    ledger.create()
    source, digest, directory = volume.primary(), shop.shell("db", BALLAST), volumes_directory(target)

    def used_mib() -> int:
        return int(run("df", "--block-size=1M", "--output=used", str(directory)).split()[-1])

    with ledger.writing():
        before_mib = used_mib()
        disk.leave_free(target, 20, directory)
        filled_mib = used_mib()
        try:
            failed = shop.cli("volume", "move", "--force", "--yes", volume.name, target.name, check=False)
            assert failed.returncode != 0 and target.name in output(failed) and "space" in output(failed)
            assert volume.wait_until_settled() is source
            eventually("the partial copy is deleted", lambda: used_mib() <= filled_mib + 1, WITHIN_S, 0.1)
        finally:
            disk.free(target, directory)
        ledger.verify()

        started, logged_bytes = volume.start_move(target), target.log_file.stat().st_size
        eventually("data arrives", lambda: used_mib() > before_mib + 20, WITHIN_S)
        reset = f"ip saddr {source.host.address} meta l4proto tcp reject with tcp reset"
        chains = f"chain input {{ type filter hook input priority 0; {reset}; }}\n"
        chains += f"chain output {{ type filter hook output priority 0; {reset.replace('saddr', 'daddr')}; }}\n"
        run(*target.host.enter(), "nft", f"table inet cut {{\n{chains}}}")
        try:
            eventually(
                "the transfer fails",
                lambda: b"volume_action_failed" in target.log_file.read_bytes()[logged_bytes:],
                WITHIN_S,
            )
        finally:
            run(*target.host.enter(), "nft", "delete table inet cut")
        assert wait_for_outcome(volume, started)["step"] == "done"
        assert volume.wait_until_settled() is target
        ledger.verify()
    assert shop.shell("db", f"md5sum <{DATA}/ballast") == digest


def test_a_failover_fences_a_partitioned_primary_and_reports_the_lost_commits(shop: Stack) -> None:
    cluster, (ledger, volume) = shop.cluster, shop.start_database(replicas=2)
    old, (replica,) = volume.primary(), volume.replicas()
    with ledger.writing():
        # The clients still reach the old primary, which acknowledges commits until its lease ends.
        host_of(old).drop(*(f"ip PEER {agent.host.address}" for agent in volume.others()))
        eventually("the replica takes over", lambda: volume.primary(replica) is replica, WITHIN_S, 0.1)
        ledger.wait_for_commit()
        host_of(old).undrop()
        cluster.wait_formed(WITHIN_S)
        assert volume.wait_until_settled(replicas=1) is replica
        assert ledger.verify(volume.loss_windows()), "the old primary had acknowledged commits during the partition"

    eventually(
        "the returning primary keeps its data as a snapshot",
        lambda: "diverged-epoch-1" in shop.cli("volume", "inspect", volume.name).stdout,
        WITHIN_S,
        0.5,
    )
    assert "--from diverged-epoch-1" in shop.cli("status", check=False).stdout
    assert "from a node that has returned" in shop.cli("restore", shop.name, check=False).stdout


def test_a_half_received_snapshot_is_not_promoted(shop: Stack) -> None:
    """https://github.com/digint/btrbk/issues/161, https://github.com/longhorn/longhorn/issues/7425"""
    ledger, volume = shop.start_database(replicas=2)
    old, (replica,), volume_id = volume.primary(), volume.replicas(), volume.inspect()["id"]
    with ledger.writing():
        volume.wait_until_replicated()
        shop.shell("db", BALLAST)
        eventually("the next one arrives", lambda: incomplete_trees(volume_id, replica), WITHIN_S, STEP_POLL_S)
        old.host.cut()
        assert incomplete_trees(volume_id, replica)
        old.lose_host()

        ledger.wait_for_commit()
        assert volume.primary() is replica
        ledger.verify(volume.loss_windows())
        boot(shop.cluster, old)
        assert volume.wait_until_settled(replicas=1) is replica
        ledger.verify()


def test_a_failover_beyond_max_lag_waits_for_an_operator(shop: Stack) -> None:
    ledger, volume = shop.start_database(replicas=2, sync_interval="1s", max_lag="3s")  # less than a lease
    old, earlier = volume.primary(), last_operation(volume)
    with ledger.writing():
        old.lose_host()
        eventually("a failover starts", lambda: last_operation(volume) != earlier, WITHIN_S, 0.1)
        outcome = wait_for_outcome(volume, last_operation(volume))
        assert f"swarmlet volume promote {volume.name}" in outcome["error"]
        assert volume.primary() is old and not ledger.servers()

        shop.cli("volume", "promote", volume.name, "--yes", "--force")
        ledger.verify(volume.loss_windows())


def test_a_failover_survives_the_loss_of_its_target_or_the_leader_and_the_return_of_its_source(shop: Stack) -> None:
    cluster, (ledger, volume) = shop.cluster, shop.start_database(replicas=2, max_lag="2m")
    with ledger.writing():
        # The lease has expired before a failover starts, so its step `stopping` is too short to be hit.
        for role in ("target", "leader", "source"):
            log.warning("the %s restarts while the failover is finalizing", role)
            source, (target,), earlier = volume.primary(), volume.replicas(), last_operation(volume)
            source.lose_host()
            started = wait_for_step(volume, other_than(cluster, source, target), "finalizing", earlier)
            if role == "source":
                boot(cluster, source)
            else:
                crash(cluster, target if role == "target" else cluster.leader())

            outcome = wait_for_outcome(volume, started)
            assert outcome["step"] == "done" or source.name in outcome["error"] or target.name in outcome["error"]
            if role != "source":
                boot(cluster, source)
            cluster.wait_formed(WITHIN_S)
            primary = volume.wait_until_settled(replicas=1)
            ledger.verify(volume.loss_windows() if primary is target else ())


def test_a_restore_is_all_or_nothing_when_its_source_its_target_or_the_leader_is_lost(shop: Stack) -> None:
    cluster, (ledger, volume) = shop.cluster, shop.start_database()
    source, target = volume.primary(), volume.others()[0]
    shop.cli("volume", "snapshot", volume.name, "monday")
    rows = "SELECT number FROM ledger ORDER BY number"
    monday = ledger.query(rows)
    shop.cli("volume", "move", "--force", "--yes", volume.name, target.name)  # the snapshot stays where it was taken

    for role, step in product(("source", "target", "leader"), ("preparing", "stopping")):
        log.warning("the %s loses power while the restore is %s", role, step)
        ledger.commit()
        current, leader, earlier = ledger.query(rows), cluster.leader(), last_operation(volume)
        victim = {"source": source, "target": target, "leader": leader}[role]
        started = volume.start_restore("monday")
        assert wait_for_step(volume, leader, step, earlier) == started
        crash(cluster, victim)

        cluster.wait_formed(WITHIN_S)
        outcome = wait_for_outcome(volume, started)
        assert outcome["step"] == "done" or victim.name in outcome["error"]
        assert volume.wait_until_settled() is target
        assert ledger.query(rows) == (monday if outcome["step"] == "done" else current)


def test_after_all_hosts_lose_power_databases_return_by_themselves_with_every_commit(shop: Stack) -> None:
    """https://github.com/longhorn/longhorn/issues/1035. The host with the data boots last."""
    cluster, local, replicated = shop.cluster, shop.ledger(), shop.ledger()
    home, *others = cluster.agents
    for agent in others:
        shop.cli("machine", "cordon", agent.name)
    services = {"local": local.service(f"local:{DATA}"), "db": replicated.service(f"data:{DATA}")}
    shop.deploy(services, local={}, data={"x-swarmlet": {"replicas": 2}})
    for agent in others:
        shop.cli("machine", "uncordon", agent.name)
    local.create()
    replicated.create()
    volume = shop.volume()
    assert volume.wait_until_settled(replicas=1) is home
    earlier = last_operation(volume)

    with local.writing(), replicated.writing():
        for agent in cluster.agents:
            agent.host.cut()
        for agent in cluster.agents:
            agent.lose_host()
        for agent in others:
            boot(cluster, agent)
        eventually("a failover begins", lambda: last_operation(volume) != earlier, WITHIN_S)
        outcome = wait_for_outcome(volume, last_operation(volume))
        assert "unknown amount of writes" in outcome["error"]
        assert not local.servers() and not replicated.servers()

        boot(cluster, home)
        local.verify()
        replicated.verify()


def test_a_full_pool_stays_writable_and_replication_resumes(shop: Stack) -> None:
    """https://github.com/canonical/lxd/issues/12519"""
    service = IDLE | {"volumes": ["data:/data"], "deploy": only_on(shop.cluster.agents[-1], "!=")}
    shop.deploy({"app": service}, data={"x-swarmlet": {"replicas": 2, "sync_interval": "1s"}})
    volume = shop.volume()
    volume.wait_until_settled(replicas=1)

    assert "No space left" in shop.shell("app", "echo monday >/data/rows; cat /dev/zero 2>&1 >/data/large || true")
    shop.shell("app", "rm -f /data/large; echo tuesday >/data/more")
    volume.wait_until_replicated()
    assert shop.shell("app", "cat /data/rows /data/more").split() == ["monday", "tuesday"]


def test_pruning_in_the_gap_of_a_restart_keeps_a_database(shop: Stack) -> None:
    """https://github.com/coollabsio/coolify/issues/5343"""
    ledger, volume = shop.start_database()
    shop.cli("scale", "shop.db=0")
    eventually("it has stopped", lambda: not ledger.servers(), WITHIN_S, 0.1)

    shop.cli("volume", "prune", "--yes", "--force")
    run(*host_of(volume.primary()).podman(), "system", "prune", "--volumes", "--force")

    shop.cli("scale", "shop.db=1")
    ledger.verify()
