"""The peer RPCs on blobs. Data travels on bulk streams, which yield to Raft and gossip on the same connection."""

from pydantic import Field

from swarmlet.cluster.gossip.memberlist import Memberlist
from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.cluster.raft.voter_clocks import VoterClocks
from swarmlet.cluster.transport import EMPTY, DuplexRpc, PeerNetwork, Rpc, StreamRpc, TrustLevel
from swarmlet.model.frozen import FrozenModel
from swarmlet.model.ids import NodeId
from swarmlet.model.images import Digest
from swarmlet.model.observed import Liveness
from swarmlet.model.state import ClusterState

STALL_S = 10.0
"""How long a peer may send nothing before a call fails."""
HEARTBEAT_S = 1.0
"""How often a waiting handler sends an empty message, so that its caller does not time out."""
MESSAGE_BYTES = 256 << 10


class BlobRequest(FrozenModel):
    """The request of an RPC that names a blob."""

    digest: Digest
    revision: int
    """The revision of the caller's replica of the cluster state. The handler tries to catch up to it."""
    repository: str = ""
    """The repository through which the caller reads. Empty when the caller is replicating the blob."""
    offset: int = Field(default=0, ge=0, lt=1 << 60)
    may_fetch: bool = False
    """Whether the node should fetch the blob from the upstream registry if it has no copy."""


READ = StreamRpc("image.read", BlobRequest, bytes, TrustLevel.MEMBER, STALL_S)
"""Streams a blob. An empty item is a heartbeat, sent while the node waits for the upstream registry."""
COPY = StreamRpc("image.copy", BlobRequest, EMPTY, TrustLevel.VOTER, STALL_S)
"""Makes the node fetch a blob and sync it to disk. The node streams heartbeats until that is done."""
EARLY_COPY = DuplexRpc("image.early-copy", EMPTY, TrustLevel.VOTER)
"""Sends the node an upload that is still arriving. The call ends once the node has synced it to disk."""
RELEASE = Rpc("image.release", BlobRequest, EMPTY, TrustLevel.MEMBER, STALL_S)
"""Tells a voter that the caller has lost its own copy of a blob."""
REPORT_PRESSURE = Rpc("image.pressure", EMPTY, EMPTY, TrustLevel.MEMBER, STALL_S)
"""Tells the leader that the caller's disk for blobs is nearly full."""


def split_into_messages(chunk: bytes) -> list[bytes]:
    """Split part of a blob into pieces that fit a stream's flow-control window."""
    return [chunk[start : start + MESSAGE_BYTES] for start in range(0, len(chunk), MESSAGE_BYTES)]


class BlobCalls:
    """This node's view of its peers, and the client side of the RPCs."""

    def __init__(self, consensus: Consensus, membership: Memberlist, network: PeerNetwork, clocks: VoterClocks) -> None:
        self.consensus = consensus
        self.membership = membership
        self.network = network
        self.clocks = clocks
        self.node_id = consensus.node_id

    @property
    def state(self) -> ClusterState:
        """This node's replica of the desired state."""
        return self.consensus.replica.state

    def name_of(self, node: NodeId) -> str:
        """Return a node's name for a message."""
        identity = self.state.identities.get(node)
        return identity.value.name if identity else node

    def reachable_nodes(self) -> set[NodeId]:
        """Return this node and the members that are not known to be dead or stopped."""
        observed = self.membership.observed()
        absent = (Liveness.DEAD, Liveness.LEFT)
        members = (node for node in self.state.identities if self.state.role_of(node))
        return {self.node_id, *(node for node in members if observed.liveness(node) not in absent)}

    def build_request(self, digest: str, **fields: object) -> BlobRequest:
        """Build a request at this node's store revision."""
        return BlobRequest.model_validate({"digest": digest, "revision": self.state.revision, **fields})
