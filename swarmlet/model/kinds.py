"""Registry of all object kinds in the cluster store. To add a kind, define a model and add a row to `KINDS`.

The registry drives:
- `ClusterState`, which indexes the objects and notifies every peer of changes;
- the garbage collector (`controllers.changes.garbage_collection`), which deletes objects whose owner is gone;
- `write_gate`, which blocks a kind until all members support it, and the leader's check of what peers may write;
- `GET /v1/objects/KIND`, backups, and the omission of node-bound objects on restore.

A full state is loaded in row order.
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
    """The nodes that may write objects of a kind."""

    PEERS = "peers"
    """Any peer, on behalf of its API clients."""
    LEADER = "leader"
    """Only the leader; it rejects such writes from other peers."""


class Index(Struct, frozen=True):
    """A secondary index of objects by the value of a field."""

    field: str
    by: str = ""
    """The field that identifies objects with the same indexed value. Empty uses the object name."""

    def place_of(self, name: str, value: Any) -> tuple[Any, Any]:
        """Return an object's (indexed value, secondary key) in this index."""
        return getattr(value, self.field), getattr(value, self.by) if self.by else name


class Owner(Struct, frozen=True):
    """An owner reference: the object is garbage-collected with its owner, but only after its own dependents."""

    prefix: str
    field: str
    """The object's field that holds the owner's name. It is also indexed."""
    needs: Callable[[Any], bool] = lambda _: True
    """Whether the owner, in its current state, still needs the object."""


class Part(Struct, frozen=True):
    """A nested value that is stored once as its own object and shared by reference (`references`)."""

    path: tuple[str, ...]
    """Field path to the value within the object."""
    prefix: str
    """Key prefix of the shared object, which is deleted when nothing refers to it."""


class Kind(Struct, frozen=True):
    """The description of one type of stored object: key prefix, model, indexes and owners."""

    prefix: str
    """Key prefix, ending in a slash. The rest of a key is the object's name."""
    model: type[Frozen]
    indexes: tuple[Index, ...] = ()
    owners: tuple[Owner, ...] = ()
    parts: tuple[Part, ...] = ()
    outlives_owners: bool = False
    """Its own controller deletes it when that is safe, instead of the garbage collector."""
    writer: Writer = Writer.PEERS
    since: int = FIRST_LEVEL
    """The feature level that introduced this kind (`model.releases.versions`)."""
    sealed: str = ""
    """The encrypted field (`model.secrets`), which is re-encrypted when the data key is rotated."""
    of_nodes: bool = False
    """Only meaningful with the cluster's current nodes, so it is omitted when a backup is restored."""

    @property
    def all_indexes(self) -> Mapping[str, Index]:
        """Declared indexes and owner indexes, keyed by field name."""
        return {index.field: index for index in (*(Index(owner.field) for owner in self.owners), *self.indexes)}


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
"""Keyed by prefix."""
SHARED = frozenset(part.prefix for kind in KINDS.values() for part in kind.parts)


def kind_of(key: str) -> Kind | None:
    """Return the kind stored under a key, or None for user keys and unknown kinds."""
    prefix, slash, _ = key.partition("/")
    return KINDS.get(prefix + slash)
