"""Finds the texts in encoded objects that a commit must encrypt, by their declarations (`model.texts`).

- In the store, such a text is a msgpack extension value, which `ClusterState` decrypts when it loads the object. No
  input of a user can become one, so nobody can have a ciphertext decrypted by pasting it into a field.
- A text that a deploy should have encrypted is refused, so a path that skips that step fails instead of leaking.
"""

from collections.abc import Iterable, Iterator, Mapping, Set
from enum import Enum
from functools import cache
from types import UnionType
from typing import Annotated, Any, Final, Literal, NewType, Protocol, Union, get_args, get_origin

import msgpack
from msgspec import Struct
from pydantic import BaseModel

from swarmlet.errors import SwarmletError
from swarmlet.model.encrypted_fields import ENCRYPTED_PLACEHOLDER, is_encrypted_text
from swarmlet.model.mount_options import list_option_values
from swarmlet.model.texts import Encrypted, Protection, Public, find_protection

TEXT_EXT_TYPE: Final = 2
"""The msgpack extension type of an encrypted text."""
UNREADABLE_TEXT: Final = "(encrypted; read it on a voter)"
"""What a node sees in place of a text whose key it lacks."""


class TextKeys(Protocol):
    """The keys to encrypted texts that a node has."""

    @property
    def ids(self) -> Set[bytes]:
        """The ids of the keys."""

    def encrypt(self, place: str, text: str) -> bytes:
        """Encrypt a text deterministically, bound to a place. There must be a key."""

    def decrypt(self, place: str, ciphertext: bytes) -> str | None:
        """Return the plaintext, or None if the key is missing or the ciphertext belongs to another place."""


class NoTextKeys:
    """The keys of a state that nobody has given any, as in a simulation."""

    ids: Set[bytes] = frozenset()

    def encrypt(self, place: str, text: str) -> bytes:
        """Fail, since there is no key."""
        raise NotImplementedError

    def decrypt(self, place: str, ciphertext: bytes) -> str | None:
        """Return None."""
        return None


class PlaintextRefused(SwarmletError):
    """An object was about to be stored with plaintext in a field that a deploy encrypts."""

    def __init__(self, key: str, field: str) -> None:
        super().__init__(f"{key} was not stored, because its {field} is not encrypted. Please report this as a bug.")


class TextPath(Struct, frozen=True):
    """The place of a text within a model, and its declared protection."""

    steps: tuple[str | None, ...]
    """Field names. None stands for every item of a list, or every value of a mapping."""
    field: str
    """The innermost field, as `Model.name`."""
    protection: Protection | None
    is_key: bool = False
    """It is a key of the mapping that the steps lead to."""


class ObjectTexts:
    """An encoded object, and the plaintexts in it that must be encrypted."""

    def __init__(self, model: type[BaseModel], key: str, value: bytes) -> None:
        """Find the plaintexts. Raises `PlaintextRefused`."""
        self._key = key
        self._value = value
        self._slots: list[tuple[Any, Any]] = []
        """The container and the index of each plaintext."""
        paths = _list_protected_paths(model)
        self._plain = msgpack.unpackb(value) if paths else None
        for path in paths:
            for container, index in _follow(self._plain, path.steps):
                if path.protection in (Encrypted.AT_COMMIT, None):
                    self._slots += _find_texts(container, index)
                elif not _is_encrypted_by_deploy(path.protection, container[index]):
                    raise PlaintextRefused(key, path.field)

    @property
    def has_plaintext(self) -> bool:
        """Whether `encrypt` needs a key."""
        return bool(self._slots)

    def encrypt(self, keys: TextKeys) -> bytes:
        """Return the object's stored form."""
        if not self._slots:
            return self._value
        for container, index in self._slots:
            if isinstance(container[index], str):  # the members of a union may share a field
                container[index] = msgpack.ExtType(TEXT_EXT_TYPE, keys.encrypt(self._key, container[index]))
        return msgpack.packb(self._plain)


def list_text_paths(model: type[BaseModel]) -> Iterator[TextPath]:
    """Yield every place at which a model can hold a text, at any depth."""
    return _walk_type(model, TextPath((), model.__name__, None))


@cache
def _list_protected_paths(model: type[BaseModel]) -> tuple[TextPath, ...]:
    paths = []
    for path in list_text_paths(model):
        is_stored_as_given = path.is_key or isinstance(path.protection, Public) or path.protection is Encrypted.ALREADY
        if not is_stored_as_given:
            paths.append(path)
    return tuple(paths)


def _walk_type(annotation: Any, path: TextPath) -> Iterator[TextPath]:
    origin = get_origin(annotation)
    arguments = get_args(annotation)
    if origin is Annotated:
        yield from _walk_annotated(arguments[0], arguments[1:], path)
    elif origin in (Union, UnionType):
        for member in arguments:
            yield from _walk_type(member, path)
    elif origin in (dict, Mapping):
        yield from _walk_type(arguments[0], TextPath(path.steps, path.field, None, is_key=True))
        yield from _walk_type(arguments[1], TextPath((*path.steps, None), path.field, None))
    elif origin in (tuple, list, set, frozenset):
        for item in arguments:
            yield from _walk_type(item, TextPath((*path.steps, None), path.field, None))
    elif isinstance(annotation, NewType):
        yield from _walk_annotated(annotation.__supertype__, [Public.NAME], path)
    elif isinstance(annotation, type) and issubclass(annotation, BaseModel):
        for name, field in annotation.model_fields.items():
            field_path = TextPath((*path.steps, name), f"{annotation.__name__}.{name}", None)
            yield from _walk_annotated(field.annotation, field.metadata, field_path)
    elif origin is not Literal and not _is_textless(annotation):
        yield path


def _walk_annotated(annotation: Any, metadata: Iterable[object], path: TextPath) -> Iterator[TextPath]:
    protection = find_protection(metadata)
    if protection is None:
        yield from _walk_type(annotation, path)
    else:
        yield TextPath(path.steps, path.field, protection, path.is_key)


def _is_textless(annotation: object) -> bool:
    """Return whether a type certainly holds no free text. An unknown type may."""
    return annotation is ... or (isinstance(annotation, type) and issubclass(annotation, int | float | Enum | None))


def _follow(value: Any, steps: tuple[str | None, ...]) -> Iterator[tuple[Any, Any]]:
    """Yield the container and the index of each value that the steps lead to. References are not followed."""
    step = steps[0]
    rest = steps[1:]
    indexes: Iterable[Any] = ()
    if step is None:
        indexes = _list_indexes(value)
    elif isinstance(value, dict) and step in value:
        indexes = [step]
    for index in indexes:
        if rest:
            yield from _follow(value[index], rest)
        else:
            yield value, index


def _list_indexes(value: object) -> Iterable[Any]:
    if isinstance(value, dict):
        return value.keys()
    return range(len(value)) if isinstance(value, list) else ()


def _find_texts(container: Any, index: Any) -> Iterator[tuple[Any, Any]]:
    value = container[index]
    if isinstance(value, str) and value:
        yield container, index
    for inner_index in _list_indexes(value):
        yield from _find_texts(value, inner_index)


def _is_encrypted_by_deploy(protection: Protection | None, value: Any) -> bool:
    if not value:
        return True
    if protection is Encrypted.ELSEWHERE:
        return bool(value == ENCRYPTED_PLACEHOLDER)
    texts = list_option_values(value) if protection is Encrypted.AS_MOUNT_OPTIONS else [value]
    return all(map(is_encrypted_text, texts))
