"""Enforces lease expiry in the kernel: nftables passes a floating IP only while it is in a set with a timeout.

- The timeout starts in a spare set before the lease is requested, and the rules switch to that set after the grant. An
  agent that freezes between any two steps therefore cannot extend its lease.
- Without a lease the host neither accepts packets for the IP nor sends any from it, including ARP and NDP.
- Each step declares everything it needs, so it repairs what a firewall reload has flushed.
"""

from ipaddress import IPv4Address, IPv6Address

from swarmlet._util.nftables import Nftables

MATCHES = {
    4: {"ip": {"input": "ip daddr", "output": "ip saddr"}, "arp": {"output": "arp saddr ip"}},
    6: {"ip6": {"input": "ip6 daddr", "output": "ip6 saddr"}},
}
"""The nftables expression that matches the floating IP, by IP version, family and hook."""


class FloatingIpFence:
    """The nftables rules that block a floating IP when its lease expires. Methods block and raise `NftablesError`."""

    def __init__(self, address: IPv4Address | IPv6Address, nftables: Nftables) -> None:
        self._address = address
        self._nftables = nftables
        name = f"swarmlet_vip_{address.packed.hex()}"
        self._tables = {f"{family} {name}": hooks for family, hooks in MATCHES[address.version].items()}
        # Two nftables sets alternate: the rules use the active one, while the spare one holds the next lease's timer.
        self._active = "lease_a"
        self._spare = "lease_b"

    def start_timer(self, lease_s: float) -> None:
        """Start the timeout of the next lease in an unused nftables set, without affecting traffic yet."""
        commands = self._declarations()
        for table in self._tables:
            commands += [
                f"flush set {table} {self._spare}",
                f"add element {table} {self._spare} {{ {self._address} timeout {int(lease_s * 1000)}ms }}",
            ]
        self._nftables.run("\n".join(commands))

    def open(self) -> None:
        """Allow traffic for the floating IP until the most recently started timer expires."""
        commands = self._declarations()
        # Rewrite the rules to drop the IP's packets unless the IP is in the spare set, which thereby becomes active.
        for table, hooks in self._tables.items():
            for hook, match in hooks.items():
                has_floating_ip = f"{match} {self._address}"
                lease_has_expired = f"{match} != @{self._spare}"
                commands += [
                    f"add chain {table} {hook} {{ type filter hook {hook} priority 0; }}",
                    f"flush chain {table} {hook}",
                    f"add rule {table} {hook} {has_floating_ip} {lease_has_expired} drop",
                ]
        self._nftables.run("\n".join(commands))
        self._active, self._spare = self._spare, self._active

    def remove(self) -> None:
        """Delete the nftables tables that block the floating IP after its lease expires."""
        commands = []
        for table in self._tables:
            # Deleting a missing table is an error, while adding an existing one is not.
            commands += [f"add table {table}", f"delete table {table}"]
        self._nftables.run("\n".join(commands))

    def _declarations(self) -> list[str]:
        """Return the commands that create the tables and the spare set, in case a firewall reload has removed them."""
        spare = f"{self._spare} {{ type ipv{self._address.version}_addr; flags timeout; }}"
        return [f"add table {table}\nadd set {table} {spare}" for table in self._tables]
