"""Give containers IPv6 while their host has an IPv6 route.

The address is derived from the IPv4 address (`task_ipv6`) and set from outside the container. It is a /128 without a
link-local address, so that all packets pass through the host, where the data plane filters and masquerades them.

A dual-stack Podman network could not follow a route that comes and goes, would assign unrelated addresses, and would
enable forwarding in a way that removes the host's own default route.
"""

import asyncio
import os
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

from swarmlet._util import strict_paths
from swarmlet._util.iproute import query_iproute, run_iproute_batch
from swarmlet._util.ipv6 import IPV6_SETTINGS, has_ipv6_route
from swarmlet._util.nftables import Nftables, NftablesError
from swarmlet.model.task_addresses import ISOLATED_MAC_PREFIX, bridge_name, task_ipv6
from swarmlet.node.runtime.interface import ContainerId, Ipv6SetupFailed
from swarmlet.node.runtime.podman.docker_dns import container_network_namespace
from swarmlet.node.runtime.podman.responses import ContainerInspection
from swarmlet.node.runtime.podman.state_cache import ContainerObservation
from swarmlet.node.runtime.processes import is_container_process

GATEWAY = "fe80::1"
CLEANUP_TIMEOUT_S = 10.0
CLEANUP_POLL_S = 0.02
INTERFACE_SETTINGS = {"addr_gen_mode": 1, "accept_ra": 0, "accept_redirects": 0, "disable_ipv6": 0}
"""The sysctls of a container's interface. IPv6 is enabled last, so that no link-local address is ever generated."""
# `add` and `delete` remove any earlier table, without failing if there is none.
# `sent` drops packets from any address but the container's own.
# `received` drops packets for any other address, except neighbor solicitations (IPv6's ARP requests).
RULES = """\
add table ip6 swarmlet_address
delete table ip6 swarmlet_address
table ip6 swarmlet_address {{
  chain sent {{
    type filter hook postrouting priority 300;
    oifname "eth0" ip6 saddr != {address} drop
  }}
  chain received {{
    type filter hook prerouting priority -300;
    icmpv6 type nd-neighbor-solicit accept
    iifname "eth0" ip6 daddr != {address} drop
  }}
}}
"""
"""Rules that drop packets with a forged source address, and multicast from other tasks.

They are needed because in IPv6, unlike in IPv4, any user may send from any address (IP_FREEBIND).
"""


class TaskIpv6:
    """Reconciler of containers' IPv6 with the host's route."""

    def __init__(self) -> None:
        self._thread = ThreadPoolExecutor(1, "task-ipv6")
        """A dedicated thread, because it enters containers' network namespaces."""
        self._is_enabled_by_run: dict[tuple[ContainerId, int], bool] = {}
        """Whether IPv6 was last enabled or disabled in each run, which is identified by its container id and pid."""

    @staticmethod
    def is_available() -> bool:
        """Return whether containers should have IPv6 now."""
        return os.geteuid() == 0 and has_ipv6_route()

    async def prepare(self, container: ContainerObservation) -> None:
        """Give IPv6 to a container whose program is about to start. `reconcile` retries and reports a failure."""
        await self._apply(container, is_enabled=True)

    async def reconcile(self, running: Iterable[ContainerObservation]) -> None:
        """Enable or disable IPv6 in all running containers. Raises `Ipv6SetupFailed` after trying all of them."""
        is_enabled = self.is_available()
        problem = ""
        # The id and pid identify one run of a container. Forget the runs that have ended, and configure only the runs
        # whose IPv6 is not known to be in the wanted state.
        containers = {(container.id, container.pid): container for container in running}
        self._is_enabled_by_run = {run: state for run, state in self._is_enabled_by_run.items() if run in containers}
        for run, container in containers.items():
            if self._is_enabled_by_run.get(run) != is_enabled:
                problem = await self._apply(container, is_enabled=is_enabled) or problem
        if problem and is_enabled:
            raise Ipv6SetupFailed(problem)

    def close(self) -> None:
        """Cancel pending work and release the thread."""
        self._thread.shutdown(wait=False, cancel_futures=True)

    async def _apply(self, container: ContainerObservation, *, is_enabled: bool) -> str:
        """Enable or disable IPv6 in one container, and return an error message, or "" on success."""
        try:
            await asyncio.wrap_future(self._thread.submit(_configure, container, is_enabled))
        except FileNotFoundError:
            return ""  # the container has exited
        except (OSError, NftablesError) as error:
            return str(error)
        self._is_enabled_by_run[container.id, container.pid] = is_enabled
        return ""


