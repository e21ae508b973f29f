"""Runs programs with the real code of version 1."""

import subprocess
from pathlib import Path

from lab import earlier
from swarmlet.migrations.v1 import COMMIT


def find_old_python() -> Path:
    return earlier.check_out(COMMIT).program.with_name("python")


def run_old_code(program: str, *arguments: object, stdin: bytes = b"") -> bytes:
    """Return the output of a Python program that imports version 1."""
    command = [str(find_old_python()), "-I", "-c", program, *map(str, arguments)]
    done = subprocess.run(command, input=stdin, capture_output=True, check=False, timeout=60)
    assert done.returncode == 0, done.stderr.decode()
    return done.stdout
