"""Starts data plane processes. The agent starts the first, and each process starts its own successor.

A successor is a child of its predecessor and inherits the listening sockets, so no client is refused during the
handover and no connection in the accept queue is lost.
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
from swarmlet._util.syscalls import memfd_create
from swarmlet.dataplane.host.privileges import can_read_installation
from swarmlet.dataplane.protocol.messages import StartupState

MODULE = "swarmlet.dataplane"
INHERITED_ENV_PREFIXES = ("PATH", "PYTHON", "LANG", "LC_", "LD_", "TZ", "MALLOC_", "OPENSSL_", "SSL_CERT_")
"""Prefixes of the environment variables that the process inherits."""
OUTPUT_FILE_NAME = "dataplane.log"
"""The file for output that cannot reach the agent, such as startup errors and fatal interpreter messages."""
PREVIOUS_OUTPUT_SUFFIX = ".before"
"""Suffix of the previous process's output file, which is kept because a crashed process is replaced at once."""


def build_command_line(directory: Path) -> list[str]:
    """Return the command line that starts a data plane process."""
    # -P keeps the agent's working directory off the module search path.
    return [sys.executable, "-P", "-m", MODULE, str(directory)]


def build_environment() -> dict[str, str]:
    """Return the environment of a data plane process, with `PYTHONPATH` set to this release.

    The agent's other variables may hold credentials. They are inherited only with `LD_PRELOAD`, since a preloaded
    library may need any of them.
    """
    inherits_all = "LD_PRELOAD" in os.environ
    inherited_variables = {
        name: value for name, value in os.environ.items() if inherits_all or name.startswith(INHERITED_ENV_PREFIXES)
    }
    return {**inherited_variables, "PYTHONPATH": str(Path(swarmlet.__file__).parents[1])}


def launch_process(
    argv: Sequence[str], env: Mapping[str, str], start: StartupState, output: Path, inherited: Collection[int] = ()
) -> subprocess.Popen[bytes]:
    """Start a data plane process with `start` on its stdin. Raises `OSError`."""
    start_fd = memfd_create("start")
    try:
        with open(start_fd, "wb", closefd=False) as file:
            file.write(start.pack())
        os.lseek(start_fd, 0, os.SEEK_SET)
        with _open_output_file(output) as log:
            return subprocess.Popen(
                argv, stdin=start_fd, stdout=log, stderr=log, env=env, start_new_session=True, pass_fds=inherited
            )
    finally:
        os.close(start_fd)


def prepare_handover(pid: int) -> bool:
    """Prepare a running data plane process to start its successor. Called by the agent.

    Return False if the process cannot start this release. It is then told to drain, and the agent starts a new one.
    """
    with suppress(OSError):  # the process has exited, or the agent lacks CAP_SYS_RESOURCE and the limit stays
        if not can_read_installation(pid):
            os.kill(pid, signal.SIGTERM)
            return False
        # The successor inherits its descriptor limit from this process, so give it the agent's current limit.
        resource.prlimit(pid, resource.RLIMIT_NOFILE, resource.getrlimit(resource.RLIMIT_NOFILE))
    return True


def _open_output_file(output: Path) -> BinaryIO:
    """Open a new output file and keep the previous one under another name. Falls back to /dev/null."""
    with suppress(OSError):  # no previous output file
        output.rename(f"{output}{PREVIOUS_OUTPUT_SUFFIX}")
    try:
        return output.open("wb")
    except OSError:
        return Path(os.devnull).open("wb")  # a full disk must not take the ports down
