"""Persists the other nodes' addresses, so that a restarted agent finds them without its `join` list."""

import asyncio
from collections.abc import Sequence

from swarmlet._util.waiting import subscribe_to_signals
from swarmlet.cluster.gossip.memberlist import Memberlist
from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.cluster.raft.storage import DataDirectory
from swarmlet.cluster.transport import PeerNetwork
from swarmlet.model.ids import NO_ADDRESS, Address, NodeId
from swarmlet.model.observed import Liveness


class KnownPeers:
    """Peer addresses that survive a restart."""

    def __init__(self, data: DataDirectory, join: Sequence[Address]) -> None:
        self._data = data
        self._join = join
        self._addresses = data.load_peers()

    def address(self, node: NodeId) -> Address | None:
        """Return the last known address of a node."""
        return self._addresses.get(node)

    def seed_addresses(self) -> tuple[Address, ...]:
        """Return the seed addresses for joining: the configured ones, then the saved ones."""
        return (*self._join, *(address for address in self._addresses.values() if address != NO_ADDRESS))

    async def run(self, membership: Memberlist, consensus: Consensus, network: PeerNetwork) -> None:
        """Save peer addresses as membership changes, and drop connections to dead nodes."""
        with subscribe_to_signals(membership.connectivity_changed) as changed:
            while True:
                network.inbound.member_hosts = {address.host for address in self.seed_addresses()}
                await changed.wait()
                changed.clear()
                members = membership.members().values()
                previous = dict(self._addresses)

                # Forget removed nodes, but only while there is a leader. Otherwise the local state may be outdated.
                if consensus.leader_id is not None:
                    nodes = consensus.replica.state.nodes
                    self._addresses = {id_: address for id_, address in self._addresses.items() if id_ in nodes}
                for node in membership.observed().nodes.values():
                    if node.id != consensus.node_id and node.liveness is Liveness.ALIVE:
                        self._addresses[node.id] = node.route

                for member in members:
                    if member.liveness is Liveness.DEAD:
                        network.abort_connections(member.node_id)

                if self._addresses != previous:
                    await asyncio.to_thread(self._data.save_peers, dict(self._addresses))
