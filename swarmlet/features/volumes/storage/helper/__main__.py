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

from swarmlet.features.volumes.storage.helper import INTERRUPT_MESSAGE, MESSAGE_BYTES_MAX, Refused
from swarmlet.features.volumes.storage.helper.linux import fork
from swarmlet.features.volumes.storage.helper.operations import OPERATIONS, SHORTCUTS

ERROR_BYTES_MAX = 1500


def serve(directory: Path, is_child: bool) -> None:
    """Accept connections from this user, and serve each connection in a process of its own.

    `is_child` says that the agent has started this server, which then exits when the agent does.
    """
    os.umask(0o077)
    os.chdir("/")
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # the kernel reaps the supervisors
    listener = socket.socket(fileno=0)  # the listening socket is passed as standard input
    # A child's standard output is a socket to the agent, which becomes readable when the agent closes it.
    agent_socket = 1
    watched = [listener.fileno(), agent_socket] if is_child else [listener.fileno()]
    while True:
        readable, _, _ = select.select(watched, [], [])
        if agent_socket in readable:
            return
        with suppress(OSError), listener.accept()[0] as connection:
            # SO_PEERCRED returns a `struct ucred` of 12 bytes: the client's process id, user id and group id.
            _, client_uid, _ = struct.unpack("iII", connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
            if client_uid == os.geteuid():
                fork(lambda: _serve_connection(directory, connection))


def _serve_connection(directory: Path, connection: socket.socket) -> None:
    """Run one job after another and report how each has ended, until the client leaves."""
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    while True:
        # A request comes with two descriptors: the job's standard input and its standard output.
        try:
            request, streams, _, _ = socket.recv_fds(connection, MESSAGE_BYTES_MAX, 2)
        except OSError:
            return
        if len(streams) != 2:
            return
        outcome = _try_shortcut(directory, request)
        if outcome is None:
            outcome = _supervise(directory, connection, request, streams)
        else:
            for descriptor in streams:
                os.close(descriptor)
        with suppress(OSError):
            connection.send(json.dumps(outcome).encode())


def _try_shortcut(directory: Path, request: bytes) -> tuple[int, str] | None:
    """Return the exit status and the errors of a request's shortcut, or None if the request needs a job."""
    try:
        fields = json.loads(request)
        shortcut = SHORTCUTS.get(fields["operation"])
        return (0, "") if shortcut and shortcut(directory, **fields["arguments"]) else None
    except Exception as error:  # noqa: BLE001 - the message is the result, as it is for a job
        return 1, str(error)[:ERROR_BYTES_MAX]


def _supervise(directory: Path, connection: socket.socket, request: bytes, streams: list[int]) -> tuple[int, str]:
    """Run one job, interrupt it on request, kill it if the client leaves, and return its exit status and errors."""
    stderr_reader, stderr_writer = os.pipe()
    job_pid = fork(lambda: _run_job(directory, request, [*streams, stderr_writer]))
    # The job makes this call too. Whichever comes first, its process group exists before it may have to be killed.
    with suppress(OSError):
        os.setpgid(job_pid, job_pid)
    for descriptor in (*streams, stderr_writer):
        os.close(descriptor)

    errors = b""
    # Collect the job's error output until it ends.
    watched = [stderr_reader, connection.fileno()]
    while True:
        readable, _, _ = select.select(watched, [], [])
        if stderr_reader not in readable and _wants_interruption(connection):
            # Not the whole group, since the job may need its children to clean up, as restic needs ssh.
            os.kill(job_pid, signal.SIGINT)
        elif stderr_reader not in readable:
            # The client has left.
            os.killpg(job_pid, signal.SIGKILL)
            watched = [stderr_reader]
        elif chunk := os.read(stderr_reader, 65536):
            errors = (errors + chunk)[:ERROR_BYTES_MAX]
        else:
            break  # the pipe has ended, so the job's last process has exited

    os.close(stderr_reader)
    return os.waitstatus_to_exitcode(os.waitpid(job_pid, 0)[1]), errors.decode(errors="replace")


def _wants_interruption(connection: socket.socket) -> bool:
    """Read from a readable connection, and return whether its client asks for SIGINT, as opposed to having left."""
    try:
        return connection.recv(MESSAGE_BYTES_MAX) == INTERRUPT_MESSAGE
    except OSError:
        return False


def _run_job(directory: Path, request: bytes, streams: list[int]) -> None:
    """Run the requested operation in a new process group, with `streams` as standard input, output and error."""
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
