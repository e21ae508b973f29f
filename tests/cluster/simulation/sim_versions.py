"""Two versions of the protocol: the present one, and one that a later release might bring.

The later one says the same with named fields, which no server of the present version can read.
"""

import msgpack
from msgspec.structs import fields

from swarmlet.cluster.raft.core.codec import (
    DIALECTS,
    NUMBERS,
    VERSION,
    Dialect,
    MessageInvalid,
    Wire,
    decode_message,
    encode_message,
)
from swarmlet.cluster.raft.core.messages import Message

LATER = VERSION + 1
NAMES = {number: [field.name for field in fields(kind)] for kind, number in NUMBERS.items()}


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
        raise MessageInvalid(f"{type(error).__name__}: {error}") from error
    return decode_message(msgpack.packb([VERSION, number, *values]))


def wire_of(later: bool) -> Wire:
    """What a server of the present release speaks, or one of the later."""
    return Wire({**DIALECTS, LATER: Dialect(encode_named, decode_named)} if later else DIALECTS)
