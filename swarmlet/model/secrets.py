"""What the store holds sealed: on every node's disk and in every backup, and readable with a data key alone.

A secret is encrypted under a data key, and that one for each of its holders (`security.vault`).
"""

from typing import NewType

from pydantic import Field

from swarmlet.model.frozen import Frozen, Stored
from swarmlet.model.ids import KeyId

DATA_KEYS = "data_keys/"
DataKeyId = NewType("DataKeyId", str)


class DataKey(Stored, key=DATA_KEYS + "{id}"):
    id: DataKeyId
    wrapped: dict[KeyId, str]
    """By the cluster key under which it is encrypted; in base64."""
    for_nodes: dict[str, str] = Field(default_factory=dict)
    """By the public key of the voter for which it is encrypted (`PublicKeys.wrapping`); in base64."""

    @property
    def holders(self) -> set[str]:
        return {*self.wrapped, *self.for_nodes}


class Sealed(Frozen):
    by: DataKeyId
    text: str
    """In base64."""
