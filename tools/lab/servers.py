"""Fresh Debian servers with real systemd, sshd and sudo, and neither Podman nor swarmlet.

    with server_lab() as lab:
        server = lab.create()
        subprocess.run(["ssh", f"deploy@{server.address}", "id"], env=lab.environment)

Each server is an overlay on a cached root directory, with its own namespaces and cgroups, on the lab's bridge. Its apt
mirror is a directory with `MIRRORED_PACKAGES`. `python -m lab.servers [RELEASE]` fills the cache, which needs a real
mirror; the servers need none.

A server cannot change this machine by accident: /sys and /proc/sys (except `net`) are read-only, it sees only its own
cgroups, and it lacks the capabilities for the clock and for kernel modules. It is not a security boundary.

In a lab with `can_lose_power`, a server's files are on a `LoopDisk`, and it has a new boot id after every boot.
"""

import os
import shutil
import signal
import subprocess
import sys
import threading
import uuid
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from lab import distribution, image
from lab.cluster import eventually
from lab.hosts import BOOT_ID, BOOT_ID_HOOK, CONTAINERS_CONF
from lab.internet import Internet, Site
from lab.loop_disk import create_system_disk
from lab.network import Network
from lab.workspace import Workspace, remove_cgroup_tree, run

USER, PASSWORD = "deploy", "correct horse"
"""A user who logs in with the lab's key, and whose sudo needs this password."""
BASE_PACKAGES = "systemd systemd-sysv dbus openssh-server sudo"
MIRRORED_PACKAGES = (
    "podman runc netavark aardvark-dns iptables nftables rsync btrfs-progs restic python3-venv curl catatonit uidmap "
    "busybox-static e2fsprogs git"
)
BOOT_DEADLINE_S = 120.0
LOOP_DEVICES_MAX = 64
"""The kernel adds devices when all are in use, but their files do not appear in a server's /dev."""
PATH = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
DROP_CAPABILITIES = "setpriv --bounding-set=-sys_time,-sys_module,-sys_rawio,-syslog,-wake_alarm,-audit_read"
MASKED_UNITS = (
    "systemd-binfmt.service proc-sys-fs-binfmt_misc.automount proc-sys-fs-binfmt_misc.mount systemd-pstore.service "
    "systemd-journald-audit.socket systemd-modules-load.service dev-hugepages.mount getty.target timers.target "
    "sys-kernel-config.mount sys-kernel-debug.mount sys-kernel-tracing.mount sys-fs-fuse-connections.mount "
    "e2scrub_reap.service"
)

# The mirror's packages are stored uncompressed, which halves the cost of installing them.
BUILD_MIRROR = f"""\
apt-get clean
apt-get install -qq --no-install-recommends --download-only {MIRRORED_PACKAGES}
mkdir /var/mirror; cd /var/mirror
for package in /var/cache/apt/archives/*.deb; do
  file=$(dpkg-deb --field "$package" Package).deb
  dpkg-deb --raw-extract "$package" unpacked
  dpkg-deb -Znone --nocheck --build unpacked "$file" >/dev/null 2>&1
  rm -r unpacked
  dpkg-deb --field "$file"
  printf 'Filename: ./%s\\nSize: %s\\nSHA256: %s\\n\\n' "$file" $(stat -c %s "$file") $(sha256sum <"$file" | cut -c-64)
done >Packages
apt-get clean; rm -rf /var/lib/apt/lists/* /etc/apt/sources.list.d/* /etc/ssh/ssh_host_*
echo 'deb [trusted=yes] file:/var/mirror ./' >/etc/apt/sources.list"""
PREPARE_BASE = f"""
export DEBIAN_FRONTEND=noninteractive
echo force-unsafe-io >/etc/dpkg/dpkg.cfg.d/lab
apt-get update -qq
apt-get install -qq --no-install-recommends {BASE_PACKAGES} >/dev/null
{BUILD_MIRROR}
useradd --create-home --shell /bin/bash --groups sudo {USER}
echo '{USER}:{PASSWORD}' | chpasswd
"""
PREINSTALL = f"apt-get update -qq; DEBIAN_FRONTEND=noninteractive apt-get install -qq {MIRRORED_PACKAGES} >/dev/null"

