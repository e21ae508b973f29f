"""Backup files of each version are read in the present format, or refused with the truth about them."""

import json
from pathlib import Path

import msgpack
import pytest

from recordings import RECORDINGS
from swarmlet.cluster.recovery.backup_decryption import build_state_from_store, load_backup, verify_backup
from swarmlet.cluster.recovery.backup_file import BackupHeader, BadBackup, encode_backup, save_backup
from swarmlet.migrations.saved_states import load_saved_state
from swarmlet.model.releases.features import FEATURE_LEVEL
from swarmlet.model.releases.versions import SUPPORTED_LEVEL
from swarmlet.model.state import load_no_text_keys
from swarmlet.model.transaction import Put, Transaction

CEL_POLICY = {"scope": "shop", "rules": [{"name": "no-latest", "expression": "false"}]}


def change_recording(commit: str, directory: Path, key: str, value: object) -> Path:
    """Return a copy of a version's backup file with one more object."""
    header, store = load_backup(RECORDINGS / commit / "cluster.backup")
    store.apply(store.applied_index + 1, Transaction((), (Put(key, msgpack.packb(value)),)))
    changed = BackupHeader(header.cluster, header.node, store.revision, store.applied_index, header.term, 0.0, "9.9")
    save_backup(directory / "backup", encode_backup(changed, store.view().snapshot_chunks()))
    return directory / "backup"


@pytest.mark.parametrize(("commit", "version"), [("9d809476", 1), ("6a1a011a7", 2), ("3725db23d", 3)])
def test_each_version_is_named_and_fully_read(commit: str, version: int, tmp_path: Path) -> None:
    file = RECORDINGS / commit / "cluster.backup"
    content = file.read_bytes()
    key_file = tmp_path / "key"
    key_file.write_text(json.loads((file.parent / "facts.json").read_text())["test_only"]["age_key"])

    saved = load_saved_state(file, key_file)

    state = build_state_from_store(saved.backup.store, load_no_text_keys)
    assert saved.version == version and not state.unreadable and state.deployments["shop"]
    assert verify_backup(saved.backup, key_file).values > 0
    assert file.read_bytes() == content


def test_a_rule_that_this_version_cannot_enforce_is_refused_with_the_way_to_the_data(tmp_path: Path) -> None:
    file = change_recording("9d809476", tmp_path, "policies/shop", CEL_POLICY)

    with pytest.raises(BadBackup, match=r"format version 1.* Restore it with commit 9d809476.* CEL rule no-latest"):
        load_saved_state(file)


def test_a_former_policy_is_no_obstacle_for_a_stack_that_enters_another_cluster(tmp_path: Path) -> None:
    file = change_recording("9d809476", tmp_path, "policies/shop", CEL_POLICY)

    assert load_saved_state(file, is_for_stack=True).backup.store.get("stacks/shop")


def test_a_pool_that_no_restore_brings_back_is_no_obstacle(tmp_path: Path) -> None:
    file = change_recording("9d809476", tmp_path, "node-pools/lab", {"name": "lab", "provider": "libvirt"})

    assert load_saved_state(file).version == 1


def test_a_later_version_is_called_newer(tmp_path: Path) -> None:
    file = change_recording("3725db23d", tmp_path, FEATURE_LEVEL, {"level": SUPPORTED_LEVEL + 1})

    with pytest.raises(BadBackup, match=rf"format version {SUPPORTED_LEVEL + 2}, which is newer.* swarmlet 9\.9"):
        load_saved_state(file)


def test_an_unreadable_object_is_not_left_out(tmp_path: Path) -> None:
    file = change_recording("3725db23d", tmp_path, "policies/shop", {"scope": "shop", "forbids": "all"})

    with pytest.raises(BadBackup, match="checksums match, but this version cannot read policies/shop"):
        load_saved_state(file)
