"""One node id, one agent: of two that run as the same node (a copied data directory, a cloned machine) one ends.

Rules:
- Before an agent says anything to the cluster, it asks where this node ran last: if somebody answers there as this
  node, the directory is a copy. So a clone neither votes nor claims tasks.
- When the original was down just then, the two find each other by gossip later, and each asks the other; again and
  again while somebody answers there as this node, and anew when gossip hears of it once more.
- Only a certificate says who answers: another node can't end this one by claiming its id.
- The one that started later ends, and says why. Of two that started together it is the one with the higher address.

Both sides must come to opposite conclusions, so nobody's clock is compared: each says for how long it has run.
"""

import asyncio
import time
from collections.abc import Callable

import msgpack
import structlog

from swarmlet._util.waiting import Signal, listening
from swarmlet.cluster.transport import CallFailed, PeerNetwork
from swarmlet.errors import SwarmletError
from swarmlet.model.ids import NodeId
from swarmlet.model.observed import Address

IDENTITY = "node.identity"
ANSWER_TIMEOUT_S = 1.0
TOGETHER_S = 1.0
"""Agents whose ages differ by less may each find itself the older one: their addresses decide."""
LOOK_AGAIN_S = 5.0

log = structlog.get_logger()


class TwinFound(SwarmletError):
    """Another agent runs with this one's node id."""

    def __init__(self, node: NodeId, address: Address, data_dir: str) -> None:
        super().__init__(
            f"another agent runs as this node ({node}) at {address}: {data_dir} is a copy of its data directory. "
            "Move it away and start this agent again: it joins as a node of its own"
        )


def gives_way(own_age_s: float, own: Address, other_age_s: float, other: Address) -> bool:
    """Whether this agent, and not its twin, ends."""
    if abs(own_age_s - other_age_s) >= TOGETHER_S:
        return own_age_s < other_age_s
    return own > other


class Twins:
    def __init__(
        self,
        network: PeerNetwork,
        address: Address,
        data_dir: str,
        suspected: Callable[[], Address | None],
        seen: Signal,
        remember: Callable[[Address], None],
    ) -> None:
        """`seen` says that a twin is at `suspected` right now.

        `remember` makes an address the one to be asked at the next start; it may block.
        """
        self._network, self._address, self._data_dir = network, address, data_dir
        self._suspected, self._seen, self._remember = suspected, seen, remember
        self._started_at = time.monotonic()
        network.on_call(IDENTITY, self._on_question)

    async def check(self, suspected: Address | None) -> bool:
        """Whether this node's twin runs there. Raises `TwinFound` if it has the older right."""
        if suspected is None or suspected == self._address:
            return False
        try:
            node, answer = await self._network.call_at(suspected, IDENTITY, b"", ANSWER_TIMEOUT_S)
            _, age_s = msgpack.unpackb(answer)
        except (CallFailed, ValueError, TypeError) as error:  # TypeError: of another form than any answer
            log.debug("no_twin_answers", address=str(suspected), reason=str(error))
            return False
        is_twin = node == self._network.node_id
        if is_twin and gives_way(self._age_s(), self._address, age_s, suspected):
            # A supervisor will start this agent again at once: then it has to find its twin before it says anything.
            await asyncio.to_thread(self._remember, suspected)
            raise TwinFound(self._network.node_id, suspected, self._data_dir)
        return is_twin

    async def run(self) -> None:
        """Until cancelled. Raises `TwinFound`."""
        with listening(self._seen) as seen:
            while True:
                await seen.wait()
                seen.clear()
                if await self.check(self._suspected()):
                    seen.set()
                await asyncio.sleep(LOOK_AGAIN_S)

    def _age_s(self) -> float:
        return time.monotonic() - self._started_at

    async def _on_question(self, _sender: NodeId, _body: bytes) -> bytes:
        return msgpack.packb((self._network.node_id, self._age_s()))
