"""The wire format of Raft messages: a msgpack array of the version, the message type number and the fields.

Type numbers are never reused. Every field of a received message is validated.
"""

from collections.abc import Callable, Mapping
from typing import Annotated, Any, Literal, NamedTuple

from msgspec import Meta, MsgspecError
from msgspec.msgpack import Decoder
from msgspec.structs import astuple, fields

from swarmlet.cluster.raft.core import messages
from swarmlet.cluster.raft.core.durable import Entry, EntryKind, encode
from swarmlet.cluster.raft.core.messages import Message
from swarmlet.errors import SwarmletError
from swarmlet.model.ids import NodeId
from swarmlet.model.releases.versions import RAFT_MESSAGE_VERSION

VERSION = RAFT_MESSAGE_VERSION
INDEX_MAX = (1 << 63) - 1
"""The highest index that the on-disk log can store. Higher ones are rejected here, before they reach storage."""

MESSAGE_TYPE_NUMBERS: dict[type[messages.Message], int] = {
    messages.PreVoteRequest: 1,
    messages.PreVoteResponse: 2,
    messages.VoteRequest: 3,
    messages.VoteResponse: 4,
    messages.AppendEntries: 5,
    messages.AppendAccepted: 6,
    messages.AppendRejected: 7,
    messages.Heartbeat: 8,
    messages.HeartbeatResponse: 9,
    messages.CommitAdvanced: 10,
    messages.InstallSnapshot: 11,
    messages.SnapshotChunkAccepted: 12,
    messages.TimeoutNow: 13,
    messages.StaleTerm: 14,
}


class InvalidRaftMessage(SwarmletError):
    """The received bytes are not a valid Raft message of this version."""

    def __init__(self, reason: str) -> None:
        super().__init__(f"not a Raft message of version {VERSION}: {reason}")


def encode_message(message: messages.Message) -> bytes:
    """Serialize a Raft message in the current wire format."""
    values = astuple(message)
    if isinstance(message, messages.AppendEntries):
        # Entry indices are consecutive, so only the first is sent.
        rows = [(entry.term, entry.kind, entry.data) for entry in message.entries]
        first_index = message.entries[0].index if rows else 0
        values = (*values[:-1], (first_index, rows))  # `entries` is the message's last field
    return encode((VERSION, MESSAGE_TYPE_NUMBERS[type(message)], *values))


def decode_message(data: bytes) -> messages.Message:
    """Deserialize and validate a Raft message. Raises `InvalidRaftMessage`."""
    try:
        kind, decoder = _DECODERS[data[2]]  # the type number follows the array header and the version
        _version, _type_number, *values = decoder.decode(data)
    except (MsgspecError, UnicodeDecodeError, IndexError, KeyError) as error:
        raise InvalidRaftMessage(f"{type(error).__name__}: {error}") from error
    if kind is messages.AppendEntries:
        # Only the first entry's index is sent, so number the entries from there.
        first, rows = values.pop()
        if first + len(rows) > INDEX_MAX:
            raise InvalidRaftMessage("its entry indices are invalid")
        values.append(tuple([Entry(index, *row) for index, row in enumerate(rows, first)]))
    return kind(*values)


_Index = Annotated[int, Meta(ge=0, le=INDEX_MAX)]
_WIRE_TYPES: dict[Any, Any] = {int: _Index, tuple[Entry, ...]: tuple[_Index, list[tuple[_Index, EntryKind, bytes]]]}
"""The wire types of fields that differ from their in-memory types."""


def _decoder(kind: type[messages.Message], number: int) -> Decoder[Any]:
    """Build the validating decoder of one message type, for the array (version, type number, fields...)."""
    # mypy rejects types that are built at run time, so they are built through `Any` aliases.
    tuple_type: Any = tuple
    literal_type: Any = Literal
    types = (_WIRE_TYPES.get(field.type, field.type) for field in fields(kind))
    return Decoder(tuple_type[(literal_type[VERSION], literal_type[number], *types)])


