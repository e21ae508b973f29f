"""Restore a cluster with its images: from a file, or from a backup repository and then with its volumes."""

import asyncio
import os
import time
from collections.abc import AsyncGenerator, Container, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, closing, contextmanager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from swarmlet._util import strict_paths
from swarmlet.cli.output import print_warnings
from swarmlet.cluster.pki.text_keys import StateKeyring
from swarmlet.cluster.pki.vault import Vault
from swarmlet.cluster.recovery.backup_decryption import build_state_from_store
from swarmlet.cluster.recovery.backup_file import BackupHeader, read_backup
from swarmlet.cluster.recovery.recover import RecoveryRefused, restore_backup
from swarmlet.features.backup_records.records import records_of, repositories_of
from swarmlet.features.backups.core.access import STATE_PATH, volume_path
from swarmlet.features.backups.core.recovery import (
    COPIED_DISK,
    ClusterRestore,
    build_notification_history,
    build_restored_state,
    plan_cluster_restore,
)
from swarmlet.features.backups.keys import find_repository_by_password
from swarmlet.features.backups.repositories import (
    accept_earlier_password,
    add_unrecorded_backups,
    derive_access,
    fetch_images,
    fetch_state,
    find_state,
)
from swarmlet.features.backups.restic import Restic, locate, open_restic
from swarmlet.features.images.backup import FileRestorer, build_cluster_restore, select_files
from swarmlet.features.images.store import BlobStore
from swarmlet.migrations.saved_states import load_saved_state
from swarmlet.model.backups import NODES_URL, REPOSITORIES_DIR, RepositoryAccess, VolumeBackups
from swarmlet.model.frozen import encode
from swarmlet.model.ids import NO_NODE, NodeId
from swarmlet.model.transaction import Transaction, merge_all
from swarmlet.model.warnings import WarningKind
from swarmlet.node.config import Config
from swarmlet.node.config.planned import PlannedConfig, default_config_path
from swarmlet.outbound.rules import OutboundRules

if TYPE_CHECKING:
    from swarmlet.model.state import ClusterState


@contextmanager
def prepare_config(file: Path | None, settings: Sequence[str], *, dry_run: bool) -> Iterator[Config]:
    """Yield the node's configuration. A missing file is created as by `swarmlet init`, unless the block fails."""
    file = file or default_config_path()
    if strict_paths.exists(file):
        config = Config.load(file, settings)
        _require_writable(config.data_dir, config.images.dir)
        yield config
        return
    planned = PlannedConfig(file, settings)
    _require_writable(file.parent, planned.config.data_dir, planned.config.images.dir)
    if not dry_run:
        # Write the file first, so that a killed command never leaves a restored state without its configuration.
        planned.write()
    try:
        yield planned.config
    except Exception:
        file.unlink(missing_ok=True)  # the next attempt may have other settings
        raise


def _require_writable(*directories: Path) -> None:
    """Raise `RecoveryRefused` unless this user may write to each directory, or create it. Nothing is written."""
    for directory in directories:
        absolute = directory.absolute()
        existing = next(path for path in (absolute, *absolute.parents) if strict_paths.lexists(path))
        # Lenient check: after an I/O error, the restore is refused as well.
        if not (strict_paths.is_dir(existing) and os.access(existing, os.W_OK | os.X_OK)):
            cause = f"{directory} cannot be written, because {existing} is not a writable directory"
            raise RecoveryRefused(f"{cause}: run this as root, or configure another path")


def restore_from_file(
    config: Config, file: Path, other_cluster: bool, identity: Path | None, without_secrets: bool, *, dry_run: bool
) -> BackupHeader:
    """Restore a backup file into an empty data directory, and its images into the node's image directory."""

    def restore_images(state: "ClusterState", node: NodeId) -> Transaction:
        with asyncio.Runner() as runner, closing(BlobStore(config.images.dir)) as store:
            restorer = FileRestorer(store)
            header, _ = read_backup(file, lambda chunk: runner.run(restorer.write(chunk)))
            images = _adopt_images(state, node, runner.run(store.list_blobs()))
        notifications = build_notification_history(state, header.taken_at, time.time())
        return merge_all([build_restored_state(state), notifications, images])

    backup = load_saved_state(file, identity).backup
    return restore_backup(config, backup, other_cluster, without_secrets, dry_run=dry_run, amend=restore_images)


