import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from swarmlet.cluster.store import TransactionResult, decode_transaction, encode_result, encode_transaction
from swarmlet.cluster.store.codec import UndecodableTransaction, decode_result
from swarmlet.model.transaction import Transaction
from tests.cluster.store.store_builders import COMPARES, TRANSACTIONS

RESULTS = st.builds(
    TransactionResult, st.booleans(), st.integers(0, 2**40), st.lists(COMPARES, max_size=3).map(tuple), st.booleans()
)


@given(TRANSACTIONS)
def test_transactions_round_trip(transaction: Transaction) -> None:
    assert decode_transaction(encode_transaction(transaction)) == transaction


@given(RESULTS)
def test_transaction_results_round_trip(result: TransactionResult) -> None:
    assert decode_result(encode_result(result)) == result


@given(st.binary(max_size=60))
def test_random_bytes_raise_undecodable_transaction(data: bytes) -> None:
    for decode in (decode_transaction, decode_result):
        with pytest.raises(UndecodableTransaction):
            decode(data)


def test_a_format_of_a_newer_version_is_named() -> None:
    with pytest.raises(UndecodableTransaction, match="its format is 2, this version knows 1"):
        decode_transaction(msgpack.packb((2, "anything")))


@pytest.mark.parametrize(
    "fields",
    [([("k",)], [], None, ""), ([], [("k", "text")], None, ""), ([], [(1,)], None, ""), ([], [], ("c", True), "")],
)
def test_fields_of_a_wrong_kind_are_refused(fields: tuple[object, ...]) -> None:
    with pytest.raises(UndecodableTransaction):
        decode_transaction(msgpack.packb((1, *fields)))
