"""The programs of iproute2, `ip` and `bridge`. All here blocks, and raises `OSError` in their words."""

import json
import os
import subprocess
from collections.abc import Iterable
from typing import Any

from swarmlet._util.nftables import SYSTEM_PROGRAMS

WITHIN_S = 10.0


def listed(program: str, what: str) -> list[dict[str, Any]]:
    return [each for each in json.loads(_run([program, "-json", *what.split()]) or "[]") if each]


def change(program: str, commands: Iterable[str]) -> None:
    """One that fails does not keep the others from being tried."""
    if batch := "".join(f"{each}\n" for each in commands):
        _run([program, "-force", "-batch", "-"], batch)


def _run(words: list[str], batch: str = "") -> str:
    path = {"PATH": f"{os.environ.get('PATH', os.defpath)}:{SYSTEM_PROGRAMS}"}
    try:
        done = subprocess.run(
            words, input=batch, env=path, capture_output=True, text=True, timeout=WITHIN_S, check=False
        )
    except subprocess.TimeoutExpired as error:
        raise OSError(str(error)) from None
    except FileNotFoundError:
        raise OSError(f"{words[0]} is missing: install iproute2") from None
    if done.returncode:
        raise OSError(done.stderr.partition("\n")[0].removeprefix("Error: ").rstrip(".") or f"{words[0]} has failed")
    return done.stdout
