"""Read a stack from the cluster states that are saved in a backup repository, for a restore that needs more than data.

That is so if the stack was removed or comes from another cluster, if the deployment has left its history, or if its
images were lost with their nodes. The restore itself is an ordinary one (`features.deployments`). First this cluster
gets what the deployment refers to:

1. the records of its backups;
2. the pushed and loaded images and the uploaded files that the registry lacks;
3. its secrets and configs, and a removed stack's stored variables, in the transaction that begins the restore.

None of them changes a running service, so a restore that fails can simply be repeated.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from contextlib import AbstractAsyncContextManager
from functools import partial
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

from swarmlet.api.access.forwarding import NETWORK
from swarmlet.api.call import Call
from swarmlet.cluster.pki.text_keys import StateKeyring
from swarmlet.cluster.pki.vault import NoDataKey, SecretUndecryptable, Vault
from swarmlet.cluster.recovery.backup_decryption import build_state_from_store
from swarmlet.features.backup_records.records import find_state_nodes, records_of
from swarmlet.features.backups.core.access import STATE_PATH
from swarmlet.features.backups.core.methods import BackupFailed
from swarmlet.features.backups.core.recovery import add_known_backups, build_backups_import, select_saved_records
from swarmlet.features.backups.core.requests import require_repository
from swarmlet.features.backups.dumps import Write
from swarmlet.features.backups.keys import decrypt_access, find_repository_by_password
from swarmlet.features.backups.repositories import (
    add_unrecorded_backups,
    fetch_images,
    fetch_state,
    find_state,
    open_repository,
    open_volume_repository,
)
from swarmlet.features.backups.restic import Restic, Snapshot
from swarmlet.features.clones.stack_copies import SourceCluster
from swarmlet.features.images.backup import FileRestorer, select_files
from swarmlet.features.images.catalog.health import count_file_copies
from swarmlet.features.images.catalog.queries import find_image, find_manifest, list_files, tags_of, walk_manifests
from swarmlet.features.images.pinning import ImagePinner
from swarmlet.features.images.recording import record_images
from swarmlet.features.images.services import ImageServices
from swarmlet.features.secrets.changes import SecretWrites
from swarmlet.model.backups import VolumeBackups
from swarmlet.model.deployments import Deployment
from swarmlet.model.ids import NodeId, StackName, service_id
from swarmlet.model.images import ImageManifest
from swarmlet.model.objects import SERVICES
from swarmlet.model.secrets import SECRET_VALUES, SECRETS, Secret, SecretKind, StateKey
from swarmlet.model.service.container import FileMount
from swarmlet.model.spec import ServiceSpec, StackSpec
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, merge_all
from swarmlet.model.warnings import WarningText
from swarmlet.workloads.admission import AdmissionError, AdmissionRefusal
from swarmlet.workloads.admission.policies.enforcement import PolicyChecker
from swarmlet.workloads.admission.policies.requirements import REGISTRIES, SIGNATURE
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.stacks.commands import admit_stack
from swarmlet.workloads.encryption.sources import decrypt_source, encrypt_source
from swarmlet.workloads.encryption.templates import encrypt_templates


class StateLocation(NamedTuple):
    """A saved cluster state, and the node that stores it, if any."""

    snapshot: Snapshot
    node: NodeId


class SavedStack(NamedTuple):
    """A stack in a cluster state from a repository."""

    name: StackName
    cluster: SourceCluster
    saved_at: float
    location: StateLocation
    records: list[VolumeBackups]
    """The stack's backups: those in the repository, and those that this cluster knows."""

    def build_backups_import(self, state: ClusterState, volumes: Collection[str], now: float) -> Transaction:
        """Return the transaction that adds the backups of these volumes to the ones that a cluster knows."""
        records = [record for record in self.records if record.volume_name in volumes]
        imports = [build_backups_import(state, record, now) for record in records]
        return merge_all(imports, f"prepare the restore of stack {self.name}")

    def lacks_images(self, state: ClusterState, specs: Iterable[ServiceSpec]) -> bool:
        """Return whether saved services have a pushed image or an uploaded file that a cluster must fetch first."""
        return bool(_find_lacking_files(state, _list_backed_up_manifests(self.cluster.state, specs)))

    def import_source(self, state: ClusterState, vault: Vault, key: StateKey, deployment: Deployment) -> str:
        """Return a saved deployment's source, encrypted for this cluster; empty if it is unknown or unreadable."""
        if not deployment.source:
            return ""
        try:
            source = decrypt_source(self.cluster.state, self.cluster.vault, self.name, deployment.source)
        except (NoDataKey, SecretUndecryptable):
            return ""  # the services run without it
        return encrypt_source(state, vault, key, self.name, source)


