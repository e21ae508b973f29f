"""The RPC that fetches a node's proxy statistics for API users."""

from swarmlet.cluster.transport import EMPTY, PeerNetwork, Rpc, TrustLevel
from swarmlet.dataplane.protocol.port_stats import PortStats, decode_port_stats
from swarmlet.model.ids import NodeId
from swarmlet.network.routing.controller import DataPlaneController

PORT_STATS = Rpc("node.port_stats", EMPTY, list[PortStats], TrustLevel.VOTER, timeout_s=3.0)


class ProxyStatsRpc:
    """The RPC client and server for a node's proxy statistics."""

    def __init__(self, data_plane: DataPlaneController, network: PeerNetwork) -> None:
        self._data_plane = data_plane
        self._network = network
        network.serve(PORT_STATS, self._handle_query)

    async def fetch_ports(self, node: NodeId) -> list[PortStats]:
        """Fetch the ports and endpoints that a node's proxy serves. Raises `CallFailed`."""
        return await self._network.call(node, PORT_STATS, None)

    async def _handle_query(self, _sender: NodeId, _request: None) -> list[PortStats]:
        return decode_port_stats(await self._data_plane.list_ports())
