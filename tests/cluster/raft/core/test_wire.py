"""Raft wire format negotiation in a mixed-version cluster."""

import pytest

from swarmlet.cluster.raft.core.codec import (
    InvalidRaftMessage,
    UnsupportedMessageVersion,
    VersionedMessageCodec,
    WireFormat,
    decode_message,
    encode_message,
)
from swarmlet.cluster.raft.core.messages import Message, StaleTerm
from swarmlet.model.ids import NodeId

ME, PEER = NodeId("me"), NodeId("peer")
HELLO = StaleTerm(7)


def encode_reversed(message: Message) -> bytes:
    return encode_message(message)[::-1]


def decode_reversed(data: bytes) -> Message:
    return decode_message(data[::-1])


FIRST, SECOND = WireFormat(encode_message, decode_message), WireFormat(encode_reversed, decode_reversed)


def a_server_of(*versions: int) -> VersionedMessageCodec:
    return VersionedMessageCodec({version: FIRST if version % 2 else SECOND for version in versions})


def tell(sender: VersionedMessageCodec, receiver: VersionedMessageCodec) -> Message | None:
    return receiver.decode(ME, sender.encode(PEER, HELLO))


def test_an_unknown_peer_is_sent_the_oldest_wire_version():
    old, new = a_server_of(1), a_server_of(1, 2)

    assert tell(new, old) == HELLO
    assert tell(old, new) == HELLO
    assert new.negotiated_version(ME) == 1


def test_two_servers_negotiate_their_newest_common_version():
    one, other = a_server_of(1, 2), a_server_of(1, 2)

    tell(one, other)

    assert other.negotiated_version(ME) == 2
    assert one.decode(PEER, other.encode(ME, HELLO)) == HELLO


def test_the_version_is_renegotiated_after_a_peer_downgrades():
    one, other = a_server_of(1, 2), a_server_of(1, 2)
    one.decode(PEER, other.encode(ME, HELLO))
    assert one.negotiated_version(PEER) == 2

    older = a_server_of(1)
    with pytest.raises(UnsupportedMessageVersion, match="understands 1 to 1"):
        older.decode(ME, one.encode(PEER, HELLO))
    assert one.decode(PEER, older.encode_version_notice()) is None

    assert older.decode(ME, one.encode(PEER, HELLO)) == HELLO


def test_a_peers_versions_are_learned_even_from_an_undecodable_message():
    old, new = a_server_of(1, 2), a_server_of(3, 4)

    with pytest.raises(UnsupportedMessageVersion):
        tell(new, old)

    assert old.negotiated_version(ME) == 2, "its newest: nearest to what the peer wants"


@pytest.mark.parametrize("data", [b"", b"\x01", b"\x01\x01", b"\x01\x01junk"])
def test_malformed_bytes_are_rejected(data: bytes):
    with pytest.raises(InvalidRaftMessage):
        VersionedMessageCodec().decode(ME, data)