class SavedServices:
    """The services of a saved deployment, on their way into this cluster. Its methods raise `AdmissionError`."""

    def __init__(self, call: Call, saved: SavedStack, specs: Mapping[str, ServiceSpec]) -> None:
        self._agent = call.agent
        self._saved = saved
        self._spec = StackSpec(name=saved.name, services=saved.cluster.decrypt_services(saved.name, specs))
        self._images = ImagePinner(call.agent, call.principal, saved.name)
        self._images.refuses_missing = False  # an image that was deleted upstream must not block the restore
        self._writes: SecretWrites | None = None

    @property
    def warnings(self) -> list[WarningText]:
        """The problems with their images that `pin_images` has found."""
        return self._images.warnings

    @property
    def specs(self) -> Mapping[str, ServiceSpec]:
        """The decrypted specs, with the images that `pin_images` has found."""
        return self._spec.services

    def check_origins(self, state: ClusterState, now: float) -> None:
        """Refuse images that the stack's policy does not trust. Admission checks no policy for a copy."""
        checker = PolicyChecker(state, replace(self._agent.admission_context(), unverified=self._images.unverified))
        refusals = []
        for name, spec in self._spec.services.items():
            id_ = service_id(self._saved.name, name)
            for finding in checker.findings(id_, spec):
                if finding.rule in (SIGNATURE, REGISTRIES) and not finding.is_allowed(now):
                    refusals.append(AdmissionRefusal(finding.rule, SERVICES + id_, f"{id_}: {finding.message}"))
        if refusals:
            raise AdmissionError(*refusals)

    async def pin_images(self, *, is_dry_run: bool) -> None:
        """Look the images up, and verify their signatures with this cluster's keys instead of trusting the other's."""
        self._spec = await self._images.pin_stack(self._spec, is_dry_run=is_dry_run, digests={})

    def build_import(self, inputs: ReconcileInput, key: StateKey | None) -> tuple[dict[str, ServiceSpec], Transaction]:
        """Return the specs with this cluster's secrets and keys, and the transaction that stores those secrets.

        Without a key, as in a dry run, private fields stay plaintext.
        """
        state = inputs.state
        vault = self._agent.vault
        self._writes = writes = SecretWrites(state, vault, inputs.now)
        services = {name: self._import_secrets(state, writes, spec) for name, spec in self._spec.services.items()}
        spec = encrypt_templates(state, vault, key, self._spec.model_copy(update={"services": services}))
        imports = writes.merge_into(Transaction((), ()))
        context = replace(self._agent.admission_context(), unverified=self._images.unverified)
        admitted, _guards = admit_stack(state.after(imports), spec, inputs.now, context)
        return {service.name: service for service in admitted.values()}, imports

    def merge_into(self, state: ClusterState, start: Transaction) -> Transaction:
        """Add the last import to the transaction that begins the restore, and guard both against garbage collection."""
        assert self._writes is not None
        return self._writes.merge_into(self._images.protect(state, self._spec, start, uploads=()))

    def _import_secrets(self, state: ClusterState, writes: SecretWrites, spec: ServiceSpec) -> ServiceSpec:
        """Return a spec that refers to this cluster's copies of its secrets, configs and uploaded files."""
        files = []
        for file in spec.template.files:
            if file.is_external:
                value_id = self._import_external_secret(state, writes, file)
            else:
                value_id = self._import_value(state, writes, Secret(kind=file.kind, name=file.source), file.value)
            files.append(file.with_secret_reference(file.source, value_id))
        mounts = []
        for mount in spec.template.mounts:
            value_id = ""
            if mount.seed_value:
                seed = Secret(kind=SecretKind.CONFIG, name=mount.seed)
                value_id = self._import_value(state, writes, seed, mount.seed_value)
            mounts.append(mount.model_copy(update={"seed_value": value_id}))
        return spec.with_files(files).with_mounts(mounts)

    def _import_external_secret(self, state: ClusterState, writes: SecretWrites, file: FileMount) -> str:
        """Return the present value of an external secret, since earlier ones may be revoked, or else create it."""
        if stored := state.tables[SECRETS].objects.get(file.secret_id):
            return str(stored.value.current)
        saved = self._saved.cluster.state.tables[SECRETS].objects.get(file.secret_id)
        secret = Secret(kind=file.kind, name=file.source, stacks=(self._saved.name,))
        return self._import_value(state, writes, secret, saved.value.current if saved else file.value)

    def _import_value(self, state: ClusterState, writes: SecretWrites, secret: Secret, saved_id: str) -> str:
        """Store a saved value, and return its id in this cluster. An existing secret keeps its current value."""
        value_id = writes.set(secret, self._saved.cluster.load_envelope(saved_id))
        if stored := state.tables[SECRETS].objects.get(secret.id):
            writes.select(secret, stored.value.current)
        return value_id


