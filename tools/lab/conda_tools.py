"""Programs that Debian lacks, installed from conda-forge with micromamba on first use, at pinned versions.

To install them ahead of time, run `PYTHONPATH=tools python -m lab.conda_tools [NAME...]`.
"""

import fcntl
import os
import shutil
import sys
from pathlib import Path

from lab.workspace import run

VERSIONS = {
    "actionlint": "1.7.12",
    "coredns": "1.8.4",
    "cosign": "3.0.4",
    "crane": "0.21.6",
    "docker-compose": "5.5.1",
    "gitea": "1.25.5",
    "gitea1.25.4": "1.25.4",
    "go-sops": "3.13.1",
    "grype": "0.110.0",
    "kubernetes-client": "1.34.3",
    "kubernetes-node": "1.34.3",
    "kubernetes-server": "1.34.3",
    "meilisearch": "1.5.1",
    "mysql5.7": "5.7.20",
    "mysql9": "9.6.0",
    "nodejs": "26.10.0",
    "ntfy2.17": "2.17.0",
    "ntfy2.21": "2.21.0",
    "oras": "1.2.3",
    "postgresql11": "11.5",
    "postgresql18": "18.6",
    "python3.11": "3.11.17",
    "python3.12": "3.12.15",
    "python3.14": "3.14.8",
    "rclone": "1.73.3",
    "redis-server": "8.8.0",
    "restic": "0.18.1",
    "runc": "1.4.1",
    "syft": "1.44.0",
    "traefik": "3.7.1",
}
PROGRAMS = {
    "kubernetes-client": "kubectl",
    "kubernetes-node": "kubelet",
    "kubernetes-server": "kube-apiserver",
    "gitea1.25.4": "gitea",
    "go-sops": "sops",
    "mysql5.7": "mysqld",
    "mysql9": "mysqld",
    "nodejs": "node",
    "postgresql11": "postgres",
    "postgresql18": "postgres",
    "ntfy2.17": "ntfy",
    "ntfy2.21": "ntfy",
}
"""The main programs of the packages that are not named after theirs."""
PACKAGES = {
    "mysql5.7": "mysql",
    "mysql9": "mysql",
    "postgresql11": "postgresql",
    "postgresql18": "postgresql",
    "gitea1.25.4": "gitea",
    "ntfy2.17": "ntfy",
    "ntfy2.21": "ntfy",
    "python3.11": "python",
    "python3.12": "python",
    "python3.14": "python",
}
"""The packages of the programs that are installed in several versions."""
CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "swarmlet-lab"
INSTALL_TIMEOUT_S = 900.0


def why_unavailable(name: str) -> str | None:
    """Return why a program cannot be installed, or None if it is installed or can be."""
    is_available = locate(name).exists() or shutil.which("micromamba")
    return None if is_available else f"needs micromamba, to install {name} from conda-forge"


def install(name: str) -> Path:
    """Return the path of a program, installing it if needed."""
    program = locate(name)
    CACHE.mkdir(parents=True, exist_ok=True)
    with (CACHE / f"{name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not program.exists():
            options = ("--yes", "--prefix", str(program.parents[1]), "--channel", "conda-forge")
            package = PACKAGES.get(name, name)
            run("micromamba", "create", *options, f"{package}={VERSIONS[name]}", timeout_s=INSTALL_TIMEOUT_S)
    return program


def locate(name: str) -> Path:
    """Return the path that a program has once it is installed."""
    return CACHE / f"{name}-{VERSIONS[name]}" / "bin" / PROGRAMS.get(name, name)


if __name__ == "__main__":
    for requested in sys.argv[1:] or VERSIONS:
        print(install(requested))
