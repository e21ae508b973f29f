"""Encoding and validation of ID lists in RPC bodies."""

from collections.abc import Iterable
from typing import Annotated

from msgspec import Meta, MsgspecError
from msgspec.msgpack import Decoder, encode

IDS_MAX = 10_000
"""Maximum list length: the node limit of a cluster, and more than the tasks of a node."""
ID_LENGTH_MAX = 64
_Id = Annotated[str, Meta(min_length=1, max_length=ID_LENGTH_MAX)]
_IDS = Decoder(Annotated[list[_Id], Meta(max_length=IDS_MAX)])


class InvalidIdList(ValueError):
    """An RPC body that is not a valid list of IDs."""

    def __init__(self) -> None:
        super().__init__(f"must be a list of at most {IDS_MAX} ids of 1 to {ID_LENGTH_MAX} characters")


def encode_ids(ids: Iterable[str]) -> bytes:
    """Encode a list of IDs, truncated to `IDS_MAX`."""
    return encode(list(ids)[:IDS_MAX])


def decode_ids(body: bytes) -> list[str]:
    """Decode and validate a list of IDs. Raises `InvalidIdList`."""
    try:
        return _IDS.decode(body)
    except (MsgspecError, UnicodeDecodeError):
        raise InvalidIdList from None
