"""The engine's networks that containers are on: one of this node's own subnet, or the engine's default.

Rules:
- A subnet's network is made with its first container, and again where somebody has removed it (`podman network prune`).
- The engine refuses a subnet that its host uses already. Containers get the default network then: all works but what
  other nodes do with their own addresses.
- Nobody sends to a link that is gone (`settle_bridges`). Engines with netavark 1.4 leave that to ARP's time-outs.
"""

import asyncio
import errno
import fcntl
import os
import re
import socket
import struct
from pathlib import Path

import structlog

from swarmlet.model.service.container import HOST_GATEWAY, ContainerOptions, NetworkMode
from swarmlet.node.runtime.interface import LOOPBACK
from swarmlet.node.runtime.podman.engine import Engine
from swarmlet.node.runtime.podman.errors import EngineRefused

IPV6 = Path("/proc/sys/net/ipv6")
DEFAULT = "podman"
"""It is always there."""

IN_USE = "already used"
"""What the engine says of a subnet that the host has."""
OWN_LINKS = "sw-"
"""What the names of their bridges begin with."""
OWN_BRIDGE = re.compile(rf"{OWN_LINKS}\d+-\d+-\d+")

WITHOUT_IPV6 = {"net.ipv6.conf.eth0.disable_ipv6": "1"}
"""Our networks have IPv4 alone. By the link-local addresses that the kernel gives to each link all the same, tasks
could reach each other past the rules for their networks."""

ANY_PORT = {"net.ipv4.ip_unprivileged_port_start": "0"}
"""Whoever a program runs as, it may listen at port 80: Docker has it so, and images rely on it."""

SIOCGIFHWADDR, SIOCSIFHWADDR, IFREQ = 0x8927, 0x8924, struct.Struct("16s24x")
"""See netdevice(7)."""

log = structlog.get_logger()


class StackNetworks:
    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._refused: dict[str, str] = {}
        """Subnets, and what the engine has against them."""
        self._has_told_unsettled = False

    def sysctls(self, network: str) -> dict[str, str]:
        """Of a container, or of a pod, that is on this network alone."""
        return ANY_PORT | (WITHOUT_IPV6 if network != DEFAULT and IPV6.exists() else {})

    async def name_of(self, subnet: str) -> str:
        """The network for containers that are made now; empty stands for the default. Raises `EngineRefused`."""
        if not subnet:
            return DEFAULT
        name = f"swarmlet-{subnet.partition('/')[0]}"
        if await self._engine.has_network(name):
            return name
        link = OWN_LINKS + "-".join(subnet.split(".")[:3])
        try:
            await self._engine.create_bridge_network(name, link, subnet)
        except EngineRefused as refused:
            # Another container may have wanted it at the same moment.
            if not await self._engine.has_network(name):
                if IN_USE not in str(refused):
                    raise
                self._tell(subnet, str(refused))
                return DEFAULT
        self._refused.pop(subnet, None)
        return name

    async def extra_hosts(self, options: ContainerOptions, network: str) -> list[str]:
        """With an address in place of `host-gateway`, which Podman 4.3 refuses. Raises `EngineRefused`."""
        lines = [line.partition(":") for line in options.extra_hosts]
        host = HOST_GATEWAY
        if options.network is not NetworkMode.BRIDGE:
            host = LOOPBACK
        # Without root a bridge's gateway is not the host: only the engine knows the way there.
        elif os.geteuid() == 0 and any(address == HOST_GATEWAY for _, _, address in lines):
            found = await self._engine.inspect_network(network)
            host = next((each.gateway for each in found.subnets if each.gateway), HOST_GATEWAY)
        return [f"{name}:{host if address == HOST_GATEWAY else address}" for name, _, address in lines]

    async def settle_bridges(self) -> None:
        """After a container has started. Each bridge of ours is given the link address (MAC) that it has.

        The kernel then keeps that address. Else a bridge has that of one of its containers, and when this one ends, the
        others go on sending there for half a minute (containers/netavark#833). The kernel also forgets whom it knew on
        the bridge, so a new container is not sought at the link of one that had its address before (moby/moby#36069).
        """
        try:
            await asyncio.to_thread(_set_link_addresses)  # it waits while the kernel takes any other link down
        except OSError as error:
            is_gone = error.errno == errno.ENODEV  # with its last container
            if not is_gone and not self._has_told_unsettled:
                self._has_told_unsettled = True
                log.warning("podman.bridge_not_settled", problem=error.strerror, hint="it needs CAP_NET_ADMIN")

    def _tell(self, subnet: str, problem: str) -> None:
        if self._refused.get(subnet) != problem:
            log.warning("podman.subnet_refused", subnet=subnet, problem=problem, hint="other nodes can't use it")
        self._refused[subnet] = problem


def _set_link_addresses() -> None:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as kernel:
        for _, name in socket.if_nameindex():
            if OWN_BRIDGE.fullmatch(name):
                fcntl.ioctl(kernel, SIOCSIFHWADDR, fcntl.ioctl(kernel, SIOCGIFHWADDR, IFREQ.pack(os.fsencode(name))))
