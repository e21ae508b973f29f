"""`swarmlet dial-stdio`: the remote end of an `ssh://` address. It relays standard input and output to the API socket.

It starts once per request, so it imports only a few modules of the standard library. A user without access to the
socket runs it again through `sudo`. It takes no arguments, so one exact sudoers rule can allow it and nothing else.
"""

import os
import socket
import sys
import threading
from contextlib import suppress
from pathlib import Path

RELAY_ARGUMENT = "dial-stdio"
INSTALLED_PROGRAM = "/usr/local/bin/swarmlet"
SYSTEM_CONFIG = "/etc/swarmlet/node.toml"
SYSTEM_SOCKET = "/var/lib/swarmlet/api.sock"
USER_SOCKETS = ".local/share/swarmlet/*/api.sock"
"""The default socket locations of non-root agents, one per node, relative to the home directory."""
GREETING = b"swarmlet relay connected\n"
"""Written once the agent's socket is connected. Until then the client sends nothing, so it may fail over."""
CALLER_PREFIX = b"\0swarmlet-relay/"
"""The start of the relay's own socket address, which names the ssh user for the audit log."""
CHUNK_BYTES = 256 * 1024


def render_sudoers_rule(user_id: int) -> str:
    """Return the sudoers line that lets a user administer the cluster over ssh without a password."""
    return f"#{user_id} ALL=(root) NOPASSWD: {INSTALLED_PROGRAM} {RELAY_ARGUMENT}\n"


def run_relay() -> None:
    """Relay one connection until either side closes it. Exits with a message if the agent is unreachable."""
    agent = socket.socket(socket.AF_UNIX)
    user = os.environ.get("SUDO_USER") or os.environ.get("USER", "")
    try:
        path = find_api_socket()
        if path is None:  # only root can reach the socket, so replace this process with one that runs as root
            os.execvp("sudo", ["sudo", "-n", INSTALLED_PROGRAM, RELAY_ARGUMENT])  # nosec B606 B607
    except OSError as error:
        sys.exit(f"only root can use the agent's socket, and sudo cannot be run: {error.strerror}")
    try:
        # The socket's abstract address tells the agent the ssh user's name. The random part makes the address unique.
        agent.bind(CALLER_PREFIX + os.urandom(8).hex().encode() + b"/" + os.fsencode(user)[:32])
        agent.connect(path)
    except OSError as error:
        sys.exit(f"no agent is listening on {path}: {error.strerror or error}")

    threading.Thread(target=_upload, args=(agent,), daemon=True).start()
    # Copy the agent's responses to standard output (descriptor 1), after the greeting that the client waits for.
    with suppress(OSError), open(1, "wb", closefd=False) as output:
        chunk = GREETING
        while chunk:
            output.write(chunk)
            output.flush()
            chunk = agent.recv(CHUNK_BYTES)


def _upload(agent: socket.socket) -> None:
    """Copy standard input (descriptor 0) to the agent, and shut the socket down when the input ends."""
    with suppress(OSError):  # the agent may stop reading and still send an error response
        while chunk := os.read(0, CHUNK_BYTES):
            agent.sendall(chunk)
        agent.shutdown(socket.SHUT_RDWR)  # clients never half-close, and this ends the relay even if the agent hangs


def find_api_socket() -> str | None:
    """Return the path of this host's API socket, or None if it takes root to reach it."""
    address = os.environ.get("SWARMLET_ADDR", "")
    if address.startswith("unix://"):
        return address.removeprefix("unix://")
    if os.access(SYSTEM_SOCKET, os.W_OK):
        return SYSTEM_SOCKET
    if os.geteuid() != 0:
        sockets = list(Path(os.environ.get("HOME", "/")).glob(USER_SOCKETS))
        if len(sockets) > 1:
            sys.exit(
                f"found {len(sockets)} of your agents on this host: select one with SWARMLET_ADDR in its environment"
            )
        return str(sockets[0]) if sockets else None

    # Root found no socket at the default path, so the configuration may name another.
    import tomllib

    from swarmlet._util.text_files import UnreadableFile, read_exact_text

    with suppress(UnreadableFile, ValueError, LookupError):
        config = tomllib.loads(read_exact_text(Path(SYSTEM_CONFIG)))
        return str(config.get("api", {}).get("unix") or Path(config["data_dir"], "api.sock"))
    return SYSTEM_SOCKET
