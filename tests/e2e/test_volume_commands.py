"""`swarmlet volume` on two real voters and a worker. The client talks to the worker, which forwards everything."""

import io
import json
import lzma
import os
import shutil
import signal
import subprocess
import tarfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from lab.cluster import SWARMLET, Cluster, cluster, eventually

pytestmark = pytest.mark.cluster
OWNER = 999 if os.geteuid() == 0 else os.geteuid()
ROWS = os.urandom(3 << 20)
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="btrfs needs root")


class Shell:
    """Runs the CLI against one agent."""

    def __init__(self, lab: Cluster, index: int = 2) -> None:
        self.made = lab
        address = f"unix://{lab.agents[index].socket}"
        self.environment = os.environ | {"SWARMLET_ADDR": address, "SWARMLET_TOKEN": lab.token}

    def run(self, arguments: str, stdin: bytes = b"", status: int = 0) -> subprocess.CompletedProcess[bytes]:
        argv = [SWARMLET, *arguments.split()]
        done = subprocess.run(argv, env=self.environment, input=stdin, capture_output=True, timeout=180, check=False)
        assert done.returncode == status, done.stderr.decode()
        return done

    def text(self, arguments: str, stdin: bytes = b"", status: int = 0) -> str:
        done = self.run(arguments, stdin, status)
        return (done.stdout + done.stderr).decode()

    def volumes(self) -> dict[str, Any]:
        items = self.made.agents[0].get("/v1/volumes?consistency=linearizable")["items"]
        return {volume["name"]: volume for volume in items}

    def data(self, name: str) -> Path:
        volume = self.volumes()[name]
        agent = next(agent for agent in self.made.agents if agent.name == volume["node"])
        return Path(f"{agent.data_directory}-volumes", volume["id"], "data")


@pytest.fixture
def shell() -> Iterator[Shell]:
    with cluster(3, "process", workers=1) as lab:
        lab.start("--set", "volumes.pool_size=256MiB", "--set", "scheduling.agent_grace=2s")
        try:
            yield Shell(lab)
        finally:
            for pool in lab.workspace.path.glob("*/data-volumes/btrfs.pool"):
                subprocess.run(["umount", "--lazy", pool], check=False)


def archive_of(rows: bytes) -> bytes:
    buffer, entry = io.BytesIO(), tarfile.TarInfo("rows")
    entry.size, entry.uid, entry.gid = len(rows), OWNER, os.getgid()
    with tarfile.open(fileobj=buffer, mode="w") as tar:
        tar.addfile(entry, io.BytesIO(rows))
    return buffer.getvalue()


def rows_in(archive: bytes) -> tuple[bytes, int]:
    with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
        rows = tar.extractfile("./rows")
        assert rows is not None
        return rows.read(), tar.getmember("./rows").uid


def test_data_is_imported_moved_restored_drained_exported_and_removed(shell: Shell, tmp_path: Path) -> None:
    (source := tmp_path / "source").mkdir()
    (source / "rows").write_bytes(ROWS)
    os.chown(source / "rows", OWNER, -1)

    assert "imported 3.01 MiB on node3" in shell.text(f"volume import shop_data {source} --node node3")
    shell.run("volume snapshot shop_data monday")

    cut = archive_of(b"tuesday" * 100_000)[:300_000]
    assert "tar" in shell.text("volume import shop_data - --replace --yes", cut, status=1)
    assert (shell.volumes()["shop_data"]["epoch"], (shell.data("shop_data") / "rows").read_bytes()) == (1, ROWS)
    assert "kept only as a snapshot" in shell.text(
        "volume import shop_data - --replace --yes", lzma.compress(archive_of(b"tuesday"))
    )

    assert "moved from node3 to node2" in shell.text("volume move shop_data node2")
    assert rows_in(shell.run("volume export shop_data -").stdout) == (b"tuesday", OWNER)
    shell.run("restore --volume shop_data --from monday --yes")

    assert "volume shop_data: moves from node2 to node" in shell.text("machine drain node2 --dry-run")
    assert "drained" in shell.text("machine drain node2")
    assert shell.volumes()["shop_data"]["node"] != "node2"
    shell.run(f"volume export shop_data {tmp_path}/out.tar")
    assert rows_in((tmp_path / "out.tar").read_bytes()) == (ROWS, OWNER)

    def list_snapshots() -> set[str]:
        return {snapshot["name"] for snapshot in shell.volumes()["shop_data"]["snapshots"]}

    eventually("the exports' snapshots are gone", lambda: len(list_snapshots()) == 3 and "monday" in list_snapshots())
    home = shell.data("shop_data").parent
    assert shell.text("volume rm shop_data --yes --force").count("snapshot ") == 3
    assert not shell.volumes() and not home.exists()
    audit = shell.text("auth audit")
    assert "import into shop_data is complete" in audit and "export of shop_data begins" in audit


