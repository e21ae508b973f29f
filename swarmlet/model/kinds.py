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

from swarmlet.model import images, objects, scans
from swarmlet.model.access import CREDENTIALS, Credential
from swarmlet.model.activity import ACTIVITY, Activity
from swarmlet.model.alerts import INCIDENTS, RECEIVERS, SILENCES, AlertReceiver, AlertSilence, Incident
from swarmlet.model.authority import JOIN_TOKENS, NODE_CERTIFICATES, ROOTS, CertificateInUse, JoinToken, RootCa
from swarmlet.model.backups import (
    BACKUP_REPOSITORIES,
    RESTORE_TESTS,
    VOLUME_BACKUPS,
    BackupRepository,
    RestoreTestRun,
    VolumeBackups,
)
from swarmlet.model.certificates import ACCOUNTS, CERTIFICATES, ORDERS, AcmeAccount, Certificate, CertificateOrder
from swarmlet.model.clones import CLONES, Clone
from swarmlet.model.deployments import (
    DEPLOYMENT_INPUTS,
    DEPLOYMENTS,
    SAVED_DATA,
    SAVED_DATA_LEVEL,
    SPECS,
    Deployment,
    DeploymentInput,
    SavedData,
)
from swarmlet.model.dns_names import DNS_NAMES, DNS_NAMES_LEVEL, DnsName
from swarmlet.model.frozen import FrozenModel
from swarmlet.model.git import GIT_ATTEMPTS, GIT_KEYS, GIT_SOURCES, GitAttempt, GitKeys, GitSource
from swarmlet.model.identity import IDENTITIES, REGISTRATION_LOCK, NodeIdentity, RegistrationLock
from swarmlet.model.machines import (
    MACHINES,
    NODE_POOL_HISTORIES,
    NODE_POOLS,
    SERVER_TAGS,
    Machine,
    NodePool,
    NodePoolHistory,
    ServerTag,
)
from swarmlet.model.oidc import OIDC, OidcProvider
from swarmlet.model.policy import POLICIES, SecurityPolicy
from swarmlet.model.probation import PROBATION_LEVEL, REQUEST_RECORDS, RequestRecord
from swarmlet.model.reboots import REBOOTS, Reboot
from swarmlet.model.releases.archives import RELEASES, ClusterReleases
from swarmlet.model.releases.features import FEATURES, FeatureLevel
from swarmlet.model.releases.upgrades import UPGRADES, Upgrade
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
    secret_owner_stack,
)
from swarmlet.model.service.autoscale import AUTOSCALING, AutoscalerState
from swarmlet.model.service.job import JOB_RUNS, JOBS, ONE_OFF_RUNS, Job, JobRun, OneOffRun
from swarmlet.model.settings import SETTINGS, Setting
from swarmlet.model.spec import ServiceSpec, TaskTemplate, get_autoscale_settings
from swarmlet.model.stack_memory import MEMORY_LEVEL, STACK_MEMORIES, StackMemory
from swarmlet.model.stack_variables import STACK_VARIABLES, StackVariables
from swarmlet.model.updates import REPOSITORY_WATCHES, STACK_UPDATES, RepositoryWatch, StackUpdates
from swarmlet.model.volumes import VOLUME_OPERATIONS, VOLUMES, Volume, VolumeOperation

EVERY_KEY = "*"
"""As the last step of a `DeduplicatedField.path`, selects every value of a mapping."""


class AllowedWriter(Enum):
    """The nodes that may write one type of object to the cluster store."""

    PEERS = "peers"
    """Any peer, on behalf of its API clients."""
    LEADER = "leader"
    """Only the leader; it rejects such writes from other peers."""


class FieldIndex(Struct, frozen=True):
    """A secondary index of objects by the value of a field."""

    field: str
    by: str = ""
    """The field that serves as the secondary key among objects with the same indexed value. Empty uses the name."""
    is_multivalued: bool = False
    """The field is a set, and the object is indexed under each of its members."""

    def list_entries(self, name: str, value: Any) -> list[tuple[Any, Any]]:
        """Return an object's pairs of (indexed value, secondary key) in this index."""
        indexed = getattr(value, self.field)
        key = getattr(value, self.by) if self.by else name
        return [(member, key) for member in indexed] if self.is_multivalued else [(indexed, key)]


class OwnerReference(Struct, frozen=True):
    """An owner reference: the object is garbage-collected with its owner, but only after its own dependents."""

    prefix: str
    field: str
    """The object's field that holds the owner's name. It is also indexed."""
    needs: Callable[[Any], bool] = lambda _: True
    """Whether the owner, in its current state, still needs the object."""


