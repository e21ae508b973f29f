"""The helper's server: `python -m swarmlet.features.volumes.storage.helper DIRECTORY [--child]`.

Standard input is the listening socket. With `--child`, the server exits when the agent closes its standard output.
"""

import json
import os
import select
import signal
import socket
import struct
import sys
from contextlib import suppress
from pathlib import Path

from swarmlet.features.volumes.storage.helper import MESSAGE_BYTES_MAX, Refused
from swarmlet.features.volumes.storage.helper.linux import fork
from swarmlet.features.volumes.storage.helper.operations import OPERATIONS

REQUEST_TIMEOUT_S = 10.0
ERROR_BYTES_MAX = 1500


def serve(directory: Path, is_child: bool) -> None:
    """Accept requests from this user, and handle each in a process of its own."""
    os.umask(0o077)
    os.chdir("/")
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # the kernel reaps the supervisors
    listener = socket.socket(fileno=0)
    while 1 not in select.select([0, 1] if is_child else [0], [], [])[0]:
        with suppress(OSError), listener.accept()[0] as connection:
            _, user, _ = struct.unpack("iII", connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
            if user == os.geteuid():
                fork(lambda: _supervise(directory, connection))


def _supervise(directory: Path, connection: socket.socket) -> None:
    """Run one job, kill it if the client leaves, and report how it ended."""
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    connection.settimeout(REQUEST_TIMEOUT_S)
    request, streams, _, _ = socket.recv_fds(connection, MESSAGE_BYTES_MAX, 2)
    if len(streams) != 2:
        return

    errors_in, errors_out = os.pipe()
    job = fork(lambda: _run_job(directory, request, [*streams, errors_out]))
    with suppress(OSError):
        os.setpgid(job, job)
    for descriptor in (*streams, errors_out):
        os.close(descriptor)

    errors = b""
    watched = [errors_in, connection.fileno()]
    # The pipe ends when the last process of the job has exited.
    while True:
        if errors_in not in select.select(watched, [], [])[0]:
            os.killpg(job, signal.SIGKILL)
            watched = [errors_in]
        elif chunk := os.read(errors_in, 65536):
            errors = (errors + chunk)[:ERROR_BYTES_MAX]
        else:
            break

    status = os.waitstatus_to_exitcode(os.waitpid(job, 0)[1])
    with suppress(OSError):
        connection.send(json.dumps([status, errors.decode(errors="replace")]).encode())


def _run_job(directory: Path, request: bytes, streams: list[int]) -> None:
    os.setpgid(0, 0)
    for number, descriptor in enumerate(streams):
        os.dup2(descriptor, number)
    os.closerange(len(streams), 1024)
    fields = json.loads(request)
    if fields["operation"] not in OPERATIONS:
        raise Refused("the helper has no such operation")
    if output := OPERATIONS[fields["operation"]](directory, **fields["arguments"]):
        os.write(1, output.encode())


if __name__ == "__main__":
    serve(Path(sys.argv[1]).resolve(), "--child" in sys.argv[2:])
