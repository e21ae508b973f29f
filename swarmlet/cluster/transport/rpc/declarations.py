"""Typed declarations of the RPCs between agents, and the encoding of their messages.

A declaration is a constant beside its handler. `PeerNetwork.serve` registers both, so nothing is served without a trust
level. A message is one of:

- a msgspec `Struct` or a pydantic model, as a msgpack map. Unknown fields are ignored, so the next release can add a
  field with a default. A response may also be a plain value, such as a float or a dict;
- `EMPTY`, for None. It is an empty map, so the next release can replace it with a `Struct`;
- `bytes`, which are neither encoded nor copied. They are for bulk data, and for the codecs of Raft and gossip.
"""

from enum import IntEnum
from typing import Any, Generic, TypeVar, cast

from msgspec import DecodeError, Struct, msgpack

from swarmlet.cluster.transport.errors import MalformedMessage
from swarmlet.cluster.transport.rpc.requests import MESSAGE_BYTES_MAX

T = TypeVar("T")
RequestT = TypeVar("RequestT")
ResponseT = TypeVar("ResponseT")

EMPTY: type[None] = type(None)


class TrustLevel(IntEnum):
    """The trust that an RPC requires of the calling node. Each level includes the lower ones."""

    CERTIFIED = 1
    """Has a valid certificate, even if this node does not know it yet."""
    MEMBER = 2
    VOTER = 3
    """A member with the voter role, whether or not it currently votes in Raft."""


class Rpc(Struct, Generic[RequestT, ResponseT], frozen=True):
    """A call with one response."""

    name: str
    request: type[RequestT]
    response: type[ResponseT]
    trust: TrustLevel
    timeout_s: float
    response_bytes_max: int = MESSAGE_BYTES_MAX
    """A longer response is malformed. It bounds the work that a compromised node can cause its caller."""

    def decode_response(self, body: bytes) -> ResponseT:
        """Decode a response. Raises `MalformedMessage`."""
        if len(body) > self.response_bytes_max:
            raise MalformedMessage(self.name, f"it is larger than {self.response_bytes_max} bytes")
        return decode_message(self.response, body, self.name)


class StreamRpc(Struct, Generic[RequestT, ResponseT], frozen=True):
    """A call whose handler yields any number of items."""

    name: str
    request: type[RequestT]
    item: type[ResponseT]
    trust: TrustLevel
    stall_timeout_s: float | None
    """How long the caller waits for each item. None for a stream that may be idle, such as a log."""


class DuplexRpc(Struct, Generic[RequestT], frozen=True):
    """A call that connects the caller's `Channel` to the handler. The protocol on it has its own deadlines."""

    name: str
    request: type[RequestT]
    trust: TrustLevel


class Notification(Struct, Generic[RequestT], frozen=True):
    """A one-way message, which may be dropped."""

    name: str
    request: type[RequestT]
    trust: TrustLevel


Declaration = Rpc[Any, Any] | StreamRpc[Any, Any] | DuplexRpc[Any] | Notification[Any]


def encode_message(kind: type[T], message: T) -> bytes:
    """Encode a message of a declared type."""
    if kind is bytes:
        return cast(bytes, message)
    return msgpack.encode({} if kind is EMPTY else message, enc_hook=_dump_model)


def decode_message(kind: type[T], body: bytes, method: str) -> T:
    """Decode and validate a message of a declared type. Raises `MalformedMessage`, which names the method."""
    if kind is bytes:
        return cast(T, body)
    if kind is EMPTY:
        return cast(T, None)
    try:
        return msgpack.decode(body, type=kind, dec_hook=_load_model)
    except (DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise MalformedMessage(method, str(error)) from None


# msgspec calls these two hooks for pydantic models. They use duck typing instead of importing pydantic, because the
# data plane process uses this module and never loads pydantic.


def _dump_model(model: Any) -> object:
    return model.model_dump(mode="json", exclude_defaults=True)


def _load_model(kind: Any, plain: object) -> object:
    try:
        return kind.model_validate(plain, extra="ignore")
    except ValueError:
        # pydantic's message lists every fault, and a peer can send millions.
        raise ValueError(f"invalid {kind.__name__}") from None