def restore_from_repository(
    config: Config, access: RepositoryAccess, state_id: str, *, other_cluster: bool, dry_run: bool
) -> tuple[BackupHeader, ClusterRestore]:
    """Restore the saved cluster state into an empty data directory, and mark the volumes for a restore.

    Returns the header of the saved state, and what becomes of each volume.
    """
    # The repository is on S3 or SFTP, in a local directory, or was copied here from a node of the old cluster.
    is_remote = access.url.startswith(("s3:", "sftp:"))
    directory = Path(access.url).resolve()
    # A node keeps its repositories at VOLUMES_DIR/REPOSITORIES_DIR/NAME.
    has_node_layout = directory.parent.name == REPOSITORIES_DIR
    if has_node_layout and directory.parent.parent != config.volumes.dir.resolve():
        expected = config.volumes.dir.resolve() / REPOSITORIES_DIR
        raise RecoveryRefused(f"a repository from a node must be in this node's {expected}: copy it there")
    is_copied_from_node = not is_remote and has_node_layout

    # The repository's location or credentials may have changed since the state was saved, so the restored cluster gets
    # the values that the user has just supplied.
    if is_remote:
        url = access.url
    elif is_copied_from_node:
        url = NODES_URL
    else:
        url = str(directory)
    current_access = access.model_copy(update={"url": url})

    async def fetch_and_restore() -> tuple[BackupHeader, ClusterRestore]:
        async with AsyncExitStack() as cleanup:
            # Download the saved cluster state.
            outbound = OutboundRules.for_cli(os.environ)
            restic = await cleanup.enter_async_context(open_restic(outbound, locate(access, STATE_PATH)))
            snapshot = await find_state(restic, snapshot_id=state_id)
            file = await cleanup.enter_async_context(fetch_state(restic, snapshot))

            # Decrypt the state, and find the name under which it knows this repository.
            backup = load_saved_state(file).backup
            header = backup.header
            vault = backup.vault or Vault()
            state = build_state_from_store(backup.store, partial(StateKeyring.load, vault))
            repository_name = find_repository_by_password(state, vault, access, directory.name).name
            if is_copied_from_node and repository_name != directory.name:
                raise RecoveryRefused(f"the repository's name is {repository_name}: rename {directory} accordingly")

            # Unless the user chose an older state, also use the volume backups made after the state was saved.
            records = [stored.value for stored in records_of(state).values()]
            records = await _add_listed_backups(records, repository_name, access, NO_NODE if is_remote else COPIED_DISK)
            if state_id:
                records = [_drop_newer_backups(state, record) for record in records]

            # Update the repository's record with the current location and credentials.
            fields = {
                "url": current_access.url,
                "access": vault.encrypt(state, encode(current_access)),
                "state_outdated_at": 0.0,
                "state_changed_at": 0.0,
            }
            # The old cluster may still be writing to a shared repository, so that is restored as read-only.
            repository_update = repositories_of(state)[repository_name].build_update(
                **fields, is_password_exported=True, is_read_only=not is_copied_from_node
            )

            def build_state_changes(image_files: Container[str], saved: "ClusterState", node: NodeId) -> Transaction:
                """Return the changes that adapt the saved state to the new cluster, whose first node is `node`.

                `restore_backup` calls this with `saved`, its own copy of `state`. `image_files` has the digests of the
                image files that this node has.
                """
                volume_restores = plan_cluster_restore(state, records, node).transaction
                return merge_all(
                    [
                        build_restored_state(state),
                        build_notification_history(state, header.taken_at, time.time()),
                        volume_restores,
                        repository_update,
                        _adopt_images(saved, node, image_files),
                    ]
                )

            # Do a dry run first, so that a restore that would be refused downloads no images.
            amend_without_images = partial(build_state_changes, ())
            restore_backup(config, backup, other_cluster, dry_run=True, amend=amend_without_images)
            if not dry_run:
                with closing(BlobStore(config.images.dir)) as blobs:
                    await fetch_images(restic, snapshot, FileRestorer(blobs).write)
                    restore_backup(
                        config, backup, other_cluster, amend=partial(build_state_changes, await blobs.list_blobs())
                    )
            # Plan once more to report the chosen backups. The node's id does not affect that choice.
            return header, plan_cluster_restore(state, records, COPIED_DISK)

    return asyncio.run(fetch_and_restore())


async def _add_listed_backups(
    records: Sequence[VolumeBackups], repository: str, access: RepositoryAccess, node: NodeId
) -> list[VolumeBackups]:
    """Return the saved backup records, extended by the backups and copies that the repository has now."""

    @asynccontextmanager
    async def open_volume(record: VolumeBackups, _node: NodeId) -> AsyncGenerator[Restic, None]:
        volume_access = locate(await derive_access(access, record), volume_path(record))
        async with open_restic(OutboundRules.for_cli(os.environ), volume_access) as restic:
            accept_earlier_password(restic, access, record)
            yield restic

    updated = []
    for stack in {record.stack for record in records}:
        stack_records = [record for record in records if record.stack == stack]
        updated += await add_unrecorded_backups(stack_records, repository, [node], open_volume)
    return updated


def _drop_newer_backups(state: "ClusterState", record: VolumeBackups) -> VolumeBackups:
    """Return a record with only the backups that a saved state knows."""
    saved_record = records_of(state)[record.name].value
    backups = tuple(backup for backup in record.backups if saved_record.find(backup.id))
    return record.model_copy(update={"backups": backups})


def _adopt_images(state: "ClusterState", node: NodeId, present: Container[str]) -> Transaction:
    """Record the restored image files as stored on `node`, and warn about images whose files are not all `present`."""
    incomplete_repositories = {name for digest, name in select_files(state).items() if digest not in present}
    for repository in sorted(incomplete_repositories):
        print_warnings(
            WarningKind.RESTORED_WITHOUT_IMAGES.describe(
                f"the backup lacks images of {repository}: push or load them again"
            )
        )
    return build_cluster_restore(state, node, present)
