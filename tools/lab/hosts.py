"""Lab hosts: a network namespace with its own Podman, or a loopback address if those are unavailable.

Both kinds can run programs, lose power and come back. A host with Podman also has its own mounts, shared by its engine
and its agent, and its own `/srv`: on a shared disk, a service that starts on the wrong host would still find its data.

A Podman host that is created with `can_lose_power` keeps its files on a `LoopDisk`, so a power cut drops its unsynced
writes, and it has a new boot id after every boot. Any other Podman host refuses to return from a power cut. On the
process runtime, a power cut only kills processes.
"""

import json
import os
import shlex
import shutil
import signal
import subprocess
import sys
import time
import uuid
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from lab import image
from lab.bridge import filter_bridges
from lab.loop_disk import LoopDisk, create_system_disk
from lab.network import Network
from lab.outbound import ALLOW_LOOPBACK
from lab.workers import LOOPBACK_NETWORK
from lab.workspace import (
    Workspace,
    detach_loop_devices,
    end_mount_namespace,
    end_supervised,
    kill_monitored,
    kill_storage_users,
    loop_devices,
    lose_secrets,
    run,
    start_time,
    stop_data_planes,
)

PODMAN_PACKAGES = (
    "podman",
    "runc",
    "netavark",
    "aardvark-dns",
    "iptables",
    "busybox-static",
    "nftables",
    "iproute2",
    "conmon",
)
SOCKET_DEADLINE_S = 60.0
EMPTY_AT_BOOT = ("/run/containers", "/run/netns", "/run/runc")
"""Directories with engines' in-memory container state, which must be private to a host and empty after a boot."""
MOUNT_EMPTY = " && ".join(f"mkdir -p {folder} && mount -t tmpfs tmpfs {folder}" for folder in EMPTY_AT_BOOT)
BOOT_ID = "proc/sys/kernel/random/boot_id"
BOOT_ID_HOOK = json.dumps(
    {
        "version": "1.0.0",
        "hook": {
            "path": "/bin/mount",
            "args": f"mount --no-mtab --no-canonicalize --bind /{BOOT_ID} {BOOT_ID}".split(),
        },
        "when": {"always": True},
        "stages": ["createContainer"],
    }
)
"""Gives containers their host's boot id, which the lease guards of earlier versions read.

runc refuses such a mount, but a hook may add it.
At this stage the hook runs in the container's mount namespace, with the future root as its working directory.
"""
PROGRAM_DIRECTORIES = (Path(__file__).parents[2], Path(sys.prefix), Path(sys.base_prefix))
"""The checkout, its virtual environment and Python, from which the hosts run their agents."""
DROP_TABLE = "swarmlet_lab"
CONTAINERS_CONF = """\
[containers]
default_ulimits = ["nofile=4096:4096", "nproc=4096:4096"]
[engine]
runtime = "runc"
"""


def why_no_links() -> str | None:
    """Return why hosts with links that can be cut are unavailable, or None if they are available."""
    if os.geteuid() != 0:
        return "needs root for network namespaces"
    missing = [tool for tool in ("ip", "nsenter") if shutil.which(tool) is None]
    return f"needs {', '.join(missing)}: apt-get install iproute2 util-linux" if missing else None


def why_no_namespaces() -> str | None:
    """Return why Podman hosts are unavailable and how to fix it, or None if they are available."""
    if os.geteuid() != 0:
        return "needs root for network namespaces and Podman: run it with sudo, or use the process runtime"
    missing = [tool for tool in ("podman", "runc", "nft", "ip") if shutil.which(tool) is None]
    if not image.BUSYBOX.exists():
        missing.append("busybox-static")
    if missing:
        return f"needs {', '.join(missing)}: apt-get install {' '.join(PODMAN_PACKAGES)}"
    return None


@contextmanager
def rate_limited(link: str, megabytes_per_s: float) -> Iterator[None]:
    """Limit what is sent into a link during the block. For a host's `link`, that is what the host receives."""
    limit = ("rate", f"{megabytes_per_s * 8}mbit", "burst", "256k", "latency", "50ms")
    run("tc", "qdisc", "add", "dev", link, "root", "tbf", *limit)
    try:
        yield
    finally:
        run("tc", "qdisc", "del", "dev", link, "root")


