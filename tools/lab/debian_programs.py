"""Servers from Debian's packages, unpacked into the lab's cache. Installing the packages would start a service."""

import fcntl
import platform
import tempfile
from pathlib import Path

from lab.conda_tools import CACHE, INSTALL_TIMEOUT_S
from lab.distribution import find_mirror
from lab.workspace import run


def unpack_programs(folder: str, *names: str) -> Path:
    """Return the copy of a folder, such as `usr/bin`, with programs from these packages or named after them."""
    root = CACHE / f"{names[0]}-{platform.freedesktop_os_release()['VERSION_CODENAME']}"
    CACHE.mkdir(parents=True, exist_ok=True)
    with (CACHE / f"{names[0]}.lock").open("w") as lock, tempfile.TemporaryDirectory(dir=CACHE) as directory:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not root.exists():
            run("apt-get", "update", "-qq", check=False, timeout_s=INSTALL_TIMEOUT_S)  # needs root
            unpacked = Path(directory) / "root"
            for name in names:
                if not (unpacked / folder / name).exists():  # an earlier package may include it
                    run("env", "-C", directory, "apt-get", "download", "-qq", name, timeout_s=INSTALL_TIMEOUT_S)
                    run("dpkg-deb", "--extract", str(next(Path(directory).glob(f"{name}_*.deb"))), str(unpacked))
            unpacked.rename(root)
    return root / folder


def unpack_from_suite(name: str, suite: str) -> Path:
    """Return the files of a package from another Debian suite, without changing this machine's package lists."""
    root = CACHE / f"{name}-{suite}"
    CACHE.mkdir(parents=True, exist_ok=True)
    with (CACHE / f"{name}.lock").open("w") as lock, tempfile.TemporaryDirectory(dir=CACHE) as directory:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not root.exists():
            sources = Path(directory, "sources.list")
            keyring = "/usr/share/keyrings/debian-archive-keyring.gpg"
            sources.write_text(f"deb [signed-by={keyring}] {find_mirror()} {suite} main\n")
            Path(directory, "lists/partial").mkdir(parents=True)
            apt = ["env", "-C", directory, "apt-get", "-qq"]
            apt += ["-o", f"Dir::Etc::SourceList={sources}", "-o", "Dir::Etc::SourceParts=-"]
            apt += ["-o", f"Dir::State::Lists={directory}/lists", "-o", f"Dir::Cache={directory}"]
            run(*apt, "update", timeout_s=INSTALL_TIMEOUT_S)
            run(*apt, "download", name, timeout_s=INSTALL_TIMEOUT_S)
            unpacked = Path(directory, "root")
            run("dpkg-deb", "--extract", str(next(Path(directory).glob("*.deb"))), str(unpacked))
            unpacked.rename(root)
    return root