class SavedStackReader:
    """Reads one stack from one repository. Its methods raise `AdmissionError` or `BackupFailed`."""

    def __init__(self, call: Call, stack: StackName, repository: str) -> None:
        self._call = call
        self._agent = call.agent
        self._stack = stack
        self._repository = require_repository(call.state, repository).value
        self._access = decrypt_access(call.state, call.agent.vault, self._repository)
        self._network = call.request.app[NETWORK]

    async def read_newest(self) -> SavedStack:
        """Return the stack as it was last saved, with all its backups."""
        newest_locations = await self._find_states()
        location = max(newest_locations, key=lambda location: location.snapshot.created_at)
        cluster, saved_at = await self._load(location)

        # The saved state may know this repository by another name, and lacks the backups that were made after it.
        name = self._repository.name
        former_name = find_repository_by_password(cluster.state, cluster.vault, self._access, name).name
        records = select_saved_records(cluster.state, self._stack, former_name, name, self._call.state.nodes)
        nodes = [location.node for location in newest_locations]
        records = await add_unrecorded_backups(records, name, nodes, self._open_volume)

        state = self._call.state
        records_by_name = {record.name: add_known_backups(state, record) for record in records}
        for stored in records_of(state).values():
            if stored.value.stack == self._stack:
                records_by_name.setdefault(stored.value.name, stored.value)
        return SavedStack(self._stack, cluster, saved_at, location, list(records_by_name.values()))

    async def read_after_set(self, set_id: str, saved: SavedStack) -> SavedStack:
        """Return the stack as it was first saved after a set of backups, with the backups of `saved`."""
        try:
            locations = await self._find_states(set_id)
        except BackupFailed:
            return saved  # the caller reports that the deployment is unknown
        # A node that joins a repository later tags its first state with all earlier sets.
        location = min(locations, key=lambda location: location.snapshot.created_at)
        if location == saved.location:
            return saved
        cluster, saved_at = await self._load(location)
        return saved._replace(cluster=cluster, saved_at=saved_at, location=location)

    async def import_backups(self, saved: SavedStack, volumes: Collection[str]) -> None:
        """Add the backups of these volumes to the ones that this cluster knows."""
        await self._call.commit(lambda state: saved.build_backups_import(state, volumes, self._call.now()))

    async def import_images(self, saved: SavedStack, specs: Iterable[ServiceSpec]) -> None:
        """Restore the images and uploaded files of these saved services, unless the registry has them."""
        async with self._open_states(saved.location.node) as restic:
            fetch = partial(fetch_images, restic, saved.location.snapshot)
            await _restore_images(self._call, saved.cluster.state, specs, fetch)

    async def _find_states(self, set_id: str = "") -> list[StateLocation]:
        """Return each node's newest saved state that has the stack, or else its first one after a set of backups."""
        snapshot = self._agent.take_snapshot()
        # If no node is known to store this repository, try all, since one may have a disk from another cluster.
        nodes = find_state_nodes(snapshot.reconcile_input, self._repository) or [
            node.id for node in snapshot.nodes_up()
        ]
        failure = BackupFailed(f"no available node has backups of repository {self._repository.name}")
        locations = []
        for node in nodes:
            try:
                async with self._open_states(node) as restic:
                    locations.append(StateLocation(await find_state(restic, self._stack, set_id=set_id), node))
            except BackupFailed as error:
                failure = error
        if not locations:
            raise failure
        return locations

    async def _load(self, location: StateLocation) -> tuple[SourceCluster, float]:
        async with self._open_states(location.node) as restic, fetch_state(restic, location.snapshot) as file:
            return await asyncio.to_thread(_load_saved_cluster, file)

    def _open_states(self, node: NodeId) -> AbstractAsyncContextManager[Restic]:
        name = self._repository.name
        return open_repository(self._network, self._agent.outbound, name, self._access, STATE_PATH, node)

    def _open_volume(self, record: VolumeBackups, node: NodeId) -> AbstractAsyncContextManager[Restic]:
        name = self._repository.name
        return open_volume_repository(self._network, self._agent.outbound, self._access, record, name, node)


