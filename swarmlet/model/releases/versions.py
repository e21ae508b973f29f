"""Every version that nodes of different releases meet each other by: formats, and the cluster's feature level.

**Formats** are how bytes look: of the log, snapshots, gossip, peers' streams. Each codec takes its number from here.

**The feature level** is what the members understand: fields, values and kinds of objects. Each member says its own by
gossip (`LEVEL`); the leader writes the least of all known members' into the store (`releases.features`), where it only
rises. What came with a later level than that is not written: an older node could not read the object that has it.

Who adds to a stored or gossiped model registers it in `ADDED`; `tests/model/releases/test_features.py` says what
is missing. The rules, since older releases read what this one writes:
- A new field has a default, which means what was so before it; defaults are never written.
- A default never changes, and nothing is renamed, removed or narrowed.
- How what is new behaves before its level is reached is said in `ADDED`: refused, or another value in its place.
"""

from collections.abc import Callable, Mapping
from enum import Enum
from typing import Any, Final

from msgspec import Struct

# Formats: the one that is written. What else is read, its codec says.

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
PEER_STREAM_VERSIONS: Final = (2, 2)
"""The lowest and the highest that peers speak over connections (`mux.frames`)."""
BUNDLED_CALLS: Final = "bundles"
"""In the hello of a peer that takes several calls as one (`transport.rpc.bundles`); others are asked one by one."""
DATAGRAM_SEAL_VERSION: Final = 2
"""Of the envelope around gossip (`security.seal`)."""
PAIR_SEAL_VERSION: Final = 3
"""Of that envelope in clusters with certificates (`security.gossip.pair_seal`)."""
IDENTITY_FORMAT: Final = 1
"""Of a data directory's identity (`storage.identity`)."""
BACKUP_FORMAT: Final = 2
"""Of backup files (`recovery.backup_file`)."""
API_VERSION: Final = "v1"
"""What the paths of the HTTP API begin with (`api`); within it answers get new fields, and lose none."""

# The feature level

LEVEL_OF_THE_SILENT: Final = 1
"""Of members that have said nothing of levels yet."""
LEVEL: Final = 10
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


ADDED: Mapping[str, Added] = {
    "Balancing.method": Added(7, "round robin"),
    "Balancing.weight_label": Added(7, "weights of tasks"),
    "Canary.analysis": Added(6, "a canary analysis"),
    "DataKey.for_nodes": Added(8, "a data key for voters"),
    "DataKey.for_people": Added(8, "a recipient of backups"),
    "FileMount.source": Added(8, "names of secrets", instead=Instead.DEFAULT),
    "FileMount.value": Added(8, "a sealed secret"),
    "TaskTemplate.former_revisions": Added(8, "a sealed secret"),
    "Mount.create_source": Added(6, "create_host_path: false", instead=Instead.DEFAULT),
    "HttpRoute.policy": Added(6, "an ingress"),
    "PublishedPort.protocol": Added(4, "a published UDP port", is_new=lambda protocol: protocol == "udp"),
    "RestartPolicy.on_crash_loop": Added(9, "on_crash_loop"),
    "Revision.baseline": Added(10, "baselines of revisions", instead=Instead.DEFAULT),
    "Rollout.one_by_one": Added(9, "restart --rolling"),
    "TaskStatus.crash_looping": Added(9, "crash loops", instead=Instead.DEFAULT),
    "NodeProblems.readings": Added(9, "alerts", instead=Instead.DEFAULT),
    "Security.may_gain_privileges": Added(8, "no-new-privileges:false", instead=Instead.DEFAULT),
    "Security.own_users": Added(8, "userns_mode: auto"),
    "ServiceSpec.allow_from": Added(5, "a service that names its callers"),
    "ServiceSpec.allow_to_nodes": Added(7, "a service that calls ports of nodes"),
    "ServiceSpec.balancing": Added(5, "a service that says which of its tasks clients get"),
    "ServiceSpec.fixed_addresses": Added(7, "fixed addresses", instead=Instead.DEFAULT),
    "ServiceSpec.connections": Added(7, "limits of connections"),
    "ServiceSpec.has_dns_round_robin": Added(5, "endpoint_mode: dnsrr", instead=Instead.DEFAULT),
    "ServiceSpec.idle_s": Added(5, "a service that sleeps while nobody uses it"),
    "ServiceSpec.isolated": Added(5, "internal networks", instead=Instead.DEFAULT),
    "ServiceSpec.links": Added(4, "names for other services", instead=Instead.DEFAULT),
    "ServiceSpec.networks": Added(4, "networks", instead=Instead.DEFAULT),
    "ServiceSpec.port_names": Added(7, "names of ports", instead=Instead.DEFAULT),
    "Task.data_left_on": Added(5, "data on lost nodes", instead=Instead.DEFAULT),
    "NodeProblems.disk_failed": Added(6, "disks that take no writes", instead=Instead.DEFAULT),
    "NodeFacts.takes_ingress": Added(6, "nodes without an ingress", instead=Instead.DEFAULT),
    "NodeFacts.vips": Added(6, "floating addresses", instead=Instead.DEFAULT),
    "NodeIdentity.relay_key": Added(9, "a key for relays"),
    "Node.is_worker": Added(8, "roles of nodes"),
    "NodeFacts.link": Added(7, "links between hosts", instead=Instead.DEFAULT),
    "NodeFacts.is_new": Added(5, "agents that have just started", instead=Instead.DEFAULT),
    "TaskTemplate.exposed_ports": Added(7, "expose", instead=Instead.DEFAULT),
    "TaskTemplate.drain_s": Added(7, "a drain time"),
    "TaskTemplate.ingress_ports": Added(6, "an ingress"),
    "TaskTemplate.proxy_protocol": Added(5, "the PROXY protocol"),
    "TaskTemplate.sealed_environment": Added(9, "a sealed environment"),
    "TaskTemplate.sealed_entrypoint": Added(10, "a sealed entrypoint"),
    "TaskTemplate.sealed_command": Added(10, "a sealed command"),
    "TaskTemplate.sealed_labels": Added(10, "sealed labels"),
    "TaskTemplate.signed_by": Added(8, "a signed image"),
    "TaskStatus.last_death": Added(9, "records of deaths", instead=Instead.DEFAULT),
    "TaskStatus.early": Added(6, "tasks that are healthy early", instead=Instead.DEFAULT),
    "TaskStatus.out_of_sight": Added(5, "tasks out of their node's sight", instead=Instead.DEFAULT),
    "TaskStatus.address": Added(4, "addresses of tasks", instead=Instead.DEFAULT),
}
"""By 'Model.field', or 'Enum.value' for a new member of an enumeration. Models that only new fields lead to, and new
kinds of objects, need no rows: older releases never look into them."""
