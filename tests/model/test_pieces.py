"""`ChunkedBytes` behaves like the concatenation of its chunks."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swarmlet.model.chunked_bytes import CHUNK_SIZE_BYTES, ChunkedBytes, combine_chunks, iter_chunks

PARTS = st.lists(st.binary(max_size=6), max_size=8)


@given(PARTS, st.integers(0, 50), st.integers(0, 50))
def test_slice_matches_the_slice_of_the_joined_bytes(parts: list[bytes], start: int, stop: int) -> None:
    whole = b"".join(parts)

    assert len(ChunkedBytes(parts)) == len(whole)
    assert ChunkedBytes(parts)[start:stop] == whole[start:stop]
    assert ChunkedBytes(parts) == whole


@given(PARTS, st.integers(1, 10))
def test_rechunking_loses_no_bytes(parts: list[bytes], size_bytes: int) -> None:
    again = list(iter_chunks(ChunkedBytes(parts), size_bytes))

    assert b"".join(again) == b"".join(parts)
    assert all(len(piece) == size_bytes for piece in again[:-1])


@pytest.mark.parametrize(("size_bytes", "kind"), [(CHUNK_SIZE_BYTES, bytes), (CHUNK_SIZE_BYTES + 1, ChunkedBytes)])
def test_only_small_data_is_joined(size_bytes: int, kind: type) -> None:
    parts = [b"x" * 1_000] * (size_bytes // 1_000) + [b"x" * (size_bytes % 1_000)]

    assert isinstance(combine_chunks(parts), kind)
    assert combine_chunks(parts) == b"x" * size_bytes


def test_different_contents_are_not_equal() -> None:
    assert ChunkedBytes([b"ab", b"c"]) != ChunkedBytes([b"ab", b"d"])
    assert ChunkedBytes([b"ab"]) != b"abc"
