"""Manage the Podman network for containers: one on this node's subnet, or the engine's default.

- The subnet's network is created with its first container, and again after removal (`podman network prune`).
- The engine rejects a subnet that the host already uses. Containers then get the default network, where everything
  works except that other nodes cannot use their IPs.
- `pin_bridge_macs` prevents traffic to stale MAC addresses, which netavark 1.4 leaves to ARP timeouts.
"""

import asyncio
import errno
import fcntl
import os
import re
import socket
import struct

import structlog

from swarmlet._util import strict_paths
from swarmlet._util.ipv6 import IPV6_SETTINGS
from swarmlet.model.service.container import HOST_GATEWAY, ContainerOptions, NetworkMode
from swarmlet.model.task_addresses import TASK_BRIDGE_PREFIX, bridge_name
from swarmlet.node.runtime.interface import LOOPBACK
from swarmlet.node.runtime.podman.engine import PodmanEngine
from swarmlet.node.runtime.podman.errors import EngineRefused
from swarmlet.node.runtime.podman.storage import sync_file_system

DEFAULT_PODMAN_NETWORK = "podman"
"""Podman's default network, which always exists."""

SUBNET_IN_USE_ERROR = "already used"
"""The engine's error for a subnet that the host already uses."""
BRIDGE_NAME_PATTERN = re.compile(rf"{TASK_BRIDGE_PREFIX}\d+-\d+-\d+")
"""Matches the name of a task bridge, such as `sw-10-210-7` for 10.210.7.0/24."""

NETWORKS_PARENT_DIR = "/etc"
"""Rootful Podman keeps its networks below this directory. Rootless Podman keeps them in its storage."""

WITHOUT_IPV6_SYSCTL = "net.ipv6.conf.{interface}.disable_ipv6"
"""Disables IPv6, because link-local addresses would bypass network policy.

The module `task_ipv6` later enables IPv6 without link-local addresses.
"""

UNPRIVILEGED_PORTS_SYSCTL = {"net.ipv4.ip_unprivileged_port_start": "0"}
"""Let any user listen on low ports such as 80. Docker does this, and images rely on it."""
UNPRIVILEGED_PING_SYSCTL = {"net.ipv4.ping_group_range": "0 2147483647"}
"""Let any user ping without raw sockets, as Docker does. A user namespace lacks that many groups and refuses it."""


# The ioctls that get and set an interface's MAC address, and their argument, `struct ifreq`. See netdevice(7).
SIOCGIFHWADDR = 0x8927
SIOCSIFHWADDR = 0x8924
IFREQ = struct.Struct("16s24x")


log = structlog.get_logger()


class BridgeNetworks:
    """Manager of the bridge networks that this node's containers join."""

    def __init__(self, engine: PodmanEngine) -> None:
        self._engine = engine
        self._error_by_rejected_subnet: dict[str, str] = {}
        """The engine's error for each rejected subnet."""
        self._logged_pin_failure = False

    def sysctls(self, network: str, options: ContainerOptions) -> dict[str, str]:
        """Return the sysctls for a container or pod that is attached only to this network."""
        # The ping sysctl names every group id, so it is refused in a user namespace, which maps only some of them.
        has_all_groups = os.geteuid() == 0 and not options.security.private_userns
        unprivileged = UNPRIVILEGED_PORTS_SYSCTL | (UNPRIVILEGED_PING_SYSCTL if has_all_groups else {})
        # On swarmlet's own networks, IPv6 starts disabled, because link-local addresses would bypass network policy.
        if network == DEFAULT_PODMAN_NETWORK or not strict_paths.exists(IPV6_SETTINGS):
            return unprivileged
        # In a user namespace, Podman creates eth0 only after applying the sysctls, so set the default for interfaces.
        interface = "default" if options.security.private_userns else "eth0"
        return unprivileged | {WITHOUT_IPV6_SYSCTL.format(interface=interface): "1"}

    async def ensure_network(self, subnet: str) -> str:
        """Return the name of a subnet's network, creating it if needed. Raises `EngineRefused`.

        An empty or rejected subnet gives the default network.
        """
        if not subnet:
            return DEFAULT_PODMAN_NETWORK
        name = f"swarmlet-{subnet.partition('/')[0]}"
        if await self._engine.has_network(name):
            return name

        try:
            await self._engine.create_bridge_network(name, bridge_name(subnet), subnet)
        except EngineRefused as refused:
            # Another container's creation may have raced with this one.
            if not await self._engine.has_network(name):
                if SUBNET_IN_USE_ERROR not in str(refused):
                    raise
                self._log_rejected_subnet(subnet, str(refused))
                return DEFAULT_PODMAN_NETWORK
        # Podman does not sync a network's file, which may be on another file system than its containers.
        await sync_file_system(NETWORKS_PARENT_DIR)
        self._error_by_rejected_subnet.pop(subnet, None)
        return name

    async def extra_hosts(self, options: ContainerOptions, network: str) -> list[str]:
        """Return `extra_hosts` with `host-gateway` resolved, since Podman 4.3 rejects it. Raises `EngineRefused`."""
        # Each entry is "NAME:ADDRESS".
        entries = [entry.partition(":") for entry in options.extra_hosts]
        if options.network is not NetworkMode.BRIDGE:
            gateway = LOOPBACK
        elif os.geteuid() == 0 and any(address == HOST_GATEWAY for _, _, address in entries):
            inspected = await self._engine.inspect_network(network)
            gateway = next((subnet.gateway for subnet in inspected.subnets if subnet.gateway), HOST_GATEWAY)
        else:
            # No entry needs the gateway, or Podman is rootless, where the bridge's gateway is not the host. The name is
            # left to the engine.
            gateway = HOST_GATEWAY
        return [f"{name}:{gateway if address == HOST_GATEWAY else address}" for name, _, address in entries]

    async def pin_bridge_macs(self) -> None:
        """Pin each of our bridges to its current MAC address. Call this after a container starts.

        An unpinned bridge uses a container's MAC, and when that container exits the others keep sending to it for 30 s
        (containers/netavark#833). Setting the MAC also flushes the neighbour cache, so a reused IP does not resolve to
        its previous container (moby/moby#36069).
        """
        try:
            await asyncio.to_thread(_pin_bridge_macs)  # blocks while the kernel takes any link down
        except OSError as error:
            is_gone = error.errno == errno.ENODEV  # removed with its last container
            if not is_gone and not self._logged_pin_failure:
                self._logged_pin_failure = True
                log.warning("podman.bridge_setup_failed", problem=error.strerror, hint="it needs CAP_NET_ADMIN")

    def _log_rejected_subnet(self, subnet: str, problem: str) -> None:
        if self._error_by_rejected_subnet.get(subnet) != problem:
            log.warning("podman.subnet_refused", subnet=subnet, problem=problem, hint="other nodes can't use it")
        self._error_by_rejected_subnet[subnet] = problem


def _pin_bridge_macs() -> None:
    """Set the MAC address of each task bridge to its current value, which stops the kernel from changing it."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as ioctl_socket:
        for _, name in socket.if_nameindex():
            if BRIDGE_NAME_PATTERN.fullmatch(name):
                current_mac = fcntl.ioctl(ioctl_socket, SIOCGIFHWADDR, IFREQ.pack(os.fsencode(name)))
                fcntl.ioctl(ioctl_socket, SIOCSIFHWADDR, current_mac)
