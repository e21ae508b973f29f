"""The filter that keeps sops from the network."""

import subprocess
import sys

from swarmlet.features.git.commands.no_network import forbid_sockets


def test_the_program_runs_but_gets_no_socket() -> None:
    command = [sys.executable, "-c", "import socket; print('started'); socket.socket()"]

    done = subprocess.run(command, preexec_fn=forbid_sockets, capture_output=True, text=True, check=False)

    assert done.stdout == "started\n" and "PermissionError" in done.stderr
