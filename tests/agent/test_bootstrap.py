"""`bootstrap = true` creates a cluster once, on a blank data directory only."""

import errno
import os
from contextlib import closing
from pathlib import Path

import pytest

from swarmlet.cluster.identity.bootstrap import JOIN_TOKEN_FILE
from swarmlet.cluster.pki.authority import fingerprint, verify_node_certificate
from swarmlet.cluster.pki.join_tokens import ParsedJoinToken, find_join_token
from swarmlet.cluster.pki.roots import signing_root
from swarmlet.cluster.pki.trust_file import TRUST_FILE, load_trust_bundle
from swarmlet.cluster.raft.storage import DataDirectory, LogProgress, archive_raft_log, new_lineage
from swarmlet.cluster.raft.storage.log_database import LogDatabase
from swarmlet.cluster.recovery.backup_decryption import build_state_from_store
from swarmlet.cluster.store import Store
from swarmlet.errors import SwarmletError
from swarmlet.main.agent_process import bootstrap_if_needed
from swarmlet.model.state import load_no_text_keys
from swarmlet.node.config import Config, ConfigError
from swarmlet.node.config.loader import ConfigFile


def a_config(directory: Path) -> Config:
    text = f'name = "node1"\naddress = "127.0.0.1"\ndata_dir = "{directory}"\nbootstrap = true\n'
    return Config.parse(ConfigFile(directory / "node.toml", text))


def assert_founded(directory: Path) -> None:
    """Check that the log, the node's certificate and the saved join token all belong to one CA."""
    with closing(LogDatabase.open(directory / "raft.db")) as log:
        snapshot = log.load().snapshot
    assert snapshot is not None
    state = build_state_from_store(Store.restore(snapshot.data), load_no_text_keys)
    root, token = signing_root(state).certificate, ParsedJoinToken.parse((directory / JOIN_TOKEN_FILE).read_text())
    assert verify_node_certificate(load_trust_bundle(directory).certificate, [root]).node in state.identities
    assert token.root_hash == fingerprint(root) and find_join_token(state, token.secret)


def test_the_first_start_creates_a_cluster_and_later_starts_keep_it(tmp_path: Path) -> None:
    bootstrap_if_needed(a_config(tmp_path))
    first = load_trust_bundle(tmp_path)

    bootstrap_if_needed(a_config(tmp_path))

    assert load_trust_bundle(tmp_path) == first
    assert (tmp_path / JOIN_TOKEN_FILE).stat().st_mode & 0o777 == 0o600
    assert_founded(tmp_path)


@pytest.mark.parametrize("files_written", range(4))
def test_an_interrupted_first_start_is_completed_by_the_next(tmp_path: Path, files_written: int) -> None:
    replace, remaining = os.replace, iter(range(files_written))

    def replace_until_the_disk_fails(source: Path, target: Path) -> None:
        if next(remaining, None) is None:
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        replace(source, target)

    with pytest.MonkeyPatch.context() as patch, pytest.raises(SwarmletError):
        patch.setattr(os, "replace", replace_until_the_disk_fails)
        bootstrap_if_needed(a_config(tmp_path))

    bootstrap_if_needed(a_config(tmp_path))

    assert_founded(tmp_path)


def test_a_node_whose_log_was_set_aside_creates_no_second_cluster(tmp_path: Path) -> None:
    bootstrap_if_needed(a_config(tmp_path))
    first = load_trust_bundle(tmp_path)
    archive_raft_log(tmp_path / "raft.db", "superseded", LogProgress(lineage=new_lineage()))

    bootstrap_if_needed(a_config(tmp_path))

    assert load_trust_bundle(tmp_path) == first


def test_a_node_that_has_run_and_lost_its_log_creates_no_second_cluster(tmp_path: Path) -> None:
    bootstrap_if_needed(config := a_config(tmp_path))
    first = load_trust_bundle(tmp_path)
    with DataDirectory.open(tmp_path, config.cluster, config.name) as directory:
        directory.next_generation()
    for file in tmp_path.glob("raft.*"):
        file.unlink()

    bootstrap_if_needed(config)

    assert load_trust_bundle(tmp_path) == first


def test_a_member_that_lost_its_certificate_is_told_to_join_again(tmp_path: Path) -> None:
    bootstrap_if_needed(a_config(tmp_path))
    (tmp_path / TRUST_FILE).unlink()

    with pytest.raises(ConfigError, match="join_token"):
        bootstrap_if_needed(a_config(tmp_path))
