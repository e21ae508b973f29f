"""Programs that change a host's network, each in one of its own."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

CHECKOUT = Path(__file__).parents[2]
ALONE = ("unshare", "--net", "--mount", "--propagation", "private")


def said_in_own_network(program: str) -> str:
    """What a Python program prints. `lab.bridge` has containers for it."""
    if subprocess.run([*ALONE, "true"], check=False, capture_output=True).returncode:
        pytest.skip("only root may make networks")
    words, known = [*ALONE, sys.executable, "-c", program], {**os.environ, "PYTHONPATH": "scripts"}
    done = subprocess.run(words, check=False, capture_output=True, text=True, cwd=CHECKOUT, env=known)
    assert done.returncode == 0, done.stderr
    return done.stdout
