"""A directory that tracks everything a lab creates, so that it can always be cleaned up.

Every process, namespace and link is recorded in a ledger before it is created. `Workspace.close` undoes the ledger in
reverse. If a run was killed, `sweep` finds its directory (the owner's PID is gone) and does the same.
"""

import contextlib
import json
import os
import shutil
import signal
import subprocess
import tempfile
import time
from itertools import pairwise
from pathlib import Path

PREFIX = "swarmlet-lab-"
TMPDIR = tempfile.gettempdir()
PARENT = Path(TMPDIR if len(TMPDIR) <= 16 and not Path(TMPDIR).is_relative_to("/srv") else "/tmp")
"""Where labs are created. Podman refuses a runroot of more than 50 characters, and each host has its own /srv."""
PROCESS_END_DEADLINE_S = 10.0
RELEASE_DEADLINE_S = 60.0
"""Unmounting writes out dirty pages, which is slow on a busy disk."""
BLOCK_DEVICES = Path("/sys/block")
CONTAINER_PARENTS = ("libpod_parent", "libpod_parent/swarmlet_copies_*")
CGROUPS, CGROUP_END_DEADLINE_S = Path("/sys/fs/cgroup"), 2.0


def run(*argv: str, check: bool = True, timeout_s: float = 60.0, env: dict[str, str] | None = None) -> str:
    """Run a command and return its standard output. On failure, raise with its standard error."""
    done = subprocess.run(argv, capture_output=True, text=True, timeout=timeout_s, env=env, check=False)
    if check and done.returncode != 0:
        raise RuntimeError(f"{' '.join(argv)}: exit status {done.returncode}: {done.stderr.strip()}")
    return done.stdout


def start_time(pid: int) -> str | None:
    """Return a process's start time (field 22 of stat), which with the PID identifies it uniquely."""
    try:
        stat = Path(f"/proc/{pid}/stat").read_text()
    except (FileNotFoundError, ProcessLookupError):
        return None
    fields = stat.rsplit(")", 1)[1].split()
    return None if fields[0] == "Z" else fields[19]


class Workspace:
    def __init__(self, path: Path) -> None:
        self.path = path
        self._ledger = path / "ledger.jsonl"
        self._children: list[subprocess.Popen[bytes]] = []

    @classmethod
    def create(cls) -> "Workspace":
        sweep()
        unfinished = Path(tempfile.mkdtemp(prefix=f"new-{PREFIX}", dir=PARENT))
        unfinished.chmod(0o711)  # the data plane loads programs from here as a non-root user
        cls(unfinished).own(os.getpid())
        # It becomes visible to other runs only once it has an owner.
        return cls(unfinished.rename(unfinished.with_name(unfinished.name.removeprefix("new-"))))

    def own(self, pid: int) -> None:
        """Set the process whose lifetime keeps the lab. With 0, it stays until explicitly swept (`--keep`)."""
        (self.path / "owner").write_text(json.dumps({"pid": pid, "start": start_time(pid)}))

    def record(self, kind: str, **what: object) -> None:
        with self._ledger.open("a") as ledger:
            ledger.write(json.dumps({"kind": kind, **what}) + "\n")

    def create_cgroup(self, group: Path) -> None:
        self.record("cgroup", path=str(group))
        group.mkdir()
        for file in ("cpuset.cpus", "cpuset.mems"):  # on cgroup v1, an empty set admits no process
            if (group / "cgroup.clone_children").exists() and (group / file).exists():
                (group / file).write_text((group.parent / file).read_text())

    def spawn(
        self, argv: list[str], log: Path, env: dict[str, str] | None = None, engine: bool = False
    ) -> subprocess.Popen[bytes]:
        """Start a long-running process in its own session, with its output in `log`.

        Engines are stopped last: they remove the containers, and agents that still ran would restart them.
        """
        with log.open("ab") as output:
            process = subprocess.Popen(
                argv,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                env=env,
                cwd=self.path,  # not this checkout: agents of other releases would find its modules there
                start_new_session=True,
            )
        self.record("engine" if engine else "process", pid=process.pid, start=start_time(process.pid))
        self._children.append(process)
        return process

    def entries(self) -> list[dict[str, object]]:
        if not self._ledger.exists():
            return []
        return [json.loads(line) for line in self._ledger.read_text().splitlines()]

    def close(self) -> None:
        entries = list(reversed(self.entries()))

        def each(kind: str) -> list[dict[str, object]]:
            return [entry for entry in entries if entry["kind"] == kind]

        for entry in each("process"):
            end_process(int(str(entry["pid"])), entry["start"])
        stop_data_planes(self.path)
        for entry in each("state"):
            end_supervised(Path(str(entry["path"])))
        for entry in each("podman"):
            _empty_podman(list(entry["remote"]))  # type: ignore[call-overload]
        kill_monitored(self.path)
        lose_secrets(self.path)
        loops = loop_devices(self.path)
        _unmount_loop_devices(loops)
        for entry in each("mount-namespace"):
            end_mount_namespace(int(str(entry["pid"])), entry["start"])
        for entry in each("engine"):
            end_process(int(str(entry["pid"])), entry["start"])
        for child in self._children:
            child.wait()
        _release_disks(each("storage"), each("disk"))
        detach_loop_devices(loops)
        for entry in each("cgroup"):
            remove_cgroup_tree(Path(str(entry["path"])))
        for entry in each("netns"):
            run("ip", "netns", "del", str(entry["name"]), check=False)
        for entry in each("link"):
            run("ip", "link", "del", str(entry["name"]), check=False)
        for entry in each("mount"):
            run("umount", "--lazy", str(entry["path"]), check=False)
        shutil.rmtree(self.path, ignore_errors=True)


