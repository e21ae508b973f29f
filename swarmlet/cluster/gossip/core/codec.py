"""Wire format of gossip datagrams and state exchanges: a msgpack list of protocol version, cluster, sender and body.

Each message in a datagram is a separate byte string, holding a msgpack list that starts with the message kind. So a
broadcast is encoded once and copied into many datagrams, and receivers, which get it many times, cache the decoding.
Every field is checked for type and range; one bad field makes the whole datagram `MalformedPacket`. Unknown kinds,
which a newer agent may have added, are skipped.

An exchange carries an `ExchangeState`. The sender may compress it (zlib, RFC 1950) and then prefixes a byte that
msgpack never uses. A body that decompresses beyond the size limit, is truncated or has trailing data is
`MalformedPacket`.
"""

import zlib
from collections.abc import Sequence
from enum import IntEnum
from functools import lru_cache
from typing import Annotated, Any

import msgpack
from msgspec import Meta, MsgspecError, Struct
from msgspec.msgpack import Decoder, encode
from msgspec.structs import astuple

from swarmlet.cluster.gossip.core import messages, settings
from swarmlet.cluster.gossip.core.events import GossipError, MalformedPacket
from swarmlet.model.ids import NodeId, is_ip_address
from swarmlet.model.observed import Address, Liveness


class MessageKind(IntEnum):
    """The type tag of a gossip message on the wire."""

    PING = 1
    PING_REQUEST = 2
    ACK = 3
    NACK = 4
    ALIVE = 5
    SUSPECT = 6
    DEAD = 7
    LEFT = 8
    RECORD = 9
    DIGEST = 10


LIVENESS_BY_KIND = {
    MessageKind.SUSPECT: Liveness.SUSPECT,
    MessageKind.DEAD: Liveness.DEAD,
    MessageKind.LEFT: Liveness.LEFT,
}
KIND_BY_LIVENESS = {liveness: kind for kind, liveness in LIVENESS_BY_KIND.items()}
SIGNED = 0x20
"""Flag added to the kind of a message whose last field is a signature."""
_UNSIGNED_BROADCAST_KINDS = (MessageKind.ALIVE, *LIVENESS_BY_KIND, MessageKind.RECORD)
BROADCAST_KINDS = frozenset(
    [bytes([kind]) for kind in _UNSIGNED_BROADCAST_KINDS]
    + [bytes([kind + SIGNED]) for kind in _UNSIGNED_BROADCAST_KINDS]
)
"""Second byte of the encoded messages that are rebroadcast from node to node."""
DECODE_CACHE_SIZE = 512
"""Size of the decode cache. Duplicates arrive within seconds or never, and an entry takes 0.7 KB."""
HEADER_FIELD_COUNT = 3
"""Number of list elements that precede the messages in a datagram: protocol version, cluster and sender."""
LIST_HEADER_BYTES = 3
"""Size of msgpack's header for a list of 16 to 65,535 elements."""


class WrongCluster(GossipError):
    """A well-formed packet that belongs to another cluster."""


class UnsupportedGossipVersion(GossipError):
    """A packet from this cluster in an unsupported protocol version."""

    def __init__(self, sender: NodeId, version: int) -> None:
        super().__init__(f"node {sender} speaks protocol version {version}")
        self.sender = sender
        self.version = version


# Field types and their limits

Number = Annotated[int, Meta(ge=0, le=(1 << 63) - 1)]
Id = Annotated[str, Meta(min_length=1, max_length=settings.NODE_ID_LENGTH_MAX)]
Name = Annotated[str, Meta(min_length=1, max_length=settings.NAME_LENGTH_MAX)]
Port = Annotated[int, Meta(ge=1, le=65_535)]
Key = Annotated[str, Meta(min_length=1, max_length=settings.RECORD_KEY_BYTES_MAX)]
Value = Annotated[bytes, Meta(max_length=settings.RECORD_VALUE_BYTES_MAX)] | None
Signature = Annotated[bytes, Meta(max_length=settings.SIGNATURE_BYTES_MAX)]