# On cgroup v2, only leaves may have processes, and systemd has moved itself to init.scope.
JOIN_CGROUPS = """
for group in $CGROUPS; do
  [ ! -d "$group/init.scope" ] || group=$group/init.scope
  echo $$ >"$group/cgroup.procs"
done
exec "$@"
"""
CONNECT = """
ip link add eth0 address "$MAC" type veth peer name "$LINK" netns "$LAB_PID"
ip link set eth0 up; ip link set lo up; eval "$SETUP"
exec "$@"
"""
# `volatile` skips fsync. Podman's storage is outside the overlay, because overlays cannot be stacked for writing.
BOOT = f"""
cd "$DIRECTORY"; rm -rf work; mkdir -p work root containers
mount -t overlay -o "lowerdir=$LOWER,upperdir=upper,workdir=work$VOLATILE" overlay root
cd root
mkdir -p var/lib/containers; mount --bind ../containers var/lib/containers
for folder in run dev; do mount -t tmpfs -o mode=755 tmpfs $folder; done
mkdir dev/net dev/pts dev/shm run/old
for device in null zero full random urandom tty net/tun; do cp -a /dev/$device dev/$device; chmod 666 dev/$device; done
cp -a /dev/loop-control /dev/btrfs-control dev/ || true
for minor in $(seq 0 {LOOP_DEVICES_MAX - 1}); do mknod -m 660 dev/loop$minor b 7 $minor; done
mount -t devpts -o newinstance,ptmxmode=666,mode=620,gid=5 devpts dev/pts; ln -s pts/ptmx dev/ptmx
mount -t proc proc proc
mount --bind proc/sys/net proc/sys/net; mount --rbind proc/sys proc/sys; mount -o remount,bind,ro proc/sys
[ -n "$VOLATILE" ] || {{ cat proc/sys/kernel/random/uuid >run/boot_id; mount --bind -o ro run/boot_id {BOOT_ID}; }}
[ ! -e proc/sysrq-trigger ] || mount --bind -o ro proc/sysrq-trigger proc/sysrq-trigger
mount -t sysfs sysfs sys; mount -o remount,bind,ro sys
mount -t tmpfs -o mode=755 tmpfs sys/fs/cgroup
echo "$HIERARCHIES" | while read -r target type options; do
  mkdir -p ".$target"; mount -t "$type" -o "$options" cgroup ".$target"
done
pivot_root . run/old; umount -l run/old; mount --make-rshared /
exec {DROP_CAPABILITIES} env -i container=lab /lib/systemd/systemd --unit=multi-user.target
"""


