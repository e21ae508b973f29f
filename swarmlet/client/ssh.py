"""Connections to `ssh://[USER@]HOST[:PORT]` addresses, through the system's `ssh`.

Each connection is a socket pair whose other end is the standard input and output of `ssh HOST swarmlet dial-stdio`
(`swarmlet.api.relay`). Closing the socket ends that process. All connections to a destination share one ssh handshake,
which ssh keeps for `CONTROL_PERSIST_S` after its last use.
"""

import hashlib
import os
import re
import signal
import socket
import stat
import subprocess
import tempfile
import threading
import time
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import NamedTuple

from swarmlet.api.relay import GREETING, INSTALLED_PROGRAM, RELAY_ARGUMENT

SSH_ADDRESS = re.compile(
    r"ssh://(?:(\w[\w.@-]*)@)?(?:(\w[\w.-]*)|\[([0-9a-fA-F:][0-9a-fA-F:.]*(?:%\w+)?)\])(?::([0-9]{1,5}))?/?", re.ASCII
)
"""Captures user, host, IPv6 host and port.

No part can start with a dash or contain shell syntax, since ssh may put it into a `ProxyCommand`.
"""
CONTROL_PERSIST_S = 60
GREETING_TIMEOUT_S = 60.0
"""Long enough to confirm a host key or to type a passphrase."""
SSH_OPTIONS = (
    *("ControlMaster=auto", f"ControlPersist={CONTROL_PERSIST_S}"),
    *("ConnectTimeout=15", "ServerAliveInterval=10", "ServerAliveCountMax=3"),
    *("RequestTTY=no", "RemoteCommand=none", "ClearAllForwardings=yes", "ForwardAgent=no", "ForwardX11=no"),
)
CONTROL_DIRECTORY_CHARS_MAX = 37
"""The longest directory for ssh's control sockets, whose whole path may have 103 characters on macOS.

The socket's name takes 49 of them, and ssh appends a temporary suffix of 17.
"""
MESSAGE_LINES_MAX = 3
MESSAGE_CHARS_MAX = 500
SSH_FAILED = 255
COMMAND_NOT_FOUND = 127


class SshFailed(ConnectionError):
    """ssh or the relay failed before the agent was reached, so nothing was sent to it."""

    def __init__(self, message: str, advice: str) -> None:
        super().__init__(message)
        self.advice = advice