class DigestRow(Struct, array_like=True, forbid_unknown_fields=True):
    """The wire form of a summary of one node's gossip records (`DigestEntry`).

    The sender has seen all versions up to `top`. If it lacks some, it also sends `base` and `top_from`, and has seen
    only those from 1 to `base` and from `top_from` to `top`.
    """

    node_id: Id
    generation: Number
    fingerprint: Annotated[int, Meta(ge=0)]
    top: Number
    base: Number | None = None
    top_from: Number | None = None


def _list_decoder(*types: Any) -> Decoder[Any]:
    """Return a decoder for a msgpack list whose elements have exactly the given types."""
    tuple_type: Any = tuple
    return Decoder(tuple_type[types])


# The wire types of each message's fields, in the order in which `_to_fields` writes them.
_BROADCAST_FIELDS: dict[MessageKind, tuple[Any, ...]] = {
    MessageKind.ALIVE: (Id, Name, str, Port, Number, Number, Number, Number),
    **dict.fromkeys(LIVENESS_BY_KIND, (Id, Number, Number, Id)),
    MessageKind.RECORD: (Id, Number, Number, Key, Value),
}
# A decoder for each message kind. The leading `int` of every message is the kind itself. A signed broadcast has the
# flag `SIGNED` added to its kind, and its signature as an extra field.
_DECODERS: dict[int, Decoder[Any]] = {
    MessageKind.PING: _list_decoder(int, Number, Id),
    MessageKind.PING_REQUEST: _list_decoder(int, Number, Id, str, Port),
    MessageKind.ACK: _list_decoder(int, Number),
    MessageKind.NACK: _list_decoder(int, Number),
    **{kind: _list_decoder(int, *fields) for kind, fields in _BROADCAST_FIELDS.items()},
    **{kind + SIGNED: _list_decoder(int, *fields, Signature) for kind, fields in _BROADCAST_FIELDS.items()},
    MessageKind.DIGEST: _list_decoder(int, Annotated[list[DigestRow], Meta(max_length=settings.DIGEST_ENTRIES_MAX)]),
}
_UNTYPED_DECODER = Decoder(list[Any])


def _parse_address(host: str, port: int) -> Address:
    if not is_ip_address(host):
        raise MalformedPacket("not an IP address")
    return Address(host, port)


def _check_key(key: str) -> str:
    if len(key.encode()) > settings.RECORD_KEY_BYTES_MAX:
        raise MalformedPacket("not a record key")
    return key


# Datagrams.


def encode_message(message: messages.Message) -> bytes:
    """Encode one message as a msgpack byte string that can be copied into any datagram."""
    fields = _to_fields(message)
    if isinstance(message, (messages.Member, messages.LivenessVerdict, messages.Record)) and message.signature:
        kind, *content = fields
        fields = [kind + SIGNED, *content, message.signature]
    # The outer encoding wraps the message in a byte string, so that receivers can cache its decoding by those bytes.
    return encode(encode(fields))


def packet_prefix(cluster: str, sender: NodeId, version: int = messages.SUPPORTED_VERSIONS.highest) -> bytes:
    """Encode the version, cluster and sender, which follow the list header in every datagram of an agent."""
    return b"".join(map(encode, (version, cluster, sender)))


def encode_packet(prefix: bytes, encoded: Sequence[bytes]) -> bytes:
    """Assemble a datagram from its prefix and already encoded messages."""
    header = msgpack.Packer().pack_array_header(HEADER_FIELD_COUNT + len(encoded))
    return b"".join((header, prefix, *encoded))


def decode_packet(
    payload: bytes, cluster: str, versions: messages.VersionRange = messages.SUPPORTED_VERSIONS
) -> messages.Packet:
    """Decode and validate a datagram.

    Raises:
        GossipError: If it is malformed, from another cluster or in an unsupported version.
    """
    if len(payload) > settings.DATAGRAM_SIZE_BYTES_MAX:
        raise MalformedPacket("exceeds the maximum size")
    parts = _decode_untyped(payload)
    sender = check_header(parts, cluster, versions)

    known_messages = []
    for part in parts[HEADER_FIELD_COUNT:]:
        # A message's second byte is its kind. A broadcast arrives many times, so its decoding is cached.
        is_broadcast = type(part) is bytes and part[1:2] in BROADCAST_KINDS
        message = _decode_broadcast(part) if is_broadcast else _decode_message(part)
        if message is not None:
            known_messages.append(message)
    return messages.Packet(sender, tuple(known_messages))


