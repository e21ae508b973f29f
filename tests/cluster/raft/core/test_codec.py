from contextlib import suppress

import msgpack
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import fields

from swarmlet.cluster.raft.core.codec import (
    MESSAGE_TYPE_NUMBERS,
    VERSION,
    InvalidRaftMessage,
    decode_message,
    encode_message,
)
from swarmlet.cluster.raft.core.durable import Entry, EntryKind, Membership
from swarmlet.cluster.raft.core.messages import AppendEntries, Heartbeat, InstallSnapshot
from tests.tiers import scaled

INDEX = st.integers(0, 2**63 - 1)
NODES = st.frozensets(st.text(max_size=4), max_size=3)
ROWS = st.lists(st.tuples(INDEX, st.sampled_from(EntryKind), st.binary(max_size=9)), max_size=4)


def _entries(first: int, rows: list[tuple[int, EntryKind, bytes]]) -> tuple[Entry, ...]:
    return tuple(Entry(first + offset, *row) for offset, row in enumerate(rows))


BY_TYPE = {
    int: INDEX,
    bool: st.booleans(),
    bytes: st.binary(max_size=20),
    Membership: st.builds(Membership, NODES, NODES, NODES),
    tuple[Entry, ...]: st.builds(_entries, st.integers(1, 2**40), ROWS),
}
MESSAGES = st.one_of(
    *(st.builds(kind, *(BY_TYPE[field.type] for field in fields(kind))) for kind in MESSAGE_TYPE_NUMBERS)
)


@given(MESSAGES)
def test_messages_round_trip(message):
    assert decode_message(encode_message(message)) == message


@given(st.binary(max_size=60))
def test_random_bytes_raise_only_invalid_raft_message(data):
    with suppress(InvalidRaftMessage):
        decode_message(data)


@given(MESSAGES, st.data())
@settings(max_examples=scaled(300))
def test_a_mutated_message_is_rejected_or_decodes_to_a_valid_message(message, data):
    mutated = bytearray(encode_message(message))
    for _ in range(data.draw(st.integers(1, 3))):
        mutated[data.draw(st.integers(0, len(mutated) - 1))] = data.draw(st.integers(0, 255))

    with suppress(InvalidRaftMessage):
        found = decode_message(bytes(mutated[: data.draw(st.integers(0, len(mutated)))]))
        assert decode_message(encode_message(found)) == found


ATOMS = st.one_of(st.integers(-3, 2**64 - 1), st.none(), st.booleans(), st.floats(), st.text(max_size=4), st.binary())
PLAIN = st.recursive(ATOMS, lambda inner: st.lists(inner, max_size=6) | st.dictionaries(ATOMS, inner, max_size=3))


@given(st.integers(0, max(MESSAGE_TYPE_NUMBERS.values()) + 1), st.lists(PLAIN, max_size=9))
@settings(max_examples=scaled(300))
def test_arbitrary_fields_decode_or_raise_invalid_raft_message(number, values):
    with suppress(InvalidRaftMessage):
        decode_message(msgpack.packb([VERSION, number, *values]))


@pytest.mark.parametrize("payload", [b"\xdd\xff\xff\xff\xff", b"\xc6\xff\xff\xff\xff", b"\x91" * 5000])
def test_huge_length_prefixes_and_deep_nesting_are_rejected(payload):
    with pytest.raises(InvalidRaftMessage):
        decode_message(payload)


@pytest.mark.parametrize(
    "plain",
    [
        None,
        [],
        [VERSION],
        [VERSION, 99],
        [VERSION + 1, MESSAGE_TYPE_NUMBERS[Heartbeat], 1, 2, 3],
        [VERSION, MESSAGE_TYPE_NUMBERS[Heartbeat], 1, 2],
        [VERSION, MESSAGE_TYPE_NUMBERS[Heartbeat], 1, 2, -3],
        [VERSION, MESSAGE_TYPE_NUMBERS[Heartbeat], 1, 2, True],
        [VERSION, MESSAGE_TYPE_NUMBERS[Heartbeat], 1, 2, "3"],
        [VERSION, MESSAGE_TYPE_NUMBERS[Heartbeat], 1, 2, 2**63],
        [VERSION, MESSAGE_TYPE_NUMBERS[AppendEntries], 1, 0, 0, 0, [1, [[1, 7, b""]]]],
        [VERSION, MESSAGE_TYPE_NUMBERS[AppendEntries], 1, 0, 0, 0, 5],
        [VERSION, MESSAGE_TYPE_NUMBERS[InstallSnapshot], 1, 1, 1, [["a"], [], [7]], 0, b"", True],
    ],
)
def test_a_message_with_a_wrong_field_is_refused(plain):
    with pytest.raises(InvalidRaftMessage):
        decode_message(msgpack.packb(plain))
