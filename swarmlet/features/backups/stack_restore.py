"""Restore a stack from the cluster state that is saved in a backup repository.

1. The pushed and loaded images of its services are restored if the cluster lacks them.
2. The stack's volumes are recorded, and its missing external secrets are created. From then on no task can start on an
   empty volume of those names.
3. The saved services are deployed like any others, through admission. The same transaction marks the volumes for a
   restore, which the leader then starts. No task runs on the stack's volumes until all are restored.

Repeating it after a failure is safe. Under another name, an isolated copy is deployed instead (`stack_copies`).
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Iterator
from functools import partial
from pathlib import Path
from typing import NamedTuple

from aiohttp import web
from msgspec.structs import replace
from typing_extensions import override

from swarmlet.api.access.forwarding import NETWORK
from swarmlet.api.call import Call, note_for_audit
from swarmlet.api.transactions import commit_change
from swarmlet.cluster.pki.text_keys import StateKeyring
from swarmlet.cluster.pki.vault import Vault
from swarmlet.cluster.recovery.backup_decryption import build_state_from_store, load_backup, load_vault_from_header
from swarmlet.compose import ParsedStack
from swarmlet.features.backups.core.access import STATE_PATH
from swarmlet.features.backups.core.methods import BackupFailed
from swarmlet.features.backups.core.recovery import (
    add_known_backups,
    build_backups_import,
    build_pending_restore,
    build_volume_import,
    choose_repository,
    describe_suspect_backup,
    find_stack_volumes,
    select_saved_records,
)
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
from swarmlet.features.backups.schema import StackRestoreReply, StackRestoreRequest
from swarmlet.features.backups.stack_copies import CopyRequest, SourceCluster, StackCopier
from swarmlet.features.images.backup import FileRestorer, select_files
from swarmlet.features.images.catalog.health import count_file_copies
from swarmlet.features.images.catalog.queries import find_image, find_manifest, list_files, tags_of, walk_manifests
from swarmlet.features.images.recording import record_images
from swarmlet.features.images.services import ImageServices
from swarmlet.features.secrets.changes import SecretWrites
from swarmlet.features.stacks.deploy.workflow import StackUpdate
from swarmlet.features.volumes.protection.records import find_state_nodes
from swarmlet.model.backups import Backup
from swarmlet.model.ids import StackName, is_rehearsal, is_test_copy
from swarmlet.model.secrets import SECRET_VALUES, SECRETS, Secret, SecretValue
from swarmlet.model.service.container import FileMount
from swarmlet.model.spec import ServiceSpec
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, merge_all
from swarmlet.model.volumes import Volume
from swarmlet.workloads.admission.policies.inheritance import build_policy_copy, find_restrictions_to_inherit
from swarmlet.workloads.controllers.stacks.commands import services_of_stack
from swarmlet.workloads.controllers.stacks.deployments import list_services
from swarmlet.workloads.encryption.templates import ensure_state_key
from swarmlet.workloads.seeds import find_desired_seed


class SavedStack(NamedTuple):
    """A stack in a cluster state from a repository."""

    cluster: SourceCluster
    saved_at: float
    volumes: list[tuple[Volume, list[Backup]]]
    """The stack's volumes that had data, each with its usable backups, oldest first."""


class _RestoringUpdate(StackUpdate):
    """A deploy whose transaction also marks the stack's volumes for a restore from `backups`."""

    backups: dict[str, Backup]

    @override
    def _build_restore_changes(self, state: ClusterState) -> Transaction:
        transaction = Transaction((), ())
        for name, backup in self.backups.items():
            transaction = transaction.merge(build_pending_restore(state, name, backup))
        return transaction