def end_process(pid: int, start: object, *signs: int) -> None:
    """Stop a process that a lab started, gracefully and then by force. A reused PID is left alone."""
    for sign in signs or (signal.SIGTERM, signal.SIGKILL):
        if start is None or start_time(pid) != start:
            break
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGCONT)
            os.kill(pid, sign)
        deadline = time.monotonic() + PROCESS_END_DEADLINE_S
        while start_time(pid) == start and time.monotonic() < deadline:
            with contextlib.suppress(ChildProcessError):
                os.waitpid(pid, os.WNOHANG)
            time.sleep(0.01)
    with contextlib.suppress(ChildProcessError):
        os.waitpid(pid, os.WNOHANG)


def end_mount_namespace(pid: int, start: object) -> None:
    """Kill every process in the mount namespace that a lab's process holds, which releases all its mounts."""
    namespace = _mount_namespace(pid)
    if start is None or start_time(pid) != start or namespace in (None, _mount_namespace(os.getpid())):
        return
    deadline = time.monotonic() + RELEASE_DEADLINE_S
    while time.monotonic() < deadline:
        everyone = (int(entry.name) for entry in Path("/proc").glob("[0-9]*"))
        members = [member for member in everyone if member != pid and _mount_namespace(member) == namespace]
        if not members:
            break
        for member in members:
            with contextlib.suppress(ProcessLookupError):
                os.kill(member, signal.SIGKILL)
        time.sleep(0.01)
    # The holder goes last: the kernel reuses the number of a namespace that has ended.
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, signal.SIGKILL)


def _mount_namespace(pid: int) -> str | None:
    try:
        return str(Path(f"/proc/{pid}/ns/mnt").readlink())
    except OSError:
        return None


def loop_devices(path: Path) -> dict[str, str]:
    """Return the backing files under a lab's directory, by loop device."""
    # The kernel shows a path from another mount namespace relative to its file system, so only the end is compared.
    part = f"/{path.relative_to(PARENT)}/" if path.is_relative_to(PARENT) else f"{path}/"
    devices = (entry.name for entry in BLOCK_DEVICES.glob("loop*"))
    return {device: file for device in devices if part in (file := _backing_file(device))}


def kill_storage_users(storage: Path) -> None:
    """Kill each process that has mounted a part of a Podman's storage, which only that host's own processes do.

    A build step, and a container that is being created, have their own mount namespace and no monitor as a parent.
    """
    layers = bytes(storage / "overlay")
    if layers in Path("/proc/self/mountinfo").read_bytes():
        return  # it was mounted outside of the host, so every process would match
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):  # it has ended
            if layers in (process / "mountinfo").read_bytes():
                os.kill(int(process.name), signal.SIGKILL)


def detach_loop_devices(loops: dict[str, str]) -> list[str]:
    """Detach the devices from `loop_devices`, wait until the kernel has released them, and return any that remain."""

    def attached() -> list[str]:
        return [device for device, file in loops.items() if (now := _backing_file(device)) and file.endswith(now)]

    for device in attached():
        run("losetup", "--detach", f"/dev/{device}", check=False)
    deadline = time.monotonic() + RELEASE_DEADLINE_S
    while attached() and time.monotonic() < deadline:
        time.sleep(0.02)
    return attached()


def _unmount_loop_devices(loops: dict[str, str]) -> None:
    """Unmount the hosts' disks, and the pools that agents on the process runtime have mounted in this namespace."""
    for device in loops:
        run("umount", "--lazy", "--all-targets", f"/dev/{device}", check=False)


def _release_disks(storages: list[dict[str, object]], disks: list[dict[str, object]]) -> None:
    """End the last uses of the hosts' disks, which this namespace has already unmounted."""
    for entry in storages:
        kill_storage_users(Path(str(entry["path"])))
    for entry in disks:
        with contextlib.suppress(OSError):  # it was on another disk
            Path(str(entry["path"])).rmdir()  # this unmounts it in the namespaces of other labs too


def _backing_file(device: str) -> str:
    try:
        return (BLOCK_DEVICES / device / "loop/backing_file").read_text().strip()
    except OSError:
        return ""


def _empty_podman(remote: list[str]) -> None:
    """Remove all containers of a lab's Podman, which also stops their monitor processes."""
    with contextlib.suppress(subprocess.TimeoutExpired):
        run(*remote, "kill", "--all", check=False, timeout_s=30)
        run(*remote, "rm", "--all", "--force", "--time", "0", check=False, timeout_s=60)