async def wait_for_cleanup(container: ContainerInspection) -> None:
    """Wait, for a limited time, until the monitor of a container's previous run has ended.

    The monitor (conmon) removes the container's network before it exits. If the next run has been initialised by then
    but not started, Podman 4 removes that run's network too.
    """

    def is_monitor_running() -> bool:
        try:
            return is_container_process(
                container.id, int(Path(container.conmon_pid_file).read_text()), named_in="cmdline"
            )
        except (OSError, ValueError):
            return False

    has_exited = container.state.started_at is not None and container.state.pid <= 0
    if not has_exited:
        return
    with suppress(TimeoutError):  # `reconcile` repairs what a later cleanup removes
        async with asyncio.timeout(CLEANUP_TIMEOUT_S):
            while await asyncio.to_thread(is_monitor_running):  # noqa: ASYNC110
                await asyncio.sleep(CLEANUP_POLL_S)


def enable_forwarding() -> None:
    """Turn on IPv6 forwarding without disturbing the host's own IPv6 autoconfiguration. Raises `OSError`.

    Enabling forwarding deletes the routes learned from router advertisements, and makes interfaces ignore further
    advertisements unless their `accept_ra` is 2. Only the setting of `all` decides about forwarding; an interface's own
    value selects whether it acts as a host or a router (the kernel's ip-sysctl.rst).
    """
    if _read_setting("all", "forwarding"):
        return

    # Make the interfaces that accept router advertisements continue to do so once forwarding is on.
    non_router_interfaces = []
    for interface in {path.name for path in IPV6_SETTINGS.iterdir()} - {"all"}:
        with suppress(FileNotFoundError):  # its container has exited
            if not _read_setting(interface, "forwarding"):
                non_router_interfaces.append(interface)
                if _read_setting(interface, "accept_ra") == 1:
                    _write_setting(interface, "accept_ra", 2)

    # Writing `all` also makes every interface a router, so switch the others back afterwards.
    _write_setting("all", "forwarding", 1)
    for interface in non_router_interfaces:
        with suppress(FileNotFoundError):
            _write_setting(interface, "forwarding", 0)


def _configure(container: ContainerObservation, is_enabled: bool) -> None:
    """Enable or disable IPv6 for one container. Blocks, and enters the container's network namespace."""
    bridge = bridge_name(container.address)
    if not strict_paths.exists(IPV6_SETTINGS / bridge):
        return  # it is not on the node's subnet, or the kernel has no IPv6
    if not is_enabled:
        with container_network_namespace(container):
            _write_setting("eth0", "disable_ipv6", 1)
        return

    # On the host, give the bridge the gateway address and a route to the node's containers.
    enable_forwarding()
    _write_setting(bridge, "disable_ipv6", 0)
    subnet = task_ipv6(f"{container.address}/24")
    run_iproute_batch(
        "ip", [f"address replace {GATEWAY}/64 dev {bridge} nodad", f"route replace {subnet} dev {bridge}"]
    )

    # In the container, add the address. A container that is only in internal networks (an isolated MAC) gets none.
    gateway_mac = _read_mac(bridge)
    with container_network_namespace(container):
        if not _read_setting("all", "disable_ipv6") and not _read_mac("eth0").startswith(ISOLATED_MAC_PREFIX):
            _add_address(task_ipv6(container.address), gateway_mac)


def _add_address(address: str, gateway_mac: str) -> None:
    """Give eth0 in the current network namespace its IPv6 address, anti-spoofing rules and default route."""
    Nftables().run(RULES.format(address=address))
    for name, value in INTERFACE_SETTINGS.items():
        _write_setting("eth0", name, value)
    commands = [
        f"address replace {address}/128 dev eth0 nodad",
        f"neighbor replace {GATEWAY} lladdr {gateway_mac} dev eth0 nud permanent",
        f"route replace default via {GATEWAY} dev eth0",
    ]
    run_iproute_batch("ip", commands)


def _read_mac(interface: str) -> str:
    return str(query_iproute("ip", f"link show {interface}")[0]["address"])


def _read_setting(interface: str, name: str) -> int:
    return int((IPV6_SETTINGS / interface / name).read_text())


def _write_setting(interface: str, name: str, value: int) -> None:
    (IPV6_SETTINGS / interface / name).write_text(str(value))