def test_a_volume_is_called_empty_only_if_its_node_finds_it_so_now(shell: Shell) -> None:
    for name in ("shop_empty", "shop_late"):
        shell.run(f"volume create {name} --node node3")
    eventually(
        "both are measured", lambda: all(view["used_bytes"] is not None for view in shell.volumes().values()), 60
    )
    (shell.data("shop_late") / "marker").touch()  # takes no space, and comes after the node's last report

    refused = shell.text("volume rm shop_empty shop_late --yes", status=1)

    assert "loss: Volume shop_empty on node3 is deleted. It is empty." in refused
    assert "loss (ONLY COPY): Volume shop_late" in refused and len(shell.volumes()) == 2
    shell.run("volume rm shop_empty --yes")
    assert list(shell.volumes()) == ["shop_late"]


@pytest.mark.full
def test_a_node_is_removed_once_it_has_no_only_copy(shell: Shell) -> None:
    shell = Shell(shell.made, 0)
    shell.run("volume import shop_data - --node node3", archive_of(b"first"))
    shell.run("volume import shop_data - --replace --yes", archive_of(b"second"))
    (replaced,) = eventually("the replaced data is reported", lambda: shell.volumes()["shop_data"]["snapshots"], 60)

    for option in ("--dry-run", "--yes"):
        refused = shell.text(f"machine rm node3 {option}", status=1)
        assert (
            f"(ONLY COPY): The cluster loses the earlier data of shop_data on node3: snapshot {replaced['name']}"
            in refused
        )
    assert not shell.made.agents[0].get("/v1/nodes/node3")["cordoned"]

    shell.run(f"volume rm shop_data --snapshot {replaced['name']} --yes --force")
    eventually("it is gone", lambda: not shell.volumes()["shop_data"]["snapshots"], 60)
    assert "ONLY COPY" not in shell.text("machine rm node3 --yes")
    assert rows_in(shell.run("volume export shop_data -").stdout)[0] == b"second"


