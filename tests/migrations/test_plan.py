"""A converted state reaches the store whole or not at all, whichever leader commits which part."""

from itertools import islice

from hypothesis import given
from hypothesis import strategies as st

from swarmlet.cluster.store import Store
from swarmlet.cluster.store.limits import OBJECT_SIZE_BYTES_MAX, check_transaction
from swarmlet.migrations import plan
from swarmlet.model.transaction import Put, RevisionPrecondition, Transaction

NO_UPGRADE = RevisionPrecondition("upgrades/cluster", 0)
OLD = {f"old/{number}": b"old" for number in range(1500)}
WRITES = {
    **dict.fromkeys(islice(OLD, 700)),
    **{f"old/{number}": b"new" for number in range(700, 1400)},
    **{f"large/{number}": bytes(OBJECT_SIZE_BYTES_MAX) for number in range(6)},
}
NEW = {key: value for key, value in (OLD | WRITES).items() if value is not None}


def an_old_store() -> Store:
    store = Store()
    commit(store, [Transaction((), tuple(Put(key, value) for key, value in OLD.items()))])
    return store


def commit(store: Store, transactions) -> bool:
    for transaction in list(transactions):
        check_transaction(transaction)
        if not store.apply(store.applied_index + 1, transaction).succeeded:
            return False
    return True


def read(store: Store) -> dict[str, bytes]:
    return {entry.key: entry.value for entry in store.scan("")}


@given(staged_count=st.integers(0, 3), completed_count=st.integers(0, 3))
def test_another_leader_can_take_over_at_any_point(staged_count: int, completed_count: int) -> None:
    store = an_old_store()
    assert commit(store, islice(plan.build_staging({"a/stale": b"plan", **WRITES}), staged_count))
    assert commit(store, plan.build_discard(store))
    assert read(store) == OLD

    assert commit(store, [*plan.build_staging(WRITES), plan.build_decision(NO_UPGRADE)])
    assert commit(store, islice(plan.build_completion(store), completed_count))
    if plan.is_decided(store):
        assert commit(store, plan.build_completion(store))
    assert read(store) == NEW


def test_the_decision_and_the_way_back_exclude_each_other() -> None:
    going_back = plan.unless_decided(Transaction((), (Put(NO_UPGRADE.key, b"rolled back"),)))
    deciding = plan.build_decision(NO_UPGRADE)

    for first, second in ((going_back, deciding), (deciding, going_back)):
        store = Store()
        assert (commit(store, [first]), commit(store, [second])) == (True, False)


def test_a_late_transaction_of_a_former_leader_changes_nothing() -> None:
    store = an_old_store()
    commit(store, [*plan.build_staging({"old/0": b"new"}), plan.build_decision(NO_UPGRADE)])
    late = list(plan.build_completion(store))
    commit(store, [*late, Transaction((), (Put("old/0", b"newer"),))])

    assert not commit(store, late)
    assert read(store)["old/0"] == b"newer"