class DeduplicatedField(Struct, frozen=True):
    """A nested value, such as a task template, that is stored only once and referenced by the objects using it."""

    path: tuple[str, ...]
    """Field path to the value within the object. It may end in `EVERY_KEY`."""
    prefix: str
    """Key prefix of the shared object, which is deleted when nothing refers to it."""


class StackField(Struct, frozen=True):
    """The field from which an object's stack is derived, to count the object against that stack's storage limit."""

    field: str
    parse: Callable[[str], str | None] = lambda name: name.partition(".")[0]
    """Maps the field's value to a stack name, or to None for the cluster. The default accepts a stack or service id."""

    def find(self, value: FrozenModel) -> str:
        """Return an object's stack, or an empty string if it has none."""
        return self.parse(getattr(value, self.field)) or ""


class ObjectKind(Struct, frozen=True):
    """The description of one type of stored object: key prefix, model, indexes and owners."""

    prefix: str
    """Key prefix, ending in a slash. The rest of a key is the object's name."""
    model: type[FrozenModel]
    indexes: tuple[FieldIndex, ...] = ()
    owners: tuple[OwnerReference, ...] = ()
    parts: tuple[DeduplicatedField, ...] = ()
    """The nested values that are stored separately, and shared with other objects that have equal values."""
    outlives_owners: bool = False
    """The garbage collector does not delete these objects with their owner.

    Their controller does, when that is safe.
    """
    writer: AllowedWriter = AllowedWriter.PEERS
    since: int = FIRST_LEVEL
    """The feature level that introduced this kind (`model.releases.versions`)."""
    encrypted: str = ""
    """The encrypted field (`model.secrets`), which is re-encrypted when the data key is rotated."""
    is_node_bound: bool = False
    """Only meaningful with the cluster's current nodes, so it is omitted when a backup is restored."""
    stack: StackField | None = None
    """How to find the stack that an object belongs to. None if the objects count against no stack's limit."""
    is_user_data: bool = False
    """Users create these objects, and running services never need a new one.

    So creating one may not use the space that the store reserves for keeping services running.
    """
    is_bounded: bool = False
    """The objects are small, and the leader deletes those beyond a fixed number. So even a full store takes one."""

    @property
    def all_indexes(self) -> Mapping[str, FieldIndex]:
        """Declared indexes and owner indexes, keyed by field name."""
        owner_indexes = [FieldIndex(owner.field) for owner in self.owners]
        return {index.field: index for index in (*owner_indexes, *self.indexes)}


OWNED_BY_SERVICE = OwnerReference(objects.SERVICES, "service")
OWNED_BY_NODE = OwnerReference(objects.NODES, "node")
OWNED_BY_JOB = OwnerReference(objects.SERVICES, "service", needs=lambda service: service.spec.job is not None)
OWNED_BY_AUTOSCALED_SERVICE = OwnerReference(
    objects.SERVICES, "service", needs=lambda service: get_autoscale_settings(service.spec) is not None
)
# The ways to find an object's stack. A secret's id is `KIND/NAME`, and its name starts with the stack.
OF_STACK = StackField("stack")
OF_SERVICE = StackField("service")
OF_REPOSITORY = StackField("repository", images.owning_stack)
OF_SECRET = StackField("secret", lambda id_: secret_owner_stack(id_.partition("/")[2]))
TEMPLATE_PARTS = (DeduplicatedField(("template",), objects.TEMPLATES),)
SPEC_PARTS = (DeduplicatedField(("spec", "template"), objects.TEMPLATES),)

