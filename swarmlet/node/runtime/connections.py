"""Tell a task's TCP connections that are in use from the unused ones of a pool.

The client of a database speaks first, so a connection that has sent last awaits a reply. sock_diag(7) gives the times
of the last data in each direction, but only in kernel ticks, and a reply and the next request often share a tick.
The kernel's *ping-pong* flag in /proc/net/tcp then gives the order. It is set when a socket sends soon after it has
received, and cleared when received data stays unanswered until the delayed acknowledgement.
"""

import socket
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

from swarmlet.node.runtime.podman.docker_dns import enter_network_namespace

TCP_ESTABLISHED = 1
INET_DIAG_INFO = 2
_INODE_COLUMN = 9
_PING_PONG_COLUMN = 14


def list_unused_connections(pid: int, unused_s: float) -> set[int]:
    """Return the result of `query_unused_connections` for a process's network namespace. Blocks.

    The set is empty if the namespace cannot be entered, as without root, or if the kernel lacks sock_diag.
    """
    from pyroute2 import NetlinkError  # most agents never need its 8 MiB

    def query_in_namespace() -> set[int]:
        with Path(f"/proc/{pid}/ns/net").open() as task_namespace:
            enter_network_namespace(task_namespace.fileno())
        return query_unused_connections(unused_s)

    # A thread of its own, which ends in the task's namespace, so that no other work can ever run there.
    with suppress(OSError, NetlinkError), ThreadPoolExecutor(1, "task sockets") as thread:
        return thread.submit(query_in_namespace).result()
    return set()


def query_unused_connections(unused_s: float) -> set[int]:
    """Return the inodes of the connections that await no reply and have carried no data for `unused_s`. Blocks."""
    from pyroute2 import DiagSocket

    ping_pong_inodes = _read_ping_pong_inodes(Path("/proc/thread-self/net", table) for table in ("tcp", "tcp6"))
    messages = []
    for family in (socket.AF_INET, socket.AF_INET6):
        with DiagSocket() as kernel:
            messages += kernel.get_sock_stats(family, states=1 << TCP_ESTABLISHED, extensions=1 << (INET_DIAG_INFO - 1))

    unused_inodes = set()
    for message in messages:
        info = message.get_attr("INET_DIAG_INFO")
        if info is None:
            continue
        inode = message["idiag_inode"]
        sent_ago_ms = info["tcpi_last_data_sent"]
        received_ago_ms = info["tcpi_last_data_recv"]
        is_same_tick = sent_ago_ms == received_ago_ms
        # A connection awaits a reply if it sent last. Within one kernel tick, only the ping-pong flag gives the order.
        awaits_reply = inode in ping_pong_inodes if is_same_tick else sent_ago_ms < received_ago_ms
        if not awaits_reply and received_ago_ms >= unused_s * 1000:
            unused_inodes.add(inode)
    return unused_inodes


def _read_ping_pong_inodes(tables: Iterable[Path]) -> set[int]:
    inodes = set()
    for table in tables:
        with suppress(FileNotFoundError):
            for line in table.read_text().splitlines()[1:]:
                columns = line.split()
                # The line of a closed connection is shorter.
                if len(columns) > _PING_PONG_COLUMN and int(columns[_PING_PONG_COLUMN]) & 1:
                    inodes.add(int(columns[_INODE_COLUMN]))
    return inodes
