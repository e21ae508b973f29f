"""Choosing the connectivity probes to run before hosts join a cluster, and interpreting their results.

A new host listens on its future ports and records the tokens that arrive, which also proves that an address leads to
that host. An existing member's ports belong to its agent, so only TCP connections to them are tested.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from enum import Enum
from itertools import permutations, product
from typing import NamedTuple

from swarmlet.features.machines.ssh.facts import IpAddress
from swarmlet.model.ids import PEER_PORT, describe_peer_ports, is_private_address

# The first peers are "hubs". Only pairs that include a hub are tested, so the number of probes grows linearly.
HUBS_MAX = 8
ADDRESSES_MAX = 6
CLUSTER = "the cluster"
"""The `Probe.source` of the probes that a voter sends on behalf of the existing cluster."""


class Port(Enum):
    """A port that other nodes connect to, as its protocol and its offset from the node's peer port."""

    AGENT = ("tcp", 0)
    RELAY = ("tcp", 1)
    GOSSIP = ("udp", 0)

    def __init__(self, protocol: str, offset: int) -> None:
        self.protocol = protocol
        self.offset = offset


class Peer(NamedTuple):
    """A new host, or a live member that accepts connections."""

    name: str
    addresses: tuple[IpAddress, ...]
    port: int = PEER_PORT
    is_new: bool = True


class Probe(NamedTuple):
    """One test connection or datagram, from the peer named `source` to one address and port of `target`."""

    source: str
    target: Peer
    address: IpAddress
    port: Port


class _Path(NamedTuple):
    """The ports that were found open and closed from one source to one address of a target."""

    address: IpAddress
    open: set[Port]
    closed: set[Port]


def list_probes(peers: Sequence[Peer]) -> Iterator[Probe]:
    """Yield the probes to run between new hosts and members.

    Testing every pair would take too long, so new hosts are tested against a few peers, the "hubs". List the voters
    first, so that they become hubs.
    """
    hubs = peers[:HUBS_MAX]
    # Probes that new hosts send: to every hub, and, if the sender is a hub itself, to every new host.
    for source, target in permutations(peers, 2):
        if source.is_new and (target in hubs or (source in hubs and target.is_new)):
            # Only a new host runs a listener that reports UDP probes, so a member is tested over TCP only.
            ports = list(Port) if target.is_new else [Port.AGENT, Port.RELAY]
            # Skip an address that both hosts have, as hosts in two private networks may: the source would reach itself.
            addresses = [address for address in target.addresses if address not in source.addresses]
            # If that leaves no address, the target's main address is tested anyway.
            for address, port in product(addresses[:ADDRESSES_MAX] or target.addresses[:1], ports):
                yield Probe(source.name, target, address, port)

    # Probes that the existing cluster sends, if there is one.
    has_members = any(not peer.is_new for peer in peers)
    if has_members:
        for target in peers:
            if target.is_new:
                ports = list(Port)
            elif target in hubs:
                # Find out whether the member's data plane is running. If it is not, its port refuses connections, which
                # a new host could not distinguish from a firewall's rejection.
                ports = [Port.RELAY]
            else:
                continue
            for address, port in product(target.addresses[:ADDRESSES_MAX], ports):
                yield Probe(CLUSTER, target, address, port)


class Reach:
    """The results of the connectivity probes. Untested connections are left to the check after the setup."""

    def __init__(self, results: Mapping[Probe, bool], founder: str = "") -> None:
        """Summarize the results. `founder` is the first host of a cluster that does not exist yet."""
        self._founder = founder
        self._paths: dict[str, dict[str, dict[IpAddress, _Path]]] = defaultdict(lambda: defaultdict(dict))
        """The tested paths, by target name, then source name, then target address."""
        self._targets = {probe.target.name: probe.target for probe in results}
        for (source, target, address, port), has_arrived in results.items():
            # The cluster probes its own members only to see whether their data planes run, so those are not paths.
            involves_new_host = target.is_new or source != CLUSTER
            if involves_new_host:
                path = self._paths[target.name][source].setdefault(address, _Path(address, set(), set()))
                if has_arrived:
                    path.open.add(port)
                else:
                    path.closed.add(port)

    def is_outbound_only(self, name: str) -> bool:
        """Return whether a host accepts no connections, as behind a home router.

        Only the probes sent by the cluster or its founder count. For the founder itself, the probes of all hosts count.
        """
        sources = list(self._paths[name])
        if name != self._founder:
            sources = [source for source in sources if source in (CLUSTER, self._founder)]
        return bool(sources) and not any(self._select_path(source, name).open for source in sources)

    def is_unreachable_at(self, name: str, address: IpAddress) -> bool:
        """Return whether an address of a host was tested, and nothing arrived there."""
        paths = []
        for paths_by_address in self._paths[name].values():
            if address in paths_by_address:
                paths.append(paths_by_address[address])
        return bool(paths) and not any(path.open for path in paths)

    def describe_silence(self, name: str) -> str:
        """Return a message that names the addresses and ports at which an outbound-only host did not respond."""
        target = self._targets[name]
        addresses = " or ".join(map(str, target.addresses[:ADDRESSES_MAX]))
        return f"it accepts no connection at {addresses} on {describe_peer_ports(target.port)}"

    def find_reachable_host(self) -> str:
        """Return the name of a host that the cluster's first host reaches on all ports, or ""."""
        for name in self._targets:
            is_tested = self._founder in self._paths[name]
            if is_tested and not self._select_path(self._founder, name).closed:
                return name
        return ""

    def find_problem(self, name: str) -> str:
        """Describe a required connection from or to the named new host that does not work, or return ""."""
        pairs = [(source, name) for source in self._paths[name]]
        for target_name in self._targets:
            if name in self._paths[target_name]:
                pairs.append((name, target_name))

        for source, target_name in pairs:
            target = self._targets[target_name]
            path = self._select_path(source, target_name)
            # A host that accepts no connections works over TCP connections that it opens, so it needs no UDP.
            closed_ports = path.closed - ({Port.GOSSIP} if self.is_outbound_only(source) else set())
            # Report each problem for one host only: the target if it is new and partly reachable, else the source.
            is_partly_reachable = bool(path.open)
            responsible_host = target_name if target.is_new and is_partly_reachable else source
            if not closed_ports or responsible_host != name:
                continue
            if self.is_outbound_only(target_name):
                continue  # closed ports are expected on a host that accepts no connections

            # Name the address that has responded, or else every address that was tried.
            if is_partly_reachable:
                tried_addresses = str(path.address)
            else:
                tried_addresses = " or ".join(map(str, self._paths[target_name][source]))
            ports = ", ".join(
                f"{port.protocol.upper()} {target.port + port.offset}" for port in Port if port in closed_ports
            )
            remedy = f"allow {describe_peer_ports(target.port)} in the firewalls of both hosts and their providers"
            if not path.open:
                remedy += f"; if {target_name} is behind a router, forward these ports to it"
            return f"{source} cannot reach {target_name} at {tried_addresses} on {ports}: {remedy}"
        return ""

    def _select_path(self, source: str, target: str) -> _Path:
        """Return the results for the address of `target` that the agent on `source` would use.

        Addresses with an open agent port are preferred, then those with any open port, then private ones.
        """
        return min(
            self._paths[target][source].values(),
            key=lambda path: (Port.AGENT in path.closed, not path.open, not is_private_address(str(path.address))),
        )
