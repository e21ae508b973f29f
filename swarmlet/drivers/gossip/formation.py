"""Makes one new cluster out of `bootstrap_expect` nodes that have none.

The node with the lowest id among those that wait forms the cluster alone, once every other living node has granted it
that right; the leader then adds them through the log like any later node. A grant is given once and kept on disk,
so two nodes that see different sets can't both get all the grants they need. A node that belongs to a cluster gives
none: beside that cluster no other is formed, and its leader takes in those who wait.

Where more nodes wait than are expected, two candidates can split the grants. So a candidate gives its own grant up to
one with a lower id, and with it all that it has collected: a grant counts for the node that its chain ends at.
"""

import asyncio
from collections.abc import Mapping

import structlog

from swarmlet.drivers.gossip.memberlist import Memberlist
from swarmlet.drivers.raft.consensus import Consensus
from swarmlet.drivers.waiting import listening, wait_at_most
from swarmlet.model.ids import NodeId
from swarmlet.model.observed import Liveness
from swarmlet.storage import DataDirectory
from swarmlet.transport import CallFailed, PeerNetwork

GRANT = "cluster.grant"
GRANTED, REFUSED = b"granted", b"refused"
"""Any other answer is the id of the node that has the grant."""
GRANT_TIMEOUT_S = 2.0
LOOK_AGAIN_S = 1.0

log = structlog.get_logger()


class Formation:
    def __init__(
        self, expect: int, data: DataDirectory, consensus: Consensus, membership: Memberlist, network: PeerNetwork
    ) -> None:
        self._expect, self._data = expect, data
        self._consensus, self._membership, self._network = consensus, membership, network
        self._bound_to: NodeId | None = None
        """Who has this node's grant, where another one asked for it last."""
        self._deciding = asyncio.Lock()
        """A candidate either forms the cluster or gives up."""
        network.on_call(GRANT, self._on_grant)

    async def run(self) -> None:
        """Returns once this node belongs to a cluster, formed here or elsewhere."""
        with listening(self._membership.changed) as changed:
            while not self._consensus.formed:
                changed.clear()
                if self._expect and self._consensus.is_blank and await self._granted_by_all(self._waiting()):
                    async with self._deciding:
                        if await self._is_candidate() and self._consensus.is_blank:
                            await self._consensus.bootstrap()
                            return
                await wait_at_most(changed, LOOK_AGAIN_S)

    def _waiting(self) -> list[NodeId]:
        """Ids of the living nodes that wait for as many as we do, lowest first."""
        return sorted(
            node.id
            for node in self._membership.observed().nodes.values()
            if node.liveness is Liveness.ALIVE and node.facts and node.facts.bootstrap_expect == self._expect
        )

    async def _granted_by_all(self, waiting: list[NodeId]) -> bool:
        own = self._consensus.node_id
        if len(waiting) < self._expect:
            return False
        if waiting[0] == own:
            await self._on_grant(own, b"")
        if not await self._is_candidate():
            return False
        alive = [node.id for node in self._membership.observed().nodes.values() if node.liveness is Liveness.ALIVE]
        return all_lead_to(own, dict(zip(alive, await asyncio.gather(*map(self._ask, alive)), strict=True)))

    async def _is_candidate(self) -> bool:
        return await asyncio.to_thread(self._data.granted_to) == self._consensus.node_id

    async def _ask(self, node: NodeId) -> NodeId | None:
        """Who has that node's grant; None where it gives none."""
        try:
            answer = await self._network.call(node, GRANT, self._consensus.node_id.encode(), GRANT_TIMEOUT_S)
        except CallFailed as error:
            log.info("formation_grant_not_given", node=node, error=str(error))
            return None
        return {GRANTED: self._consensus.node_id, REFUSED: None}.get(answer, NodeId(answer.decode()))

    async def _on_grant(self, sender: NodeId, _body: bytes) -> bytes:
        own = self._consensus.node_id
        async with self._deciding:
            if self._consensus.formed:
                return REFUSED
            gives_up = sender < own and self._consensus.is_blank
            granted_to = await asyncio.to_thread(self._data.grant, sender, own if gives_up else None)
        self._bound_to = None if granted_to == sender else granted_to
        return granted_to.encode() if self._bound_to else GRANTED

    def problems(self) -> tuple[str, ...]:
        """What people have to settle before a cluster can be formed."""
        bound_to, observed = self._bound_to, self._membership.observed()
        if bound_to is None or self._consensus.formed or observed.liveness(bound_to) is Liveness.ALIVE:
            return ()
        node = observed.nodes.get(bound_to)
        who = f"{node.name} ({bound_to})" if node else bound_to
        remedy = f"if that will not come back, as its data directory was deleted, delete {self._data.grant_file}"
        return (f"no cluster is formed: this node has promised node {who} to let no other one do so; {remedy}",)


def all_lead_to(candidate: NodeId, grants: Mapping[NodeId, NodeId | None]) -> bool:
    """`grants`: who has each node's."""
    backers = {candidate}
    while more := {node for node, holder in grants.items() if holder in backers} - backers:
        backers |= more
    return backers >= grants.keys()
