"""Makes one new cluster out of `bootstrap_expect` nodes that have none.

The node with the lowest id among those that wait forms the cluster alone, once every other living node has granted it
that right; the leader then adds them through the log like any later node. A grant is given once and kept on disk,
so two nodes that see different sets can't both get all the grants they need. A node that belongs to a cluster gives
none: beside that cluster no other is formed, and its leader takes in those who wait.

Where more nodes wait than are expected, two candidates can split the grants. So a candidate gives its own grant up to
one with a lower id, and with it all that it has collected: a grant counts for the node that its chain ends at.

Nodes that start at once may at first know each other in groups, each around one of their join addresses, and each large
enough. So a candidate also needs the grant of whoever answers at those addresses, heard of by gossip or not.

A candidate asks a few nodes at a time, the lowest ids first, and stops at a grant that it can't get: in a large cluster
that starts at once many are candidates for a moment, and each question costs a handshake.
"""

import asyncio
from collections.abc import Mapping, Sequence

import structlog

from swarmlet._util.backoff import Backoff
from swarmlet._util.waiting import listening, wait_at_most
from swarmlet.cluster.gossip.memberlist import Memberlist
from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.cluster.raft.storage import DataDirectory
from swarmlet.cluster.transport import CallFailed, PeerNetwork
from swarmlet.cluster.transport.errors import ForeignPeer, NoConnection
from swarmlet.model.ids import Address, NodeId
from swarmlet.model.observed import Liveness

GRANT = "cluster.grant"
GRANTED, REFUSED = b"granted", b"refused"
"""Any other answer is the id of the node that has the grant."""
GRANT_TIMEOUT_S = 5.0
"""Longer than it takes to find that a host is not there."""
ASKED_AT_ONCE = 4
ASK_AGAIN = Backoff(first_s=0.1, longest_s=2.0)
LOOK_AGAIN_S = 1.0

log = structlog.get_logger()


class Formation:
    def __init__(
        self,
        expect: int,
        join: Sequence[Address],
        data: DataDirectory,
        consensus: Consensus,
        membership: Memberlist,
        network: PeerNetwork,
    ) -> None:
        self._expect, self._join, self._data = expect, join, data
        self._consensus, self._membership, self._network = consensus, membership, network
        self._bound_to: NodeId | None = None
        """Who has this node's grant, where another one asked for it last: for `problems`."""
        self._holder = data.granted_to()
        """Who has this node's grant."""
        self._grants: dict[NodeId, NodeId | None] = {}
        """Who has each node's, as it said last."""
        self._deciding = asyncio.Lock()
        """A candidate either forms the cluster or gives up."""
        network.on_call(GRANT, self._on_grant)

    async def run(self) -> None:
        """Returns once this node belongs to a cluster, formed here or elsewhere."""
        failures = 0
        with listening(self._membership.changed) as changed:
            while not self._consensus.formed:
                changed.clear()
                if self._expect and self._consensus.is_blank and await self._stands(self._waiting()):
                    if await self._granted_by_all() and await self._form():
                        return
                    failures += 1
                    await asyncio.sleep(ASK_AGAIN.delay_s(failures))
                else:
                    await wait_at_most(changed, LOOK_AGAIN_S)

    async def _form(self) -> bool:
        """False where this node has given up meanwhile."""
        async with self._deciding:
            may = self._holder == self._consensus.node_id and self._consensus.is_blank
            if may:
                await self._consensus.bootstrap()
            return may

    def _waiting(self) -> list[NodeId]:
        """Ids of the living nodes that wait for as many as we do, lowest first."""
        return sorted(
            node.id
            for node in self._membership.observed().nodes.values()
            if node.liveness is Liveness.ALIVE and node.facts and node.facts.bootstrap_expect == self._expect
        )

    async def _stands(self, waiting: list[NodeId]) -> bool:
        """Whether this node is a candidate; it becomes one where it is the first of enough who wait."""
        if len(waiting) < self._expect:
            return False
        if waiting[0] == self._consensus.node_id:
            await self._on_grant(waiting[0], b"")
        return self._holder == self._consensus.node_id

    async def _granted_by_all(self) -> bool:
        own = self._consensus.node_id
        # One that waits no longer may have been taken into a cluster since it answered.
        missing = sorted(self._alive().keys() - backers(own, self._grants).intersection(self._waiting()))
        for first in range(0, len(missing), ASKED_AT_ONCE):
            asked = missing[first : first + ASKED_AT_ONCE]
            holders = await asyncio.gather(*map(self._ask, asked))
            self._grants.update(zip(asked, holders, strict=True))
            if any(holder is None or holder < own for holder in holders):
                return False
        of_strangers = await asyncio.gather(*map(self._ask, set(self._join) - set(self._alive().values())))
        return backers(own, self._grants) >= {*self._alive(), *of_strangers}  # also who was heard of meanwhile

    def _alive(self) -> dict[NodeId, Address]:
        members = self._membership.members().values()
        return {member.node_id: member.address for member in members if member.liveness is Liveness.ALIVE}

    async def _ask(self, node: NodeId | Address) -> NodeId | None:
        """Who has that node's grant; None where it gives none. An address with no peer at it is in nobody's way."""
        own = self._consensus.node_id
        try:
            answer = await self._network.call(node, GRANT, own.encode(), GRANT_TIMEOUT_S)
        except CallFailed as error:
            if isinstance(node, Address) and isinstance(error, NoConnection | ForeignPeer):
                return own
            log.info("formation_grant_not_given", node=str(node), error=str(error))
            return None
        return {GRANTED: own, REFUSED: None}.get(answer, NodeId(answer.decode()))

    async def _on_grant(self, sender: NodeId, _body: bytes) -> bytes:
        own = self._consensus.node_id
        async with self._deciding:
            if self._consensus.formed:
                return REFUSED
            gives_up = sender < own and self._consensus.is_blank
            self._holder = granted_to = await asyncio.to_thread(self._data.grant, sender, own if gives_up else None)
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


def backers(candidate: NodeId, grants: Mapping[NodeId, NodeId | None]) -> set[NodeId]:
    """The candidate, and all whose grants lead to it. `grants`: who has each node's."""
    found = {candidate}
    while more := {node for node, holder in grants.items() if holder in found} - found:
        found |= more
    return found
