"""Who listens on this host: which TCP ports are taken, and whether it is a certain container that has one.

The port of a container in its host's own network may still belong to the container before it, to a program of the host,
or to this cluster's own proxy, and each would let a probe succeed.

The kernel is asked for listeners alone (sock_diag(7)). Its tables in /proc (proc_pid_net(5)) serve where it is built
without that: to show them it walks through the room of all connections, which takes 20 ms on a host of 24 GiB.
"""

import socket
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import NamedTuple

from pyroute2 import DiagSocket, NetlinkError

from swarmlet.node.runtime.interface import LOOPBACK
from swarmlet.node.runtime.processes import processes

TABLES = (Path("/proc/net/tcp"), Path("/proc/net/tcp6"))
TCP_LISTEN = 10


class ListeningSocket(NamedTuple):
    port: int
    inode: int


def listening_sockets() -> list[ListeningSocket]:
    """Blocks. Where the kernel tells it in neither way, none is known."""
    with suppress(OSError, NetlinkError):
        # `DiagSocket` reports a kernel without sock_diag as one without listeners.
        if found := [*asked_of_the_kernel(socket.AF_INET), *asked_of_the_kernel(socket.AF_INET6)]:
            return found
    return list(read_from(TABLES))


def asked_of_the_kernel(family: int) -> list[ListeningSocket]:
    """List the TCP listeners of one address family. pyroute2 runs its own event loop, so call this in a thread."""
    with DiagSocket() as kernel:
        messages = kernel.get_sock_stats(family, states=1 << TCP_LISTEN)
    return [
        ListeningSocket(message["idiag_sport"], message["idiag_inode"])
        for message in messages
        if "idiag_inode" in message  # an error message has none
    ]


def read_from(tables: Iterable[Path]) -> Iterator[ListeningSocket]:
    """Listeners come first in each table."""
    for table in tables:
        with suppress(FileNotFoundError), table.open() as lines:
            next(lines, None)
            for line in lines:
                _number, local, _remote, state, *others = line.split()
                if int(state, 16) != TCP_LISTEN:
                    break
                yield ListeningSocket(int(local.rpartition(":")[2], 16), int(others[5]))


def is_listening(port: int, is_its_process: Callable[[int], bool]) -> bool:
    """True also where that can't be known: its processes or its sockets can't be seen from here. Blocks."""
    sockets = {f"socket:[{inode}]" for taken, inode in listening_sockets() if taken == port}
    seen = False
    for process in processes():
        if is_its_process(process.pid):
            for socket in _open_files(process.pid):
                seen = True
                if socket in sockets:
                    return True
    return not (seen and sockets)


def free_ports(targets: Iterable[int]) -> dict[int, int]:
    """A different free port on the loopback address for each target port.

    Another process may take it before the task does: that one fails then, and is started again.
    """
    with ExitStack() as held:
        return {target: held.enter_context(socket.create_server((LOOPBACK, 0))).getsockname()[1] for target in targets}


def _open_files(pid: int) -> Iterator[str]:
    with suppress(OSError):
        for link in Path(f"/proc/{pid}/fd").iterdir():
            with suppress(OSError):
                yield str(link.readlink())
