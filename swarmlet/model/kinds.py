"""One table of all that the cluster stores of itself: a new kind of object is a model and a row in `KINDS`.

Who reads it, so that nobody has to be told of a new kind:
- `ClusterState` keeps the objects, by name and by each index, and with it every peer is woken by their changes;
- the garbage collector (`controllers.changes.garbage_collection`) deletes what has lost its owner;
- `write_gate` writes nothing of a kind before all members understand it, and a leader takes from others only what
  they may write;
- `GET /v1/objects/KIND` lists it; a backup holds it, and a restored one leaves out what belongs to the old nodes.

The order of the rows is the order in which a whole state is read.
"""

from collections.abc import Callable, Mapping
from enum import Enum
from typing import Any

from msgspec import Struct

from swarmlet.model import objects
from swarmlet.model.access import CREDENTIALS, Credential
from swarmlet.model.alerts import INCIDENTS, RECEIVERS, SILENCES, AlertReceiver, AlertSilence, Incident
from swarmlet.model.authority import JOIN_TOKENS, NODE_CERTIFICATES, ROOTS, CertificateInUse, JoinToken, RootCa
from swarmlet.model.certificates import ACCOUNTS, CERTIFICATES, ORDERS, AcmeAccount, Certificate, CertificateOrder
from swarmlet.model.frozen import Frozen
from swarmlet.model.identity import IDENTITIES, REGISTRATION_LOCK, NodeIdentity, RegistrationLock
from swarmlet.model.oidc import OIDC, OidcProvider
from swarmlet.model.policy import POLICIES, SecurityPolicy
from swarmlet.model.releases.features import FEATURES, FeatureLevel
from swarmlet.model.releases.versions import FIRST_LEVEL
from swarmlet.model.revisions import HISTORY, ROLLOUTS, Revision, Rollout
from swarmlet.model.secrets import (
    DATA_KEYS,
    RECIPIENTS,
    SECRET_VALUES,
    SECRETS,
    STATE_KEYS,
    BackupRecipients,
    DataKey,
    Secret,
    SecretValue,
    StateKey,
)
from swarmlet.model.service.autoscale import AUTOSCALING, Autoscaling
from swarmlet.model.service.job import JOB_RUNS, JOBS, ONE_OFF_RUNS, Job, JobRun, OneOffRun
from swarmlet.model.spec import TaskTemplate, autoscaled


class Writer(Enum):
    PEERS = "peers"
    """Any of them, for people who ask it."""
    LEADER = "leader"
    """Whoever leads takes it from no other peer."""


class Index(Struct, frozen=True):
    """Objects by what a field of theirs says."""

    field: str
    by: str = ""
    """The field that tells those with the same apart; empty: their names do."""

    def place_of(self, name: str, value: Any) -> tuple[Any, Any]:
        """What the index has an object under, and then under what."""
        return getattr(value, self.field), getattr(value, self.by) if self.by else name


class Owner(Struct, frozen=True):
    """An object goes when its owner does. Nothing goes before what it owns itself."""

    prefix: str
    field: str
    """Of the object: the owner's name. It is an index, too."""
    needs: Callable[[Any], bool] = lambda _: True
    """Whether the owner, as it is now, has any use for it."""


class Part(Struct, frozen=True):
    """What is stored once, as an object of its own, however many have it (`references`)."""

    path: tuple[str, ...]
    """Where an object has it."""
    prefix: str
    """Of the kind that it is stored as, which goes when nothing refers to it."""


class Kind(Struct, frozen=True):
    prefix: str
    """Of the objects' keys, with a slash at its end. What follows is the object's name."""
    model: type[Frozen]
    indexes: tuple[Index, ...] = ()
    owners: tuple[Owner, ...] = ()
    parts: tuple[Part, ...] = ()
    outlives_owners: bool = False
    """Its controller deletes it, once that can be."""
    writer: Writer = Writer.PEERS
    since: int = FIRST_LEVEL
    """The feature level that introduced this kind (`model.releases.versions`)."""
    sealed: str = ""
    """The field that has a secret (`model.secrets`): it is sealed anew when the cluster's keys change."""
    of_nodes: bool = False
    """It means nothing without the very nodes that the cluster has: restoring a backup leaves it out."""

    @property
    def all_indexes(self) -> Mapping[str, Index]:
        """By field."""
        return {each.field: each for each in (*(Index(owner.field) for owner in self.owners), *self.indexes)}