class Server:
    """A server, which `ServerLab.create` has booted."""

    def __init__(
        self, workspace: Workspace, network: Network, index: int, name: str, lower: Path, *, can_lose_power: bool
    ) -> None:
        self.name, self.address = name, network.address(index)
        self.link = f"{network.tag}v{index}"
        """This machine's end of the server's network link."""
        self.directory = workspace.path / f"server{index}"
        self._workspace, self._network, self._index, self._lower = workspace, network, index, lower
        self._hierarchies = run("findmnt", "-rn", "--types=cgroup,cgroup2", "--output=TARGET,FSTYPE,FS-OPTIONS").strip()
        group = f"{workspace.path.name}-{index}"
        self.cgroups = [Path(line.split()[0], group) for line in self._hierarchies.splitlines()]
        self._outside: subprocess.Popen[bytes] | None = None
        self._can_lose_power, self._has_lost_power = can_lose_power, False
        self._disk = create_system_disk(workspace, self.directory) if can_lose_power else None

    def run(self, commands: str, check: bool = True, timeout_s: float = 300.0) -> str:
        """Run shell commands as root and return their standard output. Raises `ChildProcessError` if one fails."""
        enter = ["nsenter", "--all", f"--target={self._init_pid()}", *DROP_CAPABILITIES.split()]
        argv = [*self._join_cgroups(), *enter, "env", "-i", PATH, "HOME=/root", "sh", "-ec", commands]
        done = subprocess.run(
            argv, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=timeout_s, check=False
        )
        if check and done.returncode:
            raise ChildProcessError(f"{self.name}: status {done.returncode}\n$ {commands}\n{done.stdout}{done.stderr}")
        return done.stdout.strip()

    def path(self, inside: str) -> Path:
        """Return the path at which this machine sees a file of the running server. Absolute symlinks lead outside."""
        return Path(f"/proc/{self._init_pid()}/root{inside}")

    def count_received_bytes(self) -> int:
        """Return how much the server has received over its network link since it booted."""
        return int(Path(f"/sys/class/net/{self.link}/statistics/tx_bytes").read_text())

    def load_image(self, *names: str) -> None:
        """Load the lab's busybox image into Podman, with further names. It has the same id on all servers."""
        saved, inside = self._workspace.path / "saved-image.tar", self.path("/var/tmp/image.tar")
        with _IMAGE_LOCK:
            if saved.exists():
                shutil.copy(saved, inside)
                self.run("podman load --quiet --input /var/tmp/image.tar")
            else:
                image.build_archive(inside)
                self.run(f"cd /var/tmp; podman import image.tar {image.NAME}; podman save {image.NAME} >image.tar")
                shutil.copy(inside, saved)
        if names:
            self.run(f"podman tag {image.NAME} {' '.join(names)}")
        self._sync()  # no registry has this image, so a node could not repair it

    def power_on(self) -> None:
        """Boot the server and wait until systemd has started its units."""
        if self._has_lost_power and not self._can_lose_power:
            raise RuntimeError(f"{self.name} has kept its unsynced writes: create its lab with can_lose_power=True")
        self._sync()
        for group in self.cgroups:
            self._workspace.create_cgroup(group)
        variables = {
            "DIRECTORY": self.directory,
            "LOWER": self._lower,
            "VOLATILE": "" if self._can_lose_power else ",volatile",
            "HIERARCHIES": self._hierarchies,
            "LAB_PID": os.getpid(),
            "LINK": self.link,
            "MAC": f"02:77:00:00:{self._network.subnet:02x}:{self._index:02x}",
            "SETUP": self._network.format_setup(self._index),
        }
        argv = [
            *("env", "-i", PATH, *(f"{name}={value}" for name, value in variables.items()), *self._join_cgroups()),
            *("unshare", "--net", "sh", "-ec", CONNECT, "connect"),
            *("unshare", "--mount", "--pid", "--uts", "--ipc", "--cgroup", "--fork", "--kill-child", "sh", "-ec", BOOT),
        ]
        log = self.directory.with_suffix(".log")
        outside = self._outside = self._workspace.spawn(argv, log)
        # Not by a command: until the root is changed, that would run among this machine's own files.
        eventually(
            f"{self.name} runs systemd",
            lambda: outside.poll() is not None or self._runs_systemd(),
            BOOT_DEADLINE_S,
        )
        if outside.poll() is not None:
            raise RuntimeError(f"{self.name} did not boot: {log.read_text()}")
        self._network.attach(self._index, self.link)
        self.run("systemctl is-system-running --wait || systemctl is-active ssh", timeout_s=BOOT_DEADLINE_S)

    def power_off(self) -> None:
        """Cut the power, unless the server has shut itself down. Its synced files stay for `power_on`."""
        is_running = self._outside is not None and self._outside.poll() is None
        self._has_lost_power |= is_running
        if is_running and self._disk is not None:
            run("ip", "link", "set", self.link, "down", check=False)  # or its peers would see it fail
            self._disk.cut_power()
        if self._outside is not None:
            with suppress(OSError):  # it has shut itself down
                os.kill(self._init_pid(), signal.SIGKILL)
            for state in (state for group in self.cgroups for state in group.rglob("freezer.state")):
                with suppress(OSError):  # in cgroups v1, a frozen process does not end until it is thawed
                    state.write_text("THAWED")
            try:
                self._outside.wait(BOOT_DEADLINE_S)
            finally:
                self._outside.kill()
                self._outside = None
        run("ip", "link", "del", self.link, check=False)
        for group in self.cgroups:
            remove_cgroup_tree(group)
        if is_running and self._disk is not None:
            self._disk.unmount()
            self._disk.remount()

    def delete_files(self) -> None:
        if self._disk is None:
            shutil.rmtree(self.directory)
        else:
            self._disk.unmount()

    def _sync(self) -> None:
        if self._disk is not None:
            self._disk.sync()

    @property
    def has_shut_down(self) -> bool:
        """Whether the server has powered off or rebooted by itself. In its PID namespace, both only end systemd."""
        return self._outside is not None and self._outside.poll() is not None

    def _runs_systemd(self) -> bool:
        return all(self.path(file).exists() for file in ("/etc/dpkg/dpkg.cfg.d/lab", "/run/dbus/system_bus_socket"))

    def _init_pid(self) -> int:
        assert self._outside is not None, f"{self.name} has no power"
        children = Path(f"/proc/{self._outside.pid}/task/{self._outside.pid}/children").read_text().split()
        if not children:
            raise ProcessLookupError(f"{self.name} is not running")
        return int(children[0])

    def _join_cgroups(self) -> list[str]:
        return ["env", f"CGROUPS={' '.join(map(str, self.cgroups))}", "sh", "-ec", JOIN_CGROUPS, "join"]


