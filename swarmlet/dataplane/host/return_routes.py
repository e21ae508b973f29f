"""Routes replies back to the transparent proxy's sockets.

When the proxy connects from a client's address (`local_connector`), the task's replies go there and would leave
the host. nftables marks these packets, and a policy routing rule delivers them locally. Other programs may remove the
rule, as systemd-networkd does on start, so the route is checked periodically (rtnetlink(7)).

Without br_netfilter, replies to a client on the same bridge would bypass the host's rules. The bridge therefore passes
all traffic between tasks to the host for routing.

The single netlink request is built by hand, because every proxy process sends it from its event loop each second.
pyroute2's asyncio API fails on uvloop, and importing it would grow each process from 32 to 43 MB.
"""

import socket
import struct
from pathlib import Path

from swarmlet._util.iproute import run_iproute_batch
from swarmlet.dataplane.host.conntrack import pack_attribute

ALIAS_FIRST_OCTET = "240"
"""First octet of alias addresses, from a reserved range (RFC 1112, section 4)."""
# The packet mark for replies, and the ID of their routing table.
MARK = 0x5377
ROUTING_TABLE_ID = 5377
RULE_PRIORITY = "1"
"""The rule's priority. It precedes other rules, which may match everything, and affects only marked packets."""
PROBE_ADDRESSES = {socket.AF_INET: "192.0.2.1", socket.AF_INET6: "2001:db8::1"}
"""Documentation addresses that no host has (RFC 5737, RFC 3849)."""
# Message types and a flag of rtnetlink(7).
NEWROUTE = 24
GETROUTE = 26
REQUEST = 1
# RTA_DST and RTA_MARK
DESTINATION_KIND = 1
MARK_KIND = 16
LOCAL = 2
"""RTN_LOCAL: the packet is delivered to this host."""
HEAD = struct.Struct("IHHII")
"""`struct nlmsghdr`: length, type, flags, sequence number and port ID."""
ROUTE = struct.Struct("8BI")
"""`struct rtmsg`. It starts with the address family and prefix length, and its eighth field is the route's type."""
RESPONSE_BYTES_MAX = 4_096
VALID_MARKS = Path("/proc/sys/net/ipv4/conf/all/src_valid_mark")
TIMEOUT_S = 10.0


def task_ip_alias(task: str) -> str:
    """Map a task IP or range to the alias that transparent sockets bind to instead.

    A task's own connections also pass through this host. If a local socket had the same addresses and ports, even in
    TIME_WAIT, the kernel would deliver the replies to that socket and drop them.
    """
    return f"{ALIAS_FIRST_OCTET}.{task.partition('.')[2]}"


def render_transparent_proxy_rules(subnet: str, container_range: str) -> str:
    """Render the nftables chains that mark replies to transparent sockets and SNAT aliases back to task IPs.

    `subnet` is this node's task subnet, and `container_range` is the cluster's container range.
    """
    # Undo `task_ip_alias` by restoring the first octet of the container range.
    original_task_ip = f"ip saddr & 0.255.255.255 | {container_range.partition('.')[0]}.0.0.0"
    # `calls`: the proxy connects to a local task from an alias, and the task sees the client's real IP. Its priority
    # puts it before the standard source NAT (100).
    # `answers`: a task's reply that belongs to a transparent socket gets the mark, and so is delivered locally. Its
    # priority puts it after the standard destination NAT (-100), which turns the client's IP back into the alias.
    return f"""
  chain calls {{
    type nat hook postrouting priority 89;
    ip saddr {task_ip_alias(container_range)} ip daddr {subnet} snat to {original_task_ip}
  }}
  chain answers {{
    type filter hook prerouting priority -90;
    ip daddr != {subnet} ip saddr {subnet} socket transparent 1 meta mark set {MARK:#x}
  }}
"""


def render_bridge_redirect(subnet: str, bridge: str) -> str:
    """Render the bridge chain that sends traffic between tasks through the host. `bridge` is its MAC."""
    # The rule takes a frame that is meant for another container (`pkttype other`), and addresses it to the bridge
    # itself. The host then routes it like any packet that it receives.
    return f"""
  chain to_the_host {{
    type filter hook prerouting priority -300;
    meta pkttype other ip saddr {subnet} ip daddr {subnet} meta pkttype set host ether daddr set {bridge}
  }}
"""


def has_return_route(family: socket.AddressFamily = socket.AF_INET) -> bool:
    """Return whether the kernel delivers marked replies locally. Raises `OSError`."""
    if family is socket.AF_INET and VALID_MARKS.read_text().strip() != "0":
        return False  # the kernel would drop the replies as spoofed

    # Ask the kernel how it would route a marked packet to an address that no host has.
    destination = socket.inet_pton(family, PROBE_ADDRESSES[family])
    prefix_bits = 8 * len(destination)
    unused_fields = (0,) * 7
    body = ROUTE.pack(family, prefix_bits, *unused_fields)
    body += pack_attribute(DESTINATION_KIND, destination) + pack_attribute(MARK_KIND, struct.pack("I", MARK))
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE) as netlink:
        netlink.settimeout(TIMEOUT_S)
        netlink.send(HEAD.pack(HEAD.size + len(body), GETROUTE, REQUEST, 1, 0) + body)  # sequence number 1, port ID 0
        response = netlink.recv(RESPONSE_BYTES_MAX)

    _length, message_type, *_ = HEAD.unpack_from(response)
    if message_type != NEWROUTE:
        return False  # no route at all
    *_, route_type, _flags = ROUTE.unpack_from(response, HEAD.size)
    return bool(route_type == LOCAL)


def install_return_route(family: socket.AddressFamily = socket.AF_INET) -> None:
    """Install the route and rule that deliver marked replies locally.

    Blocks for a few milliseconds. Raises `OSError` if the replies are still not delivered.
    """
    if family is socket.AF_INET and VALID_MARKS.read_text().strip() != "0":
        raise OSError("net.ipv4.conf.all.src_valid_mark is set, as wg-quick does")
    commands = [
        f"route replace local default dev lo table {ROUTING_TABLE_ID}",
        f"rule add pref {RULE_PRIORITY} fwmark {MARK:#x} lookup {ROUTING_TABLE_ID}",
    ]
    try:
        run_iproute_batch("ip -4" if family is socket.AF_INET else "ip -6", commands)
    except OSError as error:  # harmless if the rule exists already
        likely_cause = str(error)
    else:
        likely_cause = "another routing rule on this host takes precedence"
    if not has_return_route(family):
        raise OSError(likely_cause)
