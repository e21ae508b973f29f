"""Measure failovers, backups, moves, clones, rollbacks and speed with PostgreSQL: `scripts/bench volumes`."""

import argparse
import json
import random
import re
import shutil
import sys
import time
from pathlib import Path

from benchmarks.report import Row, compared_row, finish, ratio_row, row
from benchmarks.three_hosts import options, slowest_row
from lab import public_images
from lab.backup_servers import SSHD, why_no_sftp
from lab.cluster import Agent, Cluster, eventually
from lab.hosts import NamespaceHost
from lab.ledger import DATA, IMAGE, PASSWORD, Ledger
from lab.ports import is_port_listening
from lab.volumes import SETTLED_WITHIN_S, Volume, boot, volume_cluster, volumes_directory
from lab.workspace import run
from swarmlet.model.volumes import VolumeOptions

FAILOVER_BARS_S = {30: 40.0, 8: 15.0}
"""By the length of the lease: the default and the shortest."""
LOSS_BAR_S = 10.0
DOWNTIME_BAR_S, RSYNC_BAR, MEMORY_BAR_MB = 5.0, 1.5, 50.0
BTRFS_PAUSE_BAR_S, DIRECTORY_PAUSE_BAR_S, MANY_FILES_DOWNTIME_BAR_S = 1.0, 3.0, 10.0
CLONE_BAR_S, CLONE_SPACE_BAR_MB, ROLLBACK_BAR_S = 15.0, 50.0, 20.0
SPEED_BAR = 0.9
"""As fast as plain Podman, within the noise of short runs."""
ROWS_PER_MB = 977
"""Eight rows of 960 bytes fill a page."""
SYNC_INTERVAL_S = VolumeOptions().sync_interval_s
FILES_PER_DIRECTORY = 1000
PGBENCH_S = 4
SSH_PORT = 2222
COPY_TIMEOUT_S = 600.0
TESTED = ("ok", "partial")
"""The states after a backup's test. The ballast is an unlogged table, which makes a backup partial."""


def start_database(lab: Cluster, name: str, port: int, replicas: int, **options: str) -> tuple[Ledger, Volume]:
    """Deploy PostgreSQL with a second volume, so that its snapshots need a freeze also on btrfs."""
    ledger, volume = Ledger(lab, port), Volume(lab, f"{name}_data")
    settings = {"x-swarmlet": {"replicas": replicas, **options}}
    declared = {"data": settings, "files": settings}
    lab.deploy(
        name, json.dumps({"services": {"db": ledger.service(f"data:{DATA}", "files:/files")}, "volumes": declared})
    )
    ledger.create()
    volume.wait_until_settled(replicas - 1)
    return ledger, volume


def measure_backups(ledger: Ledger, volume: Volume, rounds: int) -> list[float]:
    """Return the longest wait for a commit during each backup."""
    waits_s, agent = [], ledger.cluster.agents[0]
    for _ in range(rounds):
        with ledger.writing():
            began_at = ledger.wait_for_commit()
            agent.cli("backup", "run", volume.inspect()["stack"], "--detach")
            path = f"/v1/volume-backups/{volume.name}"
            eventually(
                "it is stored", lambda p=path: agent.get(p)["state"] in ("testing", *TESTED), COPY_TIMEOUT_S, 0.5
            )
            waits_s.append(ledger.longest_outage_s(began_at))
        eventually("it is tested", lambda p=path: agent.get(p)["state"] in TESTED, COPY_TIMEOUT_S, 0.5)
    return waits_s