@pytest.mark.full
def test_cut_transfers_fail_visibly_and_change_nothing(shell: Shell, tmp_path: Path) -> None:
    # The client dies after a complete archive, but before its source has ended.
    argv = [SWARMLET, "volume", "import", "shop_data", "-", "--node", "node2"]
    with subprocess.Popen(argv, env=shell.environment, stdin=subprocess.PIPE) as client:
        assert client.stdin is not None
        # More than the client buffers, so that the write returns only once the upload is under way.
        client.stdin.write(archive_of(ROWS) + bytes(16 << 20))
        client.stdin.flush()
        eventually("the import begins", shell.volumes)
        client.send_signal(signal.SIGKILL)
    eventually("the import has failed", lambda: not shell.volumes(), 30)

    # The decompressor fails after it has produced a complete archive.
    damaged = lzma.compress(archive_of(ROWS) + bytes(1 << 20))[:-8]
    assert "xz exited with status 1" in shell.text("volume import shop_data -", damaged, status=1)
    assert not shell.volumes()

    shell.run("volume import shop_data - --node node3", archive_of(ROWS * 20))
    shell.run("volume snapshot shop_data monday")
    argv = [SWARMLET, "volume", "export", "shop_data", "-", "--snapshot", "monday"]
    environment = Shell(shell.made, 0).environment
    with subprocess.Popen(argv, env=environment, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as client:
        assert client.stdout is not None and client.stdout.read(1)
        shell.made.agents[2].kill()
        _, errors = client.communicate(timeout=120)
    assert client.returncode == 1 and b"swarmlet: " in errors

    Shell(shell.made, 0).run(f"volume export shop_data {tmp_path}/out.tar --snapshot monday", status=1)
    assert not list(tmp_path.iterdir())


@pytest.mark.full
@needs_root
def test_promote_shows_the_window_of_lost_writes_and_status_reports_it(shell: Shell) -> None:
    shell = Shell(shell.made, 0)
    shell.run("volume import shop_data - --node node3 --replicas 2", archive_of(ROWS))
    eventually("it is replicated", lambda: shell.volumes()["shop_data"]["state"] == "ready", 60)
    assert "node1 (" in shell.text("volume ls")

    # After a restart of its agent, the replica's age is unknown, so the failover is not automatic.
    shell.made.agents[0].kill()
    shell.made.agents[2].kill()
    shell.made.agents[0].start(shell.made.addresses)
    eventually("it waits", lambda: "volume promote shop_data" in str(shell.made.agents[0].get("/v1/status")), 90)
    eventually("the failover is refused", lambda: shell.volumes()["shop_data"]["operation"]["step"] == "failed", 90)

    refused = shell.text("volume promote shop_data", status=1)
    assert "fails over from node3 to node1. Every write that the ingress has acknowledged is safe." in refused
    assert "Other writes since" in refused and "pass --force" in refused
    shell.run("volume promote shop_data --yes --force")
    assert "failed over from node3 with every write that the ingress had acknowledged" in shell.text("status")
    assert rows_in(shell.run("volume export shop_data -").stdout) == (ROWS, OWNER)


@pytest.mark.full
@needs_root
@pytest.mark.skipif(shutil.which("podman") is None, reason="podman is not installed")
def test_a_podman_volume_is_imported_with_its_owners(shell: Shell, tmp_path: Path) -> None:
    settings = f'[storage]\ndriver = "vfs"\ngraphroot = "{tmp_path}/graph"\nrunroot = "{tmp_path}/run"\n'
    (tmp_path / "storage.conf").write_text(settings)
    (tmp_path / "containers.conf").write_text(f'[engine]\ntmp_dir = "{tmp_path}/tmp"\nlock_type = "file"\n')
    shell.environment["CONTAINERS_STORAGE_CONF"] = str(tmp_path / "storage.conf")
    shell.environment["CONTAINERS_CONF"] = str(tmp_path / "containers.conf")
    subprocess.run(["podman", "volume", "create", "old"], env=shell.environment, check=True)
    found = subprocess.check_output(["podman", "volume", "inspect", "old"], env=shell.environment)
    (directory := Path(json.loads(found)[0]["Mountpoint"])).chmod(0o700)
    (directory / "rows").write_bytes(ROWS)
    for path in (directory, directory / "rows"):
        os.chown(path, OWNER, OWNER)

    assert "no such volume" in shell.text("volume import shop_data podman:other", status=1)
    shell.run("volume import shop_data podman:old")

    assert rows_in(shell.run("volume export shop_data -").stdout) == (ROWS, OWNER)
    assert (shell.data("shop_data").stat().st_uid, shell.data("shop_data").stat().st_mode & 0o777) == (OWNER, 0o700)


@needs_root
@pytest.mark.full
def test_a_locked_replicated_volume_is_exported_and_unlocked(shell: Shell) -> None:
    shell.run("volume import shop_data - --replicas 2", archive_of(ROWS))
    eventually("it is replicated", lambda: shell.volumes()["shop_data"]["state"] == "ready", 60)
    shell.made.agents[0].request("PUT", "/v1/stacks/shop/volume-lock", {"lock": "token"})

    assert rows_in(shell.run("volume export shop_data -").stdout) == (ROWS, OWNER)
    assert [shell.volumes()["shop_data"][key] for key in ("volume_class", "state")] == ["replicated", "locked"]
    shell.run("kubernetes unlock shop --yes")
    eventually("it is ready again", lambda: shell.volumes()["shop_data"]["state"] == "ready", 60)
