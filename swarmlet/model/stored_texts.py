"""Finds the strings in an encoded object that must be encrypted before it is stored, by their types (`model.texts`).

- In the store, such a string is a msgpack extension value, which `ClusterState` decrypts when it loads the object. User
  input can never become an extension value, so nobody can have a ciphertext decrypted by pasting it into a field.
- Some strings must already have been encrypted by the deploy. If one is still plaintext, the write is refused, so a
  code path that skips that step fails instead of leaking it.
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
    """The keys with which a node encrypts and decrypts the strings in stored objects."""

    @property
    def ids(self) -> Set[bytes]:
        """The ids of the keys."""

    def encrypt(self, place: str, text: str) -> bytes:
        """Encrypt a string deterministically, bound to `place`, its object's store key. The node must have a key."""

    def decrypt(self, place: str, ciphertext: bytes) -> str | None:
        """Return the plaintext, or None if the key is missing or the ciphertext belongs to another place."""


class NoTextKeys:
    """An empty set of keys: for a state that is never decrypted, as in simulations."""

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
    """The path to a string field within a model, and the protection that its type declares."""

    steps: tuple[str | None, ...]
    """Field names. None stands for every item of a list, or every value of a mapping."""
    field: str
    """The innermost field, as `Model.name`."""
    protection: Protection | None
    is_key: bool = False
    """The string is a key, rather than a value, of the mapping that the steps lead to."""


class ObjectTexts:
    """An encoded object, and the plaintexts in it that must be encrypted."""

    def __init__(self, model: type[BaseModel], key: str, value: bytes) -> None:
        """Find the plaintexts. Raises `PlaintextRefused`."""
        self._key = key
        self._value = value
        self._plaintext_locations: list[tuple[Any, Any]] = []
        """For each string to encrypt, the decoded dict or list that holds it, and its key or index there."""
        paths = _list_protected_paths(model)
        self._decoded = msgpack.unpackb(value) if paths else None
        for path in paths:
            for container, index in _follow_path(self._decoded, path.steps):
                # `AT_COMMIT` strings are encrypted here, and to be safe so are strings with no declared protection.
                # Any other string must already have been encrypted by the deploy.
                if path.protection in (Encrypted.AT_COMMIT, None):
                    self._plaintext_locations += _locate_strings(container, index)
                elif not _is_encrypted_by_deploy(path.protection, container[index]):
                    raise PlaintextRefused(key, path.field)

    @property
    def has_plaintext(self) -> bool:
        """Whether `encrypt` needs a key."""
        return bool(self._plaintext_locations)

    def encrypt(self, keys: TextKeys) -> bytes:
        """Return the encoded object with its plaintext strings encrypted."""
        if not self._plaintext_locations:
            return self._value
        for container, index in self._plaintext_locations:
            # A location is listed twice if two members of a union share the field. It must be encrypted only once.
            if isinstance(container[index], str):
                container[index] = msgpack.ExtType(TEXT_EXT_TYPE, keys.encrypt(self._key, container[index]))
        return msgpack.packb(self._decoded)


def list_text_paths(model: type[BaseModel]) -> Iterator[TextPath]:
    """Yield every place at which a model can hold a text, at any depth."""
    return _walk_type(model, TextPath((), model.__name__, protection=None))


@cache
def _list_protected_paths(model: type[BaseModel]) -> tuple[TextPath, ...]:
    """Return the paths of a model's strings that must not be stored as plaintext."""
    paths = []
    for path in list_text_paths(model):
        is_stored_as_given = path.is_key or isinstance(path.protection, Public) or path.protection is Encrypted.ALREADY
        if not is_stored_as_given:
            paths.append(path)
    return tuple(paths)


def _walk_type(annotation: Any, path: TextPath) -> Iterator[TextPath]:
    """Yield the paths of the strings that a value of this type can hold, given the path of the value itself."""
    origin = get_origin(annotation)
    arguments = get_args(annotation)
    if origin is Annotated:
        base_type, *metadata = arguments
        yield from _walk_annotated(base_type, metadata, path)
    elif origin in (Union, UnionType):
        for member in arguments:
            yield from _walk_type(member, path)
    elif origin in (dict, Mapping):
        key_type, value_type = arguments
        yield from _walk_type(key_type, TextPath(path.steps, path.field, protection=None, is_key=True))
        yield from _walk_type(value_type, TextPath((*path.steps, None), path.field, protection=None))
    elif origin in (tuple, list, set, frozenset):
        for item in arguments:
            yield from _walk_type(item, TextPath((*path.steps, None), path.field, protection=None))
    elif isinstance(annotation, NewType):
        # A `NewType` of `str` is an id, and so is public.
        yield from _walk_annotated(annotation.__supertype__, [Public.NAME], path)
    elif isinstance(annotation, type) and issubclass(annotation, BaseModel):
        for name, field in annotation.model_fields.items():
            field_path = TextPath((*path.steps, name), f"{annotation.__name__}.{name}", protection=None)
            yield from _walk_annotated(field.annotation, field.metadata, field_path)
    elif origin is not Literal and not _is_textless(annotation):
        yield path  # a plain string, or an unknown type that may hold one; a `Literal` has only fixed values


def _walk_annotated(annotation: Any, metadata: Iterable[object], path: TextPath) -> Iterator[TextPath]:
    """Yield the path with the protection that `metadata` declares. Without one, look inside the type."""
    protection = find_protection(metadata)
    if protection is None:
        yield from _walk_type(annotation, path)
    else:
        yield TextPath(path.steps, path.field, protection, path.is_key)


def _is_textless(annotation: object) -> bool:
    """Return whether a type certainly holds no free text. An unknown type is assumed to hold some."""
    # `...` is the second argument of a type like `tuple[str, ...]`.
    return annotation is ... or (isinstance(annotation, type) and issubclass(annotation, int | float | Enum | None))


def _follow_path(value: Any, steps: tuple[str | None, ...]) -> Iterator[tuple[Any, Any]]:
    """Yield (container, key or index) for each value that a `TextPath`'s steps lead to in a decoded object.

    References to shared objects are not followed.
    """
    step = steps[0]
    rest = steps[1:]
    indexes: Iterable[Any] = ()
    if step is None:
        indexes = _list_indexes(value)
    elif isinstance(value, dict) and step in value:
        indexes = [step]
    for index in indexes:
        if rest:
            yield from _follow_path(value[index], rest)
        else:
            yield value, index


def _list_indexes(value: object) -> Iterable[Any]:
    """Return the keys of a dict, the indexes of a list, or nothing for any other value."""
    if isinstance(value, dict):
        return value.keys()
    return range(len(value)) if isinstance(value, list) else ()


def _locate_strings(container: Any, index: Any) -> Iterator[tuple[Any, Any]]:
    """Yield (container, key or index) for each non-empty string in `container[index]`, at any depth."""
    value = container[index]
    if isinstance(value, str) and value:
        yield container, index
    for inner_index in _list_indexes(value):
        yield from _locate_strings(value, inner_index)


def _is_encrypted_by_deploy(protection: Protection | None, value: Any) -> bool:
    """Return whether a value that a deploy must encrypt is empty, a placeholder or a ciphertext."""
    if not value:
        return True
    if protection is Encrypted.ELSEWHERE:
        return bool(value == ENCRYPTED_PLACEHOLDER)
    texts = list_option_values(value) if protection is Encrypted.AS_MOUNT_OPTIONS else [value]
    return all(map(is_encrypted_text, texts))
