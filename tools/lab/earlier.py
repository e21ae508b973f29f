"""The real code of earlier format versions, taken from Git's history.

Each gets a virtual environment of its own, so that the processes which it starts run that code too. It runs as it
did on users' hosts: on the distribution's Python, with the libraries of its own lock file.
"""

import fcntl
import hashlib
import json
import shutil
import subprocess
import sys
from pathlib import Path

from lab.cluster import Cluster
from lab.conda_tools import CACHE, INSTALL_TIMEOUT_S
from lab.release import ROOT, Release
from lab.workspace import run

COMMITS = ("9d809476", "6a1a011a7", "3725db23d", "c74cd7c3f", "bdd461925", "be38e4519", "c158c3453")
"""The commits of the earlier versions in docs/reference/compatibility.md, oldest first."""
PYTHON = "/usr/bin/python3"
LOCK = "swarmlet/features/machines/release/requirements.lock"
START_S = 90.0
PROGRAM = """\
#!{python}
import sys
from swarmlet.main.entry import main
sys.exit(main())
"""
FOUND = """
import json, sys
from pathlib import Path
from swarmlet.cluster.identity.bootstrap import bootstrap_cluster
from swarmlet.cluster.pki.join_tokens import JoinTokenOptions
from swarmlet.model.identity import NodeRole
directory, name, *roles = sys.argv[1:]
terms = [JoinTokenOptions(NodeRole(role), 86_400, 1) for role in roles]
settings = {"scanning.database_url": '""'}
print(json.dumps(bootstrap_cluster(Path(directory), "swarmlet", name, terms, settings=settings)))
"""


def check_out(commit: str) -> Release:
    """Return an earlier commit's `swarmlet` command. Its `python` is beside it, and its files are in `source`."""
    directory = CACHE / f"release-{commit}"
    release = Release(commit, directory / "bin/swarmlet", directory / "source/configs")
    CACHE.mkdir(parents=True, exist_ok=True)
    with (CACHE / "swarmlet.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not release.program.exists():
            _install(commit, directory)
    return release


def start_cluster(lab: Cluster, commit: str) -> None:
    """Found and start a lab's cluster with an earlier commit's code, and its default settings."""
    release = check_out(commit)
    first, *others = lab.agents
    python = release.program.with_name("python")
    tokens = run(str(python), "-P", "-c", FOUND, str(first.data_directory), first.name, *lab.roles[1:])
    for agent, token in zip(others, json.loads(tokens), strict=True):
        agent.join_token = token
    for agent in lab.agents:
        agent.release = release
        agent.omitted_settings = {"outbound.allow"}  # the first version lacks it
        agent.before_start = lambda _extra: None
    lab.use_default_observation()
    lab.use_default_node_wait()
    lab.use_default_backups()
    lab.start(timeout_s=START_S)


def _install(commit: str, directory: Path) -> None:
    shutil.rmtree(directory, ignore_errors=True)
    run(PYTHON, "-m", "venv", "--without-pip", str(directory))
    archive = subprocess.run(["git", "-C", ROOT, "archive", commit], capture_output=True, check=False)
    if archive.returncode:
        raise LookupError(f"Git's history lacks the commit {commit}: run 'git fetch --unshallow'")
    (directory / "source").mkdir()
    subprocess.run(["tar", "-x", "-C", directory / "source"], input=archive.stdout, check=True)
    libraries = _install_libraries(directory / "source" / LOCK)
    (packages,) = directory.glob("lib/python*/site-packages")
    (packages / "earlier.pth").write_text(f"{directory / 'source'}\n{libraries}\n")

    program = directory / "bin/swarmlet.new"
    program.write_text(PROGRAM.format(python=directory / "bin/python"))
    program.chmod(0o755)
    program.replace(directory / "bin/swarmlet")


def _install_libraries(lock: Path) -> Path:
    """Return a directory with a lock file's packages. Commits with the same lock file share it."""
    directory = CACHE / f"libraries-{hashlib.sha256(lock.read_bytes()).hexdigest()[:12]}"
    if not directory.exists():
        partial = directory.with_suffix(".new")
        shutil.rmtree(partial, ignore_errors=True)
        options = ("--quiet", "--no-deps", "--require-hashes", "--requirement", str(lock), "--target", str(partial))
        run(sys.executable, "-m", "pip", "--python", PYTHON, "install", *options, timeout_s=INSTALL_TIMEOUT_S)
        partial.rename(directory)
    return directory