def check_header(parts: Sequence[object], cluster: str, versions: messages.VersionRange) -> NodeId:
    """Validate the version, cluster and sender that start every datagram and exchange, and return the sender."""
    match parts:
        case [int(version), str(packet_cluster), str(sender), *_] if 0 < len(sender) <= settings.NODE_ID_LENGTH_MAX:
            if packet_cluster != cluster:
                raise WrongCluster("from another cluster")
            if not versions.includes(version):
                raise UnsupportedGossipVersion(NodeId(sender), version)
            return NodeId(sender)
    raise MalformedPacket("the sender is missing")


def _decode_untyped(payload: bytes) -> list[Any]:
    try:
        return _UNTYPED_DECODER.decode(payload)
    except (MsgspecError, ValueError, RecursionError) as error:
        raise MalformedPacket(f"not msgpack: {type(error).__name__}") from error


def to_digest_row(entry: messages.DigestEntry) -> list[Any]:
    """Convert a digest entry to its wire form, which omits `base` and `top_from` if no version is missing."""
    fields = [entry.node_id, entry.generation, entry.fingerprint, entry.top]
    return fields if entry.base == entry.top else [*fields, entry.base, entry.top_from]


def from_digest_row(row: DigestRow) -> messages.DigestEntry:
    """Validate a digest row and convert it to a `DigestEntry`."""
    # A row without `base` has no gap: its sender has seen every version up to `top`.
    base, top_from = (row.top, row.top) if row.base is None else (row.base, row.top_from)
    is_fingerprint_too_long = row.fingerprint >= 1 << 64
    if top_from is None or base > row.top or top_from > row.top or is_fingerprint_too_long:
        raise MalformedPacket("not a digest of a node")
    return messages.DigestEntry(NodeId(row.node_id), row.generation, base, top_from, row.top, row.fingerprint)


def _to_fields(message: messages.Message) -> list[Any]:
    """Return a message as the list that is sent: its kind, followed by its fields without the signature."""
    match message:
        case messages.Ping(sequence, target):
            return [MessageKind.PING, sequence, target]
        case messages.PingRequest(sequence, target, address):
            return [MessageKind.PING_REQUEST, sequence, target, *address]
        case messages.Ack(sequence):
            return [MessageKind.ACK, sequence]
        case messages.Nack(sequence):
            return [MessageKind.NACK, sequence]
        case messages.Member(node_id, name, address, generation, incarnation, versions):
            return [MessageKind.ALIVE, node_id, name, *address, generation, incarnation, *versions]
        case messages.LivenessVerdict(node_id, liveness, generation, incarnation, accuser):
            return [KIND_BY_LIVENESS[liveness], node_id, generation, incarnation, accuser]
        case messages.Record(node_id, generation, version, key, value):
            return [MessageKind.RECORD, node_id, generation, version, key, value]
        case messages.Digest(entries):
            return [MessageKind.DIGEST, [to_digest_row(entry) for entry in entries]]


def _decode_message(packed: object) -> messages.Message | None:
    """Decode one message, or return None if its kind is unknown to this version."""
    if type(packed) is not bytes or len(packed) < 2:
        raise MalformedPacket("a message without a kind")
    # The first byte is msgpack's list header, and the second byte is the message kind.
    decoder = _DECODERS.get(packed[1])
    if decoder is None:
        # A newer agent may send unknown kinds. They are skipped, but must still be valid msgpack.
        _decode_untyped(packed)
        return None

    try:
        kind, *fields = decoder.decode(packed)
    except (MsgspecError, UnicodeDecodeError) as error:
        raise MalformedPacket("a message whose fields do not match its kind") from error
    signature = b""
    if kind > SIGNED:  # a signed message has `SIGNED` added to its kind, and the signature as its last field
        kind -= SIGNED
        signature = fields.pop()
    return _from_fields(kind, fields, signature)


