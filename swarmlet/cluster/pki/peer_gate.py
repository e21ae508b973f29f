"""Authorization of peers that present a valid certificate. Pure, and also used by the data plane.

- Removed nodes are rejected.
- A known node must present its registered key. A former voter may still know the CA's key and so forge a certificate
  for any node, but it does not have that node's private key.
- Unknown nodes are accepted, because the local log may lag, unless a former voter can still sign certificates.
- The same rules apply to a data plane and its node's relay key.
"""

from collections.abc import Mapping
from enum import StrEnum
from typing import NamedTuple

from swarmlet.model.ids import NodeId

RELAY_SUFFIX = "/relay"


class PeerRejection(StrEnum):
    """The reason why a peer with a valid certificate is rejected."""

    REMOVED = "was removed from the cluster"
    OTHER_KEY = "presented a different key than the one it joined with"
    UNKNOWN = "is not known here"
    RELAYS_ONLY = "presented its data plane certificate, which is valid for relays only"


def relay_key_entry_name(node: NodeId) -> NodeId:
    """Return the name under which the key of a node's data plane is listed in `PeerAuthorizer.keys`."""
    return NodeId(node + RELAY_SUFFIX)


class PeerAuthorizer(NamedTuple):
    """The member keys and removed nodes that decide which peers may connect."""

    removed: tuple[NodeId, ...] = ()
    keys: Mapping[NodeId, str] = {}
    """`PublicKeys.signing` of all members, and their relay keys."""
    accepts_unknown: bool = True
    """Whether to accept a node that is not in `keys`. It may have joined before this node's log has caught up."""

    def check_agent(self, node: NodeId, signing_key: str) -> PeerRejection | None:
        """Return why an agent with this certificate key is rejected, or None if it is allowed."""
        if node in self.removed:
            return PeerRejection.REMOVED
        # Relay keys are listed under IDs with this suffix, so an agent must not be able to claim such an ID.
        return PeerRejection.UNKNOWN if node.endswith(RELAY_SUFFIX) else self._check_key(node, signing_key)

    def check_relay(self, node: NodeId, relay_key: str) -> PeerRejection | None:
        """Return why a data plane with this relay key is rejected, or None if it is allowed."""
        return PeerRejection.REMOVED if node in self.removed else self._check_key(relay_key_entry_name(node), relay_key)

    def _check_key(self, node: NodeId, signing_key: str) -> PeerRejection | None:
        """Return why a key is rejected for an entry of `keys`, or None if it is allowed."""
        if node in self.keys:
            return None if signing_key == self.keys[node] else PeerRejection.OTHER_KEY
        has_supported_key = bool(signing_key)  # the key is empty unless it is a P-256 key
        return None if self.accepts_unknown and has_supported_key else PeerRejection.UNKNOWN
