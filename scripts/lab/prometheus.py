"""Debian's Prometheus and promtool, unpacked into the lab's cache. Installing the package would start a service."""

import fcntl
import platform
import tempfile
from pathlib import Path

from lab.conda_tools import CACHE, INSTALL_TIMEOUT_S
from lab.workspace import run


def unpack_prometheus() -> Path:
    """Return the directory with both programs, downloading them on first use."""
    root = CACHE / f"prometheus-{platform.freedesktop_os_release()['VERSION_CODENAME']}"
    CACHE.mkdir(parents=True, exist_ok=True)
    with (CACHE / "prometheus.lock").open("w") as lock, tempfile.TemporaryDirectory(dir=CACHE) as directory:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not root.exists():
            run("apt-get", "update", "-qq", check=False, timeout_s=INSTALL_TIMEOUT_S)  # needs root
            unpacked = Path(directory) / "root"
            for name in ("prometheus", "promtool"):  # one package in Debian 12, two in Debian 13
                if not (unpacked / "usr/bin" / name).exists():
                    run("env", "-C", directory, "apt-get", "download", "-qq", name, timeout_s=INSTALL_TIMEOUT_S)
                    run("dpkg-deb", "--extract", str(next(Path(directory).glob(f"{name}_*.deb"))), str(unpacked))
            unpacked.rename(root)
    return root / "usr/bin"