def _from_fields(kind: MessageKind, fields: list[Any], signature: bytes) -> messages.Message:
    """Build a message from its kind and its decoded fields. This is the inverse of `_to_fields`."""
    match kind:
        case MessageKind.ACK:
            return messages.Ack(*fields)
        case MessageKind.PING:
            return messages.Ping(*fields)
        case MessageKind.DIGEST:
            return messages.Digest(tuple([from_digest_row(row) for row in fields[0]]))
        case MessageKind.NACK:
            return messages.Nack(*fields)
        case MessageKind.PING_REQUEST:
            sequence, target, host, port = fields
            return messages.PingRequest(sequence, target, _parse_address(host, port))
        case MessageKind.ALIVE:
            node_id, name, host, port, generation, incarnation, *versions = fields
            address = _parse_address(host, port)
            version_range = messages.VersionRange(*versions)
            return messages.Member(node_id, name, address, generation, incarnation, version_range, signature=signature)
        case MessageKind.RECORD:
            node_id, generation, version, key, value = fields
            return messages.Record(node_id, generation, version, _check_key(key), value, signature)
    # The remaining kinds are the verdicts SUSPECT, DEAD and LEFT.
    node_id, generation, incarnation, accuser = fields
    return messages.LivenessVerdict(node_id, LIVENESS_BY_KIND[kind], generation, incarnation, accuser, signature)


_decode_broadcast = lru_cache(maxsize=DECODE_CACHE_SIZE)(_decode_message)
"""Cached decoder for broadcasts. Safe because messages are immutable and errors are not cached."""


# Exchanges.

COMPRESSED = b"\xc1"
"""Prefix of a compressed exchange: the only byte that msgpack never uses."""
COMPRESSION_LEVEL = 1
"""The fastest level. The next ones save 5 % more and take twice as long."""
COMPRESSED_SIZE_BYTES_MIN = 1 << 10
"""Smaller bodies are not worth compressing."""
COMPRESSED_SIZE_BYTES_MAX = 1 << 20
"""Compressing larger bodies would block the agent for over 50 ms."""

LIVENESS_CODES = (Liveness.ALIVE, Liveness.SUSPECT, Liveness.DEAD, Liveness.LEFT)
"""A liveness is sent as its index in this tuple."""
SPANS_MAX = 4
"""The most version ranges that a delta may list."""
LivenessCode = Annotated[int, Meta(ge=0, lt=len(LIVENESS_CODES))]
Age = Annotated[float, Meta(ge=0, lt=1e12)]
SpanRow = tuple[Annotated[int, Meta(ge=1, le=(1 << 63) - 1)], Number]
"""An inclusive range of record versions, as (first, last)."""


class MemberRow(Struct, array_like=True, forbid_unknown_fields=True):
    """The wire form of a member's state in a push-pull exchange (`MemberClaim`)."""

    node_id: Id
    name: Name
    host: str
    port: Port
    liveness: LivenessCode
    generation: Number
    incarnation: Number
    age_s: Age
    # The range of gossip protocol versions that the member supports.
    lowest: Number
    highest: Number
    signature: Signature = b""
    """Omitted if empty, as in `EntryRow`."""


class EntryRow(Struct, array_like=True, forbid_unknown_fields=True):
    """The wire form of a write to one gossip record (`RecordEntry`)."""

    key: Key
    version: Number
    value: Value
    signature: Signature = b""


DeltaRow = tuple[
    Id,  # the node that owns the records
    Number,  # generation
    Annotated[list[SpanRow], Meta(max_length=SPANS_MAX)],
    Annotated[list[EntryRow], Meta(max_length=settings.RECORDS_MAX + settings.TOMBSTONES_MAX)],
    bool,  # reset: whether this is the sender's full copy
    Number,  # floor: the version up to which tombstones have been purged
]
"""The wire form of a batch of writes to one node's records (`NodeDelta`)."""
_ROWS_MAX = Meta(max_length=settings.MEMBERS_MAX)
_EXCHANGE_DECODER = _list_decoder(
    int,  # protocol version
    str,  # cluster
    Id,  # sender
    bool,  # wants_response
    Annotated[list[MemberRow], _ROWS_MAX],
    Annotated[list[DigestRow], _ROWS_MAX],
    Annotated[list[DeltaRow], _ROWS_MAX],
    bool,  # truncated
)