def lacks_images(state: ClusterState, specs: Iterable[ServiceSpec]) -> bool:
    """Return whether services have a pushed image or an uploaded file that no available node has."""
    return bool(_find_lacking_files(state, _list_backed_up_manifests(state, specs)))


def _list_backed_up_manifests(state: ClusterState, specs: Iterable[ServiceSpec]) -> list[ImageManifest]:
    """Return the services' images that exist only in the cluster's own registry, with their attached artifacts."""
    # Find the images of the services, and those that hold their uploaded project files (bundles).
    images = []
    for spec in specs:
        template = spec.template
        images.append(find_image(state, template.image))
        value_ids = [file.value for file in template.files] + [mount.seed_value for mount in template.mounts]
        for value_id in value_ids:
            stored = state.tables[SECRET_VALUES].objects.get(value_id)
            if stored and (bundle := stored.value.bundle):
                images.append(find_manifest(state, bundle.repository, bundle.manifest))
    backed_up_files = select_files(state)
    backed_up_images = [image for image in images if image and image.digest in backed_up_files]
    return list(walk_manifests(state, backed_up_images, with_referrers=True))


def _find_lacking_files(state: ClusterState, manifests: Iterable[ImageManifest]) -> set[str]:
    """Return the digests of the manifests' files that no available node has."""
    return {digest for digest in list_files(manifests) if not count_file_copies(state, digest).available}


async def _restore_images(
    call: Call, saved: ClusterState, specs: Iterable[ServiceSpec], fetch: Callable[[Write], Awaitable[None]]
) -> None:
    """Restore the services' images that exist only in the cluster's own registry, with their attached artifacts."""
    agent = call.agent
    backed_up_files = select_files(saved)  # maps the digest of each image file to its image's repository
    state = agent.consensus.replica.state
    store = agent.get(ImageServices).store
    manifests = _list_backed_up_manifests(saved, specs)

    lacking_digests = _find_lacking_files(state, manifests)
    if lacking_digests:
        await fetch(FileRestorer(store, lacking_digests).write)
    if unrestored_digests := lacking_digests - (await store.list_blobs()).keys():
        digest = next(iter(unrestored_digests))
        raise BackupFailed(
            f"the backup lacks an image of {backed_up_files.get(digest)}: push it again, and repeat this"
        )

    # Restore a tag only if the cluster does not use it already.
    unused_tags = []
    for manifest in manifests:
        for name in tags_of(saved, manifest):
            tag = saved.image_tags[manifest.repository][name].value
            if not find_manifest(state, tag.repository, tag.tag):
                unused_tags.append(tag)
    await record_images(call, manifests, unused_tags)


def _load_saved_cluster(file: Path) -> tuple[SourceCluster, float]:
    """Read a cluster backup file, and return its state with its keys, and the time at which it was taken."""
    # Imported here to save memory on agents that never restore a stack.
    from swarmlet.migrations.saved_states import load_saved_state

    header, store, vault = load_saved_state(file, is_for_stack=True).backup
    vault = vault or Vault()
    saved = SourceCluster(build_state_from_store(store, partial(StateKeyring.load, vault)), vault)
    return saved, header.taken_at
