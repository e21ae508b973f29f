"""Read a saved cluster state of any version, from a backup file or a repository, in the present format.

An earlier state is converted in memory. The backup is never changed, so the version that wrote it can still restore it.
"""

from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

from swarmlet.cluster.pki.text_keys import decrypt_state_keys
from swarmlet.cluster.recovery.backup_decryption import OpenedBackup, build_state_from_store, open_backup
from swarmlet.cluster.recovery.backup_file import BadBackup, Take, discard_chunk
from swarmlet.cluster.store import Store
from swarmlet.migrations import v1
from swarmlet.migrations.v1.state import StateNotConvertible, convert_state, is_version_1, list_removed_features
from swarmlet.migrations.v1.state_objects import GIT_RUNS
from swarmlet.model.git import GIT_SOURCES
from swarmlet.model.kinds import kind_of
from swarmlet.model.machines import NODE_POOLS
from swarmlet.model.policy import POLICIES
from swarmlet.model.releases.versions import SUPPORTED_LEVEL
from swarmlet.model.settings import SETTINGS
from swarmlet.model.state import ClusterState, load_no_text_keys
from swarmlet.model.transaction import Delete, Operation, Put, Transaction

NEVER_RESTORED = (NODE_POOLS,)
NOT_RESTORED_WITH_A_STACK = (*NEVER_RESTORED, POLICIES, SETTINGS, GIT_SOURCES, GIT_RUNS)
"""A stack is restored under the policies and settings of the cluster that it enters."""


class SavedState(NamedTuple):
    """A backup in the present format."""

    backup: OpenedBackup
    version: int
    """The version of its stored format, as docs/reference/compatibility.md numbers them."""


def load_saved_state(
    file: Path, key_file: Path | None = None, take_images: Take = discard_chunk, *, is_for_stack: bool = False
) -> SavedState:
    """Read and verify a backup file, and convert its state if that is of an earlier version.

    Args:
        key_file: An age key or a voter's node key. Without it, only the keys in the backup's header are available.
        is_for_stack: Whether only a stack is taken from it. The rest may then be missing from the result.

    Raises:
        BadBackup: If it is damaged, or this version cannot restore all of it.
    """
    backup = open_backup(file, key_file, take_images)
    is_converted = is_version_1(backup.store)
    if is_converted:
        _convert_version_1(backup, NOT_RESTORED_WITH_A_STACK if is_for_stack else NEVER_RESTORED)
    state = build_state_from_store(backup.store, load_no_text_keys)
    # Each version since the second has added one feature level.
    version = 1 if is_converted else state.active_feature_level + 1
    _require_readable(state, version, backup.header.version)
    return SavedState(backup, version)


def _convert_version_1(backup: OpenedBackup, unused_prefixes: Iterable[str]) -> None:
    header, store, vault = backup
    # A removed feature is no obstacle in an object that the restore leaves out anyway.
    for prefix in unused_prefixes:
        _apply(store, [Delete(stored.key) for stored in store.scan(prefix)])

    if vault is None:
        state_keys = {id_: bytes.fromhex(secret) for id_, secret in header.state_keys.items()}
    else:
        state_keys = decrypt_state_keys(vault, build_state_from_store(store, load_no_text_keys))
    try:
        if removed_features := list_removed_features(store):
            raise _refuse_version_1(" ".join(removed_features))
        writes = convert_state(store, vault, state_keys)
    except StateNotConvertible as error:
        raise _refuse_version_1(str(error)) from error
    _apply(store, [Delete(key) if value is None else Put(key, value) for key, value in writes.items()])


def _refuse_version_1(obstacles: str) -> BadBackup:
    return BadBackup(
        f"it is of format version 1, and needs changes that only that version can make. Restore it with commit "
        f"{v1.COMMIT} of swarmlet, make these changes, and then run 'swarmlet cluster upgrade'. {obstacles}"
    )


def _apply(store: Store, operations: Iterable[Operation]) -> None:
    store.apply(store.applied_index + 1, Transaction((), tuple(operations), reason="converted from version 1"))


def _require_readable(state: ClusterState, version: int, release: str) -> None:
    """Refuse a state of which a restore would leave out a part, since that part may be a restriction."""
    remedy = f"Restore it with the version that wrote it, which is swarmlet {release}."
    if state.active_feature_level > SUPPORTED_LEVEL:
        raise BadBackup(f"it is of format version {version}, which is newer than this swarmlet. {remedy}")
    for key, unreadable in sorted(state.unreadable.items()):
        kind = kind_of(key)
        if kind is not None and not kind.is_node_bound:
            raise BadBackup(f"its checksums match, but this version cannot read {key} ({unreadable.problem}). {remedy}")
