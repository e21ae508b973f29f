"""Wire format of RPC requests and errors.

A stream's first message is the request: one byte for the kind, one for the length of the method name, the name and the
body.

| kind | what follows |
|---|---|
| `CALL` | one response message |
| `ITEMS` | any number of messages, until either side stops; may be bidirectional (`duplex`) |
| `RELAY` | an empty message on acceptance, then bytes both ways; the body is the relay's header |
| `NOTIFY` | each further client message is a notification; there is no response |
"""

from enum import IntEnum

import msgpack

from swarmlet.cluster.transport.errors import FrameTooLarge, RemoteError
from swarmlet.cluster.transport.mux import ProtocolViolation
from swarmlet.cluster.transport.mux.frames import REASON_BYTES_MAX

REQUEST_BYTES_MAX = 8 << 20
MESSAGE_BYTES_MAX = REQUEST_BYTES_MAX - 512
"""Maximum body size, which leaves space for the method name."""
ERROR_CHARACTERS_MAX = REASON_BYTES_MAX // 4 - 64
"""Maximum length of an error message, at up to four bytes per character and with room for the error code."""
UNREADABLE = "Unreadable"


class RequestKind(IntEnum):
    """The kind of an RPC request."""

    CALL = 0
    """A request with one response."""
    ITEMS = 1
    """A request that is answered with a stream of messages. In a duplex call, the caller keeps sending too."""
    NOTIFY = 2
    """A stream of one-way messages."""
    RELAY = 3
    """A request to relay a client's connection."""


_KINDS_BY_NUMBER = tuple(RequestKind)
"""Request kinds by number; faster than calling the enum."""


def encode_request(kind: RequestKind, method: str, body: bytes = b"") -> bytes:
    """Encode the first message of an RPC stream. Raises `FrameTooLarge`."""
    name = method.encode()
    return b"".join((bytes((kind, len(name))), name, check_message_size(body)))


def decode_request(message: bytes) -> tuple[RequestKind, str, bytes]:
    """Decode a request into its kind, method and body. Raises `ProtocolViolation`."""
    try:
        # Byte 0 is the kind and byte 1 the length of the method name. The name and the body follow.
        name_end = 2 + message[1]
        return _KINDS_BY_NUMBER[message[0]], message[2:name_end].decode(), message[name_end:]
    except (IndexError, ValueError) as error:
        raise ProtocolViolation("a stream that does not begin with a request") from error


def encode_remote_error(error: RemoteError) -> bytes:
    """Encode an error response, truncating a long message."""
    text = error.message
    if len(text) > ERROR_CHARACTERS_MAX:
        text = text[: ERROR_CHARACTERS_MAX - 1] + "…"
    return msgpack.packb((error.code, text))


def decode_remote_error(encoded: bytes) -> RemoteError:
    """Decode an error response. An unreadable one becomes a generic `RemoteError`."""
    try:
        code, text = msgpack.unpackb(encoded)
        return RemoteError(str(code), str(text))
    except (ValueError, TypeError, msgpack.UnpackException):
        return RemoteError(UNREADABLE, "the peer returned an error that this release can't decode")


def check_message_size(body: bytes) -> bytes:
    """Return the body, or raise `FrameTooLarge` if it exceeds the message size limit."""
    if len(body) > MESSAGE_BYTES_MAX:
        raise FrameTooLarge(len(body), MESSAGE_BYTES_MAX)
    return body
