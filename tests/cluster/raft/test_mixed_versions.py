"""Mixed-version clusters: feature levels, unknown fields, and formats that must not be persisted."""

from contextlib import closing
from pathlib import Path

import msgpack
import pytest

from swarmlet.cluster.raft.consensus import SUBMIT
from swarmlet.cluster.raft.core.durable import Entry, EntryKind, Membership
from swarmlet.cluster.raft.core.messages import AppendEntries, InstallSnapshot
from swarmlet.cluster.raft.leader_calls import NoLeader
from swarmlet.cluster.raft.log_filter import RaftMessageFilter, describe_unreadable_format
from swarmlet.cluster.raft.storage import RaftStorage
from swarmlet.cluster.store import Store, encode_transaction
from swarmlet.cluster.transport import RemoteError
from swarmlet.model.ids import NodeId
from swarmlet.model.objects import Node, NodeStatus
from swarmlet.model.releases.features import FEATURE_LEVEL, FeatureLevel
from swarmlet.model.releases.versions import SNAPSHOT_FORMAT, SUPPORTED_LEVEL, TRANSACTION_FORMAT
from swarmlet.model.transaction import Put, Transaction, put
from tests.cluster.in_process_nodes import put_transaction, running_nodes, until
from tests.model.newer_release import encode_as_newer_release

NODE = Node(id=NodeId("x"), name="x", status=NodeStatus.UP, status_since=1.0)


async def test_the_feature_level_rises_to_the_level_that_all_members_support(tmp_path: Path) -> None:
    async with running_nodes(tmp_path) as nodes:
        await until(lambda: {node.consensus.replica.state.active_feature_level for node in nodes} == {SUPPORTED_LEVEL})


async def test_a_write_preserves_unknown_fields_and_status_reports_them(tmp_path: Path) -> None:
    async with running_nodes(tmp_path, count=1) as nodes:
        consensus = (await nodes.led()).consensus
        await consensus.submit(Transaction((), (Put(NODE.key, encode_as_newer_release(NODE, maintenance="soon")),)))
        assert consensus.replica.state.nodes[NODE.id].value == NODE
        assert "nodes/x is in a format that this version can't fully read" in consensus.replica.problems()[0]

        await consensus.submit(Transaction((), (put(NODE.key, NODE.model_copy(update={"cordoned": True})),)))

        stored = consensus.store.get(NODE.key)
        assert stored is not None
        plain = msgpack.unpackb(stored.value)
        assert (plain["cordoned"], plain["maintenance"]) == (True, "soon")


async def test_nobody_but_the_leader_raises_the_level(tmp_path: Path) -> None:
    raising = Transaction((), (put(FEATURE_LEVEL, FeatureLevel(level=SUPPORTED_LEVEL + 1)),))
    async with running_nodes(tmp_path) as nodes:
        leader = await nodes.led()
        other = next(node for node in nodes if node is not leader)

        with pytest.raises(RemoteError, match="not accepted"):
            await other.network.call(leader.id, SUBMIT, encode_transaction(raising), 5.0)
        with pytest.raises(NoLeader):  # no match on the message: the deadline may cut the last attempt short
            await other.consensus.submit(raising, timeout_s=0.5)

        assert leader.consensus.replica.state.active_feature_level <= SUPPORTED_LEVEL


@pytest.mark.parametrize("data", [encode_transaction(put_transaction("a", 1)), b"", b"\x95"])
def test_entries_of_known_formats_are_taken(data: bytes) -> None:
    assert describe_unreadable_format(AppendEntries(1, 1, 1, 1, (Entry(2, 1, EntryKind.NORMAL, data),))) is None


def test_newer_entry_and_snapshot_formats_are_detected_before_persisting() -> None:
    transaction = bytes([0x95, TRANSACTION_FORMAT + 1]) + b"..."
    snapshot = Store().snapshot()
    later = snapshot[:1] + bytes([SNAPSHOT_FORMAT + 1]) + snapshot[2:]

    def chunk(data: bytes, offset: int = 0) -> InstallSnapshot:
        return InstallSnapshot(1, 7, 1, Membership(frozenset(), frozenset(), frozenset()), offset, data, True)

    assert (
        describe_unreadable_format(AppendEntries(1, 1, 1, 1, (Entry(2, 1, EntryKind.NORMAL, transaction),))) is not None
    )
    assert describe_unreadable_format(chunk(later)) == f"the snapshot at entry 7 has format {SNAPSHOT_FORMAT + 1}"
    assert describe_unreadable_format(chunk(snapshot)) is describe_unreadable_format(chunk(later, offset=5)) is None


def test_entries_in_a_newer_format_are_dropped_and_reported_in_status(tmp_path: Path) -> None:
    def entries(format_: int) -> AppendEntries:
        return AppendEntries(1, 1, 1, 1, (Entry(2, 1, EntryKind.NORMAL, bytes([0x95, format_]) + b"..."),))

    with closing(RaftStorage.open(tmp_path / "raft.db")) as storage:
        logs = RaftMessageFilter(storage)
        known, later = (logs.wire.encode(NODE.id, entries(TRANSACTION_FORMAT + step)) for step in (0, 1))

        assert logs.decode_message(NODE.id, known, is_new=False) == entries(TRANSACTION_FORMAT)
        assert logs.problems() == []
        assert logs.decode_message(NODE.id, later, is_new=False) is None
        (problem,) = logs.problems()
        assert "entry 2 of the log has format" in problem and "until this node is upgraded" in problem
