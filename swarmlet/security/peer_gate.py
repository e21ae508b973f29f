"""Which of the peers with a valid certificate may have a connection. Pure; the traffic process has it too.

Rules:
- A removed node may not.
- A known node has to show the key of its identity. A former voter can sign any certificate, but has no other's key.
- An unknown node may, since this node's log may be behind: unless a former voter can still sign certificates.

Decision record 0168.
"""

from collections.abc import Mapping
from enum import StrEnum
from typing import NamedTuple

from swarmlet.model.ids import NodeId


class Barred(StrEnum):
    REMOVED = "was removed from the cluster"
    OTHER_KEY = "shows another key than the one it joined with"
    UNKNOWN = "is not known here"


class PeerGate(NamedTuple):
    removed: tuple[NodeId, ...] = ()
    keys: Mapping[NodeId, str] | None = None
    """`PublicKeys.signing` of all members; None while a shared key counts."""
    takes_unknown: bool = True

    def bars(self, node: NodeId, signing_key: str) -> Barred | None:
        """`signing_key`: of its certificate; empty where a shared key made that."""
        if node in self.removed:
            return Barred.REMOVED
        if self.keys is None:
            return None
        if node in self.keys:
            return None if signing_key == self.keys[node] else Barred.OTHER_KEY
        return None if self.takes_unknown and signing_key else Barred.UNKNOWN
