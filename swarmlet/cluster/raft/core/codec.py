"""Messages as bytes: one msgpack array of the version, the message's number, and its fields in their order.

A number, once given, is never given to another message. Bytes from elsewhere are checked field by field.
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
"""What the log on disk can number; a higher one is refused here, before it could stop the storage."""

NUMBERS: dict[type[messages.Message], int] = {
    messages.PreVoteRequest: 1,
    messages.PreVoteResponse: 2,
    messages.VoteRequest: 3,
    messages.VoteResponse: 4,
    messages.AppendEntries: 5,
    messages.AppendAccepted: 6,
    messages.AppendRejected: 7,
    messages.Heartbeat: 8,
    messages.HeartbeatAnswer: 9,
    messages.CommitAdvanced: 10,
    messages.InstallSnapshot: 11,
    messages.ChunkAccepted: 12,
    messages.TimeoutNow: 13,
    messages.StaleTerm: 14,
}


class MessageInvalid(SwarmletError):
    """Bytes that are no message of this version."""

    def __init__(self, reason: str) -> None:
        super().__init__(f"not a Raft message of version {VERSION}: {reason}")


def encode_message(message: messages.Message) -> bytes:
    values = astuple(message)
    if isinstance(message, messages.AppendEntries):
        # Their indices follow each other, so the first one says them all.
        rows = [(entry.term, entry.kind, entry.data) for entry in message.entries]
        values = (*values[:-1], (message.entries[0].index if rows else 0, rows))
    return encode((VERSION, NUMBERS[type(message)], *values))


def decode_message(data: bytes) -> messages.Message:
    """Raises `MessageInvalid`."""
    try:
        kind, decoder = _DECODERS[data[2]]
        _, _, *values = decoder.decode(data)
    except (MsgspecError, UnicodeDecodeError, IndexError, KeyError) as error:
        raise MessageInvalid(f"{type(error).__name__}: {error}") from error
    if kind is messages.AppendEntries:
        first, rows = values.pop()
        if first + len(rows) > INDEX_MAX:
            raise MessageInvalid("its entries have no indices")
        values.append(tuple([Entry(index, *row) for index, row in enumerate(rows, first)]))
    return kind(*values)


_Index = Annotated[int, Meta(ge=0, le=INDEX_MAX)]
_ON_WIRE: dict[Any, Any] = {int: _Index, tuple[Entry, ...]: tuple[_Index, list[tuple[_Index, EntryKind, bytes]]]}
"""Other types of fields travel as they are."""


def _decoder(kind: type[messages.Message], number: int) -> Decoder[Any]:
    a_list_of: Any = tuple
    exactly: Any = Literal
    types = (_ON_WIRE.get(field.type, field.type) for field in fields(kind))
    return Decoder(a_list_of[(exactly[VERSION], exactly[number], *types)])


_DECODERS = {number: (kind, _decoder(kind, number)) for kind, number in NUMBERS.items()}
"""By the third byte: the first says how long the list is, the second is the version."""


HEADER_BYTES = 2
NOTICE = 0
"""No version: only the header counts."""


class Dialect(NamedTuple):
    """One version: how messages are written and read in it. Reading raises `MessageInvalid`."""

    encode: Callable[[Message], bytes]
    decode: Callable[[bytes], Message]


DIALECTS: Mapping[int, Dialect] = {VERSION: Dialect(encode_message, decode_message)}
"""By their versions, without a gap. A release adds one at the end, and drops the first when nobody may speak it."""


class VersionUnknown(MessageInvalid):
    """A message of a version that this server does not understand."""

    def __init__(self, sender: NodeId, version: int, oldest: int, newest: int) -> None:
        super().__init__(f"{sender} sent version {version}; this server understands {oldest} to {newest}")


class Wire:
    """Which version of the messages two servers speak, so that a cluster can be upgraded one server at a time.

    - A server understands a range of versions, and never sends one that its peer has not said it understands.
    - Two bytes open every message: the version it is written in, and the newest that its sender understands. They stay
      as they are in every version, so a server learns from a message that it can't read what it should say instead.
    - Until a peer is heard, it is spoken to in the oldest version. One that went back to an older agent is heard in it.
    - A message of an unknown version is dropped, as if it were lost, and answered by a notice: a header without a
      message (version 0). A learner never speaks first, so its leader would not learn otherwise that it went back to an
      older agent. Raft repeats what matters, by then in a version that is understood. Versions too far apart to share
      one (a release was left out) never do.
    A version is only how messages look. What servers do with them changes through the log, or not at all.
    """

    def __init__(self, dialects: Mapping[int, Dialect] = DIALECTS, envelope: bytes = b"") -> None:
        """`envelope`: what the shell sends before each message, and takes off before it is read."""
        self._dialects, self._envelope = dialects, envelope
        self.oldest, self.newest = min(dialects), max(dialects)
        self._peers: dict[NodeId, int] = {}
        """The newest version that each one heard understands; as many as there are members."""
        self._last: tuple[Message | None, int, bytes] = (None, 0, b"")
        """The same message often goes to several peers, one after the other."""

    def version_for(self, peer: NodeId) -> int:
        return max(self.oldest, min(self.newest, self._peers.get(peer, self.oldest)))

    def encode(self, to: NodeId, message: Message) -> bytes:
        version = self.version_for(to)
        if self._last[0] is not message or self._last[1] != version:
            encoded = self._envelope + bytes((version, self.newest)) + self._dialects[version].encode(message)
            self._last = (message, version, encoded)
        return self._last[2]

    def notice(self) -> bytes:
        """Answers a message of an unknown version."""
        return self._envelope + bytes((NOTICE, self.newest))

    def decode(self, sender: NodeId, data: bytes) -> Message | None:
        """None for a notice. What the sender understands is learned in any case.

        Raises `MessageInvalid`, and `VersionUnknown`, which has to be answered by a notice.
        """
        if len(data) < HEADER_BYTES:
            raise MessageInvalid("it is too short")
        version, self._peers[sender] = data[0], data[1]
        if version == NOTICE:
            return None
        dialect = self._dialects.get(version)
        if dialect is None:
            raise VersionUnknown(sender, version, self.oldest, self.newest)
        return dialect.decode(data[HEADER_BYTES:])
