from swarmlet._util.waiting import subscribe_to_signals
from swarmlet.cluster.raft.core.durable import Entry, EntryKind, Membership, Snapshot
from swarmlet.cluster.raft.state_machine import ClusterStateReplica, StateMachine
from swarmlet.cluster.store import Change, Store, encode_transaction
from swarmlet.model.frozen import encode
from swarmlet.model.ids import NodeId
from swarmlet.model.objects import NODES, Node, NodeStatus
from swarmlet.model.state import load_no_text_keys
from swarmlet.model.transaction import Delete, Operation, Put, Transaction


def named(id_: str, name: str) -> Put:
    node = Node(id=NodeId(id_), name=name, status=NodeStatus.UP, status_since=0)
    return Put(node.key, encode(node))


LOG: tuple[Operation, ...] = (
    named("a", "one"),
    named("b", "two"),
    named("c", "three"),
    named("b", "other"),
    Delete(NODES + "c"),
    named("d", "four"),
)


def entries() -> list[Entry]:
    return [
        Entry(index, 1, EntryKind.NORMAL, encode_transaction(Transaction((), (operation,))))
        for index, operation in enumerate(LOG, 1)
    ]


def a_machine(applied: int) -> StateMachine:
    machine = StateMachine(None, lambda _entry, _result: None, load_no_text_keys)
    machine.apply(entries()[:applied])
    return machine


def test_catch_up_adopts_a_newer_state_and_reuses_unchanged_objects() -> None:
    behind, ahead = a_machine(applied=3), a_machine(applied=6)
    kept = behind.replica.state.nodes[NodeId("a")]

    behind.catch_up(ahead.store, ahead.applied_index)

    assert behind.replica.state.nodes == ahead.replica.state.nodes
    assert behind.replica.state.nodes[NodeId("a")] is kept
    assert behind.replica.state.revision == ahead.replica.state.revision


def test_snapshots_and_entries_already_covered_by_catch_up_are_skipped() -> None:
    behind, ahead = a_machine(applied=1), a_machine(applied=5)
    behind.catch_up(ahead.store, ahead.applied_index)

    behind.receive_snapshot(Snapshot(3, 1, Membership(), a_machine(applied=3).store.snapshot()))
    behind.apply(entries()[3:])

    assert (behind.received, behind.applied_index) == (None, 6)
    assert behind.store.state_hash() == a_machine(applied=6).store.state_hash()


def test_catch_up_ignores_older_states_and_is_disabled_while_diverged() -> None:
    machine, store = a_machine(applied=3), Store()

    machine.catch_up(store, 3)
    machine.is_diverged = True
    machine.catch_up(store, 4)

    assert machine.store is not store


async def test_user_keys_advance_the_revision_without_waking_listeners() -> None:
    replica, node = ClusterStateReplica(Store(), load_no_text_keys), named("a", "one")

    with subscribe_to_signals(replica.changed) as woken:
        replica.apply_changes(
            [Change(2, "mine/a", b"1", ""), Change(3, "mine/a", None, ""), Change(1, "mine/b", b"1", "")]
        )
        assert (replica.state.revision, woken.is_set()) == (3, False)

        replica.apply_changes([Change(4, node.key, node.value, "")])
        assert (replica.state.revision, woken.is_set()) == (4, True)
