"""The image subsystems of one agent, as the API and the other components use them."""

from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import TYPE_CHECKING

from swarmlet.cluster.gossip.memberlist import Memberlist
from swarmlet.cluster.pki.vault import Vault
from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.cluster.raft.voter_clocks import VoterClocks
from swarmlet.cluster.transport import PeerNetwork
from swarmlet.features.images.bundles import BundleReader
from swarmlet.features.images.distribution.distributor import Distributor
from swarmlet.features.images.distribution.maintenance import BlobMaintenance
from swarmlet.features.images.pull_meter import PullMeter
from swarmlet.features.images.store import BlobStore
from swarmlet.features.images.upstream.client import UpstreamRegistries
from swarmlet.features.images.upstream.preloaded import PreloadedImages
from swarmlet.features.images.upstream.reader import UpstreamReader
from swarmlet.features.images.upstream.resolver import ImageResolver
from swarmlet.node.runtime.interface import ImageDescription

if TYPE_CHECKING:
    from swarmlet.model.image_facts import ImageFacts


class ImageServices:
    """Builds and connects the image subsystems. It does no I/O; `ImagesComponent` runs their loops."""

    def __init__(
        self,
        directory: Path,
        consensus: Consensus,
        membership: Memberlist,
        network: PeerNetwork,
        clocks: VoterClocks,
        vault: Vault,
        registries: UpstreamRegistries,
        inspect_local: Callable[[str], Awaitable[ImageDescription]],
        min_free_bytes: int = 0,
    ) -> None:
        self.store = BlobStore(directory, min_free_bytes)
        self.upstream = UpstreamReader(lambda: consensus.replica.state, vault, registries)
        self.distributor = Distributor(self.store, consensus, membership, network, clocks, self.upstream.stream_blob)
        self.bundles = BundleReader(self.distributor)
        self.resolver = ImageResolver(self.distributor, self.upstream)
        self.preloaded = PreloadedImages(self.distributor.calls, inspect_local)
        self.maintenance = BlobMaintenance(self.distributor)
        self.pulls = PullMeter()
        self.inspected: dict[tuple[str, ...], ImageFacts] = {}
        """The cache of `inspect_image`, by the digests of an image's configuration and layers, oldest first."""

    async def close(self) -> None:
        """Cancel all transfers."""
        await self.distributor.close()
        self.store.close()
