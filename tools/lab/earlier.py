"""The real code of earlier format versions, taken from Git's history.

Each gets a virtual environment of its own, so that the processes which it starts run that code too. The libraries are
those of this checkout.
"""

import fcntl
import shutil
import subprocess
import sysconfig
import venv
from pathlib import Path

from lab.conda_tools import CACHE
from lab.release import ROOT, Release

COMMITS = ("9d809476", "6a1a011a7", "3725db23d")
"""The commits of the earlier versions in docs/reference/compatibility.md, oldest first."""
PROGRAM = """\
#!{python}
import sys
from swarmlet.main.entry import main
sys.exit(main())
"""


def check_out(commit: str) -> Release:
    """Return an earlier commit's `swarmlet` command. Its `python` is beside it, and its files are in `source`."""
    directory = CACHE / f"swarmlet-{commit}"
    release = Release(commit, directory / "bin/swarmlet", directory / "source/configs")
    CACHE.mkdir(parents=True, exist_ok=True)
    with (CACHE / "swarmlet.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not release.program.exists():
            _install(commit, directory)
        # Several checkouts share the cache, and the one that has filled it may be gone.
        (packages,) = directory.glob("lib/python*/site-packages")
        (packages / "earlier.pth").write_text(f"{directory / 'source'}\n{sysconfig.get_path('purelib')}\n")
    return release


def _install(commit: str, directory: Path) -> None:
    shutil.rmtree(directory, ignore_errors=True)
    venv.create(directory, symlinks=True)
    archive = subprocess.run(["git", "-C", ROOT, "archive", commit], capture_output=True, check=False)
    if archive.returncode:
        raise LookupError(f"Git's history lacks the commit {commit}: run 'git fetch --unshallow'")
    (directory / "source").mkdir()
    subprocess.run(["tar", "-x", "-C", directory / "source"], input=archive.stdout, check=True)

    program = directory / "bin/swarmlet.new"
    program.write_text(PROGRAM.format(python=directory / "bin/python"))
    program.chmod(0o755)
    program.replace(directory / "bin/swarmlet")