def format_srv_mounts(own_srv: Path, programs: Iterable[Path]) -> list[str]:
    """Return the commands that give a host its own `/srv`, in which the directories of `programs` stay visible."""
    commands = []
    for directory in sorted({program.resolve() for program in programs}):
        if directory.is_relative_to("/srv"):
            source = shlex.quote(str(directory))
            target = shlex.quote(str(own_srv / directory.relative_to("/srv")))
            # Read-only, so that a host that clears its /srv cannot delete the checkout.
            commands.append(f"mkdir -p {target} && mount --bind -o ro {source} {target}")
    return [*commands, f"mount --rbind {own_srv} /srv"]


class Host:
    """The base class of hosts: a name, an address, a directory and long-running processes."""

    runtime: str

    def __init__(self, workspace: Workspace, index: int, address: str) -> None:
        self.workspace = workspace
        self.index = index
        self.name = f"node{index}"
        self.thaws: list[float] = []
        """When it has resumed after being frozen, in seconds since this machine's boot."""
        self.address = address
        """The address at which this machine reaches the host."""
        self.local_address = address
        """The address on its own interface, which differs behind NAT."""
        self.directory = workspace.path / self.name
        self.directory.mkdir()
        self.directory.chmod(0o755)
        self.files = self.directory
        """The directory of the agent's and the engine's data. Logs and the lab's own files are in `directory`."""
        self.disks: list[LoopDisk] = []
        """The disks that lose unsynced writes in a power cut. The first one holds `files`."""

    def start(
        self, argv: list[str], log: str, env: dict[str, str] | None = None, engine: bool = False
    ) -> subprocess.Popen[bytes]:
        return self.workspace.spawn([*self.enter(), *argv], self.directory / log, env=env, engine=engine)

    def enter(self) -> list[str]:
        """Return the command prefix that runs a command on this host."""
        return []

    def enter_mounts(self) -> list[str]:
        """Return the command prefix that gives a command this host's mounts."""
        return []

    def settings(self) -> dict[str, str]:
        """Return the agent settings that are specific to this host."""
        raise NotImplementedError

    def cut(self) -> None:
        """Cut the host's network link, if it has one."""

    def sync(self) -> None:
        """Make all writes so far survive a power cut, such as files and images that a test has put on the host."""
        for disk in self.disks:
            disk.sync()

    def cut_disks(self) -> None:
        """Take the first step of `power_off`, which is instant, so that several hosts can lose power together."""

    def power_off(self) -> None:
        raise NotImplementedError

    def halt(self) -> None:
        """End all of the host's processes, and keep their writes."""
        self.power_off()

    def power_on(self) -> None:
        raise NotImplementedError


