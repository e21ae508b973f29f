"""A voter reads each node's clock, and has each node try its links to others.

Rules:
- Gossip hides a broken link by going round it, and old connections outlive a new firewall rule. So links are tried
  anew, from both ends.
- A node tries its neighbours in a ring of all nodes: that is every pair in a small cluster, and linear work beyond.
- The request names nodes, never addresses. The answer holds no text, and counts only for the nodes that were named.
"""

import asyncio
import struct
import time
from collections.abc import Sequence

import msgspec
from msgspec.structs import replace

from swarmlet.cluster.gossip.memberlist import Memberlist
from swarmlet.cluster.raft.voter_clocks import CLOCK, SECONDS
from swarmlet.cluster.transport import CallFailed, PeerNetwork
from swarmlet.cluster.transport.sockets import takes_connections
from swarmlet.machines.doctor.cluster.facts import LinkTrial, NodeSurvey
from swarmlet.model.ids import Address, NodeId

TRY_LINKS = "doctor.links"
EACH_SIDE = 4
TRIED_WITHIN_S, ANSWER_WITHIN_S = 2.0, 5.0
PROBE_EVERY_S = 0.1
CLOCK_S_MAX = 1e11
ANSWER_BYTES_MAX = 4_096
PROBLEM_CHARS_MAX = 200


def neighbours(ring: Sequence[NodeId], place: int) -> list[NodeId]:
    return sorted({ring[(place + step) % len(ring)] for step in range(-EACH_SIDE, EACH_SIDE + 1)} - {ring[place]})


class Surveyor:
    def __init__(self, network: PeerNetwork, membership: Memberlist) -> None:
        self._network, self._membership = network, membership
        network.on_call(TRY_LINKS, self._on_try_links)

    async def survey(self, nodes: Sequence[NodeId]) -> dict[NodeId, NodeSurvey]:
        """All at once, since a node hears a neighbour that can't hear it only while that one probes, too."""
        async with asyncio.TaskGroup() as group:
            asked = {node: group.create_task(self._ask(node, neighbours(nodes, at))) for at, node in enumerate(nodes)}
        return {node: task.result() for node, task in asked.items()}

    async def _ask(self, node: NodeId, others: list[NodeId]) -> NodeSurvey:
        found = NodeSurvey()
        try:
            found = await self._clock_of(node)
            answer = await self._network.call(node, TRY_LINKS, msgspec.msgpack.encode(others), ANSWER_WITHIN_S)
            links = msgspec.msgpack.decode(answer[:ANSWER_BYTES_MAX], type=dict[NodeId, LinkTrial])
        except CallFailed as error:
            return replace(found, problem=str(error)[:PROBLEM_CHARS_MAX])
        except (msgspec.DecodeError, struct.error, UnicodeError, RecursionError):
            return replace(found, problem="its answer is malformed")
        return replace(found, links={other: links[other] for other in others if other in links})

    async def _clock_of(self, node: NodeId) -> NodeSurvey:
        began = time.monotonic()
        (told,) = SECONDS.unpack(await self._network.call(node, CLOCK, b"", ANSWER_WITHIN_S))
        one_way_s = (time.monotonic() - began) / 2
        return NodeSurvey(told + one_way_s - time.time(), one_way_s) if abs(told) < CLOCK_S_MAX else NodeSurvey()

    async def _on_try_links(self, _sender: NodeId, body: bytes) -> bytes:
        others = msgspec.msgpack.decode(body, type=list[NodeId])[: 2 * EACH_SIDE]
        known = {node: address for node in others if (address := self._membership.address(node))}
        async with asyncio.TaskGroup() as group:
            tried = {node: group.create_task(self._try(node, address)) for node, address in known.items()}
        return msgspec.msgpack.encode({node: task.result() for node, task in tried.items()})

    async def _try(self, node: NodeId, address: Address) -> LinkTrial:
        async with asyncio.TaskGroup() as group:
            agent = group.create_task(_connects(address, may_refuse=False))
            # The traffic process starts only with the first service that needs it.
            traffic = group.create_task(_connects(Address(address.host, address.port + 1), may_refuse=True))
            hears = await self._hears(node)
        return LinkTrial(agent.result(), traffic.result(), hears)

    async def _hears(self, node: NodeId) -> bool:
        began = time.monotonic()
        for _ in range(round(TRIED_WITHIN_S / PROBE_EVERY_S)):
            self._membership.miss(node)
            await asyncio.sleep(PROBE_EVERY_S)
            if self._membership.heard_at(node) >= began:
                return True
        return False


async def _connects(address: Address, *, may_refuse: bool) -> bool:
    try:
        return await takes_connections(address, TRIED_WITHIN_S)
    except ConnectionRefusedError:
        return may_refuse
    except OverflowError:  # a node claims the last port, which has no next one
        return False
