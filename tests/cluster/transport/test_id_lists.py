"""Id lists from peers: any input either decodes to a valid list or is rejected."""

from contextlib import suppress

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from swarmlet.cluster.transport.id_lists import IDS_MAX, InvalidIdList, decode_ids, encode_ids

WORDS = st.lists(st.one_of(st.text(max_size=70), st.integers(), st.none(), st.binary(max_size=4)), max_size=5)


@given(st.one_of(st.binary(max_size=60), WORDS.map(lambda words: encode_ids(map(str, words)))))
def test_any_decodable_id_list_is_valid_and_round_trips(body: bytes) -> None:
    with suppress(InvalidIdList, UnicodeEncodeError):
        ids = decode_ids(body)
        assert all(1 <= len(each) <= 64 for each in ids)
        assert decode_ids(encode_ids(ids)) == ids


@pytest.mark.parametrize("ids", [[1], [""], ["x" * 65], "x", {"x": 1}, None, ["x"] * (IDS_MAX + 1)])
def test_an_invalid_id_list_is_rejected(ids: object) -> None:
    with pytest.raises(InvalidIdList, match="must be a list of at most"):
        decode_ids(msgpack.packb(ids))


def test_invalid_msgpack_is_rejected() -> None:
    with pytest.raises(InvalidIdList):
        decode_ids(b"\xc1")
