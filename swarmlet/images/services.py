"""The image subsystems of one agent, as the API and the other components use them."""

from pathlib import Path

from swarmlet.cluster.gossip.memberlist import Memberlist
from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.cluster.transport import PeerNetwork
from swarmlet.images.distribution.distributor import Distributor
from swarmlet.images.store import BlobStore


class ImageServices:
    """Builds and connects the image subsystems. It does no I/O; `ImagesComponent` runs their loops."""

    def __init__(
        self,
        directory: Path,
        consensus: Consensus,
        membership: Memberlist,
        network: PeerNetwork,
        min_free_bytes: int = 0,
    ) -> None:
        self.store = BlobStore(directory, min_free_bytes)
        self.distributor = Distributor(self.store, consensus, membership, network)

    async def close(self) -> None:
        """Cancel all transfers."""
        await self.distributor.close()
        self.store.close()
