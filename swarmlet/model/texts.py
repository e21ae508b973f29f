"""String types that declare whether a stored field is encrypted or, if it is not, why it may be public.

Every node has the whole Raft log on its disk, and only voters have keys. So the type of each stored string says how it
is protected: write `error: EncryptedText` or `name: PublicName` instead of `str`, also for the keys and values of a
mapping. A `NewType` of `str` is an id, and public. A plain `str` is encrypted, and fails `tests/model/test_texts.py`.
"""

from collections.abc import Iterable
from enum import Enum, auto
from typing import Annotated

from pydantic import JsonValue

from swarmlet.model.ids import Address


class Public(Enum):
    """The reason why every node may read a text. The threat model lists the values."""

    NAME = "Names, ids and node labels, by which nodes find objects and place tasks"
    LOCATION = "Images, paths, hosts and addresses, by which nodes route requests and find data"
    SETTING = "Options that a node reads without asking a voter"
    KEY_MATERIAL = "Public keys, certificates, signatures and hashes, with which nodes verify each other and clients"
    PHRASE = "swarmlet's own phrases, which contain only numbers and other public texts"
    REPORT = "Status reports, which are gossiped and kept only in memory"


class Encrypted(Enum):
    """The step that encrypts a text."""

    AT_COMMIT = auto()
    """The string is encrypted when its transaction is submitted, and decrypted on load (`model.stored_texts`).

    Code therefore sees plaintext. Workers have no key and see a placeholder, so they must not need the value.
    """
    BY_DEPLOY = auto()
    """The deploy encrypts the string in the spec, and a voter decrypts it on request (`model.encrypted_fields`)."""
    AS_MOUNT_OPTIONS = auto()
    """Like `BY_DEPLOY`, but only the values within the option `o` (`model.mount_options`)."""
    ELSEWHERE = auto()
    """The deploy moves the value to another, encrypted field, and leaves a placeholder or nothing in this one."""
    ALREADY = auto()
    """The string is already a ciphertext."""


Protection = Public | Encrypted

PublicName = Annotated[str, Public.NAME]
PublicLocation = Annotated[str, Public.LOCATION]
PublicAddress = Annotated[Address, Public.LOCATION]
PublicSetting = Annotated[str, Public.SETTING]
PublicKeyMaterial = Annotated[str, Public.KEY_MATERIAL]
PublicPhrase = Annotated[str, Public.PHRASE]
PublicReport = Annotated[str, Public.REPORT]

EncryptedText = Annotated[str, Encrypted.AT_COMMIT]
EncryptedJson = Annotated[JsonValue, Encrypted.AT_COMMIT]
"""All texts in it are encrypted, except the keys of mappings."""
EncryptedSpecText = Annotated[str, Encrypted.BY_DEPLOY]
DriverOptions = Annotated[dict[PublicSetting, PublicLocation], Encrypted.AS_MOUNT_OPTIONS]
MovedText = Annotated[str, Encrypted.ELSEWHERE]
CiphertextBase64 = Annotated[str, Encrypted.ALREADY]


def find_protection(metadata: Iterable[object]) -> Protection | None:
    """Return the protection among the metadata of an `Annotated` type. The outermost one counts."""
    declared = [item for item in metadata if isinstance(item, Protection)]
    return declared[-1] if declared else None