_DECODERS = {number: (kind, _decoder(kind, number)) for kind, number in MESSAGE_TYPE_NUMBERS.items()}
"""Decoders by message type number, which is the third byte after the array header and the version."""


HEADER_BYTES = 2
NOTICE_VERSION = 0
"""The version number of a header-only frame, which only announces the sender's newest version."""


class WireFormat(NamedTuple):
    """The encoder and decoder of one wire format version. Decoding raises `InvalidRaftMessage`."""

    encode: Callable[[Message], bytes]
    decode: Callable[[bytes], Message]


WIRE_FORMATS: Mapping[int, WireFormat] = {VERSION: WireFormat(encode_message, decode_message)}
"""The supported wire formats by version, without gaps. The oldest is dropped once no peer can still use it."""


class UnsupportedMessageVersion(InvalidRaftMessage):
    """A peer sent a Raft message in a version that this server does not support."""

    def __init__(self, sender: NodeId, version: int, oldest: int, newest: int) -> None:
        super().__init__(f"{sender} sent version {version}; this server understands {oldest} to {newest}")


class VersionedMessageCodec:
    """Encodes Raft messages and negotiates their version per peer, which allows rolling upgrades.

    - A server supports a range of versions and never sends one that the peer has not announced.
    - Every message starts with two bytes: its version and the sender's newest version. This header never changes, so
      even an unreadable message tells the receiver which version to use.
    - A peer gets the oldest version until a message from it arrives. A downgraded peer's messages reveal its downgrade.
    - A message in an unknown version is dropped as if lost, and answered with a header-only notice (version 0). A
      learner never sends first, so its leader would otherwise not notice a downgrade. Raft's retries then use a
      supported version. Servers without a common version (a release was skipped) cannot communicate.

    Versions affect only the encoding. Changes in behaviour must be coordinated through the log.
    """

    def __init__(self, dialects: Mapping[int, WireFormat] = WIRE_FORMATS, envelope: bytes = b"") -> None:
        """Create the codec. `envelope` is a prefix for outgoing messages, which the caller strips before `decode`."""
        self._formats = dialects
        self._envelope = envelope
        self.oldest_version = min(dialects)
        self.newest = max(dialects)
        self._peers: dict[NodeId, int] = {}
        """The newest version that each peer has announced. Bounded by the number of members."""
        self._last_encoded: tuple[Message | None, int, bytes] = (None, 0, b"")
        """The last encoded message, cached because the same message often goes to several peers in a row."""

    def negotiated_version(self, peer: NodeId) -> int:
        """Return the newest version that both sides support, or the oldest for an unknown peer."""
        return max(self.oldest_version, min(self.newest, self._peers.get(peer, self.oldest_version)))

    def encode(self, to: NodeId, message: Message) -> bytes:
        """Serialize a message for a peer in the negotiated version, including the version header."""
        version = self.negotiated_version(to)
        last_message, last_version, encoded = self._last_encoded
        if last_message is not message or last_version != version:
            encoded = self._envelope + bytes((version, self.newest)) + self._formats[version].encode(message)
            self._last_encoded = (message, version, encoded)
        return encoded

    def encode_version_notice(self) -> bytes:
        """Return the header-only frame to send in response to a message in an unknown version."""
        return self._envelope + bytes((NOTICE_VERSION, self.newest))

    def decode(self, sender: NodeId, data: bytes) -> Message | None:
        """Record the sender's newest version and return its message, or None for a version notice.

        Raises:
            UnsupportedMessageVersion: If the version is unsupported. The caller must respond with a version notice.
            InvalidRaftMessage: If the message is malformed.
        """
        if len(data) < HEADER_BYTES:
            raise InvalidRaftMessage("it is too short")
        version = data[0]
        self._peers[sender] = data[1]  # the newest version that the sender supports
        if version == NOTICE_VERSION:
            return None
        wire_format = self._formats.get(version)
        if wire_format is None:
            raise UnsupportedMessageVersion(sender, version, self.oldest_version, self.newest)
        return wire_format.decode(data[HEADER_BYTES:])