class SshDestination(NamedTuple):
    """A host to log in to. The user's ssh configuration supplies a missing user or port."""

    host: str
    user: str | None = None
    port: int | None = None

    @classmethod
    def parse(cls, text: str) -> "SshDestination | None":
        """Parse an `ssh://` address. Return None if it is malformed."""
        match = SSH_ADDRESS.fullmatch(text)
        if match is None:
            return None
        user, host, ipv6_host, port = match.groups()
        if port and not 0 < int(port) < 2**16:
            return None
        return cls(host or ipv6_host, user, int(port) if port else None)

    def build_arguments(self) -> list[str]:
        """Return the arguments that select this destination. They must follow all other options of ssh."""
        user = ["-l", self.user] if self.user else []
        port = ["-p", str(self.port)] if self.port else []
        return [*user, *port, "--", self.host]

    def build_command(self, remote_command: str) -> list[str]:
        """Return the command line that runs a shell command there, over the shared connection. Raises `SshFailed`."""
        # ssh's %C is a hash of the resolved host, port and user. Two aliases with the same private address behind
        # different jump hosts would share a connection, so the socket's name also has a hash of the alias.
        alias_hash = hashlib.sha256(self.host.encode()).hexdigest()[:8]
        options = (*SSH_OPTIONS, f"ControlPath={_create_control_directory()}/{alias_hash}%C")
        return ["ssh", *(f"-o{option}" for option in options), *self.build_arguments(), remote_command]

    def connect(self) -> socket.socket:
        """Return a socket that is connected to the API of the destination's agent. Blocks. Raises `OSError`."""
        command = self.build_command(f"swarmlet {RELAY_ARGUMENT}")
        # ssh's stderr goes to a file. A pipe would need a reader, and ssh's background process would keep it open.
        with tempfile.TemporaryFile() as stderr_file, ExitStack() as on_failure:
            client_end, ssh_end = socket.socketpair()
            on_failure.enter_context(client_end)
            with ssh_end:
                process = _start_ssh(command, ssh_end.fileno(), stderr_file.fileno())
            on_failure.callback(process.terminate)
            # Nothing else waits for ssh after a successful start, so it would remain a zombie process.
            threading.Thread(target=process.wait, name="ssh reaper", daemon=True).start()
            if _await_greeting(client_end):
                on_failure.pop_all()  # cancels the cleanup, so that the socket and ssh stay open
                return client_end

            # The relay did not start. Give ssh a moment to exit, and explain the failure from its status and stderr.
            with suppress(subprocess.TimeoutExpired):
                process.wait(timeout=1)
            stderr_file.seek(0)
            raise self._describe_failure(process.returncode, stderr_file.read(64 * 1024).decode(errors="replace"))

    def _describe_failure(self, status: int | None, output: str) -> SshFailed:
        """Build an error with advice from ssh's exit status (None if it still runs) and its last lines of output."""
        lines = [line.strip() for line in output.splitlines() if line.strip()][-MESSAGE_LINES_MAX:]
        fallback = "the host did not respond in time" if status is None else f"ssh exited with status {status}"
        message = " ".join(lines)[-MESSAGE_CHARS_MAX:] or fallback
        if status in (None, SSH_FAILED):
            login = " ".join(argument for argument in self.build_arguments() if argument != "--")
            return SshFailed(message, f"check that 'ssh {login}' logs you in")
        if status == COMMAND_NOT_FOUND:
            return SshFailed(message, "install swarmlet on that host")
        if "sudo" in message:
            rule = f"USER ALL=(root) NOPASSWD: {INSTALLED_PROGRAM} {RELAY_ARGUMENT}"
            return SshFailed(message, f"log in as root, or add the sudoers rule '{rule}' on that host")
        return SshFailed(message, "check the agent on that host with 'systemctl status swarmlet'")


def _start_ssh(command: list[str], connection: int, errors: int) -> subprocess.Popen[bytes]:
    """Start ssh with the descriptor `connection` as its stdin and stdout, and `errors` as its stderr."""
    # ssh shares the terminal for its prompts, so Ctrl-C would kill it. It inherits a blocked SIGINT instead, because
    # commands still need the connection to send requests after Ctrl-C.
    previous_mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
    try:
        return subprocess.Popen(command, stdin=connection, stdout=connection, stderr=errors)
    except FileNotFoundError:
        raise SshFailed("the program ssh was not found", "install the OpenSSH client") from None
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, previous_mask)


def _await_greeting(connection: socket.socket) -> bool:
    """Read until the remote relay's greeting line, skipping any output of the login shell. Return whether it came."""
    deadline = time.monotonic() + GREETING_TIMEOUT_S
    received = b""
    with suppress(TimeoutError):
        while received != GREETING and (remaining_s := deadline - time.monotonic()) > 0:
            connection.settimeout(remaining_s)
            if not (byte := connection.recv(1)):
                break
            received = (received + byte)[-len(GREETING) :]
    return received == GREETING


def _create_control_directory() -> Path:
    """Return a private directory for ssh's control sockets, which give access to the hosts without a key."""
    name = f"swarmlet-{os.geteuid()}"
    directory = Path(os.environ.get("XDG_RUNTIME_DIR", ""), name)
    # The path becomes part of an ssh option, so it must be absolute and free of special characters such as `%`.
    is_usable = re.fullmatch(r"/[\w/.-]+", str(directory), re.ASCII) and os.access(directory.parent, os.W_OK)
    if not is_usable or len(str(directory)) > CONTROL_DIRECTORY_CHARS_MAX:
        directory = Path("/tmp", name)  # nosec B108 # its owner and mode are checked
    directory.mkdir(mode=0o700, exist_ok=True)
    status = directory.lstat()
    # Another user could have created the path first, and could then use the logged-in connections.
    is_private = status.st_uid == os.geteuid() and status.st_mode & 0o077 == 0
    if not (stat.S_ISDIR(status.st_mode) and is_private):
        raise SshFailed(f"{directory} is not a private directory of yours", "remove it, or set XDG_RUNTIME_DIR")
    return directory
