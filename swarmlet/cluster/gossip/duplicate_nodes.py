"""Resolution of duplicate nodes: if two agents have the same node ID (a cloned data directory), one exits.

- Before contacting the cluster, an agent queries the address where its node last ran. If an agent with the same ID
  responds, the directory is a copy. So a clone never votes or claims tasks.
- If the original was down at that time, the two later meet through gossip and query each other, repeatedly while the
  duplicate responds and again whenever gossip reports it.
- The responder is identified by its certificate, so another node can't stop this one by claiming its ID.
- The agent that started later exits with an explanation. On a tie, the one with the higher address exits.

Both sides must reach opposite conclusions, so they compare uptimes rather than clocks.
"""

import asyncio
import time
from collections.abc import Callable

import structlog
from msgspec import Struct

from swarmlet._util.waiting import ChangeSignal, subscribe_to_signals
from swarmlet.cluster.transport import EMPTY, CallFailed, PeerNetwork, Rpc, TrustLevel
from swarmlet.errors import SwarmletError
from swarmlet.model.ids import NodeId
from swarmlet.model.observed import Address

UPTIME_TIE_S = 1.0
"""If uptimes differ by less, each agent might consider itself older, so the addresses decide."""
RECHECK_INTERVAL_S = 5.0

log = structlog.get_logger()


class Uptime(Struct, frozen=True):
    """How long an agent has been running."""

    age_s: float


IDENTITY = Rpc("node.identity", EMPTY, Uptime, TrustLevel.CERTIFIED, timeout_s=1.0)


class DuplicateNodeFound(SwarmletError):
    """Another agent is running with this agent's node ID."""

    def __init__(self, node: NodeId, address: Address, data_dir: str) -> None:
        super().__init__(
            f"another agent runs as this node ({node}) at {address}: {data_dir} is a copy of its data directory. "
            "Move it away and restart this agent to join as a new node"
        )


def should_exit_as_duplicate(own_age_s: float, own: Address, other_age_s: float, other: Address) -> bool:
    """Return whether this agent, rather than its duplicate, must exit."""
    if abs(own_age_s - other_age_s) >= UPTIME_TIE_S:
        return own_age_s < other_age_s
    return own > other


class DuplicateNodeGuard:
    """A guard that stops this agent if an older agent runs with the same node ID."""

    def __init__(
        self,
        network: PeerNetwork,
        address: Address,
        data_dir: str,
        suspected: Callable[[], Address | None],
        seen: ChangeSignal,
        remember: Callable[[Address], None],
    ) -> None:
        """Register the identity RPC.

        Args:
            suspected: Returns the address at which gossip has last seen another agent with this node's ID.
            seen: Fires whenever gossip sees such an agent.
            remember: Stores an address to check at the agent's next start. It may block.
        """
        self._network = network
        self._address = address
        self._data_dir = data_dir
        self._get_suspected_address = suspected
        self._duplicate_seen = seen
        self._store_address_for_next_start = remember
        self._started_at = time.monotonic()
        network.serve(IDENTITY, self._on_identity_request)

    async def check(self, suspected: Address | None) -> bool:
        """Return whether a duplicate of this node runs at the address.

        Raises:
            DuplicateNodeFound: If this agent is the one that must exit.
        """
        if suspected is None or suspected == self._address:
            return False
        try:
            node, uptime = await self._network.call_address(suspected, IDENTITY, None)
        except CallFailed as error:
            log.debug("duplicate_node_not_confirmed", address=str(suspected), reason=str(error))
            return False
        is_duplicate = node == self._network.node_id
        if is_duplicate and should_exit_as_duplicate(self._uptime_s(), self._address, uptime.age_s, suspected):
            # Store the address before exiting. A supervisor restarts this agent at once, and the new process must find
            # the duplicate before it contacts the cluster.
            await asyncio.to_thread(self._store_address_for_next_start, suspected)
            raise DuplicateNodeFound(self._network.node_id, suspected, self._data_dir)
        return is_duplicate

    async def run(self) -> None:
        """Check each duplicate that gossip reports, until cancelled. Raises `DuplicateNodeFound`."""
        with subscribe_to_signals(self._duplicate_seen) as seen:
            while True:
                await seen.wait()
                seen.clear()
                if await self.check(self._get_suspected_address()):
                    # The duplicate exists and is the agent that should exit. Keep checking until it is gone.
                    seen.set()
                await asyncio.sleep(RECHECK_INTERVAL_S)

    def _uptime_s(self) -> float:
        return time.monotonic() - self._started_at

    async def _on_identity_request(self, _sender: NodeId, _request: None) -> Uptime:
        return Uptime(self._uptime_s())
