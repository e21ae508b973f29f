"""A typed view of the replicated store, which controllers, nodes and the API read instead of raw keys and bytes.

`ClusterState` is derived only from the store. Each peer keeps one up to date by applying every change; all other code
treats it as read-only. `kinds` defines the object kinds and their indexes.
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

from msgspec import Struct

from swarmlet.model import objects
from swarmlet.model.activity import ACTIVITY, RESTORE_ENTRY
from swarmlet.model.clone_purposes import TEMPORARY_PURPOSES, ClonePurpose, find_reserved_purpose
from swarmlet.model.clones import CLONES, Clone
from swarmlet.model.deployments import DEPLOYMENTS, Deployment, DeploymentStatus, find_undone
from swarmlet.model.identity import IDENTITIES, NodeIdentity, NodeRole
from swarmlet.model.ids import NodeId, RevisionHash, ServiceId, StackName, TaskId, service_id
from swarmlet.model.images import IMAGE_BLOBS, IMAGE_MANIFESTS, IMAGE_TAGS, ImageBlob, ImageManifest, ImageTag
from swarmlet.model.kinds import KINDS, ObjectKind
from swarmlet.model.machines import MACHINES, NODE_POOLS, SERVER_TAGS, Machine, NodePool
from swarmlet.model.reboots import REBOOTS, Reboot
from swarmlet.model.releases.features import FEATURES, FeatureLevel
from swarmlet.model.releases.tolerant_decoding import decode_tolerantly, extract_string_field
from swarmlet.model.releases.upgrades import UPGRADES, Upgrade
from swarmlet.model.releases.versions import FIRST_LEVEL
from swarmlet.model.revisions import HISTORY, ROLLOUTS, Revision, RevisionOutcome, Rollout
from swarmlet.model.secrets import DATA_KEYS, STATE_KEYS
from swarmlet.model.service.autoscale import AUTOSCALING, AutoscalerState
from swarmlet.model.service.job import JOB_RUNS, JOBS, ONE_OFF_RUNS, Job, JobRun, OneOffRun, RunId
from swarmlet.model.stored_texts import TEXT_EXT_TYPE, UNREADABLE_TEXT, NoTextKeys, TextKeys
from swarmlet.model.tables import REFERENCE_EXT_TYPE, ObjectTable, ReferenceIndex
from swarmlet.model.transaction import Transaction, Versioned
from swarmlet.model.volumes import VOLUME_OPERATIONS, VOLUMES, Volume, VolumeOperation

__all__ = ["ClusterState", "UnreadableObject", "Versioned"]


class UnreadableObject(Struct, frozen=True):
    """A marker for an object that this release cannot fully decode.

    Such an object must be neither acted on nor treated as absent.
    """

    problem: str
    service: ServiceId | None
    """The service that owns the object, if any."""


TextKeyLoader = Callable[["ClusterState"], TextKeys]
"""Returns the keys that decrypt a state's texts. A state calls it when it is created, and whenever a key is written."""


def load_no_text_keys(_state: "ClusterState") -> TextKeys:
    """Return no keys, for a state whose encrypted texts are not needed."""
    return NoTextKeys()


