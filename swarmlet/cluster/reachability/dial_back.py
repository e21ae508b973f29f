"""The call with which a node asks a voter to connect back to it, in the manner of STUN (RFC 8489)."""

from collections.abc import Sequence
from typing import Annotated

from msgspec import Meta, Struct

from swarmlet._util.channel import run_all
from swarmlet.cluster.reachability.core import DialBackReport
from swarmlet.cluster.transport import CallFailed, PeerNetwork, Rpc, TrustLevel
from swarmlet.cluster.transport.dial import CONNECT_TIMEOUT_S, HANDSHAKE_TIMEOUT_S
from swarmlet.model.ids import Address, NodeId, is_peer_address
from swarmlet.model.observed import OTHER_ADDRESSES_MAX

TIMEOUT_S = 2 * (CONNECT_TIMEOUT_S + HANDSHAKE_TIMEOUT_S)


class _DialBackRequest(Struct, frozen=True):
    addresses: Annotated[Sequence[Address], Meta(min_length=1, max_length=1 + OTHER_ADDRESSES_MAX)]


DIAL_BACK = Rpc("node.dial_back", _DialBackRequest, DialBackReport, TrustLevel.CERTIFIED, TIMEOUT_S)


class DialBackRpc:
    """The client and server of the RPC with which a node tests at which addresses Raft voters can reach it."""

    def __init__(self, network: PeerNetwork) -> None:
        self._network = network
        network.serve(DIAL_BACK, self._on_call)

    async def collect_reports(self, voters: Sequence[NodeId], addresses: Sequence[Address]) -> list[DialBackReport]:
        """Ask voters to connect to this node. A voter that does not respond has no report."""
        reports = await run_all(*(self._ask(voter, addresses) for voter in voters))
        return [report for report in reports if report and all(map(is_peer_address, report.reached))]

    async def _ask(self, voter: NodeId, addresses: Sequence[Address]) -> DialBackReport | None:
        try:
            return await self._network.call(voter, DIAL_BACK, _DialBackRequest(addresses))
        except CallFailed:
            return None

    async def _on_call(self, sender: NodeId, request: _DialBackRequest) -> DialBackReport:
        """Try to connect to the caller at each of its addresses, and report which of them work."""
        claimed = request.addresses
        # Also try the address that the caller's newest connection came from, which may be its NAT's public address.
        hosts = self._network.inbound.list_source_hosts(sender)
        peer_port = claimed[0].port
        source = Address(hosts[-1], peer_port) if hosts else None
        distinct_addresses = dict.fromkeys((*claimed, source))
        candidates = [address for address in distinct_addresses if address and is_peer_address(address)]

        results = await run_all(*(self._network.is_at(sender, address) for address in candidates))
        reached = tuple(address for address, is_reached in zip(candidates, results, strict=True) if is_reached)
        return DialBackReport(source, reached)
