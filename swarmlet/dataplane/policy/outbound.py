"""The nftables rules for traffic between a host's tasks and the outside: IPv6, and the path's limits. No I/O.

Tasks use IPv6 only with the outside (`runtime.podman.task_ipv6`), so its isolation needs no knowledge of networks:
nothing is forwarded to a task except replies. `egress` guards the ports of nodes in both families.
"""

from collections.abc import Mapping

from swarmlet.dataplane.host.return_routes import MARK
from swarmlet.dataplane.policy.isolation import ISOLATED_MACS, nft_named_set
from swarmlet.dataplane.protocol.directory import ServiceEntry
from swarmlet.model.task_addresses import TASK_BRIDGE_PREFIX, TASK_IPV6_RANGE, bridge_name, task_ipv6

BUILD_BRIDGE = "podman0"
"""The bridge of Podman's default network, which builds use."""


def render_ipv6_rules(subnet: str, tasks: Mapping[str, ServiceEntry], *, is_open: bool) -> str:
    """Render the table body (family `ip6`) that isolates and masquerades tasks, or drops all their packets.

    `subnet` and the keys of `tasks` are IPv4.
    """
    bridge = bridge_name(subnet)
    task_subnet = task_ipv6(subnet)
    # The proxy treats clients in these ranges as IPv4 clients (`unmap_ipv4`), so outsiders must not use them.
    spoofed = f'iifname != "{TASK_BRIDGE_PREFIX}*" iif != "lo" ip6 saddr {{ {TASK_IPV6_RANGE}, ::ffff:0:0/96 }} drop'
    if not is_open:
        return f'chain arriving {{ type filter hook prerouting priority -300; {spoofed}; iifname "{bridge}" drop; }}'
    isolated = sorted(task_ipv6(address) for address, service in tasks.items() if service.isolated)

    # Packets from the bridge: a task must use an address of its subnet, and must neither be isolated nor act as
    # a router.
    drop_forged_source = f"ip6 saddr != {task_subnet} drop"
    drop_isolated_ip = "ip6 saddr @isolated drop"
    drop_isolated_mac = f"ether saddr {ISOLATED_MACS} drop"
    drop_router_messages = "icmpv6 type { nd-router-advert, nd-redirect } drop"
    # The mark routes a task's replies to the proxy, which connects from its clients' addresses (`return_routes`).
    mark_replies_to_proxy = f"ip6 saddr {task_subnet} socket transparent 1 meta mark set {MARK:#x}"
    # Forwarded packets: tasks use IPv6 only to connect to the outside, so they receive nothing but replies.
    reject_between_tasks = f"ip6 saddr {task_subnet} ip6 daddr {TASK_IPV6_RANGE} reject"
    accept_replies = f"ip6 daddr {task_subnet} ct direction reply accept"
    drop_other_inbound = f"ip6 daddr {task_subnet} drop"
    # Lower priorities run first. Connection tracking is at -200 in prerouting, so `arriving` precedes it.
    return f"""
  {nft_named_set("isolated", "ipv6_addr", isolated)}
  chain arriving {{
    type filter hook prerouting priority -300;
    {spoofed}
    iifname != "{bridge}" accept
    {drop_forged_source}
    {drop_isolated_ip}
    {drop_isolated_mac}
    {drop_router_messages}
  }}
  chain answers {{
    type filter hook prerouting priority -90;
    {mark_replies_to_proxy}
  }}
  chain passing {{
    type filter hook forward priority -200;
    {reject_between_tasks}
    {accept_replies}
    {drop_other_inbound}
  }}
  chain leaving {{
    type nat hook postrouting priority 100;
    ip6 saddr {task_subnet} masquerade
  }}
"""


def render_path_rules(subnet: str) -> str:
    """Render the table body (family `inet`) that adapts tasks' TCP connections to the host's routes.

    Segments are clamped to the route's current MTU, which needs no ICMP from the path. Without a route, a connection
    fails at once, so that the program tries its other address family. The kernel rate-limits its own ICMP errors, which
    would leave most attempts to time out, so the attempts beyond that rate get a TCP reset.
    """
    bridge = bridge_name(subnet)
    # Lower the maximum segment size that a SYN announces to what the route's MTU allows.
    clamp = "tcp flags & syn == syn tcp option maxseg size set rt mtu"
    # Matches a packet that was not redirected, is not for this host, and has no route to its destination.
    unroutable = "ct status ! dnat fib daddr type != local fib daddr . mark oif missing"
    # The last rule resets a task's unroutable connection attempts (SYN without ACK) that exceed 12 a minute.
    return f"""
  chain clamp {{
    type filter hook forward priority -150;
    iifname {{ "{bridge}", "{BUILD_BRIDGE}" }} {clamp}
    oifname {{ "{bridge}", "{BUILD_BRIDGE}" }} {clamp}
  }}
  chain unroutable {{
    type filter hook prerouting priority 10;
    iifname != "{bridge}" accept
    tcp flags & (syn | ack) == syn {unroutable} limit rate over 12/minute burst 1 packets reject with tcp reset
  }}
"""