# `is_node_bound` marks the kinds that a restore from a backup omits, whether or not they refer to a node.
KINDS: Mapping[str, ObjectKind] = {
    kind.prefix: kind
    for kind in (
        ObjectKind(FEATURES, FeatureLevel, writer=AllowedWriter.LEADER),
        ObjectKind(objects.TEMPLATES, TaskTemplate),
        ObjectKind(SPECS, ServiceSpec, parts=TEMPLATE_PARTS),
        ObjectKind(objects.STACKS, objects.Stack),
        ObjectKind(
            DEPLOYMENTS,
            Deployment,
            (FieldIndex("stack", by="number"),),
            parts=(DeduplicatedField(("services", EVERY_KEY), SPECS),),
            stack=OF_STACK,
        ),
        ObjectKind(
            SAVED_DATA,
            SavedData,
            (FieldIndex("stack", by="id"),),
            parts=(DeduplicatedField(("release", "services", EVERY_KEY), SPECS),),
            since=SAVED_DATA_LEVEL,
        ),
        # Inputs are omitted on restore, so that a restored cluster does not deploy what was waiting back then.
        ObjectKind(
            DEPLOYMENT_INPUTS,
            DeploymentInput,
            (FieldIndex("stack"),),
            encrypted="content",
            is_node_bound=True,
            stack=OF_STACK,
            is_user_data=True,
        ),
        ObjectKind(STACK_VARIABLES, StackVariables, encrypted="values", stack=OF_STACK, is_user_data=True),
        ObjectKind(STACK_MEMORIES, StackMemory, since=MEMORY_LEVEL, stack=OF_STACK),
        ObjectKind(
            REQUEST_RECORDS,
            RequestRecord,
            owners=(OwnerReference(objects.STACKS, "stack"),),
            writer=AllowedWriter.LEADER,
            since=PROBATION_LEVEL,
            stack=OF_STACK,
        ),
        ObjectKind(CLONES, Clone, stack=StackField("name"), is_user_data=True),
        ObjectKind(GIT_SOURCES, GitSource, encrypted="token", stack=OF_STACK, is_user_data=True),
        ObjectKind(GIT_KEYS, GitKeys, encrypted="private", stack=OF_STACK, is_user_data=True),
        ObjectKind(GIT_ATTEMPTS, GitAttempt, (FieldIndex("source"),), stack=StackField("source")),
        ObjectKind(objects.SERVICES, objects.Service, parts=SPEC_PARTS, stack=OF_STACK),
        ObjectKind(
            objects.TASKS,
            objects.Task,
            indexes=(FieldIndex("node"),),
            owners=(OWNED_BY_SERVICE, OwnerReference(JOB_RUNS, "run")),
            parts=TEMPLATE_PARTS,
            outlives_owners=True,
            stack=OF_SERVICE,
            is_node_bound=True,
        ),
        ObjectKind(objects.NODES, objects.Node, is_node_bound=True),
        # Volumes are not node-bound: a cluster that is restored from a backup must know them, or it would start their
        # services on new, empty volumes.
        ObjectKind(VOLUMES, Volume, tuple(map(FieldIndex, ("node", "stack", "service"))), stack=OF_STACK),
        ObjectKind(VOLUME_OPERATIONS, VolumeOperation, is_node_bound=True),
        ObjectKind(BACKUP_REPOSITORIES, BackupRepository, encrypted="access"),
        ObjectKind(VOLUME_BACKUPS, VolumeBackups, stack=OF_STACK),
        ObjectKind(RESTORE_TESTS, RestoreTestRun),
        ObjectKind(images.IMAGE_BLOBS, images.ImageBlob, is_user_data=True),
        ObjectKind(
            images.IMAGE_MANIFESTS,
            images.ImageManifest,
            (FieldIndex("repository", by="digest"), FieldIndex("subject"), FieldIndex("links", is_multivalued=True)),
            stack=OF_REPOSITORY,
            is_user_data=True,
        ),
        ObjectKind(
            images.IMAGE_TAGS,
            images.ImageTag,
            (FieldIndex("repository", by="tag"),),
            stack=OF_REPOSITORY,
            is_user_data=True,
        ),
        ObjectKind(images.IMAGE_PINS, images.ImagePin),
        ObjectKind(REPOSITORY_WATCHES, RepositoryWatch),
        ObjectKind(STACK_UPDATES, StackUpdates, owners=(OwnerReference(objects.STACKS, "stack"),), stack=OF_STACK),
        ObjectKind(images.IMAGE_ROOTS, images.ImageRoots),
        ObjectKind(images.REGISTRY_LOGINS, images.RegistryLogin, encrypted="password"),
        # `is_node_bound` omits scans on restore, so that they are repeated: backups lack the reports and the database.
        ObjectKind(scans.IMAGE_SCANS, scans.ImageScan, is_node_bound=True),
        ObjectKind(scans.SCANNER, scans.ScannerState, is_node_bound=True),
        ObjectKind(RELEASES, ClusterReleases, is_node_bound=True),  # backups lack the archives
        # Node pools are omitted on restore, so that a restored cluster neither buys servers nor deletes the original's.
        ObjectKind(SERVER_TAGS, ServerTag, is_node_bound=True),
        ObjectKind(NODE_POOLS, NodePool, encrypted="credentials", is_node_bound=True),
        ObjectKind(NODE_POOL_HISTORIES, NodePoolHistory, is_node_bound=True),
        ObjectKind(MACHINES, Machine, (FieldIndex("pool"),), is_node_bound=True),
        ObjectKind(UPGRADES, Upgrade, is_node_bound=True),
        ObjectKind(REBOOTS, Reboot, is_node_bound=True),
        ObjectKind(objects.VOTERS, objects.VoterList, is_node_bound=True),
        ObjectKind(objects.PORTS, objects.PortClaimLock),
        ObjectKind(objects.ADDRESSES, objects.ServiceIp, owners=(OWNED_BY_SERVICE,), writer=AllowedWriter.LEADER),
        ObjectKind(
            objects.SUBNETS, objects.Subnet, owners=(OWNED_BY_NODE,), writer=AllowedWriter.LEADER, is_node_bound=True
        ),
        ObjectKind(objects.RELEASED, objects.ReleasedAddress, (FieldIndex("kind"),), writer=AllowedWriter.LEADER),
        ObjectKind(objects.ASLEEP, objects.ScaledToZero, owners=(OWNED_BY_SERVICE,)),
        ObjectKind(ROLLOUTS, Rollout, owners=(OWNED_BY_SERVICE,)),
        ObjectKind(
            HISTORY,
            Revision,
            indexes=(FieldIndex("service", by="number"),),
            owners=(OWNED_BY_SERVICE,),
            parts=SPEC_PARTS,
            stack=OF_SERVICE,
        ),
        ObjectKind(AUTOSCALING, AutoscalerState, owners=(OWNED_BY_AUTOSCALED_SERVICE,)),
        ObjectKind(POLICIES, SecurityPolicy),
        ObjectKind(JOBS, Job, owners=(OWNED_BY_JOB,)),
        ObjectKind(JOB_RUNS, JobRun, owners=(OWNED_BY_JOB,), stack=OF_SERVICE, is_user_data=True),
        # One-off runs are omitted on restore, so that their commands do not run again.
        ObjectKind(
            ONE_OFF_RUNS, OneOffRun, owners=(OWNED_BY_SERVICE,), is_node_bound=True, stack=OF_SERVICE, is_user_data=True
        ),
        # Credentials are omitted on restore, so that those revoked after the backup do not become valid again.
        ObjectKind(CREDENTIALS, Credential, (FieldIndex("digest"), FieldIndex("root")), is_node_bound=True),
        ObjectKind(REGISTRATION_LOCK, RegistrationLock),
        ObjectKind(IDENTITIES, NodeIdentity, is_node_bound=True),
        ObjectKind(ROOTS, RootCa, encrypted="private_key", is_node_bound=True),
        ObjectKind(NODE_CERTIFICATES, CertificateInUse, is_node_bound=True),
        ObjectKind(JOIN_TOKENS, JoinToken, is_node_bound=True),
        ObjectKind(DATA_KEYS, DataKey),
        ObjectKind(OIDC, OidcProvider),
        ObjectKind(SETTINGS, Setting),
        ObjectKind(RECIPIENTS, BackupRecipients),
        ObjectKind(SECRETS, Secret, stack=StackField("name", secret_owner_stack)),
        ObjectKind(
            SECRET_VALUES,
            SecretValue,
            (FieldIndex("secret"),),
            encrypted="value_key",
            stack=OF_SECRET,
            is_user_data=True,
        ),
        ObjectKind(STATE_KEYS, StateKey, encrypted="secret"),
        ObjectKind(RECEIVERS, AlertReceiver, encrypted="address"),
        ObjectKind(SILENCES, AlertSilence, is_user_data=True),
        ObjectKind(INCIDENTS, Incident, is_node_bound=True),
        ObjectKind(ACTIVITY, Activity, is_node_bound=True, is_bounded=True),
        ObjectKind(CERTIFICATES, Certificate, encrypted="private_key"),
        ObjectKind(ORDERS, CertificateOrder, encrypted="private_key"),
        # They are omitted on restore, so that a restored copy does not take the records from the running original.
        ObjectKind(DNS_NAMES, DnsName, is_node_bound=True, since=DNS_NAMES_LEVEL),
        ObjectKind(ACCOUNTS, AcmeAccount, encrypted="private_key", writer=AllowedWriter.LEADER),
    )
}
"""Keyed by prefix. Objects with `is_node_bound` are left out when a cluster is restored from a backup."""


def _collect_shared_prefixes() -> frozenset[str]:
    prefixes: set[str] = set()
    for kind in KINDS.values():
        prefixes.update(part.prefix for part in kind.parts)
    return frozenset(prefixes)


SHARED_PREFIXES = _collect_shared_prefixes()
"""The key prefixes of the objects that are stored once and referenced by others, such as task templates."""


def kind_of(key: str) -> ObjectKind | None:
    """Return the type of the object that is stored under a key, or None for user keys and unknown types."""
    prefix, slash, _ = key.partition("/")
    return KINDS.get(prefix + slash)
