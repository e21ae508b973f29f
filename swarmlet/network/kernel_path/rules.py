"""The kernel path as nftables has it. Pure.

The rules never change. Services, tasks and clients are elements of hashed sets (`plan`), so neither a look-up nor a
change costs more among a thousand services than among ten. No element is a verdict: the kernel would check the whole
table again for each new one. A packet's mark is the variable between two look-ups instead, and is cleared after them.

The first packet of a connection meets three questions: may this client call that address, has a task just refused this
connection, and which task is it to be. Where one has no answer, the packet goes on to the traffic process.

A task that has just died refuses connections before anybody knows of its end. The client does not hear of that: the
reset is dropped, the client repeats its SYN a second later (RFC 6298), and the traffic process takes that one.
"""

import re
from collections.abc import Collection, Iterator
from functools import lru_cache
from typing import NamedTuple

from swarmlet.network.host.conntrack import KERNEL_PATH

TASKS_MAX = 128
"""Of one service. Each number of tasks has a rule, since a rule can't read from how many it is to choose."""
REFUSED_S = 4
"""How long a refused client's port is remembered. The client's SYN comes again after 1 s, and after 3 s."""
COUNTED_FOR, COUNTS_MAX = "10m", 4_096
"""A count is kept for so long after its last connection."""
COUNT = re.compile(r"([\d.]+) \. (\w+) \. (\d+) \. ([\d.]+) [^,}]*counter packets (\d+)")
PROTOCOLS = {"6": "tcp", "17": "udp"}
"""For hosts without /etc/protocols."""


class KernelCount(NamedTuple):
    """How many connections, or UDP flows, the kernel has taken to one task."""

    asked: str
    """The address that their clients have called."""
    port: int
    protocol: str
    task: str
    """Its address."""
    connections: int


@lru_cache(maxsize=1)
def outbound(subnet: str, containers: str) -> str:
    """For the connections that this node's tasks make. `subnet`: theirs. `containers`: the range of all tasks."""
    by_chance = "\n".join(
        f"meta mark {count} meta mark set 0 dnat to ip daddr . numgen random mod {count} map @endpoints"
        for count in range(1, TASKS_MAX + 1)
    )
    return f"""
  map groups {{ type ipv4_addr : mark; }}
  set open {{ type mark . ipv4_addr; }}
  set callers {{ type ipv4_addr . ipv4_addr; }}
  set callers_at {{ type ipv4_addr . ipv4_addr . inet_service; }}
  map sticky {{ type ipv4_addr . ipv4_addr : ipv4_addr; }}
  map sizes {{ type ipv4_addr : mark; }}
  map endpoints {{ typeof ip daddr . numgen random mod 2 : ip daddr; }}
  set hairpins {{ type ipv4_addr . ipv4_addr; }}
  set refused {{ type ipv4_addr . inet_service; flags dynamic,timeout; timeout {REFUSED_S}s; size 65535; }}
  set counts {{
    type ipv4_addr . inet_proto . inet_service . ipv4_addr
    flags dynamic,timeout; timeout {COUNTED_FOR}; size {COUNTS_MAX};
  }}
  chain by_chance {{
    {by_chance}
    meta mark set 0 ct mark set 0
  }}
  chain choose {{
    meta mark set 0
    ip saddr . tcp sport @refused return
    ip saddr . ip daddr @hairpins return
    ct mark set {KERNEL_PATH:#x}
    dnat to ip saddr . ip daddr map @sticky
    meta mark set ip daddr map @sizes goto by_chance
    ip daddr {containers} dnat to ip daddr
    ct mark set 0
  }}
  chain admit {{
    meta mark . ip daddr @open goto choose
    ip saddr . ip daddr @callers goto choose
    ip saddr . ip daddr . th dport @callers_at goto choose
    meta mark set 0
  }}
  chain arriving {{
    type nat hook prerouting priority -111;
    meta l4proto {{ tcp, udp }} meta mark 0 meta mark set ip saddr map @groups jump admit
  }}
  chain refusal {{
    ct mark {KERNEL_PATH:#x} ct status dnat ct status dying update @refused {{ ip daddr . tcp dport }} drop
  }}
  chain passing {{
    type filter hook forward priority -20;
    tcp flags & rst == rst ct direction reply jump refusal
  }}
  chain leaving {{
    type nat hook postrouting priority 90;
    ct mark != {KERNEL_PATH:#x} return
    ip saddr != {subnet} return
    update @counts {{ ct original ip daddr . meta l4proto . th dport . ip daddr counter }}
    snat to ip saddr comment "before the engine masquerades it"
  }}
"""


def inbound(subnet: str, linked: Collection[str]) -> str:
    """For the connections of other nodes' tasks, whose own nodes have admitted them. `linked`: their subnets."""
    if not linked:
        return ""
    return f"""
  chain arriving {{
    type nat hook prerouting priority -111;
    ip saddr {{ {", ".join(sorted(linked))} }} ip daddr {subnet} ct mark set {KERNEL_PATH:#x}
  }}
"""


def counts_in(listed: str) -> Iterator[KernelCount]:
    """`listed`: the set `counts`, as nftables prints it."""
    for asked, protocol, port, task, connections in COUNT.findall(listed):
        yield KernelCount(asked, int(port), PROTOCOLS.get(protocol, protocol), task, int(connections))
