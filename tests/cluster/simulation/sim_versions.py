"""Two wire protocol versions: the current one and a hypothetical later one.

The later version encodes the same messages with named fields, which the current version cannot decode.
"""

import msgpack
from msgspec.structs import fields

from swarmlet.cluster.raft.core.codec import (
    MESSAGE_TYPE_NUMBERS,
    VERSION,
    WIRE_FORMATS,
    InvalidRaftMessage,
    VersionedMessageCodec,
    WireFormat,
    decode_message,
    encode_message,
)
from swarmlet.cluster.raft.core.messages import Message

LATER = VERSION + 1
NAMES = {number: [field.name for field in fields(kind)] for kind, number in MESSAGE_TYPE_NUMBERS.items()}


def encode_named(message: Message) -> bytes:
    _, number, *values = msgpack.unpackb(encode_message(message))
    packed: bytes = msgpack.packb({"kind": number, **dict(zip(NAMES[number], values, strict=True))})
    return packed


def decode_named(data: bytes) -> Message:
    try:
        named = msgpack.unpackb(data)
        number = named["kind"]
        values = [named[name] for name in NAMES[number]]
    except (msgpack.UnpackException, ValueError, TypeError, KeyError) as error:
        raise InvalidRaftMessage(f"{type(error).__name__}: {error}") from error
    return decode_message(msgpack.packb([VERSION, number, *values]))


def wire_of(later: bool) -> VersionedMessageCodec:
    """Return the codec of the current release, or of the later one."""
    return VersionedMessageCodec(
        {**WIRE_FORMATS, LATER: WireFormat(encode_named, decode_named)} if later else WIRE_FORMATS
    )
