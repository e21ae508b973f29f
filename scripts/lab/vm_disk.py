"""Bootable disks for `lab.vm`: a Debian root with the documented installation, plus a kernel, systemd and AppArmor.

A disk is cached, so it holds only swarmlet's dependencies. This checkout's code is a second disk, made for each run.
"""

import fcntl
import hashlib
import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path

from lab import distribution
from lab.conda_tools import CACHE
from lab.workspace import run

CODE = "/usr/src/swarmlet"
"""The mount point of the checkout's code in a guest."""
ADDRESS, GATEWAY = "10.77.0.1", "10.77.0.254"
PACKAGES = "systemd-sysv systemd-resolved udev dbus kmod apparmor openssh-server busybox-static ufw"
EXTRA_PACKAGES = {"trixie": "crun firewalld docker.io", "bookworm": ""}
TIMEOUT_S = 3600.0

# The cloud kernel has NVMe and ext4 built in, so it needs no initial RAM disk.
PREPARE = f"""
export DEBIAN_FRONTEND=noninteractive
rm -f /usr/local/bin/systemctl /etc/containers/containers.conf /etc/pip.conf  # stand-ins for hosts without systemd
printf '#!/bin/sh\\nexit 101\\n' >/usr/sbin/policy-rc.d; chmod +x /usr/sbin/policy-rc.d
apt-get update -qq
cd /tmp
apt-get download -qq $(apt-cache depends linux-image-cloud-amd64 | awk '/Depends: linux-image/ {{print $2}}')
apt-get install -y -qq --no-install-recommends -o Dpkg::Options::=--force-unsafe-io {PACKAGES} $EXTRA
dpkg-deb --fsys-tarfile linux-image-*.deb | tar -x --keep-directory-symlink -C /
depmod $(ls /lib/modules)
apt-get clean; rm -rf linux-image-*.deb /usr/sbin/policy-rc.d /var/lib/apt/lists/*

site=$(echo /opt/swarmlet/current/lib/python3*/site-packages)
rm -r $site/swarmlet; echo {CODE} >$site/checkout.pth; mkdir -p {CODE}
printf '/dev/root / ext4 defaults 0 0\\nLABEL=code {CODE} ext4 ro 0 0\\n' >/etc/fstab
printf '[Match]\\nName=eth0\\n[Network]\\nAddress={ADDRESS}/24\\nGateway={GATEWAY}\\nDNS={GATEWAY}\\n' \\
  >/etc/systemd/network/lab.network
echo IPv6AcceptRA=no >>/etc/systemd/network/lab.network
echo node1 >/etc/hostname; systemd-machine-id-setup
mkdir -p /root/.ssh /var/log/journal; ssh-keygen -q -t ed25519 -N '' -f /root/.ssh/lab
cp /root/.ssh/lab.pub /root/.ssh/authorized_keys; sed -i 's/^UsePAM yes/UsePAM no/' /etc/ssh/sshd_config
usermod --password '*' root
systemctl enable podman.socket systemd-networkd
for unit in firewalld docker.service docker.socket containerd; do systemctl disable $unit || true; done
systemctl mask getty.target apt-daily.timer apt-daily-upgrade.timer dpkg-db-backup.timer fstrim.timer e2scrub_reap \\
  e2scrub_all.timer podman-auto-update.service podman-auto-update.timer ldconfig.service

# Compiling AppArmor's profiles takes minutes under emulation. Only those of container engines matter here.
find /etc/apparmor.d -maxdepth 1 -type f ! -name crun ! -name runc ! -name podman -delete
"""
UPDATE_DEPENDENCIES = """
mkdir -p /run/systemd/resolve; echo "$RESOLVERS" >/etc/resolv.conf
python3 -m pip --python /opt/swarmlet/current/bin/python3 install -q --require-hashes -r /root/requirements.lock
"""


def system_disk(release: str, installed: Callable[[], Path]) -> Path:
    """Return a cached disk. Beside it are the `kernel`, the SSH `key` and the `root` directory that it holds.

    `installed` returns a root directory after the documented installation. A new `requirements.lock` does not need it.
    """
    requirements = (distribution.CHECKOUT / "swarmlet/machines/release/requirements.lock").read_text()
    directory = CACHE / f"vm-{release}-{_stamp(PREPARE + EXTRA_PACKAGES[release])}"
    disk = directory / f"disk-{_stamp(requirements)}"
    CACHE.mkdir(parents=True, exist_ok=True)
    with (CACHE / f"vm-{release}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (directory / "key").exists():
            for old in CACHE.glob(f"vm-{release}-*"):
                shutil.rmtree(old)
            directory.mkdir()
            _prepare_root(release, installed(), directory)
        if not disk.exists():
            for old in directory.glob("disk-*"):
                old.unlink()
            root, unfinished = directory / "root", directory / "disk-unfinished"
            (root / "root/requirements.lock").write_text(requirements)
            _run_in(root, UPDATE_DEPENDENCIES, f"RESOLVERS={Path('/etc/resolv.conf').read_text()}")
            run("mke2fs", "-q", "-t", "ext4", "-d", str(root), str(unfinished), "8G", timeout_s=TIMEOUT_S)
            unfinished.rename(disk)
    return disk


def code_disk(system: Path, target: Path) -> None:
    """Write a disk with this checkout's package, compiled by the guest's Python but at this machine's speed."""
    root = system / "root"
    code = root / CODE.lstrip("/")
    sources = [str(distribution.CHECKOUT / name) for name in ("swarmlet", "configs")]
    excluded = ("--exclude=__pycache__", "--exclude=node_modules")
    run("rsync", "--archive", "--delete", *excluded, *sources, str(code), timeout_s=TIMEOUT_S)
    run("chroot", str(root), "python3", "-m", "compileall", "-q", CODE, timeout_s=TIMEOUT_S)
    run("mke2fs", "-q", "-t", "ext4", "-L", "code", "-d", str(code), str(target), "256M", timeout_s=TIMEOUT_S)


def _prepare_root(release: str, installed: Path, directory: Path) -> None:
    root = directory / "root"
    run("cp", "--archive", "--reflink=auto", str(installed), str(root), timeout_s=TIMEOUT_S)
    _run_in(root, PREPARE, f"EXTRA={EXTRA_PACKAGES[release]}")
    shutil.copy(next(root.glob("boot/vmlinuz-*")), directory / "kernel")
    shutil.copy(root / "root/.ssh/lab", directory / "key")  # last, since it marks the root as complete


def _run_in(root: Path, script: str, variable: str) -> None:
    argv = [*distribution.enter(root), "env", variable, "bash", "-ec", script]
    subprocess.run(argv, stdin=subprocess.DEVNULL, check=True)


def _stamp(made_of: str) -> str:
    return hashlib.sha256(made_of.encode()).hexdigest()[:16]
