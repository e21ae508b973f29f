"""The on-disk results of restore and recovery on a stopped node."""

import sqlite3
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path

import pytest

from lab.certificates import CA
from swarmlet.cluster.raft.core.durable import (
    Entry,
    EntryKind,
    HardState,
    LostLogTail,
    Membership,
    RestoredState,
    encode_membership,
)
from swarmlet.cluster.raft.storage import DataDirectory, LogLineage, RaftStorage, archive_raft_log
from swarmlet.cluster.raft.storage.log_archive import INTENT_FILE, finish_log_archiving
from swarmlet.cluster.raft.storage.log_database import last_known_progress
from swarmlet.cluster.raft.storage.progress import LogProgress, progress_file_path
from swarmlet.cluster.recovery.backup_decryption import OpenedBackup, open_backup
from swarmlet.cluster.recovery.backup_file import BackupHeader, encode_backup, save_backup
from swarmlet.cluster.recovery.recover import (
    RecoveryRefused,
    discard_damaged_log,
    recover_from_survivor,
    restore_backup,
)
from swarmlet.cluster.store import Store, decode_transaction, encode_transaction
from swarmlet.model.identity import IDENTITIES
from swarmlet.model.ids import NodeId
from swarmlet.model.objects import VoterList
from swarmlet.model.transaction import Put, Transaction, put
from swarmlet.node.config import Config
from swarmlet.workloads.controllers.voters import VOTER_LIST

A, B, C = (NodeId(name * 16) for name in "abc")
LINEAGE = LogLineage("log", 3, "r")


@pytest.fixture
def config(tmp_path: Path) -> Config:
    file = tmp_path / "node.toml"
    file.write_text(f'name = "node1"\naddress = "127.0.0.9:8421"\ndata_dir = "{tmp_path}/data"\n')
    return Config.load(file)


def log_of(config: Config) -> Path:
    return config.data_dir / "raft.db"


def a_voter(config: Config, *more: Put) -> tuple[Entry, ...]:
    """Write the log of one of three voters: five entries followed by `more`."""
    membership = encode_membership(Membership(frozenset({A, B, C})))
    own = CA.identity(node_id(config), config.name)
    puts = [put(own.key, own), *(Put(f"kv/{number}", b"x") for number in range(3)), *more]
    writes = (encode_transaction(Transaction((), (put,))) for put in puts)
    entries = (
        Entry(1, 1, EntryKind.MEMBERSHIP, membership),
        *(Entry(index, 2, EntryKind.NORMAL, data) for index, data in enumerate(writes, start=2)),
    )
    with closing(RaftStorage.open(log_of(config))) as storage:
        storage.load()
        storage.initialize(RestoredState(HardState(4, B), None, entries), LINEAGE)
    return entries


def on_disk(config: Config) -> tuple[RestoredState, LogLineage]:
    with closing(RaftStorage.open(log_of(config))) as storage:
        return storage.load(), storage.lineage


def node_id(config: Config) -> NodeId:
    with DataDirectory.open(config.data_dir, config.cluster, config.name) as data:
        return data.node_id


# Recovery from a surviving node


def recovery_messages(config: Config, yes: bool) -> list[str]:
    messages: list[str] = []

    def confirmed(found: Sequence[str]) -> bool:
        messages.extend(found)
        return yes

    recover_from_survivor(config, confirmed)
    return messages


def test_nothing_is_changed_before_it_is_confirmed(config: Config) -> None:
    a_voter(config)
    before = on_disk(config)

    log, _, voters, *_ = recovery_messages(config, yes=False)

    assert log == "this node has the log up to entry 5 of term 2, store revision 4, epoch 3; it knew of term 4"
    assert voters == f"the voters were: {A}, {B}, {C}"
    assert on_disk(config) == before


def test_a_survivor_keeps_its_log_and_is_the_only_voter_of_a_new_epoch(config: Config) -> None:
    entries = a_voter(config)

    recover_from_survivor(config, lambda _: True)

    restored, lineage = on_disk(config)
    alone = Entry(6, 5, EntryKind.MEMBERSHIP, encode_membership(Membership(frozenset({node_id(config)}))))
    assert restored == RestoredState(HardState(5, None), None, (*entries, alone))
    assert (lineage.log_id, lineage.epoch) == ("log", 4)
    assert lineage.recovery != "r"


def test_recovery_clears_the_configured_voter_list(config: Config) -> None:
    a_voter(config, put(VOTER_LIST, VoterList(nodes=(A, B, C))))

    assert "the manually set list of voters is cleared" in recovery_messages(config, yes=True)[-1]

    store = Store()
    for entry in on_disk(config)[0].entries:
        if entry.kind is EntryKind.NORMAL:
            store.apply(entry.index, decode_transaction(entry.data))
    assert [*store.scan(VOTER_LIST)] == []
    assert len([*store.scan("kv/")]) == 3


def test_recovery_warns_about_lost_entries_and_continues_without_them(config: Config) -> None:
    a_voter(config)
    with sqlite3.connect(log_of(config)) as connection:
        connection.execute("DELETE FROM log WHERE position = 5")
    connection.close()

    assert "LOST acknowledged entries: they went up to 5, in term 4" in recovery_messages(config, yes=True)[1]
    assert on_disk(config)[0].lost_tail is None


