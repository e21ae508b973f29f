"""Decides which blobs a node may read from its peers. Pure."""

from swarmlet.model.identity import NodeRole
from swarmlet.model.ids import NodeId
from swarmlet.model.state import ClusterState


def may_read_blob(state: ClusterState, node: NodeId, repository: str, digest: str) -> bool:
    """Return whether a node may read a blob through a repository or, if that is empty, as its holder."""
    if state.role_of(node) is NodeRole.VOTER:
        return True
    return not repository and digest in state.image_blobs and node in state.image_blobs[digest].value.holders