_IMAGE_LOCK = threading.Lock()


class ServerLab:
    """Servers, and the ssh configuration that reaches them. Threads may create and destroy servers."""

    def __init__(
        self, workspace: Workspace, release: str, sites: Sequence[Site] = (), *, can_lose_power: bool = False
    ) -> None:
        """With `sites`, servers are created at those places on an emulated internet instead of on one bridge."""
        self.workspace, self.release = workspace, release
        self.network = Internet(workspace, sites) if sites else Network(workspace)
        self.servers: list[Server] = []
        self._can_lose_power = can_lose_power
        self._indexes = iter(range(1, 254))
        folder = workspace.path / "ssh"
        (folder / "bin").mkdir(parents=True)
        self.key, self.known_hosts, self.ssh_config = folder / "key", folder / "known_hosts", folder / "config"
        _generate_key(self.key)
        self.ssh_config.write_text(
            f"IdentityFile {self.key}\nIdentitiesOnly yes\nIdentityAgent none\nUserKnownHostsFile {self.known_hosts}\n"
            "GlobalKnownHostsFile /dev/null\nStrictHostKeyChecking yes\nUpdateHostKeys no\n"
            "KexAlgorithms curve25519-sha256\n"  # the default costs ten times as much CPU
        )
        # ssh finds its configuration through the password database and ignores HOME.
        (folder / "bin/ssh").write_text(f'#!/bin/sh\nexec {shutil.which("ssh")} -F {self.ssh_config} "$@"\n')
        (folder / "bin/ssh").chmod(0o755)
        self.environment = {name: value for name, value in os.environ.items() if not name.startswith("SWARMLET_")} | {
            "PATH": f"{folder / 'bin'}:{os.environ['PATH']}",
            "XDG_CONFIG_HOME": str(workspace.path / "config"),
            "XDG_RUNTIME_DIR": str(workspace.path),
        }
        """The environment for `ssh` and the CLI, with the lab's own contexts and ssh control sockets."""

    def create(self, name: str | None = None, *, preinstalled: bool = False) -> Server:
        """Boot a new server at a new address. With `preinstalled`, it already has `MIRRORED_PACKAGES`."""
        index = next(self._indexes)
        lower = prepare_root(self.release, preinstalled)
        name = name or f"server{index}"
        server = Server(self.workspace, self.network, index, name, lower, can_lose_power=self._can_lose_power)
        self._write_files(server)
        self.servers.append(server)
        server.power_on()
        return server

    def destroy(self, server: Server) -> None:
        """Power a server off and delete its files."""
        server.power_off()
        self.servers.remove(server)
        server.delete_files()

    def _write_files(self, server: Server) -> None:
        root = server.directory / "upper"
        files = {
            "etc/hostname": f"{server.name}\n",
            "etc/hosts": f"127.0.0.1 localhost\n::1 localhost\n127.0.1.1 {server.name}\n",
            "etc/resolv.conf": "nameserver 127.0.0.1\n",  # look-ups fail at once
            "etc/machine-id": f"{uuid.uuid4().hex}\n",
            "etc/containers/containers.conf": CONTAINERS_CONF,
            "etc/ssh/authorized_keys": self.key.with_suffix(".pub").read_text(),
            "etc/ssh/sshd_config.d/lab.conf": "AuthorizedKeysFile /etc/ssh/authorized_keys .ssh/authorized_keys\n",
            "etc/systemd/system.conf.d/lab.conf": "[Manager]\nShowStatus=no\n",
        }
        if self._can_lose_power:
            files["usr/share/containers/oci/hooks.d/boot_id.json"] = BOOT_ID_HOOK
            # The agent's sandbox gets a /proc of its own, and its leases count only with its containers' boot id.
            boot_id_mount = f"[Service]\nBindReadOnlyPaths=/run/boot_id:/{BOOT_ID}\n"
            files["usr/lib/systemd/system/swarmlet.service.d/lab.conf"] = boot_id_mount
        for name, text in files.items():
            (root / name).parent.mkdir(parents=True, exist_ok=True)
            (root / name).write_text(text)
        (root / "etc/systemd/system").mkdir()
        for unit in MASKED_UNITS.split():
            (root / "etc/systemd/system" / unit).symlink_to("/dev/null")
        run("chmod", "-R", "u=rwX,go=rX", str(root))
        host_key = _generate_key(root / "etc/ssh/ssh_host_ed25519_key")
        with self.known_hosts.open("a") as known_hosts:
            known_hosts.write(f"{server.address} {host_key}")


