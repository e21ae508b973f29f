"""Brings answers to this host's foreign sockets home.

What a task says to a client in whose name this host has called it (`tasks_here`) is meant for that client's address,
and would leave the host. nftables marks such packets; a rule and a route of their own make the host take them. Others
may remove these (systemd-networkd does when it starts), so the kernel is asked now and then where it would send such a
packet: rtnetlink(7).

A client on the task's own bridge would get the answers without the host's rules seeing them, unless br_netfilter is on.
So the bridge hands all that one task sends to another to the host, which routes it. Decision record 0156.

The one netlink request is written by hand. Every proxy process sends it from its event loop each second. pyroute2's
asyncio API fails on uvloop, and loading the library would grow each of these processes from 32 to 43 MB.
"""

import socket
import struct
import subprocess
from pathlib import Path

from swarmlet.network.host.conntrack import KERNEL_PATH

ALIASES = "240"
"""What they begin with: a reserved range (RFC 1112, section 4)."""
MARK, ROUTES = 0x5377, 5377
"""Of answers; and the number of the routing table that is for them."""
FIRST = "1"
"""The rule's place, before those of others, which may be for all packets; none but these packets are its business."""
ANYWHERE = "192.0.2.1"
"""Nobody has this address (RFC 5737)."""
NEWROUTE, GETROUTE, REQUEST = 24, 26, 1
DESTINATION_KIND, MARK_KIND = 1, 16
"""RTA_DST and RTA_MARK"""
LOCAL = 2
"""RTN_LOCAL: it is for this host itself."""
HEAD, ROUTE, ADDRESS, WORD = struct.Struct("IHHII"), struct.Struct("8BI"), struct.Struct("HH4s"), struct.Struct("HHI")
ANSWER_BYTES_MAX = 4_096
VALID_MARKS = Path("/proc/sys/net/ipv4/conf/all/src_valid_mark")
WITHIN_S = 10.0


def alias_of(task: str) -> str:
    """The address that a foreign socket has in place of a task's own; of a range, the range of these.

    A task's own connections pass this host, too. Where a socket here had the same addresses and ports, even one in
    TIME_WAIT, the kernel would take the answers for that socket's, and drop them.
    """
    return f"{ALIASES}.{task.partition('.')[2]}"


def foreign(subnet: str, containers: str) -> str:
    """For a table of nftables: marks what tasks say to foreign sockets, and shows them an alias as the task's own
    address, at a port that is free. `subnet`: of this node's tasks. `containers`: the range of all."""
    own = f"ip saddr & 0.255.255.255 | {containers.partition('.')[0]}.0.0.0"
    return f"""
  chain calls {{
    type nat hook postrouting priority 89;
    ip saddr {alias_of(containers)} ip daddr {subnet} snat to {own}
  }}
  chain answers {{
    type filter hook prerouting priority -90;
    ip daddr != {subnet} ct mark != {KERNEL_PATH:#x} ip saddr {subnet} socket transparent 1 meta mark set {MARK:#x}
  }}
"""


def by_way_of_the_host(subnet: str, bridge: str) -> str:
    """For a table of the bridge family. `bridge`: its link address (MAC)."""
    return f"""
  chain to_the_host {{
    type filter hook prerouting priority -300;
    meta pkttype other ip saddr {subnet} ip daddr {subnet} meta pkttype set host ether daddr set {bridge}
  }}
"""


def answers_come_home() -> bool:
    """Raises `OSError`."""
    if VALID_MARKS.read_text().strip() != "0":
        return False  # the kernel would take them for forged
    body = ROUTE.pack(socket.AF_INET, 32, 0, 0, 0, 0, 0, 0, 0)
    body += ADDRESS.pack(ADDRESS.size, DESTINATION_KIND, socket.inet_aton(ANYWHERE)) + WORD.pack(8, MARK_KIND, MARK)
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE) as asking:
        asking.settimeout(WITHIN_S)
        asking.send(HEAD.pack(HEAD.size + len(body), GETROUTE, REQUEST, 1, 0) + body)
        said = asking.recv(ANSWER_BYTES_MAX)
    if HEAD.unpack_from(said)[1] != NEWROUTE:
        return False  # there is no way there at all
    return bool(ROUTE.unpack_from(said, HEAD.size)[7] == LOCAL)


def lead_answers_home() -> None:
    """Blocks for some milliseconds. Raises `OSError` where they still don't come."""
    if VALID_MARKS.read_text().strip() != "0":
        raise OSError("net.ipv4.conf.all.src_valid_mark is set, as wg-quick does")
    problems = []
    for words in (
        ["route", "replace", "local", "default", "dev", "lo", "table", str(ROUTES)],
        ["rule", "add", "pref", FIRST, "fwmark", hex(MARK), "lookup", str(ROUTES)],  # a second one is refused
    ):
        try:
            done = subprocess.run(["ip", *words], check=False, capture_output=True, text=True, timeout=WITHIN_S)
        except subprocess.TimeoutExpired as error:
            raise OSError(str(error)) from None
        problems += [" ".join(done.stderr.split())] if done.returncode else []
    if not answers_come_home():
        raise OSError("; ".join(problems) or "another rule of this host comes first")