OF_SERVICE = Owner(objects.SERVICES, "service")
OF_NODE = Owner(objects.NODES, "node")
OF_JOB = Owner(objects.SERVICES, "service", needs=lambda service: service.spec.job is not None)
OF_AUTOSCALED = Owner(objects.SERVICES, "service", needs=lambda service: autoscaled(service.spec) is not None)
OF_SPEC = (Part(("spec", "template"), objects.TEMPLATES),)

KINDS: Mapping[str, Kind] = {
    kind.prefix: kind
    for kind in (
        Kind(FEATURES, FeatureLevel, writer=Writer.LEADER),
        Kind(objects.TEMPLATES, TaskTemplate),
        Kind(objects.STACKS, objects.Stack),
        Kind(objects.SERVICES, objects.Service, parts=OF_SPEC),
        Kind(
            objects.TASKS,
            objects.Task,
            indexes=(Index("node"),),
            owners=(OF_SERVICE, Owner(JOB_RUNS, "run")),
            parts=(Part(("template",), objects.TEMPLATES),),
            outlives_owners=True,
            of_nodes=True,
        ),
        Kind(objects.NODES, objects.Node, of_nodes=True),
        Kind(objects.DATA_LOCATIONS, objects.DataLocation, owners=(OF_NODE,), writer=Writer.LEADER, of_nodes=True),
        Kind(objects.VOTERS, objects.VoterList, of_nodes=True),
        Kind(objects.PORTS, objects.PortsTaken),
        Kind(objects.ADDRESSES, objects.VirtualAddress, owners=(OF_SERVICE,), writer=Writer.LEADER),
        Kind(objects.SUBNETS, objects.Subnet, owners=(OF_NODE,), writer=Writer.LEADER, of_nodes=True),
        Kind(objects.RELEASED, objects.ReleasedAddress, (Index("kind"),), writer=Writer.LEADER),
        Kind(objects.ASLEEP, objects.Asleep, owners=(OF_SERVICE,)),
        Kind(ROLLOUTS, Rollout, owners=(OF_SERVICE,)),
        Kind(HISTORY, Revision, (Index("service", by="number"),), (OF_SERVICE,), OF_SPEC),
        Kind(AUTOSCALING, Autoscaling, owners=(OF_AUTOSCALED,)),
        Kind(POLICIES, SecurityPolicy),
        Kind(JOBS, Job, owners=(OF_JOB,)),
        Kind(JOB_RUNS, JobRun, owners=(OF_JOB,)),
        # A restored backup must not run a command again.
        Kind(ONE_OFF_RUNS, OneOffRun, owners=(OF_SERVICE,), of_nodes=True),
        # A restored backup must not revive what was revoked since.
        Kind(CREDENTIALS, Credential, (Index("digest"), Index("root")), of_nodes=True),
        Kind(REGISTRATION_LOCK, RegistrationLock),
        Kind(IDENTITIES, NodeIdentity, of_nodes=True),
        Kind(ROOTS, RootCa, sealed="private_key", of_nodes=True),
        Kind(NODE_CERTIFICATES, CertificateInUse, of_nodes=True),
        Kind(JOIN_TOKENS, JoinToken, of_nodes=True),
        Kind(DATA_KEYS, DataKey),
        Kind(OIDC, OidcProvider),
        Kind(RECIPIENTS, BackupRecipients),
        Kind(SECRETS, Secret),
        Kind(SECRET_VALUES, SecretValue, (Index("secret"),), sealed="value_key"),
        Kind(STATE_KEYS, StateKey, sealed="secret"),
        Kind(RECEIVERS, AlertReceiver, sealed="address"),
        Kind(SILENCES, AlertSilence),
        Kind(INCIDENTS, Incident, of_nodes=True),
        Kind(CERTIFICATES, Certificate, sealed="private_key"),
        Kind(ORDERS, CertificateOrder, sealed="private_key"),
        Kind(ACCOUNTS, AcmeAccount, sealed="private_key", writer=Writer.LEADER),
    )
}
"""By prefix."""
SHARED = frozenset(part.prefix for kind in KINDS.values() for part in kind.parts)


def kind_of(key: str) -> Kind | None:
    """What is stored under a key; None for users' own objects, and for kinds that are unknown here."""
    prefix, slash, _ = key.partition("/")
    return KINDS.get(prefix + slash)
