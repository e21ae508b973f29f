"""Starts a traffic process: by the agent where there is none, and by each process its own successor.

A successor is a child of the process before it, so that it inherits the very sockets on which that one listens: no
client is refused in between, and none that waits in the kernel is lost.
"""

import os
import resource
import signal
import subprocess
import sys
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO

import swarmlet
from swarmlet.network.host.privileges import can_start_this_release
from swarmlet.network.protocol.messages import Start

MODULE = "swarmlet.network.dataplane"
PASSED_ON = ("PATH", "PYTHON", "LANG", "LC_", "LD_", "TZ", "MALLOC_", "OPENSSL_", "SSL_CERT_")
"""What the names of the variables begin with that a process inherits."""
OUTPUT_NAME = "traffic.log"
"""What a process says that can't tell its agent: why it didn't start, or what the interpreter says last."""
KEPT_SUFFIX = ".before"
"""Of the output of the process before: one that crashes is followed by the next one at once."""


def command(directory: Path) -> list[str]:
    # -P: what lies in the folder that the agent was started from is none of its modules.
    return [sys.executable, "-P", "-m", MODULE, str(directory)]


def environment() -> dict[str, str]:
    """With the place of this very release. The agent's other variables may hold credentials; they are passed on
    only beside a preloaded library, which may need any."""
    prefixes = "" if "LD_PRELOAD" in os.environ else PASSED_ON
    passed_on = {name: value for name, value in os.environ.items() if name.startswith(prefixes)}
    return {**passed_on, "PYTHONPATH": str(Path(swarmlet.__file__).parents[1])}


def launch(
    words: Sequence[str], env: Mapping[str, str], start: Start, output: Path, inherited: Collection[int] = ()
) -> subprocess.Popen[bytes]:
    """Raises `OSError`."""
    told = os.memfd_create("start")
    try:
        with open(told, "wb", closefd=False) as file:
            file.write(start.pack())
        os.lseek(told, 0, os.SEEK_SET)
        with _opened(output) as log:
            return subprocess.Popen(
                words, stdin=told, stdout=log, stderr=log, env=env, start_new_session=True, pass_fds=inherited
            )
    finally:
        os.close(told)


def prepare_handover(pid: int) -> bool:
    """By the agent. False where that process can't start its successor: it lets go, and the agent starts another."""
    with suppress(OSError):  # it has ended; or the agent lacks CAP_SYS_RESOURCE, and the limit stays
        if not can_start_this_release(pid):
            os.kill(pid, signal.SIGTERM)
            return False
        resource.prlimit(pid, resource.RLIMIT_NOFILE, resource.getrlimit(resource.RLIMIT_NOFILE))
    return True


def _opened(output: Path) -> BinaryIO:
    with suppress(OSError):  # there is none yet
        output.rename(f"{output}{KEPT_SUFFIX}")
    try:
        return output.open("wb")
    except OSError:
        return Path(os.devnull).open("wb")  # a full disk closes no port