def kill_monitored(path: Path) -> None:
    """Kill the containers under a directory as a power failure would: monitors first, so that no exit is recorded."""
    containers = []
    for cmdline in Path("/proc").glob("[0-9]*/cmdline"):
        with contextlib.suppress(OSError):
            arguments = cmdline.read_bytes().split(b"\0")
            if not arguments[0].endswith(b"/conmon") or not any(
                argument.startswith(bytes(path)) for argument in arguments
            ):
                continue
            monitor = int(cmdline.parent.name)
            containers += [value.decode() for option, value in pairwise(arguments) if option == b"-c"]
            children = (cmdline.parent / f"task/{monitor}/children").read_text().split()
            for pid in (monitor, *map(int, children)):
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
    _remove_cgroups(containers)


def _remove_cgroups(containers: list[str]) -> None:
    """Remove the unused cgroups of killed containers. An hour of power failures would leave hundreds."""
    deadline = time.monotonic() + CGROUP_END_DEADLINE_S
    for container in containers:
        for parent in CONTAINER_PARENTS:
            for state in CGROUPS.glob(f"freezer/{parent}/libpod-{container}/freezer.state"):
                with contextlib.suppress(OSError):  # in cgroups v1, a frozen process does not end until it is thawed
                    state.write_text("THAWED")
        for pattern in (*CONTAINER_PARENTS, *(f"*/{parent}" for parent in CONTAINER_PARENTS)):  # cgroups v2, and v1
            for group in CGROUPS.glob(f"{pattern}/libpod-{container}"):
                while group.exists() and time.monotonic() < deadline:
                    try:
                        group.rmdir()
                    except OSError:  # its processes are still ending
                        time.sleep(0.01)


def remove_cgroup_tree(group: Path) -> None:
    """Remove a cgroup and its descendants, waiting for their killed processes to end."""
    deadline = time.monotonic() + PROCESS_END_DEADLINE_S
    while group.exists() and time.monotonic() < deadline:
        try:
            for folder, _, _ in os.walk(group, topdown=False):
                Path(folder).rmdir()
        except OSError:
            time.sleep(0.01)


def data_plane_pids(path: Path) -> list[int]:
    """Return the data plane PIDs of nodes whose data is under the directory. They outlive their agents."""
    found = []
    for cmdline in Path("/proc").glob("[0-9]*/cmdline"):
        with contextlib.suppress(OSError):
            arguments = cmdline.read_bytes().split(b"\0")
            if b"swarmlet.dataplane" in arguments and any(argument.startswith(bytes(path)) for argument in arguments):
                found.append(int(cmdline.parent.name))
    return found


def stop_data_planes(path: Path) -> None:
    for pid in data_plane_pids(path):
        end_process(pid, start_time(pid), signal.SIGKILL)


def secret_folders(path: Path) -> list[Path]:
    """Return the tmpfs directories with task secrets, for nodes whose data is under the directory."""
    nodes = []
    data_directories = (*path.glob("data"), *path.glob("*/data"), *path.glob("*/disk/data"))
    for directory in data_directories:
        with contextlib.suppress(OSError, ValueError, KeyError, TypeError):  # tests damage such files
            nodes.append(json.loads((directory / "identity.json").read_text())["node_id"])
    roots = (Path("/run"), Path(os.environ.get("XDG_RUNTIME_DIR") or f"/run/user/{os.geteuid()}"))
    prefixes = ("/dev/shm/swarmlet-secrets-", *(f"{root}/swarmlet/secrets-" for root in roots))
    return [Path(f"{prefix}{node}") for node in nodes for prefix in prefixes]


def lose_secrets(path: Path) -> None:
    for folder in secret_folders(path):
        shutil.rmtree(folder, ignore_errors=True)


def end_supervised(state: Path) -> None:
    """Kill the tasks under a directory as a power failure would: supervisors first, so that no exit is recorded."""
    for record in state.glob("**/containers/*/run"):
        with contextlib.suppress(OSError, ValueError):
            _, supervisor, supervisor_start, pid, start, *_ = record.read_text().split()
            is_running = start_time(int(pid)) == start  # an exclusive task's first process ends with its supervisor
            end_process(int(supervisor), supervisor_start, signal.SIGKILL)
            if is_running:
                os.killpg(int(pid), signal.SIGKILL)


def sweep(everything: bool = False) -> list[Path]:
    """Remove this user's labs of runs that were killed before cleaning up. `everything` includes kept labs.

    Root removes those of all users.
    """
    swept = []
    for path in PARENT.glob(PREFIX + "*"):
        try:
            if os.geteuid() not in (0, path.stat().st_uid):
                continue
            owner = json.loads((path / "owner").read_text())
        except (FileNotFoundError, ValueError):
            owner = {"pid": -1, "start": None}
        kept = owner["pid"] == 0 and not everything
        alive = owner["pid"] > 0 and owner["start"] is not None and start_time(owner["pid"]) == owner["start"]
        if kept or alive:
            continue
        Workspace(path).close()
        swept.append(path)
    return swept
