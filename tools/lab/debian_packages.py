"""Debian packages that are only unpacked, because installing them would start or configure a service."""

import fcntl
import hashlib
from collections.abc import Sequence
from pathlib import Path

from lab import conda_tools
from lab.workspace import run


def unpack_packages(label: str, names: Sequence[str]) -> Path:
    """Return the cached directory into which the packages are unpacked, without their dependencies."""
    root = conda_tools.CACHE / f"{label}-{hashlib.sha256(' '.join(names).encode()).hexdigest()[:16]}"
    conda_tools.CACHE.mkdir(parents=True, exist_ok=True)
    with (conda_tools.CACHE / "debian.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not root.exists():
            download = f"apt-get download -qq {' '.join(names)}"
            script = f"""
                rm -rf "$1.new"; mkdir "$1.new"; cd "$1.new"
                {download} || {{ apt-get update -qq; {download}; }}
                for package in *.deb; do dpkg-deb --extract "$package" .; rm "$package"; done
                mv "$1.new" "$1"
            """
            run("sh", "-ec", script, "unpack", str(root), timeout_s=conda_tools.INSTALL_TIMEOUT_S)
    return root


def list_dependencies(name: str) -> list[str]:
    """Return the packages that installing a package would add to this machine. Their names vary between releases."""
    simulate = f"apt-get install --simulate --no-install-recommends {name}"
    plan = run(
        "sh", "-ec", f"{simulate} || {{ apt-get update -qq; {simulate}; }}", timeout_s=conda_tools.INSTALL_TIMEOUT_S
    )
    return [line.split()[1] for line in plan.splitlines() if line.startswith("Inst ")]
