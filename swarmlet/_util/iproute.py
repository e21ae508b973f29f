"""Runs the iproute2 programs `ip` and `bridge`. All functions block, and raise `OSError` with the program's message."""

import json
import os
import subprocess
from collections.abc import Iterable
from typing import Any

from swarmlet._util.nftables import SYSTEM_PROGRAMS

TIMEOUT_S = 10.0


def query_iproute(program: str, arguments: str) -> list[dict[str, Any]]:
    """Run an iproute2 query and return its parsed JSON output."""
    output = _run([program, "-json", *arguments.split()])
    entries = json.loads(output) if output else []
    return [entry for entry in entries if entry]


def run_iproute_batch(program: str, commands: Iterable[str]) -> None:
    """Run iproute2 commands as a batch. `program` may have options. A failing command does not stop the others."""
    if batch := "".join(f"{line}\n" for line in commands):
        _run([*program.split(), "-force", "-batch", "-"], batch)


def _run(argv: list[str], batch: str = "") -> str:
    """Run an iproute2 program with `batch` as its input, and return its output. Raises `OSError` on failure."""
    environment = {"PATH": f"{os.environ.get('PATH', os.defpath)}:{SYSTEM_PROGRAMS}"}
    try:
        result = subprocess.run(
            argv, input=batch, env=environment, capture_output=True, text=True, timeout=TIMEOUT_S, check=False
        )
    except subprocess.TimeoutExpired as error:
        raise OSError(str(error)) from None
    except FileNotFoundError:
        raise OSError(f"{argv[0]} is missing: install iproute2") from None
    if result.returncode:
        first_line = result.stderr.partition("\n")[0]
        cause = first_line.removeprefix("Error: ").rstrip(".")
        raise OSError(cause or f"{argv[0]} has failed")
    return result.stdout