@contextmanager
def server_lab(
    release: str = "bookworm", sites: Sequence[Site] = (), *, can_lose_power: bool = False
) -> Iterator[ServerLab]:
    """Yield a lab without servers, and remove everything afterwards. Raises `distribution.CantBeHad`."""
    prepare_root(release, preinstalled=False)
    with ExitStack() as cleanup:
        workspace = Workspace.create()
        cleanup.callback(workspace.close)
        lab = ServerLab(workspace, release, sites, can_lose_power=can_lose_power)
        try:
            yield lab
        finally:
            for server in lab.servers:
                cleanup.callback(server.power_off)


def prepare_root(release: str, preinstalled: bool) -> Path:
    """Return the cached root directory of a server, building it if needed. Raises `distribution.CantBeHad`."""
    base = distribution.prepared(release, "server", PREPARE_BASE, lambda root: run_in(root, PREPARE_BASE))
    if not preinstalled:
        return base

    def preinstall(root: Path) -> None:
        shutil.rmtree(root)
        run("cp", "--archive", "--reflink=auto", str(base), str(root), timeout_s=600)
        run_in(root, PREINSTALL)

    return distribution.prepared(release, "preinstalled", PREPARE_BASE + PREINSTALL, preinstall)


def run_in(root: Path, commands: str) -> None:
    """Run shell commands in a root directory that is being prepared."""
    # Package scripts run here too, and must not change this machine's kernel settings.
    protect = "mount --bind -o ro /proc/sys /proc/sys; mount -o remount,bind,ro /sys"
    argv = [*distribution.enter(root), "sh", "-ec", f"{protect}\n{commands}"]
    subprocess.run(argv, stdin=subprocess.DEVNULL, check=True)


def _generate_key(path: Path) -> str:
    """Write an ssh key pair and return the public key."""
    run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-C", "lab", "-f", str(path))
    return path.with_suffix(".pub").read_text()


if __name__ == "__main__":
    print(prepare_root(sys.argv[1] if sys.argv[1:] else "bookworm", preinstalled=True))
