"""The nodes' part of `swarmlet image prune`: remove unused images and old builds from each node's Podman."""

import asyncio

from pydantic import Field

from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.cluster.transport import CallFailed, PeerNetwork, Rpc, TrustLevel
from swarmlet.features.images.building.node_cache import NodeBuildCache
from swarmlet.model.frozen import FrozenModel
from swarmlet.model.ids import NodeId
from swarmlet.model.warnings import WarningKind, WarningText
from swarmlet.node.image_upkeep import list_stored_images, needed_images
from swarmlet.node.runtime.interface import ImageCleanup, Runtime

PRUNE_TIMEOUT_S = 45.0
"""It must fit in the minute for which a worker waits for a forwarded request."""


class _PruneOrder(FrozenModel):
    older_than_s: float = Field(ge=0, allow_inf_nan=False)
    is_dry_run: bool


class _PruneResult(FrozenModel):
    image_count: int = Field(ge=0, le=2**32)


PRUNE_RPC = Rpc("image.prune", _PruneOrder, _PruneResult, TrustLevel.VOTER, PRUNE_TIMEOUT_S)


class NodePruner:
    """Prunes this node's container engine on a voter's request, and makes such requests."""

    def __init__(
        self, consensus: Consensus, network: PeerNetwork, runtime: Runtime, build_cache: NodeBuildCache | None
    ) -> None:
        self._consensus = consensus
        self._network = network
        self._runtime = runtime
        self._build_cache = build_cache
        network.serve(PRUNE_RPC, self._prune)

    async def prune_all(self, older_than_s: float, *, is_dry_run: bool) -> tuple[int, list[WarningText]]:
        """Prune every node. Return the number of removed images, and a warning for each node that has not finished."""
        order = _PruneOrder(older_than_s=older_than_s, is_dry_run=is_dry_run)
        warnings = []

        async def prune(node: NodeId, name: str) -> int:
            try:
                result = await self._network.call(node, PRUNE_RPC, order)
            except CallFailed as error:
                warnings.append(WarningKind.INCOMPLETE_PRUNE.describe(f"{name} may still have unused images: {error}"))
                return 0
            return result.image_count

        nodes = self._consensus.replica.state.nodes
        image_counts = await asyncio.gather(*(prune(node, stored.value.name) for node, stored in nodes.items()))
        return sum(image_counts), sorted(warnings)

    async def _prune(self, _caller: NodeId, order: _PruneOrder) -> _PruneResult:
        # Builds go first, because they keep their base images.
        image_count = await self._collect_builds(order)

        # A stale replica must not decide that an image is unneeded.
        await self._consensus.read_barrier()
        state = self._consensus.replica.state
        needed = needed_images(state, self._consensus.node_id)
        cleanup = ImageCleanup(list_stored_images(state), order.older_than_s, order.is_dry_run)
        pulled_count = await self._runtime.remove_unused_images(lambda: needed, cleanup)

        # Podman takes the pulled copy of a build for a child of that build's steps, which are free only now.
        if pulled_count and not order.is_dry_run:
            image_count += await self._collect_builds(order)
        return _PruneResult(image_count=image_count + pulled_count)

    async def _collect_builds(self, order: _PruneOrder) -> int:
        if self._build_cache is None:
            return 0
        return await self._build_cache.collect(order.older_than_s, is_dry_run=order.is_dry_run)
