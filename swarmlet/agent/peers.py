"""Where the other nodes are, on disk: a restarted agent finds them without its `join` list."""

import asyncio
from collections.abc import Sequence

from swarmlet._util.waiting import listening
from swarmlet.cluster.gossip.memberlist import Memberlist
from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.cluster.raft.storage import DataDirectory
from swarmlet.cluster.transport import PeerNetwork
from swarmlet.model.ids import Address, NodeId
from swarmlet.model.observed import Liveness


class KnownPeers:
    def __init__(self, data: DataDirectory, join: Sequence[Address]) -> None:
        self._data, self._join = data, join
        self._addresses = data.load_peers()

    def address(self, node: NodeId) -> Address | None:
        return self._addresses.get(node)

    def all(self) -> tuple[Address, ...]:
        """To be asked for the cluster: those of the configuration, and those met before."""
        return (*self._join, *self._addresses.values())

    async def run(self, membership: Memberlist, consensus: Consensus, network: PeerNetwork) -> None:
        with listening(membership.liveness_changed) as changed:
            while True:
                network.inbound.member_hosts = {address.host for address in self.all()}
                await changed.wait()
                changed.clear()
                members, saved = membership.members().values(), dict(self._addresses)
                if consensus.leader_id is not None:
                    nodes = consensus.replica.state.nodes
                    self._addresses = {id_: each for id_, each in self._addresses.items() if id_ in nodes}
                self._addresses |= {
                    member.node_id: member.address
                    for member in members
                    if member.node_id != consensus.node_id and member.liveness is Liveness.ALIVE
                }
                for member in members:
                    if member.liveness is Liveness.DEAD:
                        network.drop(member.node_id)
                if self._addresses != saved:
                    await asyncio.to_thread(self._data.save_peers, dict(self._addresses))
