"""This checkout on the Python of each supported distribution, from conda-forge.

PYTHONPATH=tools python -m lab.pythons 3.14 -m pytest tests/node
"""

import hashlib
import os
import sys
from pathlib import Path

from lab import conda_tools
from lab.distribution import CHECKOUT
from lab.workspace import run


def prepare_environment(version: str) -> Path:
    """Return the interpreter of a cached virtual environment with the locked packages and this checkout."""
    lock = CHECKOUT / "requirements-dev.lock"
    stamp = hashlib.sha256(lock.read_bytes() + bytes(CHECKOUT)).hexdigest()[:12]
    directory = conda_tools.CACHE / f"venv{version}-{stamp}"
    python = directory / "bin/python"
    if not python.with_name("swarmlet").exists():
        run(str(conda_tools.install(f"python{version}")), "-m", "venv", str(directory), timeout_s=300)
        for arguments in (("--require-hashes", "-r", lock), ("--no-build-isolation", "--editable", CHECKOUT)):
            pip = (python, "-m", "pip", "install", "--quiet", "--no-deps", "--no-compile", *arguments)
            run(*map(str, pip), timeout_s=conda_tools.INSTALL_TIMEOUT_S)
    return python


if __name__ == "__main__":
    interpreter = prepare_environment(sys.argv[1])
    os.execv(interpreter, [interpreter, *sys.argv[2:]])