class NamespaceHost(Host):
    runtime = "podman"

    def __init__(
        self,
        workspace: Workspace,
        index: int,
        network: Network,
        archive: Path,
        images: Path | None = None,
        *,
        can_lose_power: bool = False,
    ) -> None:
        """Create the host. `images` is a Podman storage directory with additional images."""
        super().__init__(workspace, index, network.address(index))
        self._network, self._images = network, images
        self.namespace = f"{network.tag}n{index}"
        self.link = f"{network.tag}v{index}"
        self.socket = self.directory / "podman.sock"
        self._can_lose_power, self._has_lost_power, self._has_dead_disks = can_lose_power, False, False
        if can_lose_power:
            self._add_first_disk()
            (self.files / "copies").mkdir()
        self.srv = self.files / "srv"
        """The host's `/srv`, as seen from outside."""
        self.srv.mkdir()
        self._service: subprocess.Popen[bytes] | None = None
        self._mounts: subprocess.Popen[bytes] | None = None
        self.engine_environment: dict[str, str] = {}
        """Environment variables for the next start of the Podman service."""
        self._make_namespace()
        self.workspace.record("podman", remote=self.podman())
        self.workspace.record("storage", path=str(self.files / "root"))
        self._boot()
        self._take_image(archive)
        self.sync()

    def _add_first_disk(self) -> None:
        if disk := create_system_disk(self.workspace, self.directory / "disk"):
            self.files, self.disks = disk.path, [disk]

    def _take_image(self, archive: Path) -> None:
        """Load the same image as all other hosts. Separate imports would create different images."""
        saved = self.workspace.path / "saved-image.tar"
        if saved.exists():
            run(*self.podman(), "load", "--input", str(saved))
        else:
            run(*self.podman(), "import", str(archive), image.NAME)
            run(*self.podman(), "save", "--output", str(saved), image.NAME)

    @property
    def bridge(self) -> str:
        """The link through which this machine sends to all hosts. Traffic between hosts bypasses its queue."""
        return self._network.bridge

    def enter(self) -> list[str]:
        # Not `ip netns exec`: it mounts /sys anew, and the OCI runtime then finds no cgroups.
        return ["nsenter", f"--net=/run/netns/{self.namespace}"]

    def enter_mounts(self) -> list[str]:
        assert self._mounts is not None, f"{self.name} has no power"
        return ["nsenter", "--mount", f"--target={self._mounts.pid}"]

    def podman(self) -> list[str]:
        """Return the command prefix for a Podman command against this host's engine, run from outside."""
        return ["podman", "--remote", "--url", f"unix://{self.socket}"]

    def settings(self) -> dict[str, str]:
        return {"runtime.kind": "podman", "runtime.podman_socket": f"unix://{self.socket}"}

    def cut_disks(self) -> None:
        if self._mounts is None or self._has_dead_disks:
            return
        self._has_lost_power = self._has_dead_disks = True
        for disk in reversed(self.disks):  # the path to a later disk leads through the first
            disk.cut_power()

    def power_off(self) -> None:
        """Cut the power: the host goes silent, loses its unsynced writes, and its processes die without a record.

        Afterwards, `files` holds what the next boot will find.
        """
        self.cut()
        self.cut_disks()
        self.halt()

    def halt(self) -> None:
        self.cut()
        self.kill_engine()
        kill_monitored(self.directory)
        loops = loop_devices(self.directory)
        if self._mounts is not None:
            end_mount_namespace(self._mounts.pid, start_time(self._mounts.pid))
            self._mounts.wait()
            self._mounts = None
        kill_storage_users(self.files / "root")
        # Mounting a pool's file a second time at the next boot would corrupt it.
        if busy := detach_loop_devices(loops):
            raise RuntimeError(f"{self.name} still uses {', '.join(busy)} after losing power")
        stop_data_planes(self.directory)
        if self._has_dead_disks:
            self._recover_disks()
        lose_secrets(self.directory)
        for lost in ("run", "tmp"):
            shutil.rmtree(self.directory / lost, ignore_errors=True)
        # The engine reassigns its addresses, and a surviving bridge would keep stale ARP entries for them.
        for bridge in json.loads(run("ip", "-j", "-n", self.namespace, "link", "show", "type", "bridge")):
            run("ip", "-n", self.namespace, "link", "del", bridge["ifname"], check=False)  # or the engine just has

    def _recover_disks(self) -> None:
        self._has_dead_disks = False
        if self.disks:
            self.disks[0].unmount()
        for disk in self.disks:
            disk.remount()

    def power_on(self) -> None:
        if self._has_lost_power and not self._can_lose_power:
            raise RuntimeError(f"{self.name} has kept its unsynced writes: create its cluster with can_lose_power=True")
        self.sync()  # what a test has changed while the host was off
        self.heal()
        self._boot()

    def kill_engine(self) -> None:
        """Kill only the Podman service, mid-operation. Containers keep running."""
        if self._service is not None:
            self._service.kill()
            self._service.wait()
            self._service = None

    @contextmanager
    def engine_stopped(self) -> Iterator[None]:
        """Pause the engine for the block, so that it accepts connections but never responds."""
        assert self._service is not None
        os.kill(self._service.pid, signal.SIGSTOP)
        try:
            yield
        finally:
            os.kill(self._service.pid, signal.SIGCONT)

    @contextmanager
    def engine_replaced(self) -> Iterator[None]:
        """Start another Podman service on the same socket. The old one keeps its connections during the block."""
        former = self._service
        assert former is not None
        self.start_engine()
        try:
            yield
        finally:
            former.kill()
            former.wait()

    def cut(self) -> None:
        run("ip", "link", "set", self.link, "down")

    def heal(self) -> None:
        run("ip", "link", "set", self.link, "up")

    @contextmanager
    def frozen(self) -> Iterator[None]:
        """Stop the host for the block, as a live migration does: no process runs, and no packet is answered."""
        stopped: set[int] = set()
        self.cut()
        try:
            while new := _find_processes(self.namespace) - stopped:  # a process may fork before its signal arrives
                _signal_all(new, signal.SIGSTOP)
                stopped |= new
            yield
        finally:
            self.heal()
            self.thaws.append(time.clock_gettime(time.CLOCK_BOOTTIME))
            # A host resumes all at once. Between two signals from here, other threads may hold the interpreter's lock.
            run("kill", "-CONT", *map(str, sorted(stopped)), check=False)

    def drop(self, *filters: str) -> None:
        """Drop matching packets in both directions. Each filter is an nftables expression with `PEER` for the address.

        `drop("ip PEER 10.77.0.2", "ip PEER 10.77.0.3 udp dport 8421")` cuts off one host, and another's datagrams.
        """
        chains = "".join(
            f"chain {hook} {{ type filter hook {hook} priority 0; policy accept; {rules} }}\n"
            for hook, argument in (("input", "saddr"), ("output", "daddr"))
            for rules in [" ".join(f"{other_filter.replace('PEER', argument)} drop;" for other_filter in filters)]
        )
        run(*self.enter(), "nft", f"table inet {DROP_TABLE} {{\n{chains}}}")

    def undrop(self) -> None:
        run(*self.enter(), "nft", "delete", "table", "inet", DROP_TABLE)

    def _make_namespace(self) -> None:
        if Path("/run/netns", self.namespace).exists():  # once recorded, the clean-up would delete it
            raise RuntimeError(f"the network namespace {self.namespace} belongs to another lab")
        self.workspace.record("netns", name=self.namespace)
        self.workspace.record("link", name=self.link)
        run("ip", "netns", "add", self.namespace)
        run("ip", "link", "add", self.link, "type", "veth", "peer", "name", "eth0", "netns", self.namespace)
        self._network.attach(self.index, self.link)
        setup = f"ip link set eth0 up; ip link set lo up; {self._network.format_setup(self.index)}"
        run(*self.enter(), "sh", "-ec", setup)
        self.local_address = self._network.local_address(self.index)
        filter_bridges(self.index % 2 == 0, *self.enter())  # users have hosts of both kinds

    def _boot(self) -> None:
        """Create the host's private mounts, which outlive its engine and last until the next boot."""
        mounted = self.directory / "mounted"
        mounted.unlink(missing_ok=True)
        steps = [MOUNT_EMPTY, *format_srv_mounts(self.srv, PROGRAM_DIRECTORIES)]
        if self._can_lose_power:
            steps += self._renew_boot_id()
        script = " && ".join([*steps, f"touch {mounted}", "exec sleep infinity"])
        self._mounts = self.start(["unshare", "-m", "sh", "-c", script], "mounts.log", engine=True)
        self._wait_for(mounted, self._mounts, "mounts.log")
        self.workspace.record("mount-namespace", pid=self._mounts.pid, start=start_time(self._mounts.pid))
        self.start_engine()

    def _renew_boot_id(self) -> list[str]:
        """Choose a boot id for the host and its containers, and return the commands that mount it on the host."""
        boot_id = self.directory / "boot_id"
        boot_id.write_text(f"{uuid.uuid4()}\n")
        boot_id.chmod(0o444)
        (self.directory / "hooks").mkdir(exist_ok=True)
        (self.directory / "hooks/boot_id.json").write_text(BOOT_ID_HOOK)
        # A user namespace may mount /proc only if it can already see one in which nothing is covered.
        uncovered = "/run/containers/proc"
        return [f"mount --bind {boot_id} /{BOOT_ID}", f"mkdir {uncovered}", f"mount -t proc proc {uncovered}"]

    def local_podman(self) -> list[str]:
        """Return the Podman command as a user on this host would run it, without the service."""
        where = self.directory
        podman = (
            f"podman --root {self.files}/root --network-config-dir {self.files}/net "
            f"--runroot {where}/run --tmpdir {where}/tmp "
            f"{f'--storage-opt overlay.imagestore={self._images} ' if self._images else ''}"
        )
        return [*self.enter_mounts(), *podman.split()]

    def start_engine(self) -> None:
        conf = self.directory / "containers.conf"
        # An interrupted pull leaves its files behind, by default in this machine's /var/tmp.
        power_settings = f'hooks_dir = ["{self.directory}/hooks"]\nimage_copy_tmp_dir = "{self.files}/copies"\n'
        conf.write_text(CONTAINERS_CONF + (power_settings if self._can_lose_power else ""))
        self.socket.unlink(missing_ok=True)
        self._service = self.start(
            [*self.local_podman(), "system", "service", "--time=0", f"unix://{self.socket}"],
            "podman.log",
            env={**os.environ, "CONTAINERS_CONF": str(conf), **self.engine_environment},
            engine=True,
        )
        self._wait_for(self.socket, self._service, "podman.log")

    @property
    def service_pid(self) -> int:
        """The process ID of the running Podman service."""
        assert self._service is not None
        return self._service.pid

    def _wait_for(self, file: Path, process: subprocess.Popen[bytes], log: str) -> None:
        deadline = time.monotonic() + SOCKET_DEADLINE_S
        while not file.exists():
            if time.monotonic() > deadline or process.poll() is not None:
                raise RuntimeError(f"the host did not start: {(self.directory / log).read_text()}")
            time.sleep(0.01)