async def restore_stack(call: Call, request: StackRestoreRequest) -> StackRestoreReply:
    """Restore the stack that the request's path names. Raises `AdmissionError` or `BackupFailed`."""
    agent = call.agent
    stack = StackName(call.path["stack"])
    await call.catch_up()
    saved_stack = await _fetch_saved_stack(call, stack, request)
    if request.name:
        return await _restore_copy(call, saved_stack, stack, StackName(request.name))

    saved_cluster = saved_stack.cluster
    volumes = saved_stack.volumes
    specs = saved_stack.cluster.decrypt_services(stack)
    files_by_secret_id = _index_secret_files(specs.values())

    def build_imports(state: ClusterState) -> Transaction:
        """Record the stack's volumes and their backups, and create the external secrets that the cluster lacks."""
        now = call.now()
        transaction = Transaction((), (), reason=f"prepare the restore of stack {stack}")
        writes = SecretWrites(state, agent.vault, now)
        for secret_id, file in files_by_secret_id.items():
            if file.is_external and secret_id not in state.tables[SECRETS].objects:
                writes.set(
                    Secret(kind=file.kind, name=file.source, stacks=(stack,)), saved_cluster.load_envelope(file.value)
                )
        for volume, backups in volumes:
            transaction = transaction.merge(build_volume_import(state, volume, backups, now))
        return writes.merge_into(transaction)

    await call.commit(build_imports)

    # Deploy the saved services with the saved values of their own secrets, configs and bundles.
    envelopes = {}
    for secret_id, file in files_by_secret_id.items():
        if not file.is_external:
            envelopes[secret_id] = saved_cluster.load_envelope(file.value)
    parsed = ParsedStack(stack, specs, errors=(), warnings=())
    update = _RestoringUpdate(agent, call.principal, parsed, secrets=envelopes, certificates=())
    update.saved_bundles = {}
    for name, value in _find_bundles(saved_cluster.state, stack).items():
        update.saved_bundles[name] = saved_cluster.vault.load_envelope(saved_cluster.state, value)
    update.backups = _select_newest_backups(saved_stack)
    update.images.refuses_missing = False  # an image that was deleted upstream must not block the restore

    async def build_restore(_state: ClusterState) -> Transaction:
        transaction = await update.build_transaction(None, is_dry_run=False)
        return replace(transaction, reason=f"restore stack {stack}")

    call.revision, _ = await commit_change(agent, build_restore, partial(note_for_audit, call.request))
    await update.finish()
    restored_services = list_services(update.effects.after, stack)

    return StackRestoreReply(
        revision=call.revision,
        saved_at=saved_stack.saved_at,
        data_at=_find_oldest_backup_time(saved_stack),
        volumes={name: backup.id for name, backup in update.backups.items()},
        revisions={service.id: service.revision for service in restored_services},
        warnings=[*_warn_about_backups(saved_stack), *update.images.warnings],
    )


def _index_secret_files(specs: Iterable[ServiceSpec]) -> dict[str, FileMount]:
    """Return the secrets and configs that services mount, by id."""
    files_by_secret_id = {}
    for spec in specs:
        for file in spec.template.files:
            if not file.path:  # with a path, it is an uploaded bundle instead
                files_by_secret_id[file.secret_id] = file
    return files_by_secret_id


async def _restore_copy(call: Call, saved: SavedStack, stack: StackName, name: StackName) -> StackRestoreReply:
    """Restore a saved stack as an isolated copy under another name, leaving the original stack as it is."""
    agent = call.agent
    if name == stack or is_test_copy(name) or is_rehearsal(name) or name in call.state.clones:
        raise web.HTTPBadRequest(text=f"a copy cannot be named {name}: choose another name")

    def build_imports(state: ClusterState) -> Transaction:
        imports = []
        for volume, backups in saved.volumes:
            if backups:
                imports.append(build_backups_import(state, volume, backups, call.now()))
        return merge_all(imports, f"prepare the restore of stack {stack} as {name}")

    await call.commit(build_imports)
    key = await ensure_state_key(agent.consensus, agent.vault)
    copy = CopyRequest(stack, name, _select_newest_backups(saved))

    def build(state: ClusterState) -> Transaction:
        copier = StackCopier(agent.take_snapshot().reconcile_input, agent.vault, key, agent.admission_context())
        inherited = find_restrictions_to_inherit(state, stack)
        return copier.build_copy(saved.cluster, copy).merge(build_policy_copy(state, inherited, name))

    await call.commit(build)

    # Report the volume operations that this commit has created.
    state = agent.consensus.replica.state
    operation_ids = []
    backup_ids = dict[str, str]()
    for stored in state.volume_operations.values():
        if stored.created == call.revision:
            operation_ids.append(stored.value.id)
            if stored.value.restore_from:
                backup_ids.update(stored.value.restore_from.names)
    return StackRestoreReply(
        revision=call.revision,
        saved_at=saved.saved_at,
        data_at=_find_oldest_backup_time(saved),
        operations=operation_ids,
        volumes=backup_ids,
        revisions={id_: stored.value.revision for id_, stored in services_of_stack(state, name).items()},
        warnings=list(_warn_about_backups(saved, is_copy=True)),
    )


def _warn_about_backups(saved: SavedStack, *, is_copy: bool = False) -> Iterator[str]:
    """Yield a warning for each volume whose newest backup is suspect, or that had data but has no backup."""
    for volume, backups in saved.volumes:
        had_data = bool(volume.node)
        if backups and (warning := describe_suspect_backup(volume.name, backups[-1])):
            yield warning
        elif had_data and not backups:
            policy = volume.options.backup
            place = f" here (its policy names the repository {policy.repository})" if policy else ""
            outcome = (
                "is empty in the copy" if is_copy else f"keeps what it has: see 'swarmlet volume inspect {volume.name}'"
            )
            yield f"volume {volume.name} has no backup{place}, so it {outcome}"


def _select_newest_backups(saved: SavedStack) -> dict[str, Backup]:
    """Return the backup to restore for each volume that has one."""
    newest = {}
    for volume, backups in saved.volumes:
        if backups:
            newest[volume.name] = backups[-1]
    return newest


