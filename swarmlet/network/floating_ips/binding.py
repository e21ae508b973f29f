"""Assigns a floating IP to one of this host's interfaces, with firewall rules that block it when its lease ends.

- The IP goes on the interface that has its own address in the same subnet.
- Those rules (the fence) are installed before the IP is added, and removed after the IP.
- Each renewal adds the IP again, because network managers remove unknown addresses (acassen/keepalived#836).
- An address that something else assigned to this host is never changed or removed.
"""

import os
from functools import cached_property
from ipaddress import ip_address
from typing import Protocol

from swarmlet._util.nftables import open_nftables
from swarmlet.errors import SwarmletError
from swarmlet.network.floating_ips import interfaces
from swarmlet.network.floating_ips.fence import FloatingIpFence


class CannotHoldFloatingIp(SwarmletError):
    """This node cannot hold a floating IP at the moment."""


class FloatingIpBinding(Protocol):
    """The assignment of a floating IP to this host. Its methods block, and raise `SwarmletError` or `OSError`."""

    def check(self) -> None:
        """Raise an error if this host cannot hold the floating IP."""

    def start_timer(self, lease_s: float) -> None:
        """Start the kernel's lease timer. Call before requesting a lease."""

    def bind(self) -> None:
        """Assign the floating IP to this host until the most recently started timer expires."""

    def announce(self) -> None:
        """Announce the floating IP to the local network."""

    def unbind(self) -> None:
        """Remove the floating IP from this host, including leftovers of a previous agent."""


class KernelFloatingIpBinding:
    """A floating IP binding that uses netlink and nftables.

    Create it before the process accepts connections, because libnftables needs a low file descriptor number.
    """

    def __init__(self, address: str) -> None:
        self._address = ip_address(address)
        self._interface = 0
        self._nftables = open_nftables()

    def check(self) -> None:
        """Select the interface for the floating IP.

        Raises `CannotHoldFloatingIp` if there is none or the IP is in use.
        """
        permanent_addresses = [
            assigned for assigned in interfaces.list_addresses(self._address.version) if not assigned.is_floating
        ]
        if any(assigned.address == self._address for assigned in permanent_addresses):
            raise CannotHoldFloatingIp(
                "another program assigned that address to this host: remove it there, or choose an unused address"
            )
        same_subnet = [assigned for assigned in permanent_addresses if assigned.shares_subnet_with(self._address)]
        if not same_subnet:
            raise CannotHoldFloatingIp("no interface has an address in its subnet")
        usable = [assigned for assigned in same_subnet if interfaces.has_layer2_link(assigned.interface)]
        if not usable:
            raise CannotHoldFloatingIp(f"the interface with {same_subnet[0].address} is down, or has no layer 2")
        # The most specific subnet wins, as in routing.
        self._interface = max(usable, key=lambda assigned: assigned.prefix_bits).interface

    def start_timer(self, lease_s: float) -> None:
        """Start the kernel timer that blocks the floating IP when its lease expires."""
        self._fence.start_timer(lease_s)

    def bind(self) -> None:
        """Allow the floating IP in the firewall and add it to the interface."""
        self._fence.open()
        interfaces.add_address(self._interface, self._address)

    def announce(self) -> None:
        """Announce the floating IP by gratuitous ARP or neighbor advertisement."""
        interfaces.announce_address(self._interface, self._address)

    def unbind(self) -> None:
        """Remove the floating IP and its firewall rules."""
        for assigned in interfaces.list_addresses(self._address.version):
            if assigned.is_floating and assigned.address == self._address:
                interfaces.delete_address(assigned.interface, assigned.address)
        self._fence.remove()

    @cached_property
    def _fence(self) -> FloatingIpFence:
        if os.geteuid() != 0:
            raise CannotHoldFloatingIp("the agent does not run as root")
        return FloatingIpFence(self._address, self._nftables)