class LinkedHost(NamespaceHost):
    """A network namespace with plain processes and a link that can be cut. It is quick to create and needs root."""

    runtime = "process"

    def __init__(self, workspace: Workspace, index: int, network: Network) -> None:
        Host.__init__(self, workspace, index, network.address(index))
        self._network = network
        self.namespace = f"{network.tag}n{index}"
        self.link = f"{network.tag}v{index}"
        workspace.record("state", path=str(self.directory))
        image.build_directory(self.directory / "images")
        self._make_namespace()

    def enter_mounts(self) -> list[str]:
        return []

    def settings(self) -> dict[str, str]:
        return {"runtime.kind": "process", "runtime.images_dir": str(self.directory / "images")}

    def cut_disks(self) -> None:
        return

    def halt(self) -> None:
        self.cut()
        stop_data_planes(self.directory)
        lose_secrets(self.directory)
        end_supervised(self.directory)

    def power_on(self) -> None:
        self.heal()


class LoopbackHost(Host):
    """A host that needs no privileges: a loopback address and plain processes, without isolation."""

    runtime = "process"

    def __init__(self, workspace: Workspace, index: int) -> None:
        super().__init__(workspace, index, f"{LOOPBACK_NETWORK}.{index}")
        workspace.record("state", path=str(self.directory))
        image.build_directory(self.directory / "images")

    def settings(self) -> dict[str, str]:
        return {
            "address": f"{self.address}:8421",
            "api.listen": f"{self.address}:8420",
            "proxy.listen_address": self.address,
            "runtime.kind": "process",
            "runtime.images_dir": str(self.directory / "images"),
            "outbound.allow": ALLOW_LOOPBACK,  # where the tests' servers are
            # This host cannot go silent: its kernel refuses connections to a dead agent, which shows that it is up.
            "scheduling.agent_grace": "1s",
        }

    def power_off(self) -> None:
        stop_data_planes(self.directory)
        lose_secrets(self.directory)
        end_supervised(self.directory)

    def power_on(self) -> None:
        return