def _find_oldest_backup_time(saved: SavedStack) -> float | None:
    """Return when the oldest of the backups to restore was taken."""
    return min((backups[-1].created_at for _, backups in saved.volumes if backups), default=None)


async def _fetch_saved_stack(call: Call, stack: StackName, request: StackRestoreRequest) -> SavedStack:
    """Load the newest saved state that has a stack, and restore the stack's images from it."""
    agent = call.agent
    network = call.request.app[NETWORK]
    inputs = agent.take_snapshot().reconcile_input
    repository = require_repository(inputs.state, request.repository or choose_repository(inputs.state, stack)).value
    access = decrypt_access(inputs.state, agent.vault, repository)
    open_on_node = partial(open_repository, network, agent.outbound, repository.name, access, STATE_PATH)

    candidates = []
    last_failure = BackupFailed(f"no available node has backups of repository {repository.name}")
    # Look for saved states on the nodes known to store this repository. If none is known, try all nodes, since one may
    # have a disk from another cluster.
    nodes = find_state_nodes(inputs, repository) or [node.id for node in agent.take_snapshot().nodes_up()]
    for node in nodes:
        try:
            async with open_on_node(node) as restic:
                candidates.append((await find_state(restic, stack, request.state), node))
        except BackupFailed as error:
            last_failure = error
    if not candidates:
        raise last_failure

    # Each candidate is a restic snapshot with its node. Load the newest.
    snapshot, node = max(candidates, key=lambda candidate: candidate[0].created_at)
    async with open_on_node(node) as restic, fetch_state(restic, snapshot) as file:
        saved, saved_at = await asyncio.to_thread(_load_saved_cluster, file)
        await _restore_images(call, saved.state, stack, partial(fetch_images, restic, snapshot))

    # Find the volumes' backups. The saved state may know this repository by another name.
    former_name = find_repository_by_password(saved.state, saved.vault, access, repository.name).name
    records = select_saved_records(saved.state, stack, former_name, repository.name, inputs.state.nodes)
    # Unless the user chose an older state, add the backups made after the state was saved.
    if not request.state:
        records = await add_unrecorded_backups(
            records,
            repository.name,
            [storage_node for _, storage_node in candidates],
            lambda record, storage_node: open_volume_repository(
                network, agent.outbound, access, record, repository.name, storage_node
            ),
        )
    # Unless the user chose a repository either, also add the backups in this cluster's other repositories.
    if not (request.state or request.repository):
        records = [add_known_backups(inputs.state, record) for record in records]
    return SavedStack(saved, saved_at, list(find_stack_volumes(saved.state, stack, records)))


async def _restore_images(
    call: Call, saved: ClusterState, stack: StackName, fetch: Callable[[Write], Awaitable[None]]
) -> None:
    """Restore the stack's images that exist only in the cluster's own registry, with their attached artifacts."""
    agent = call.agent
    backed_up_files = select_files(saved)  # maps the digest of each image file to its image's repository
    state = agent.consensus.replica.state
    store = agent.get(ImageServices).store

    # Find the images of the stack's services, and those that hold its uploaded project files (bundles).
    images = []
    for stored in services_of_stack(saved, stack).values():
        images.append(find_image(saved, stored.value.spec.template.image))
    for value in _find_bundles(saved, stack).values():
        if bundle := value.bundle:
            images.append(find_manifest(saved, bundle.repository, bundle.manifest))
    backed_up_images = [image for image in images if image and image.digest in backed_up_files]
    manifests = list(walk_manifests(saved, backed_up_images, with_referrers=True))

    # Download the image files that no available node has.
    lacking_digests = set()
    for digest in list_files(manifests):
        if not count_file_copies(state, digest).available:
            lacking_digests.add(digest)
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


def _find_bundles(state: ClusterState, stack: StackName) -> dict[str, SecretValue]:
    """Return by name the bundles of a stack: the uploaded contents of the relative paths that its services mount."""
    values = state.tables[SECRET_VALUES].objects
    bundles = {}
    seeds = set()
    for stored in services_of_stack(state, stack).values():
        template = stored.value.spec.template
        for file in template.files:
            if file.path:  # only a file from a bundle has a path, and its `value` is the bundle's id
                bundles[file.source] = values[file.value].value
        for mount in template.mounts:
            if mount.seed_value:
                seeds.add(mount.seed)

    # A seed is a bundle that provides the initial content of a volume.
    for name in seeds:
        if value := find_desired_seed(state, name):
            bundles[name] = value
    return bundles


def _load_saved_cluster(file: Path) -> tuple[SourceCluster, float]:
    """Read a cluster backup file, and return its state with its keys, and the time at which it was taken."""
    header, store = load_backup(file)
    vault = load_vault_from_header(header) or Vault()
    saved = SourceCluster(build_state_from_store(store, partial(StateKeyring.load, vault)), vault)
    return saved, header.taken_at