def measure_failovers(lab: Cluster, rounds: int, lease_s: int) -> list[Row]:
    ledger, volume = start_database(lab, f"lease{lease_s}", 6100 + lease_s, replicas=2, lease=f"{lease_s}s")
    outages_s, losses_s = [], []
    with ledger.writing():
        for _ in range(rounds):
            volume.wait_until_replicated()
            time.sleep(random.uniform(0, SYNC_INTERVAL_S))  # any point between two snapshots
            primary, died_at = volume.primary(), time.time()
            primary.lose_host()
            outages_s.append(ledger.wait_for_commit() - died_at)
            lost = ledger.verify(volume.loss_windows())
            losses_s.append(max((died_at - commit.sent_at for commit in lost), default=0.0))
            boot(lab, primary)
            lab.wait_formed(SETTLED_WITHIN_S)
            volume.wait_until_settled(replicas=1)
    what = f"host failure with a lease of {lease_s} s"
    rows = [
        slowest_row(f"{what}, replicated PostgreSQL accepts writes", outages_s, FAILOVER_BARS_S[lease_s]),
        slowest_row(f"{what}, age of the oldest lost commit", losses_s, LOSS_BAR_S),
    ]
    if lease_s == VolumeOptions().lease_s:
        pauses_s = measure_backups(ledger, volume, rounds)
        rows.append(slowest_row("backup of two replicated volumes, pause", pauses_s, BTRFS_PAUSE_BAR_S))
    lab.agents[0].cli("rm", f"lease{lease_s}", "--volumes", "--yes", "--force")
    return rows


def measure_speed(volume: Volume, rounds: int) -> Row:
    """Run pgbench in the task's container, and in a container with a Podman volume on the same host."""
    host = volume.primary().host
    assert isinstance(host, NamespaceHost)
    podman = host.podman()
    (task,) = run(*podman, "ps", "--quiet", "--filter", "label=io.swarmlet.task").split()
    settings = ("--network=none", f"--env=POSTGRES_PASSWORD={PASSWORD}", f"--volume=plain:{DATA}")
    plain = run(*podman, "run", "--detach", *settings, IMAGE).strip()

    def pgbench(container: str, *arguments: str) -> str:
        return run(*podman, "exec", container, "pgbench", "--username=postgres", *arguments, "postgres")

    eventually("it listens", lambda: "accepting" in run(*podman, "exec", plain, "pg_isready", check=False), 60, 0.5)
    rates: dict[str, list[float]] = {task: [], plain: []}
    for container in rates:
        pgbench(container, "--initialize", "--scale=2")
    for _ in range(rounds):
        for container, samples in rates.items():
            report = pgbench(container, "--client=2", f"--time={PGBENCH_S}")
            samples.append(float(re.findall(r"tps = ([\d.]+)", report)[0]))
    run(*podman, "rm", "--force", plain)
    name = "pgbench on a default volume"
    return compared_row(name, rates[task], "/s", "plain Podman", rates[plain], at_least_ratio=SPEED_BAR)


def measure_moves(ledger: Ledger, volume: Volume, size_mb: int, rounds: int) -> list[Row]:
    lab = ledger.cluster
    ballast = select_ballast(size_mb)
    ledger.query(f"CREATE UNLOGGED TABLE IF NOT EXISTS ballast AS {ballast}")  # no WAL, which would double the size
    ssh = None if why_no_sftp() else start_ssh_servers(lab)
    durations_s, peer_durations_s, outages_s, extra_mb = [], [], [], []
    idle_mb = {agent: resident_mb(agent) for agent in lab.agents}
    with ledger.writing():
        for _ in range(rounds):
            source, target = volume.primary(), volume.others()[0]
            ledger.query("CHECKPOINT")
            run("sync", "--file-system", str(volumes_directory(source)), timeout_s=COPY_TIMEOUT_S)
            if ssh:
                peer_durations_s.append(copy_with_rsync(volume, source, target, ssh))
            began_at, peak_mb = time.time(), 0.0
            path = f"/v1/volume-operations/{volume.start_move(target, target)}"
            while not (operation := target.get(path))["is_finished"]:
                peak_mb = max(peak_mb, *(resident_mb(agent) - idle_mb[agent] for agent in (source, target)))
                time.sleep(0.1)
            assert operation["step"] == "done", operation
            durations_s.append(time.time() - began_at)
            ledger.wait_for_commit()
            outages_s.append(ledger.longest_outage_s(began_at))
            extra_mb.append(peak_mb)
            ledger.verify()
            volume.wait_until_settled()
    what, peer = f"move of {size_mb} MB", "rsync over ssh"
    return [
        slowest_row(f"{what}, downtime", outages_s, DOWNTIME_BAR_S),
        row(f"{what}, duration", durations_s, "s", peer=peer if ssh else "", peer_samples=peer_durations_s),
        *([ratio_row(f"{what}, vs. {peer}", durations_s, peer, peer_durations_s, RSYNC_BAR)] if ssh else []),
        row(f"{what}, extra agent memory", [max(extra_mb)], "MB", at_most=MEMORY_BAR_MB),
    ]


