"""One floating address in this host's kernel: on an interface, behind its fence.

Rules:
- The address goes to the interface that has an address of its own in the same subnet.
- The fence comes before the address and goes after it.
- Each renewal adds the address again: network managers remove what they don't know (acassen/keepalived#836).
- An address that somebody else gave this host is never changed or removed.
"""

import os
from functools import cached_property
from ipaddress import ip_address
from typing import Protocol

from swarmlet._util.nftables import quickest_nftables
from swarmlet.errors import SwarmletError
from swarmlet.network.floating_ips import interfaces
from swarmlet.network.floating_ips.fence import Fence


class CannotHold(SwarmletError):
    """Why this node can't hold a floating address now."""


class Binding(Protocol):
    """Its methods block, and raise `SwarmletError` or `OSError`."""

    def check(self) -> None:
        """Raises what keeps this host from the address."""

    def start_timer(self, lease_s: float) -> None:
        """Before the node asks for a lease."""

    def bind(self) -> None:
        """Use the address until the timer ends that was started last."""

    def announce(self) -> None: ...

    def unbind(self) -> None:
        """Also removes what an earlier agent has left."""


class KernelBinding:
    """Make it before the process takes connections."""

    def __init__(self, address: str) -> None:
        self._address = ip_address(address)
        self._interface = 0
        self._nftables = quickest_nftables()

    def check(self) -> None:
        own = [each for each in interfaces.addresses(self._address.version) if not each.is_floating]
        if any(each.address == self._address for each in own):
            raise CannotHold("something else has given this host that address: remove it there, or choose a free one")
        near = [each for each in own if each.is_neighbour_of(self._address)]
        if not near:
            raise CannotHold("no interface has an address in its subnet")
        usable = [each for each in near if interfaces.reaches_neighbours(each.interface)]
        if not usable:
            raise CannotHold(f"the interface with {near[0].address} is down, or has no layer 2")
        self._interface = max(usable, key=lambda each: each.prefix_bits).interface

    def start_timer(self, lease_s: float) -> None:
        self._fence.start_timer(lease_s)

    def bind(self) -> None:
        self._fence.open()
        interfaces.add_address(self._interface, self._address)

    def announce(self) -> None:
        interfaces.announce(self._interface, self._address)

    def unbind(self) -> None:
        for each in interfaces.addresses(self._address.version):
            if each.is_floating and each.address == self._address:
                interfaces.delete_address(each.interface, each.address)
        self._fence.remove()

    @cached_property
    def _fence(self) -> Fence:
        if os.geteuid() != 0:
            raise CannotHold("the agent does not run as root")
        return Fence(self._address, self._nftables)
