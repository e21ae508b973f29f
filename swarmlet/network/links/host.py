"""Makes this host's kernel agree with the layout of its links, and mends what others have changed.

Rules:
- Nothing is removed at a start or an end of the process: connections go on meanwhile.
- The table comes first. Without it the host has no link.
- Devices and routes are read back when the kernel announces a change (rtnetlink(7)), and every `READ_EVERY_S`.
- Routes are known as ours by their metric, which has the agent's port in it.

The netlink socket only shows whether anything has changed. Its messages are never decoded, so pyroute2 is not needed.
"""

import socket
import time
from collections.abc import Iterable
from ipaddress import IPv4Network
from pathlib import Path
from typing import NamedTuple

from swarmlet._util.nftables import CannotProgram, quickest_nftables
from swarmlet.network.host.host_networks import LINK_METRICS, OWN
from swarmlet.network.links.choice import LinkKind
from swarmlet.network.links.iproute import change, listed
from swarmlet.network.links.layout import LinkDevices, LinkLayout, link_routes, link_rules
from swarmlet.network.links.tunnels import hold_vxlan, hold_wireguard, remove_device
from swarmlet.network.service_ips.kernel import KernelTable, generation

READ_EVERY_S = 10.0
RTMGRP_LINK, RTMGRP_IPV4_ROUTE = 0x1, 0x40
NEWS_AT_ONCE = 4096
PROBES_QUEUED_MAX = 4096
"""All of 255 peers may search at once."""
PROTOCOL = 83
"""Of our routes, for `ip route show proto 83`. No routing daemon has this number."""
FORWARDING = Path("/proc/sys/net/ipv4/ip_forward")


class HostSurvey(NamedTuple):
    networks: dict[IPv4Network, str]
    """On which the host has neighbours, with their interfaces."""
    is_forwarding: bool


class HostLinks:
    """Make it before the process takes connections. Its methods block, are for one thread at a time, and raise
    `OSError` and `CannotProgram`."""

    def __init__(self, agent_port: int) -> None:
        self._devices, self._metric = LinkDevices.of(agent_port), LINK_METRICS[agent_port]
        self._table = KernelTable(quickest_nftables(), "ip", f"swarmlet_{agent_port + 2}_links")
        self._news = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_NONBLOCK, socket.NETLINK_ROUTE)
        self._news.bind((0, RTMGRP_LINK | RTMGRP_IPV4_ROUTE))
        self._read_at = 0.0
        self._networks: dict[IPv4Network, str] = {}
        self._ruled: tuple[LinkLayout, bytes] | None = None
        self._routed: LinkLayout | None = None
        self._lacking: dict[LinkKind, str] = {}

    def survey(self) -> HostSurvey:
        """To be called before each `hold`."""
        if self._has_news() or time.monotonic() >= self._read_at:
            self._routed, self._read_at = None, 0.0
            self._networks = {
                IPv4Network((each["local"], each["prefixlen"]), strict=False): device["ifname"]
                for device in listed("ip", "-4 address show up")
                if "BROADCAST" in device.get("flags", ()) and not device["ifname"].startswith(OWN)
                for each in device["addr_info"]
                if each
            }
            self._read_at = time.monotonic() + READ_EVERY_S
        return HostSurvey(self._networks, FORWARDING.read_text().strip() != "0")

    def hold(self, layout: LinkLayout) -> dict[LinkKind, str]:
        """The kinds that this host can't have, and why."""
        ruled = layout, generation()
        if ruled != self._ruled:
            try:
                self._table.hold(link_rules(layout))
            except CannotProgram:
                self._route(layout._replace(links=()))
                raise
            self._ruled = ruled
        self._route(layout)
        return self._lacking

    def remove(self, containers: str) -> None:
        """All but the `unreachable` route of that range: else old connections would go on by the default route."""
        self._ruled = self._routed = None
        self._delete_routes(self._routes() - {(containers, 0)})
        remove_device(self._devices.vxlan)
        remove_device(self._devices.wireguard)
        self._table.hold("")

    def close(self) -> None:
        self._news.close()

    def _route(self, layout: LinkLayout) -> None:
        if layout == self._routed:
            return
        self._routed, self._lacking = None, {}
        for kind, hold in ((LinkKind.VXLAN, hold_vxlan), (LinkKind.WIREGUARD, hold_wireguard)):
            try:
                hold(layout)
            except OSError as error:
                self._lacking[kind] = str(error)
        wanted = {(to, tos): words for to, tos, words in link_routes(layout, without=self._lacking)}
        self._delete_routes(self._routes() - wanted.keys())
        # The kernel announces nothing where a route is replaced by its like.
        routes = (f"route replace {words} proto {PROTOCOL} metric {self._metric}" for words in wanted.values())
        change("ip", [f"link set {self._devices.probes} txqueuelen {PROBES_QUEUED_MAX} up", *routes])
        self._routed = layout

    def _routes(self) -> set[tuple[str, int]]:
        """Their destinations and types of service."""
        found = listed("ip", f"-4 -Numeric route show table all proto {PROTOCOL} metric {self._metric}")
        return {(each["dst"], int(each.get("tos", "0"), 16)) for each in found}

    def _delete_routes(self, keys: Iterable[tuple[str, int]]) -> None:
        change("ip", (f"route delete {to} tos {tos:#04x} metric {self._metric}" for to, tos in keys))

    def _has_news(self) -> bool:
        for count in range(NEWS_AT_ONCE):
            try:
                self._news.recv(1)
            except BlockingIOError:
                return count > 0
            except OSError:
                continue  # there was more news than the socket holds
        return True