def measure_many_files(lab: Cluster, file_count: int, rounds: int) -> Row:
    ledger, volume = start_database(lab, "many", 6003, replicas=1)
    # The first backup would start by itself after some minutes, and its snapshot excludes a move.
    lab.agents[0].cli("backup", "run", "many", "--detach")
    path = f"/v1/volume-backups/{volume.name}"
    eventually("it is backed up", lambda: lab.agents[0].get(path)["state"] in TESTED, COPY_TIMEOUT_S, 0.5)
    root = volumes_directory(volume.primary()) / Volume(lab, "many_files").inspect()["id"] / "data"
    for number in range(file_count):
        directory = root / str(number // FILES_PER_DIRECTORY)
        directory.mkdir(exist_ok=True)
        (directory / str(number)).write_bytes(random.randbytes(1024))
    outages_s = []
    with ledger.writing():
        for _ in range(rounds):
            target, began_at = volume.others()[0], ledger.wait_for_commit()
            lab.agents[0].cli("volume", "move", "--force", "--yes", volume.name, target.name, timeout_s=COPY_TIMEOUT_S)
            ledger.wait_for_commit()
            outages_s.append(ledger.longest_outage_s(began_at))
            volume.wait_until_settled()
    return slowest_row(f"move of {file_count:,} unchanged files, downtime", outages_s, MANY_FILES_DOWNTIME_BAR_S)


def measure_undo(lab: Cluster, size_mb: int) -> list[Row]:
    """Clone a PostgreSQL on btrfs, and restore it. The times are those of whole commands."""
    ledger, volume, agent = Ledger(lab, 6004), Volume(lab, "undo_data"), lab.agents[0]

    def deploy(version: int) -> None:
        file = lab.workspace.path / "undo.yaml"
        check = {"test": "pg_isready --host localhost", "interval": "5s", "start_period": "60s"}
        services = {"db": ledger.service(f"data:{DATA}", version=version, healthcheck=check)}
        file.write_text(json.dumps({"services": services, "volumes": {"data": {"x-swarmlet": {"btrfs": True}}}}))
        agent.cli("deploy", "undo", "--file", str(file), "--snapshot", timeout_s=COPY_TIMEOUT_S)

    def time_command(*argv: str) -> float:
        began = time.monotonic()
        agent.cli(*argv, timeout_s=COPY_TIMEOUT_S)
        return time.monotonic() - began

    def measure_pool_mb() -> float:
        primary = volume.primary()
        assert primary.process is not None
        pool = f"/proc/{primary.process.pid}/root{volumes_directory(primary)}/btrfs.pool"
        run("sync", "--file-system", pool, timeout_s=COPY_TIMEOUT_S)
        return shutil.disk_usage(pool).used / 1e6

    deploy(1)
    ledger.create()
    # Logged, because a clone starts as after a crash, which empties an unlogged table.
    ledger.query(f"CREATE TABLE IF NOT EXISTS ballast AS {select_ballast(size_mb)}")
    deploy(2)
    with ledger.writing():
        began_at, before_mb = ledger.wait_for_commit(), measure_pool_mb()
        clone_s = time_command("preview", "create", "undo", "undo-copy")
        pause_s, added_mb = ledger.longest_outage_s(began_at), measure_pool_mb() - before_mb
    agent.cli("rm", "undo-copy", "--yes", "--force")
    rollback_s = time_command("restore", "undo", "--before", "2", "--yes")
    agent.cli("rm", "undo", "--volumes", "--yes", "--force")
    what = f"{size_mb} MB on btrfs"
    return [
        slowest_row(f"clone of {what}, until healthy", [clone_s], CLONE_BAR_S),
        row(f"clone of {what}, new space", [added_mb], "MB", at_most=CLONE_SPACE_BAR_MB),
        slowest_row(f"clone of {what}, pause", [pause_s], BTRFS_PAUSE_BAR_S),
        slowest_row(f"rollback with {what}, until healthy", [rollback_s], ROLLBACK_BAR_S),
    ]


def select_ballast(size_mb: int) -> str:
    return f"SELECT repeat(md5(n::text), 30) FROM generate_series(1, {size_mb * ROWS_PER_MB}) AS n"


def resident_mb(agent: Agent) -> float:
    assert agent.process is not None
    (resident_kib,) = re.findall(r"VmRSS:\s+(\d+)", Path(f"/proc/{agent.process.pid}/status").read_text())
    return int(resident_kib) * 1024 / 1e6


def start_ssh_servers(lab: Cluster) -> str:
    """Start OpenSSH on every host, for a new key only, and return the command that connects to it."""
    key = lab.workspace.path / "ssh_key"
    run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", str(key))
    Path("/run/sshd").mkdir(exist_ok=True)
    settings = (f"HostKey={key}", f"AuthorizedKeysFile={key}.pub", "PidFile=none", "StrictModes=no", "UsePAM=yes")
    for host in lab.hosts:
        own = (*settings, "AuthenticationMethods=publickey", f"ListenAddress={host.address}:{SSH_PORT}")
        host.start([str(SSHD), "-D", "-e", "-f", "/dev/null", *(f"-o{setting}" for setting in own)], "sshd.log")
        eventually("sshd listens", lambda host=host: is_port_listening(host.address, SSH_PORT))
    return f"ssh -F none -p {SSH_PORT} -i {key} -oStrictHostKeyChecking=no -oUserKnownHostsFile=/dev/null"


def copy_with_rsync(volume: Volume, source: Agent, target: Agent, ssh: str) -> float:
    """Return the seconds that one pass of rsync takes to put the running database on another host's disk."""
    data, copy = volumes_directory(source) / volume.inspect()["id"] / "data", target.host.directory / "rsync-copy"
    rsync = ("rsync", "-aHAXS", "--numeric-ids", f"--rsh={ssh}", f"{data}/", f"{target.host.address}:{copy}")
    began = time.monotonic()
    run(*source.host.enter(), *rsync, timeout_s=COPY_TIMEOUT_S)
    run("sync", "--file-system", str(copy), timeout_s=COPY_TIMEOUT_S)
    duration_s = time.monotonic() - began
    shutil.rmtree(copy)
    return duration_s


def measure(lab: Cluster, given: argparse.Namespace) -> list[Row]:
    rows = [found for lease_s in FAILOVER_BARS_S for found in measure_failovers(lab, given.rounds, lease_s)]
    ledger, volume = start_database(lab, "local", 6002, replicas=1)
    rows += [measure_speed(volume, given.rounds), *measure_moves(ledger, volume, given.megabytes, given.rounds)]
    pauses_s = measure_backups(ledger, volume, given.rounds)
    rows.append(slowest_row(f"backup of {given.megabytes} MB in a directory, pause", pauses_s, DIRECTORY_PAUSE_BAR_S))
    lab.agents[0].cli("rm", "local", "--volumes", "--yes", "--force")
    return [*rows, measure_many_files(lab, given.files, given.rounds)]


def main() -> int:
    given = options("volumes", __doc__, rounds=3, megabytes=1000, files=200_000, btrfs_megabytes=5000)
    with volume_cluster(public_images.store(), can_lose_power=True) as lab:
        lab.use_default_node_wait()
        lab.start()
        rows = measure(lab, given)
    with volume_cluster(public_images.store(), pool_size=f"{given.btrfs_megabytes * 2 + 1000}MB") as lab:
        lab.start()
        rows += measure_undo(lab, given.btrfs_megabytes)
    reason = why_no_sftp()
    return finish("volumes", rows, f"rsync over ssh ({reason})" if reason else "")


if __name__ == "__main__":
    sys.exit(main())