def make_hosts(
    workspace: Workspace,
    count: int,
    runtime: str,
    images: Path | None = None,
    network: Network | None = None,
    *,
    can_lose_power: bool = False,
) -> list[Host]:
    """Create hosts for `runtime`: "process", "linked" or "podman". Without a `network`, they share a new bridge."""
    if runtime == "process":
        return [LoopbackHost(workspace, index) for index in range(1, count + 1)]
    network = network or Network(workspace)
    if runtime == "linked":
        return [LinkedHost(workspace, index, network) for index in range(1, count + 1)]
    archive = workspace.path / "image.tar"
    image.build_archive(archive)
    indexes = range(1, count + 1)
    return [
        NamespaceHost(workspace, index, network, archive, images, can_lose_power=can_lose_power) for index in indexes
    ]


def _find_processes(namespace: str) -> set[int]:
    """Return the processes in a network namespace and their descendants, which include a host's containers."""
    inode, found = Path("/run/netns", namespace).stat().st_ino, set()
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if (process / "ns/net").stat().st_ino == inode:
                found.add(int(process.name))
    unvisited = list(found)
    while unvisited:
        with suppress(OSError):
            for children in Path(f"/proc/{unvisited.pop()}/task").glob("*/children"):
                new = set(map(int, children.read_text().split())) - found
                found |= new
                unvisited += new
    return found


def _signal_all(processes: set[int], number: int) -> None:
    for pid in processes:
        with suppress(ProcessLookupError):
            os.kill(pid, number)
