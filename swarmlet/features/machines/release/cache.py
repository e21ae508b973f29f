"""The cache of archives and downloaded wheels, in ~/.cache/swarmlet/releases.

An entry is complete or absent: it is created under a temporary name and then renamed. Concurrent builds therefore need
no lock.
"""

import hashlib
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from swarmlet.errors import ActionFailed
from swarmlet.features.machines.release.systems import ARCHITECTURES, Target

ENTRIES_MAX = {"archives": 3, "wheels": 16}
RETENTION_MIN_S = 3_600.0
"""An entry is never pruned within this time after its last use, since a command may still be reading it."""
PIP_TIMEOUT_S = 1_800.0
MANYLINUX_TAGS = (*(f"manylinux_2_{minor}" for minor in range(36, 16, -1)), "manylinux2014")
"""The wheels that run on glibc 2.36, the oldest of the supported systems, in order of preference (PEP 600)."""


def find_cache() -> Path:
    """Return the cache's directory, which may not exist yet."""
    cache_home = os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache"
    return Path(cache_home).absolute() / "swarmlet/releases"


def cached(kind: str, name: str, create: Callable[[Path], object]) -> Path:
    """Return a cache entry, after calling `create` with the path to write if the entry is missing."""
    directory = find_cache() / kind
    entry = directory / name
    if not entry.exists():
        directory.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=directory) as temporary:
            create(Path(temporary, name))
            if not entry.exists():  # a concurrent build may have created it meanwhile
                Path(temporary, name).replace(entry)
        with suppress(OSError):  # another build is pruning too
            _prune(directory, ENTRIES_MAX[kind])
    os.utime(entry)  # mark the entry as recently used
    return entry


def download_wheels(target: Target, lock: bytes) -> list[Path]:
    """Return the wheels of a lock file for a target, checked against its hashes. Raises `ActionFailed`."""
    lock_digest = hashlib.sha256(lock).hexdigest()
    name = f"py{target.python}-{target.architecture}-{lock_digest[:12]}"
    directory = cached("wheels", name, lambda path: _run_pip(target, lock, path))

    # pip checks the hashes only when it downloads, and the cached files may have changed since.
    wheels = sorted(directory.glob("*.whl"))
    if not wheels or not all(_is_in_lock(wheel, lock) for wheel in wheels):
        raise ActionFailed("DamagedCache", f"the cached wheels do not match their hashes: delete {directory}")
    return wheels


def _is_in_lock(wheel: Path, lock: bytes) -> bool:
    """Return whether a lock file lists the hash of a wheel's content."""
    digest = hashlib.sha256(wheel.read_bytes()).hexdigest()
    return digest.encode() in lock


def _run_pip(target: Target, lock: bytes, directory: Path) -> None:
    """Download the lock file's wheels for a target platform into `directory`. Raises `ActionFailed`."""
    requirements = directory.with_name("requirements.lock")
    requirements.write_bytes(lock)
    argv = [_find_python_with_pip(), "-m", "pip", "download", "--quiet", "--disable-pip-version-check", "--no-input"]
    # Take exactly the locked files, and no source packages, whose build would run code on this machine.
    argv += ["--require-hashes", "--no-deps", "--only-binary=:all:", "-r", str(requirements), "--dest", str(directory)]
    # Choose the wheels for the target's interpreter and platform, rather than for this machine's.
    abi = "cp" + target.python.replace(".", "")
    argv += ["--implementation=cp", f"--python-version={target.python}", f"--abi={abi}"]
    argv += [f"--platform={tag}_{ARCHITECTURES[target.architecture]}" for tag in MANYLINUX_TAGS]

    try:
        subprocess.run(argv, cwd=directory.parent, capture_output=True, text=True, timeout=PIP_TIMEOUT_S, check=True)
    except (subprocess.CalledProcessError, subprocess.TimeoutExpired) as error:
        lines = error.stderr.strip().splitlines() if isinstance(error.stderr, str) else []
        last_line = lines[-1] if lines else "no response"
        cause = next((line for line in lines if line.startswith("ERROR")), last_line)
        message = f"pip cannot download the wheels for Python {target.python} on {target.architecture} ({cause})"
        raise ActionFailed("DownloadFailed", f"{message}: check that this machine reaches PyPI") from error


def _find_python_with_pip() -> str:
    """Return a Python interpreter that has pip. Installed releases and environments created by uv lack it."""
    for python in filter(None, (sys.executable, shutil.which("python3"))):
        probe = subprocess.run([python, "-c", "import pip"], capture_output=True, timeout=60, check=False)
        if probe.returncode == 0:
            return python
    raise ActionFailed("NoPip", "building a release needs pip: install python3-pip, or use a prebuilt release archive")


def _prune(directory: Path, keep_count: int) -> None:
    """Delete all but the `keep_count` most recently used entries, except those that may still be in use."""
    oldest_first = sorted(directory.iterdir(), key=lambda path: path.stat().st_mtime)
    for entry in oldest_first[:-keep_count]:
        # Host clock: it is compared with a file's modification time.
        if entry.stat().st_mtime < time.time() - RETENTION_MIN_S:
            if entry.is_dir():
                shutil.rmtree(entry)
            else:
                entry.unlink()