def encode_exchange(
    state: messages.ExchangeState,
    cluster: str,
    version: int = messages.SUPPORTED_VERSIONS.highest,
    compress: bool = False,
) -> bytes:
    """Encode the body of a push-pull exchange, optionally compressed."""
    packed = encode(
        (
            version,
            cluster,
            state.sender,
            state.wants_response,
            [_to_member_row(claim) for claim in state.members],
            [to_digest_row(entry) for entry in state.digests],
            [_to_delta_row(delta) for delta in state.deltas],
            state.truncated,
        )
    )
    if compress and COMPRESSED_SIZE_BYTES_MIN <= len(packed) <= COMPRESSED_SIZE_BYTES_MAX:
        return COMPRESSED + zlib.compress(packed, COMPRESSION_LEVEL)
    return packed


def decode_exchange(
    payload: bytes, cluster: str, versions: messages.VersionRange = messages.SUPPORTED_VERSIONS
) -> messages.ExchangeState:
    """Decode and validate the body of a push-pull exchange.

    Raises:
        GossipError: If it is malformed, from another cluster or in an unsupported version.
    """
    if len(payload) > settings.EXCHANGE_SIZE_BYTES_MAX:
        raise MalformedPacket("exceeds the maximum size")

    body = _decompress(payload) if payload[:1] == COMPRESSED else payload
    try:
        parts = _EXCHANGE_DECODER.decode(body)
    except (MsgspecError, UnicodeDecodeError) as error:
        # If the body is from another cluster or protocol version, raise that more specific error instead.
        check_header(_decode_untyped(body), cluster, versions)
        raise MalformedPacket(f"not an exchange: {error}") from error

    sender = check_header(parts, cluster, versions)
    wants_response, members, digests, deltas, truncated = parts[HEADER_FIELD_COUNT:]
    return messages.ExchangeState(
        sender,
        wants_response,
        tuple([_claim_from_row(row) for row in members]),
        tuple([from_digest_row(row) for row in digests]),
        tuple([_delta_from_row(*row) for row in deltas]),
        truncated,
    )


def _decompress(payload: bytes) -> bytes:
    """Decompress the body of an exchange, reading at most one byte beyond the size limit to resist zip bombs."""
    decompressor = zlib.decompressobj()
    try:
        body = decompressor.decompress(payload[len(COMPRESSED) :], settings.EXCHANGE_SIZE_BYTES_MAX + 1)
    except zlib.error as error:
        raise MalformedPacket("not zlib") from error
    if len(body) > settings.EXCHANGE_SIZE_BYTES_MAX or not decompressor.eof or decompressor.unused_data:
        raise MalformedPacket("a compressed body that is too long, truncated or has trailing data")
    return body


def _to_member_row(claim: messages.MemberClaim) -> list[Any]:
    """Convert a member's state to its wire form, in the field order of `MemberRow`."""
    member = claim.member
    age_s = round(claim.age_s, 1)
    identity = [member.node_id, member.name, *member.address]
    liveness_code = LIVENESS_CODES.index(member.liveness)
    row = [*identity, liveness_code, member.generation, member.incarnation, age_s, *member.versions]
    return [*row, member.signature] if member.signature else row


def _claim_from_row(row: MemberRow) -> messages.MemberClaim:
    address = _parse_address(row.host, row.port)
    versions = messages.VersionRange(row.lowest, row.highest)
    liveness = LIVENESS_CODES[row.liveness]
    member = messages.Member(
        NodeId(row.node_id), row.name, address, row.generation, row.incarnation, versions, liveness, row.signature
    )
    return messages.MemberClaim(member, row.age_s)


def _to_delta_row(delta: messages.NodeDelta) -> list[Any]:
    # The signature is an entry's last field, and is omitted if empty.
    entries = [astuple(entry) if entry.signature else astuple(entry)[:-1] for entry in delta.entries]
    return [delta.node_id, delta.generation, delta.spans, entries, delta.reset, delta.floor]


def _delta_from_row(
    node_id: NodeId, generation: int, spans: list[messages.Span], entries: list[EntryRow], reset: bool, floor: int
) -> messages.NodeDelta:
    if any(first > last for first, last in spans):
        raise MalformedPacket("a span that ends before it begins")
    record_entries = tuple(
        [messages.RecordEntry(_check_key(row.key), row.version, row.value, row.signature) for row in entries]
    )
    return messages.NodeDelta(node_id, generation, tuple(spans), record_entries, reset, floor)
