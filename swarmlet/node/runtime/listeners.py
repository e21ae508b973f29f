"""Find this host's listening TCP sockets and the processes that own them.

A host-network container's port may still belong to its predecessor, to a host program or to the cluster's proxy, and
any of them would make a probe succeed.

Reading /proc/net/tcp (proc_pid_net(5)) walks the kernel's table of connections, which takes 4 to 20 ms on a host with
24 GiB. sock_diag(7) would take 2 ms, but pyroute2 would then occupy 8 MiB in every agent.
"""

import socket
import struct
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, suppress
from ipaddress import IPv4Address, IPv6Address, ip_address
from pathlib import Path
from typing import NamedTuple

from swarmlet.node.runtime.interface import LOOPBACK
from swarmlet.node.runtime.processes import iter_processes

TABLES = (Path("/proc/net/tcp"), Path("/proc/net/tcp6"))
UDP_TABLES = (Path("/proc/net/udp"), Path("/proc/net/udp6"))
TCP_LISTEN = 10
UDP_UNCONNECTED = 7


class ListeningSocket(NamedTuple):
    """The port, inode, local address and owner of a listening socket."""

    port: int
    inode: int
    address: IPv4Address | IPv6Address
    uid: int


def listening_sockets() -> list[ListeningSocket]:
    """List this host's listening TCP sockets, or none if the kernel does not expose them. Blocks."""
    return list(read_proc_listeners(TABLES))


def read_proc_listeners(tables: Iterable[Path], listening_state: int = TCP_LISTEN) -> Iterator[ListeningSocket]:
    """Yield the sockets that are in one state from /proc/net/tcp-style tables."""
    for table in tables:
        with suppress(FileNotFoundError), table.open() as lines:
            next(lines, None)  # skip the header line
            for line in lines:
                _number, local, _remote, state, *later_fields = line.split()
                if int(state, 16) != listening_state:
                    if listening_state == TCP_LISTEN:
                        break  # the kernel lists TCP listeners first, so there are no more
                    continue
                address, _, port = local.partition(":")
                # The kernel prints an address as 32-bit words in host byte order.
                words = [int(address[start : start + 8], 16) for start in range(0, len(address), 8)]
                host = ip_address(struct.pack(f"={len(words)}I", *words))
                uid = int(later_fields[3])
                inode = int(later_fields[5])
                yield ListeningSocket(int(port, 16), inode, host, uid)


def is_listening(port: int, is_container_pid: Callable[[int], bool]) -> bool:
    """Return whether a process that `is_container_pid` accepts listens on `port`; True if that is unknown. Blocks."""
    # In /proc/PID/fd, a socket appears as a link to "socket:[INODE]".
    socket_links = {f"socket:[{inode}]" for listening_port, inode, *_ in listening_sockets() if listening_port == port}
    has_seen_open_files = False
    for process in iter_processes():
        if is_container_pid(process.pid):
            for link_target in _open_files(process.pid):
                has_seen_open_files = True
                if link_target in socket_links:
                    return True
    # No match was found. If the listeners or the processes' open files were not visible, assume that it listens.
    is_conclusive = has_seen_open_files and bool(socket_links)
    return not is_conclusive


def free_ports(targets: Iterable[int]) -> dict[int, int]:
    """Map each target port to a distinct free loopback port.

    Another process may take a port first, in which case the task fails and is restarted.
    """
    ports = {}
    # All sockets stay open until the end, so that the kernel cannot hand out a port twice.
    with ExitStack() as open_sockets:
        for target in targets:
            server = open_sockets.enter_context(socket.create_server((LOOPBACK, 0)))
            ports[target] = server.getsockname()[1]
    return ports


def _open_files(pid: int) -> Iterator[str]:
    """Yield the link target of each file descriptor of a process, skipping those that cannot be read."""
    with suppress(OSError):
        for link in Path(f"/proc/{pid}/fd").iterdir():
            with suppress(OSError):
                yield str(link.readlink())
