"""Version numbers of all formats, and the cluster's feature level.

**Formats** are byte layouts: of the data directory, the log, snapshots, gossip and peer streams. Each codec takes its
number from here.

**The feature level** covers the fields, values and kinds of objects that a member understands. Each member gossips its
own (`LEVEL`). The leader commits the minimum over all known members (`releases.features`), which never decreases.
Anything that belongs to a higher level is not written, because an older node could not read it.

Until the first release is tagged, formats and models may change freely: `LEVEL` stays 1 and `ADDED` stays empty.
docs/guides/upgrading.md has the rules that apply from then on.
"""

from collections.abc import Callable, Mapping
from enum import Enum
from typing import Any, Final

from msgspec import Struct

# Formats. A number is never reused, so that data in a discontinued format is recognised and refused.

LOG_FORMAT: Final = 3
"""Of the tables that hold the log on disk (`storage.records`)."""
TRANSACTION_FORMAT: Final = 1
"""Of entries of the log (`store.codec`)."""
SNAPSHOT_FORMAT: Final = 2
"""Of the store as a whole (`store.codec`)."""
STATE_HASH_FORMAT: Final = 1
"""Of what replicas compare (`store.agreement`); others are not compared with."""
RAFT_MESSAGE_VERSION: Final = 1
"""The newest; peers say which they understand, and are spoken to in that (`raft.codec`)."""
GOSSIP_VERSIONS: Final = (1, 1)
"""The lowest and the highest; all members are spoken to in one that all read (`gossip.messages`)."""
PEER_STREAM_VERSIONS: Final = (3, 3)
"""The lowest and the highest that peers speak over connections (`mux.frames`)."""
PAIR_SEAL_VERSION: Final = 3
"""Of the envelope around gossip (`security.gossip.pair_seal`)."""
DATA_DIRECTORY_FORMAT: Final = 2
"""Of a data directory as a whole, recorded in its identity file (`storage.identity`)."""
BACKUP_FORMAT: Final = 3
"""Of backup files (`recovery.backup_file`)."""
API_VERSION: Final = "v1"
"""What the paths of the HTTP API begin with (`api`); within it answers get new fields, and lose none."""

# The feature level

FIRST_LEVEL: Final = 1
"""Assumed for a member that has not announced its level yet."""
LEVEL: Final = 1
"""What this release understands."""


class Instead(Enum):
    REFUSED = "refused"
    """The write is refused, with a message that names the nodes to be upgraded."""
    DEFAULT = "default"
    """The field's default is written, which is: nothing."""


class Added(Struct, frozen=True):
    """Something in a stored or gossiped model that members below `level` can't read."""

    level: int
    what: str
    """For people: the subject of 'X needs all nodes to …'."""
    instead: Any = Instead.REFUSED
    """What is written while the level is not reached: one of `Instead`, or another value. Gossip can't be refused."""
    is_new: Callable[[Any], bool] | None = None
    """Of a field that older releases have, too: which values they refuse. None: the field itself is new."""


ADDED: Mapping[str, Added] = {}
"""By 'Model.field', or 'Enum.value' for a new member of an enumeration. Models that only new fields lead to, and new
kinds of objects, need no rows: older releases never look into them."""