def test_recovery_is_rejected_on_a_node_without_state(config: Config) -> None:
    with pytest.raises(RecoveryRefused, match="holds no cluster state"):
        recover_from_survivor(config, lambda _: True)


# A damaged log


@pytest.mark.parametrize("damage", ["database", "mark"])
def test_discarding_a_damaged_log_keeps_the_vote_and_records_the_lost_tail(config: Config, damage: str) -> None:
    a_voter(config)
    spoilt = log_of(config) if damage == "database" else progress_file_path(log_of(config))
    spoilt.write_bytes(b"spoilt" * 1000)

    kept = discard_damaged_log(config, lambda _: True)

    assert kept is not None
    assert (kept / spoilt.name).read_bytes() == b"spoilt" * 1000
    assert on_disk(config) == (RestoredState(HardState(4, B), None, (), LostLogTail(5, 4)), LINEAGE)


def test_progress_is_read_from_the_log_if_the_progress_file_cannot_be_opened(config: Config) -> None:
    a_voter(config)
    progress_file_path(log_of(config)).unlink()
    progress_file_path(log_of(config)).mkdir()

    found = last_known_progress(log_of(config))

    assert found is not None and (found.last_index, found.hard_state) == (5, HardState(4, B))


def test_discard_is_rejected_if_both_log_and_progress_file_are_corrupt(config: Config) -> None:
    a_voter(config)
    for file in (log_of(config), progress_file_path(log_of(config))):
        file.write_bytes(b"spoilt" * 1000)

    with pytest.raises(RecoveryRefused, match="becomes a new node"):
        discard_damaged_log(config, lambda _: True)

    assert log_of(config).read_bytes() == b"spoilt" * 1000


@pytest.mark.parametrize("moved", [0, 1, 2])
def test_interrupted_log_archiving_is_completed_on_the_next_start(config: Config, moved: int, tmp_path: Path) -> None:
    a_voter(config)
    log = log_of(config)
    names = [log.name, progress_file_path(log).name]
    archive_raft_log(log, "once", LogProgress(lineage=LINEAGE))  # creates the archive directory as the real code does
    for file in (log, progress_file_path(log)):
        file.unlink()
    (kept,) = (log.parent / "aside").iterdir()
    for name in names[moved:]:
        (kept / name).rename(log.parent / name)
    kept.rename(kept.with_name(kept.name + ".new"))
    note = '{"kept": "%s", "lineage": ["log", 3, "r"], "term": 4, "voted_for": "x", "lost_index": 5, "lost_term": 4}'
    (log.parent / INTENT_FILE).write_text(note % kept.name)

    finish_log_archiving(log)

    assert on_disk(config) == (RestoredState(HardState(4, NodeId("x")), None, (), LostLogTail(5, 4)), LINEAGE)
    assert sorted(file.name for file in kept.iterdir()) == sorted(names)
    assert not (log.parent / INTENT_FILE).exists()


# A backup


def a_backup(path: Path, cluster: str = "swarmlet") -> OpenedBackup:
    store = Store()
    store.apply(3, Transaction((), (Put("kv/kept", b"yes"), Put("nodes/old", b"x"), Put("tasks/old", b"x"))))
    head = BackupHeader(cluster, "node1", store.revision, index=9, term=2, taken_at=0.0, version="0")
    save_backup(path, encode_backup(head, store.view().snapshot_chunks()))
    return open_backup(path, None)


def test_a_backup_becomes_the_state_of_a_new_log_without_the_old_nodes_and_tasks(
    config: Config, tmp_path: Path
) -> None:
    restore_backup(config, a_backup(tmp_path / "b"))

    restored, lineage = on_disk(config)
    assert restored.snapshot is not None
    assert restored.snapshot.membership == Membership(frozenset({node_id(config)}))
    assert restored.snapshot.last_index > 9 and restored.snapshot.last_term == 2
    keys = [found.key for found in Store.restore(restored.snapshot.data).scan("")]
    assert [key for key in keys if key.startswith(("kv/", "nodes/", "tasks/"))] == ["kv/kept"]
    assert IDENTITIES + node_id(config) in keys, "it is the first node of a new CA"
    assert lineage.epoch == 1 and lineage.log_id


def test_a_backup_is_not_restored_over_existing_state(config: Config, tmp_path: Path) -> None:
    entries = a_voter(config)

    with pytest.raises(RecoveryRefused, match="holds a cluster's state already"):
        restore_backup(config, a_backup(tmp_path / "b"))

    assert on_disk(config)[0].entries == entries


def test_a_backup_of_another_cluster_is_restored_only_when_that_is_asked_for(config: Config, tmp_path: Path) -> None:
    file = a_backup(tmp_path / "b", cluster="other")

    with pytest.raises(RecoveryRefused, match="set `cluster` to 'other'"):
        restore_backup(config, file)
    assert not config.data_dir.exists()

    restore_backup(config, file, other_cluster=True)
    assert on_disk(config)[0].snapshot is not None
