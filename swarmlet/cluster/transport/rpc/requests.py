"""What is asked on a stream: its first message, and how a refusal reads.

| form | what follows |
|---|---|
| `CALL` | one message as the answer |
| `BUNDLE` | as `CALL`, for several calls at once (`bundles`); only of a peer whose hello says that it takes them |
| `ITEMS` | any number of messages, until the asker has enough or there are no more; also both ways (`duplex`) |
| `RELAY` | an empty message once it is accepted, then bytes both ways; the body is the relay's header |
| `NOTIFY` | each further message of the asker is a notification; nothing is answered |

The first message is one byte for the form, one for the length of the method's name, the name, and the body.
"""

from enum import IntEnum

import msgpack

from swarmlet.cluster.transport.errors import FrameTooLarge, RemoteError
from swarmlet.cluster.transport.mux import ProtocolViolation
from swarmlet.cluster.transport.mux.frames import REASON_BYTES_MAX

REQUEST_BYTES_MAX = 8 << 20
MESSAGE_BYTES_MAX = REQUEST_BYTES_MAX - 512
"""Of a body: the rest is for the name of its method."""
REFUSAL_CHARACTERS_MAX = REASON_BYTES_MAX // 4 - 64
"""Of its text: a character has four bytes at most."""
UNREADABLE = "Unreadable"


class Form(IntEnum):
    CALL = 0
    ITEMS = 1
    NOTIFY = 2
    RELAY = 3
    BUNDLE = 4


_FORMS = tuple(Form)
"""By their numbers: quicker than to ask the class."""


def encode_request(form: Form, method: str, body: bytes = b"") -> bytes:
    """Raises `FrameTooLarge`."""
    name = method.encode()
    return b"".join((bytes((form, len(name))), name, checked(body)))


def decode_request(message: bytes) -> tuple[Form, str, bytes]:
    """Raises `ProtocolViolation`."""
    try:
        end = 2 + message[1]
        return _FORMS[message[0]], message[2:end].decode(), message[end:]
    except (IndexError, ValueError) as error:
        raise ProtocolViolation("a stream that begins with no request") from error


def encode_refusal(error: RemoteError) -> bytes:
    text = error.message
    if len(text) > REFUSAL_CHARACTERS_MAX:
        text = text[: REFUSAL_CHARACTERS_MAX - 1] + "…"
    return msgpack.packb((error.code, text))


def decode_refusal(refusal: bytes) -> RemoteError:
    try:
        code, text = msgpack.unpackb(refusal)
        return RemoteError(str(code), str(text))
    except (ValueError, TypeError, msgpack.UnpackException):
        return RemoteError(UNREADABLE, "the peer failed, and said why in a way that this release can't read")


def checked(body: bytes) -> bytes:
    """Raises `FrameTooLarge` for what no peer would take."""
    if len(body) > MESSAGE_BYTES_MAX:
        raise FrameTooLarge(len(body), MESSAGE_BYTES_MAX)
    return body
