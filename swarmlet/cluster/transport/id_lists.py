"""Lists of ids as the bodies of calls between peers, read with care: they come from outside."""

from collections.abc import Iterable
from typing import Annotated

from msgspec import Meta, MsgspecError
from msgspec.msgpack import Decoder, encode

IDS_MAX = 10_000
"""In one list: as many as a cluster has nodes, and more than a node has tasks."""
ID_LENGTH_MAX = 64
_Id = Annotated[str, Meta(min_length=1, max_length=ID_LENGTH_MAX)]
_IDS = Decoder(Annotated[list[_Id], Meta(max_length=IDS_MAX)])


class NotIds(ValueError):
    def __init__(self) -> None:
        super().__init__(f"must be a list of at most {IDS_MAX} ids of 1 to {ID_LENGTH_MAX} characters")


def packed_ids(ids: Iterable[str]) -> bytes:
    """What is too much is left out."""
    return encode(list(ids)[:IDS_MAX])


def ids_of(body: bytes) -> list[str]:
    """Raises `NotIds`."""
    try:
        return _IDS.decode(body)
    except (MsgspecError, UnicodeDecodeError):
        raise NotIds from None
