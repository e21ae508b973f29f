"""Restore a cluster with its images: from a file, or from a backup repository and then with its volumes."""

import asyncio
import sys
from collections.abc import Container, Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

from swarmlet.cluster.pki.vault import Vault
from swarmlet.cluster.recovery.backup_decryption import build_state_from_store, load_backup, load_vault_from_header
from swarmlet.cluster.recovery.backup_file import BackupHeader, read_backup
from swarmlet.cluster.recovery.recover import RecoveryRefused, restore_backup
from swarmlet.images.backup import FileRestorer, build_cluster_restore, select_files
from swarmlet.images.store import BlobStore
from swarmlet.machines.install.config_file import PlannedConfig, default_config_path
from swarmlet.model.backups import NODES_URL, REPOSITORIES_DIR, RepositoryAccess
from swarmlet.model.frozen import encode
from swarmlet.model.ids import NodeId
from swarmlet.model.transaction import Transaction
from swarmlet.node.config import Config
from swarmlet.volumes.backup.core.access import STATE_PATH
from swarmlet.volumes.backup.core.records import repositories_of
from swarmlet.volumes.backup.core.recovery import ClusterRestore, plan_cluster_restore
from swarmlet.volumes.backup.keys import find_repository_by_password
from swarmlet.volumes.backup.repositories import fetch_images, fetch_state, find_state
from swarmlet.volumes.backup.restic import locate, open_restic

if TYPE_CHECKING:
    from swarmlet.model.state import ClusterState


@contextmanager
def prepare_config(file: Path | None, settings: Sequence[str], *, dry_run: bool) -> Iterator[Config]:
    """Yield the node's configuration. A missing file is created as by `swarmlet init`, unless the block fails."""
    file = file or default_config_path()
    if file.exists():
        yield Config.load(file, settings)
        return
    planned = PlannedConfig(file, settings)
    if not dry_run:
        planned.write()  # first, so that a killed command never leaves a restored state without its configuration
    try:
        yield planned.config
    except Exception:
        file.unlink(missing_ok=True)  # the next attempt may have other settings
        raise


def restore_from_file(
    config: Config, file: Path, other_cluster: bool, identity: Path | None, without_secrets: bool, *, dry_run: bool
) -> BackupHeader:
    """Restore a backup file into an empty data directory, and its images into the node's image directory."""

    def restore_images(state: "ClusterState", node: NodeId) -> Transaction:
        with asyncio.Runner() as runner, closing(BlobStore(config.images.dir)) as store:
            restorer = FileRestorer(store)
            read_backup(file, lambda chunk: runner.run(restorer.write(chunk)))
            return _adopt_images(state, node, runner.run(store.list_blobs()))

    return restore_backup(config, file, other_cluster, identity, without_secrets, dry_run=dry_run, amend=restore_images)


def restore_from_repository(
    config: Config, access: RepositoryAccess, state_id: str, *, other_cluster: bool, dry_run: bool
) -> tuple[BackupHeader, dict[str, str]]:
    """Restore the saved state into an empty data directory, and mark the volumes for a restore.

    Returns the state's header, and for each volume with data the id of its backup, which is empty if it has none.
    """
    is_remote, directory = access.url.startswith(("s3:", "sftp:")), Path(access.url).resolve()
    if not is_remote and directory.parent != (expected := config.volumes.dir.resolve() / REPOSITORIES_DIR):
        raise RecoveryRefused(f"a repository from a node must be in this node's {expected}: copy it there")
    paths = (
        () if is_remote else {str(file.parent.relative_to(directory)) for file in directory.glob("volumes/*/*/config")}
    )

    def restore(file: Path, image_files: Container[str], *, dry_run: bool) -> tuple[BackupHeader, dict[str, str]]:
        head, store = load_backup(file)
        state, vault = build_state_from_store(store), load_vault_from_header(head) or Vault()
        repository = find_repository_by_password(state, vault, access, directory.name)
        if not is_remote and repository.name != directory.name:
            raise RecoveryRefused(f"the repository's name is {repository.name}: rename {directory} accordingly")
        # The location or the keys may have changed since the state was saved.
        current = access if is_remote else RepositoryAccess(url=NODES_URL, password=access.password)
        fields = {"url": current.url, "access": vault.encrypt(state, encode(current)), "is_password_exported": True}
        update = repositories_of(state)[repository.name].build_update(**fields, is_state_outdated=False)

        def plan(node: NodeId) -> ClusterRestore:
            return plan_cluster_restore(state, repository.name, node, paths)

        def amend(saved: "ClusterState", node: NodeId) -> Transaction:
            return plan(node).transaction.merge(update).merge(_adopt_images(saved, node, image_files))

        restore_backup(config, file, other_cluster, dry_run=dry_run, amend=amend)
        return head, plan(NodeId("new")).backups

    async def fetch_and_restore() -> tuple[BackupHeader, dict[str, str]]:
        async with (
            open_restic(locate(access, STATE_PATH)) as restic,
            fetch_state(restic, snapshot := await find_state(restic, snapshot_id=state_id)) as file,
        ):
            checked = restore(file, (), dry_run=True)
            if dry_run:
                return checked
            with closing(BlobStore(config.images.dir)) as store:
                await fetch_images(restic, snapshot, FileRestorer(store).write)
                return restore(file, await store.list_blobs(), dry_run=False)

    return asyncio.run(fetch_and_restore())


def _adopt_images(state: "ClusterState", node: NodeId, present: Container[str]) -> Transaction:
    for repository in sorted({name for digest, name in select_files(state).items() if digest not in present}):
        print(f"warning: the backup lacks images of {repository}: push or load them again", file=sys.stderr)
    return build_cluster_restore(state, node, present)