@dataclass(init=False, repr=False)
class ClusterState:
    """The committed cluster state as typed, indexed objects."""

    revision: int
    tables: Mapping[str, ObjectTable]
    """Keyed by prefix. Frequently used tables also have their own attributes."""
    references: ReferenceIndex
    unreadable: dict[str, UnreadableObject]
    """Objects written by a newer release, by key. Their decodable parts are in the tables as usual."""

    # Optional: pure code builds states from plain objects. Without keys, an encrypted text reads as a placeholder.
    def __init__(self, load_text_keys: TextKeyLoader = load_no_text_keys) -> None:
        self._load_text_keys = load_text_keys
        self._undecrypted: dict[str, bytes] = {}
        """The raw bytes, by store key, of each object that has strings which this node cannot decrypt yet.

        Such an object is decoded again when a new key arrives.
        """
        self.revision = 0
        self.unreadable = {}
        self.references = ReferenceIndex()
        self.tables = {prefix: ObjectTable(kind) for prefix, kind in KINDS.items()}

        # Typed views of the tables.
        self.stacks: Mapping[StackName, Versioned[objects.Stack]] = self.tables[objects.STACKS].objects
        deployments = self.tables[DEPLOYMENTS].by["stack"]
        self.deployments: Mapping[StackName, Mapping[int, Versioned[Deployment]]] = deployments
        """Keyed by stack, then by number."""
        self.clones: Mapping[str, Versioned[Clone]] = self.tables[CLONES].objects
        self.services: Mapping[ServiceId, Versioned[objects.Service]] = self.tables[objects.SERVICES].objects
        self.tasks: Mapping[TaskId, Versioned[objects.Task]] = self.tables[objects.TASKS].objects
        self.nodes: Mapping[NodeId, Versioned[objects.Node]] = self.tables[objects.NODES].objects
        self.volumes: Mapping[str, Versioned[Volume]] = self.tables[VOLUMES].objects
        self.volume_operations: Mapping[str, Versioned[VolumeOperation]] = self.tables[VOLUME_OPERATIONS].objects
        self.image_blobs: Mapping[str, Versioned[ImageBlob]] = self.tables[IMAGE_BLOBS].objects

        manifests = self.tables[IMAGE_MANIFESTS]
        tags = self.tables[IMAGE_TAGS]
        self.image_manifests: Mapping[str, Mapping[str, Versioned[ImageManifest]]] = manifests.by["repository"]
        """Keyed by repository, then by digest."""
        self.image_tags: Mapping[str, Mapping[str, Versioned[ImageTag]]] = tags.by["repository"]
        """Keyed by repository, then by tag."""

        self.node_pools: Mapping[str, Versioned[NodePool]] = self.tables[NODE_POOLS].objects
        self.machines: Mapping[str, Versioned[Machine]] = self.tables[MACHINES].objects
        self.rollouts: Mapping[ServiceId, Versioned[Rollout]] = self.tables[ROLLOUTS].objects
        self.history: Mapping[ServiceId, Mapping[int, Versioned[Revision]]] = self.tables[HISTORY].by["service"]
        """Keyed by service, then by revision number. Services without history have no entry."""
        self.autoscaling: Mapping[ServiceId, Versioned[AutoscalerState]] = self.tables[AUTOSCALING].objects
        self.asleep: Mapping[ServiceId, Versioned[objects.ScaledToZero]] = self.tables[objects.ASLEEP].objects
        self.jobs: Mapping[ServiceId, Versioned[Job]] = self.tables[JOBS].objects
        self.job_runs: Mapping[RunId, Versioned[JobRun]] = self.tables[JOB_RUNS].objects
        self.one_off_runs: Mapping[RunId, Versioned[OneOffRun]] = self.tables[ONE_OFF_RUNS].objects
        self.identities: Mapping[NodeId, Versioned[NodeIdentity]] = self.tables[IDENTITIES].objects

        self.text_keys: TextKeys = load_text_keys(self)  # last, because the loader reads the tables
        """The keys with which this node decrypts the encrypted strings in stored objects (`stored_texts`)."""

    def is_down(self, node: NodeId) -> bool:
        """Return whether a node has been declared down. Its tasks stay assigned until they are replaced."""
        return node in self.nodes and self.nodes[node].value.status is objects.NodeStatus.DOWN

    def is_rebooting(self, node: NodeId) -> bool:
        """Return whether a node is away for a planned reboot, or is still recovering from it."""
        return node in self.nodes and self.nodes[node].value.reboot_step.excuses_absence

    def role_of(self, node: NodeId) -> NodeRole | None:
        """Return the node's role, or None if it is unknown or removed."""
        identity = self.identities.get(node)
        return None if identity is None or identity.value.is_removed else identity.value.role

    def put(self, key: str, value: bytes, revision: int, created: int = 0) -> bool:
        """Apply a write, and return whether the key is of a known kind.

        Unknown kinds are ignored, since a newer release may have written them. An object that cannot be fully decoded
        is recorded in `unreadable`; its decodable part is stored, or else the old value stays. `created` is the
        creation revision; 0 keeps the known one or uses `revision`.
        """
        self.revision = max(self.revision, revision)
        prefix, name = _split_key(key)
        table = self.tables.get(prefix)
        if table is None:
            return False

        # Decode the object, resolving its references to shared objects and decrypting its strings.
        referenced_keys: list[str] = []
        self._undecrypted.pop(key, None)
        resolve = partial(self._resolve_and_record, key, value, referenced_keys)
        decoded = decode_tolerantly(table.kind.model, value, resolve)
        self.references.set_references(key, referenced_keys)
        if decoded.value is not None:
            existing = table.objects.get(name)
            if not created:
                created = existing.created if existing else revision
            table.put(name, Versioned(decoded.value, revision, created))

        # The object is unreadable if it, or a shared object that it refers to, could not be fully decoded. The shared
        # object's error takes precedence.
        reference_problems = filter(None, map(self._reference_problem, referenced_keys))
        problem = next(reference_problems, "") or decoded.problem
        if problem:
            self.unreadable[key] = UnreadableObject(problem, _service_of(table.kind, name, value))
        else:
            self.unreadable.pop(key, None)

        if prefix in (DATA_KEYS, STATE_KEYS):
            self._reload_text_keys()
        return True

    def _reload_text_keys(self) -> None:
        """Load the decryption keys again. If there is a new one, decode the objects that could not be decrypted."""
        former_ids = self.text_keys.ids
        self.text_keys = self._load_text_keys(self)
        if self.text_keys.ids <= former_ids:  # a subset, so no key is new
            return
        for key, value in list(self._undecrypted.items()):
            self.put(key, value, self.revision_of(key))

    def delete(self, key: str, revision: int) -> bool:
        """Apply a deletion, and return whether the key is of a known kind."""
        self.revision = max(self.revision, revision)
        prefix, name = _split_key(key)
        table = self.tables.get(prefix)
        if table is None:
            return False
        self.unreadable.pop(key, None)
        self._undecrypted.pop(key, None)
        self.references.set_references(key, ())
        table.delete(name)
        return True

    def resolve_reference(self, code: int, key: bytes) -> object:
        """Resolve a msgpack reference (`ReferenceResolver`) to its shared object, or None if that is missing."""
        shared = self._find(key.decode()) if code == REFERENCE_EXT_TYPE else None
        return shared.value if shared else None

    def resolve_extension(self, key: str, code: int, data: bytes) -> object:
        """Decode a msgpack extension value in the object stored at `key`: an encrypted string or a reference."""
        if code == TEXT_EXT_TYPE:
            return self.text_keys.decrypt(key, data) or UNREADABLE_TEXT
        return self.resolve_reference(code, data)

    def _resolve_and_record(self, key: str, value: bytes, referenced_keys: list[str], code: int, data: bytes) -> object:
        """Resolve a msgpack extension value, and record it if it is a reference or cannot be decrypted yet."""
        resolved = self.resolve_extension(key, code, data)
        if code == REFERENCE_EXT_TYPE:
            referenced_keys.append(data.decode())
        elif resolved is UNREADABLE_TEXT:
            self._undecrypted[key] = value
        return resolved

    def _reference_problem(self, key: str) -> str:
        """Return why a shared object is unreadable, which makes its referrers unreadable too."""
        if key in self.unreadable:
            return self.unreadable[key].problem
        return "" if self._find(key) else f"{key} does not exist"

    def _find(self, key: str) -> Versioned[Any] | None:
        """Return the object with a store key, or None."""
        prefix, name = _split_key(key)
        table = self.tables.get(prefix)
        return table.objects.get(name) if table else None

    def revision_of(self, key: str) -> int:
        """Return a key's last modification revision for use in a `RevisionPrecondition`, or 0 if it does not exist."""
        stored = self._find(key)
        return stored.revision if stored else 0

    @classmethod
    def from_entries(
        cls, objects: Iterable[tuple[str, bytes, int]], revision: int, load_text_keys: TextKeyLoader = load_no_text_keys
    ) -> "ClusterState":
        """Build a state from all (key, value, modification revision) entries of a store."""
        state = cls(load_text_keys)
        # Load in the order of `KINDS`, so that shared objects exist before the objects that refer to them.
        positions = {prefix: position for position, prefix in enumerate(KINDS)}

        def position_of(entry: tuple[str, bytes, int]) -> int:
            prefix, _ = _split_key(entry[0])
            return positions.get(prefix, len(positions))

        for key, value, modified_revision in sorted(objects, key=position_of):
            state.put(key, value, modified_revision)
        state.revision = revision
        return state

    def after(self, transaction: Transaction) -> "ClusterState":
        """Return the state that a transaction would lead to, at the same revision."""
        state = self.copy()
        for key, value in transaction.final_values().items():
            if value is None:
                state.delete(key, state.revision)
            else:
                state.put(key, value, state.revision)
        return state

    def create_empty(self) -> "ClusterState":
        """Return a state without objects that has the same decryption keys."""
        other = ClusterState(self._load_text_keys)
        other.text_keys = self.text_keys
        return other

    def copy(self) -> "ClusterState":
        """Return a copy that can be modified independently."""
        other = self.create_empty()
        other._undecrypted.update(self._undecrypted)
        other.revision = self.revision
        other.unreadable.update(self.unreadable)
        other.references.copy_from(self.references)
        for prefix, table in self.tables.items():
            other.tables[prefix].copy_from(table)
        return other

    @property
    def voter_list(self) -> Versioned[objects.VoterList] | None:
        """The voters chosen by an operator, if any."""
        return self._singleton(objects.VOTERS)

    @property
    def port_claim_lock(self) -> Versioned[objects.PortClaimLock] | None:
        """The optimistic lock for publishing ports, if it exists."""
        return self._singleton(objects.PORTS)

    @property
    def feature_level(self) -> Versioned[FeatureLevel] | None:
        """The stored feature level object, if it exists."""
        return self._singleton(FEATURES)

    @property
    def server_tag(self) -> str:
        """The ID by which providers know this cluster's servers. Empty before the first node pool."""
        stored = self._singleton(SERVER_TAGS)
        return stored.value.value if stored else ""

    @property
    def upgrade(self) -> Versioned[Upgrade] | None:
        """The latest rolling upgrade, if any."""
        return self._singleton(UPGRADES)

    @property
    def reboot(self) -> Versioned[Reboot] | None:
        """The latest rolling reboot, if any."""
        return self._singleton(REBOOTS)

    @property
    def is_any_node_rebooting(self) -> bool:
        """Whether a node is away for a planned reboot, or is still recovering from it."""
        return self.reboot is not None and self.reboot.value.step.excuses_absence

    def _singleton(self, prefix: str) -> Versioned[Any] | None:
        """Return the object of a singleton kind."""
        return next(iter(self.tables[prefix].objects.values()), None)

    @property
    def active_feature_level(self) -> int:
        """The cluster's feature level. Newer features must not be written, since some member could not read them."""
        return self.feature_level.value.level if self.feature_level else FIRST_LEVEL

    @property
    def restored_at(self) -> float:
        """The Unix time at which the cluster was restored from a backup, or 0. Nobody is notified of earlier events."""
        stored = self.tables[ACTIVITY].objects.get(RESTORE_ENTRY)
        return stored.value.at if stored else 0.0

    def tasks_on(self, node: NodeId) -> list[objects.Task]:
        """Return the tasks assigned to a node."""
        return [task.value for task in self.tables[objects.TASKS].by["node"].get(node, {}).values()]

    def volumes_on(self, node: NodeId) -> list[Volume]:
        """Return the volumes whose writable copy is on a node."""
        return [volume.value for volume in self.tables[VOLUMES].by["node"].get(node, {}).values()]

    def list_lasting_volumes(self, node: NodeId) -> list[Volume]:
        """Return the volumes whose writable copy is on a node, except those of temporary clones."""
        return [volume for volume in self.volumes_on(node) if not self.is_temporary_clone(volume.stack)]

    def volumes_of_stack(self, stack: str) -> list[Volume]:
        """Return the volumes that belong to a stack, which may have been removed."""
        return [volume.value for volume in self.tables[VOLUMES].by["stack"].get(stack, {}).values()]

    def purpose_of(self, stack: str) -> ClonePurpose | None:
        """Return what a stack is a clone for, or None for a production stack.

        The answer also holds for the volumes of a clone that is being removed.
        """
        if reserved_purpose := find_reserved_purpose(stack):
            return reserved_purpose
        return ClonePurpose.PREVIEW if stack in self.clones else None

    def is_copy(self, stack: str) -> bool:
        """Return whether a stack is a clone of any purpose, rather than a production stack."""
        return self.purpose_of(stack) is not None

    def is_temporary_clone(self, stack: str) -> bool:
        """Return whether a stack is the clone of a rehearsal or a backup test, which the cluster will remove."""
        return self.purpose_of(stack) in TEMPORARY_PURPOSES

    def find_parent(self, clone: Clone) -> StackName | None:
        """Return the stack that a clone was made from, or None if that stack has been removed.

        A later stack with the same name does not count.
        """
        stored = self.stacks.get(clone.parent)
        return clone.parent if stored is not None and stored.created == clone.parent_created else None

    def find_unsanitized_clone(self, stack: str) -> Clone | None:
        """Return a stack's `Clone` record if the command that removes its personal data has not succeeded yet."""
        stored = self.clones.get(stack)
        return stored.value if stored is not None and stored.value.is_unsanitized else None

    def current_deployment(self, stack: StackName) -> Versioned[Deployment] | None:
        """Return the deployment that a stack's services are at or moving to, or None if there is no such stack."""
        stored = self.stacks.get(stack)
        return self.deployments.get(stack, {}).get(stored.value.deployment) if stored else None

    def last_deploy_revision(self, stack: StackName) -> int:
        """Return the store revision of a stack's last deploy.

        A deploy that changes nothing counts too, if a failed certificate order or port is waiting for it.
        """
        revisions = [stored.created for stored in self.deployments.get(stack, {}).values()]
        if stack in self.stacks:
            revisions.append(self.stacks[stack].revision)
        return max(revisions, default=0)

    def list_activated_deployments(self, stack: StackName) -> list[Deployment]:
        """Return the deployments that a stack's services have been at, in that order."""
        activated = [stored.value for stored in self.deployments.get(stack, {}).values() if stored.value.is_activated]
        return sorted(activated, key=lambda deployment: deployment.position)

    def list_unsettled_updates(self, stack: StackName) -> list[Deployment]:
        """Return the healthy updates that a stack still runs, and that have neither settled nor regressed."""
        activated = self.list_activated_deployments(stack)
        undone = find_undone(activated)
        updates = [update for update in activated if update.updates and update.number not in undone]
        healthy_updates = [update for update in updates if update.status is DeploymentStatus.HEALTHY]
        return [update for update in healthy_updates if update.probation is not None and update.probation.is_open]

    def last_healthy_deployment(self, successor: Deployment) -> Deployment | None:
        """Return the last healthy deployment that its stack was at before an activated one, and has not undone."""
        activated = self.list_activated_deployments(successor.stack)
        undone = find_undone(activated)
        for deployment in reversed(activated):
            is_earlier = deployment.position < successor.position
            if is_earlier and deployment.number not in undone and self.has_proven_health(deployment):
                return deployment
        return None

    def has_proven_health(self, deployment: Deployment) -> bool:
        """Return whether a deployment became healthy, and the services that a return to it would start have worked.

        Its status alone does not show that. A rollout completes at once without replicas, and a service can roll
        itself back later.
        """
        if deployment.status is not DeploymentStatus.HEALTHY:
            return False
        return not any(self._is_unproven(deployment, name) for name in deployment.changed)

    def _is_unproven(self, deployment: Deployment, name: str) -> bool:
        spec = deployment.services.get(name)
        stored = self.services.get(service_id(deployment.stack, name))
        if spec is None or stored is None or spec.job is not None or name in deployment.completed:
            return False
        # A restart or a rotated secret gives the same release another revision.
        revisions = {deployment.changed[name], spec.template.revision()}
        would_start = stored.value.revision not in revisions and bool(spec.replicas or stored.value.spec.replicas)
        entries = (entry.value for entry in self.history.get(stored.value.id, {}).values())
        attempts = [entry for entry in entries if entry.revision in revisions]
        return would_start and bool(attempts) and not any(entry.has_worked for entry in attempts)

    def operation_of(self, volume: Volume) -> VolumeOperation | None:
        """Return the unfinished operation that a volume takes part in, if any."""
        stored = self.volume_operations.get(volume.operation)
        return stored.value if stored and not stored.value.is_finished else None

    def unreadable_tasks(self) -> dict[TaskId, str]:
        """Return the decoding error of each task that this release cannot fully read."""
        return {
            TaskId(key.removeprefix(objects.TASKS)): unreadable.problem
            for key, unreadable in self.unreadable.items()
            if key.startswith(objects.TASKS)
        }

    def tasks_of(self, service: ServiceId) -> list[Versioned[objects.Task]]:
        """Return the service's tasks, without those of one-off commands, which must get no traffic."""
        return [task for task in self.all_tasks_of(service) if not task.value.is_one_off]

    def one_off_runs_of(self, service: ServiceId) -> list[Versioned[OneOffRun]]:
        """Return a service's one-off command runs, sorted by ID."""
        return [run for _, run in sorted(self.tables[ONE_OFF_RUNS].by["service"].get(service, {}).items())]

    def find_run(self, id_: str) -> Versioned[JobRun] | Versioned[OneOffRun] | None:
        """Return the run that a user names by an id.

        A one-off command is named by its task, since only the client that has started it knows its run.
        """
        task = self.tasks.get(TaskId(id_))
        return self.one_off_runs.get(RunId(task.value.run)) if task else self.job_runs.get(RunId(id_))

    def all_tasks_of(self, service: ServiceId) -> list[Versioned[objects.Task]]:
        """Return a service's tasks, including those of one-off commands."""
        return list(self.tables[objects.TASKS].by["service"].get(service, {}).values())

    def service_ip_of(self, service: ServiceId) -> str | None:
        """Return a service's IP address, or None if none is allocated yet."""
        return next(iter(self.tables[objects.ADDRESSES].by["service"].get(service, ())), None)

    def subnet_of(self, node: NodeId) -> str | None:
        """Return a node's container subnet, or None if none is allocated yet."""
        return next(iter(self.tables[objects.SUBNETS].by["node"].get(node, ())), None)

    def is_scaled_to_zero(self, service: ServiceId) -> bool:
        """Return whether a service is scaled to zero for being idle. Deploying or scaling it wakes it."""
        asleep = self.asleep.get(service)
        stored = self.services.get(service)
        if asleep is None or stored is None:
            return False
        # The marker records the revision and replica count of its time, and is void once either has changed.
        current = stored.value
        is_marker_valid = (asleep.value.revision, asleep.value.replicas) == (current.revision, current.spec.replicas)
        return current.spec.idle_s > 0 and is_marker_valid

    def desired_replicas_of(self, service: objects.Service) -> int:
        """Return the current desired task count of a replicated service, which is 0 while it is idle or stopped."""
        has_no_tasks = service.is_stopped or service.is_skipped or self.is_scaled_to_zero(service.id)
        return 0 if has_no_tasks else service.spec.replicas

    def last_healthy_revision(self, service: ServiceId, excluded_revision: RevisionHash) -> Revision | None:
        """Return a service's newest revision that has worked, other than `excluded_revision`, as a rollback's target.

        A revision is skipped if a later rollout of the same template has failed, or if its crash loop was ended by a
        return to an earlier template.
        """
        excluded = {excluded_revision}
        remaining = [entry.value for _, entry in sorted(self.history.get(service, {}).items())]
        successor_hash = None
        while remaining:
            entry = remaining.pop()
            has_failed = entry.outcome is RevisionOutcome.FAILED
            was_reverted = has_failed and any(earlier.revision == successor_hash for earlier in remaining)
            if entry.has_worked and entry.revision not in excluded and not was_reverted:
                return entry
            if has_failed:
                excluded.add(entry.revision)
            successor_hash = entry.revision
        return None

    def job_runs_of(self, service: ServiceId) -> list[Versioned[JobRun]]:
        """Return a job's runs, oldest first."""
        runs = self.tables[JOB_RUNS].by["service"].get(service, {})
        return sorted(runs.values(), key=lambda run: (run.value.number, run.value.id))


def _split_key(key: str) -> tuple[str, str]:
    """Split a key into its prefix, including the slash, and its name."""
    prefix, slash, name = key.partition("/")
    return prefix + slash, name


def _service_of(kind: ObjectKind, name: str, value: bytes) -> ServiceId | None:
    """Return the service that a possibly undecodable object is or belongs to, or None."""
    if kind.prefix == objects.SERVICES:
        return ServiceId(name)
    fields = (owner.field for owner in kind.owners if owner.prefix == objects.SERVICES)
    return next((ServiceId(extract_string_field(value, field)) for field in fields), None)
