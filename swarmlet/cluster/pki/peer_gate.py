"""Which of the peers with a valid certificate may have a connection. Pure; the traffic process has it too.

Rules:
- A removed node may not.
- A known node has to show the key of its identity. A former voter can sign any certificate, but has no other's key.
- An unknown node may, since this node's log may be behind: unless a former voter can still sign certificates.
- The same holds for a traffic process and the node's relay key.

Decision record 0168.
"""

from collections.abc import Mapping
from enum import StrEnum
from typing import NamedTuple

from swarmlet.model.ids import NodeId

RELAY_SUFFIX = "/relay"


class Barred(StrEnum):
    REMOVED = "was removed from the cluster"
    OTHER_KEY = "shows another key than the one it joined with"
    UNKNOWN = "is not known here"
    RELAYS_ONLY = "shows the certificate of its traffic process, which is good for relays only"


def relay_id(node: NodeId) -> NodeId:
    """Return the entry of `PeerGate.keys` that holds a node's relay key."""
    return NodeId(node + RELAY_SUFFIX)


class PeerGate(NamedTuple):
    removed: tuple[NodeId, ...] = ()
    keys: Mapping[NodeId, str] = {}
    """`PublicKeys.signing` of all members, and their relay keys."""
    takes_unknown: bool = True

    def bars(self, node: NodeId, signing_key: str) -> Barred | None:
        """`signing_key`: of its certificate."""
        if node in self.removed:
            return Barred.REMOVED
        return Barred.UNKNOWN if node.endswith(RELAY_SUFFIX) else self._bars_key(node, signing_key)

    def bars_relays(self, node: NodeId, relay_key: str) -> Barred | None:
        return Barred.REMOVED if node in self.removed else self._bars_key(relay_id(node), relay_key)

    def _bars_key(self, node: NodeId, signing_key: str) -> Barred | None:
        if node in self.keys:
            return None if signing_key == self.keys[node] else Barred.OTHER_KEY
        return None if self.takes_unknown and signing_key else Barred.UNKNOWN
