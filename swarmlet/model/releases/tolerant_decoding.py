"""Tolerant decoding of objects that a newer release may have written.

An object with unknown fields or values must not look absent. The decoder drops the unknown parts and reports that it
did. Callers decide what to do about such objects (`ClusterState.unreadable`), and writers preserve the unknown parts
(`preserve_unknown_fields`).
"""

from collections.abc import Callable
from math import inf
from typing import Any, Generic

import msgpack
from msgspec import Struct
from pydantic import ValidationError

from swarmlet.model.frozen import ModelT, encode

PARTS_MAX = 100
"""Maximum number of parts to drop before an object counts as undecodable."""


class DecodeResult(Struct, Generic[ModelT], frozen=True):
    """The result of tolerant decoding: the usable part of an object and the first error."""

    value: ModelT | None
    """None if nothing could be decoded."""
    problem: str = ""
    """The first validation error. Empty if the object was decoded completely."""


ReferenceResolver = Callable[[int, bytes], Any]
"""Resolves a reference (`references`), given its msgpack extension code and key."""


def decode_tolerantly(
    kind: type[ModelT], data: bytes, resolve_reference: ReferenceResolver = msgpack.ExtType, faults_max: float = inf
) -> DecodeResult[ModelT]:
    """Decode a msgpack object, dropping the parts that this release does not understand.

    Set `faults_max` for untrusted data, because each validation error costs another pass over the object.
    """
    try:
        plain = msgpack.unpackb(data, ext_hook=resolve_reference)
    except (msgpack.UnpackException, ValueError) as error:
        return DecodeResult(None, str(error) or type(error).__name__)
    return validate_tolerantly(kind, plain, faults_max)


def validate_tolerantly(kind: type[ModelT], plain: Any, faults_max: float = inf) -> DecodeResult[ModelT]:
    """Validate unpacked data, removing invalid parts from it in place."""
    problem = ""
    for _ in range(PARTS_MAX):
        try:
            return DecodeResult(kind.model_validate(plain), problem)
        except ValidationError as error:
            if error.error_count() > faults_max:
                return DecodeResult(None, f"{error.error_count()} parts are not understood")
            fault = error.errors(include_url=False, include_context=False, include_input=False)[0]
        problem = problem or f"{'.'.join(map(str, fault['loc']))}: {fault['msg']}"
        if not _remove_invalid_part(plain, fault["loc"], is_missing=fault["type"] == "missing"):
            break
    return DecodeResult(None, problem)


def _remove_invalid_part(plain: Any, error_path: tuple[int | str, ...], *, is_missing: bool) -> bool:
    """Delete the value at a pydantic error's path, or the object that lacks a required field.

    Return False if that would be the whole object.
    """
    # Follow the path, recording each (container, key) on the way.
    steps: list[tuple[Any, int | str]] = []
    current = plain
    for part in error_path[:-1] if is_missing else error_path:
        # A step that is not in the data is the name of the union member that pydantic tried, and is skipped.
        if _has_item(current, part):
            steps.append((current, part))
            current = current[part]
    if not steps:
        return False
    parent, part = steps[-1]
    del parent[part]
    return True


def _has_item(plain: Any, part: int | str) -> bool:
    """Return whether a decoded dict has this key, or a decoded list has this index."""
    if isinstance(plain, dict):
        return part in plain
    return isinstance(plain, list) and isinstance(part, int) and part < len(plain)


def extract_string_field(data: bytes, name: str) -> str:
    """Extract one string field from an otherwise undecodable object. Return an empty string if it is missing."""
    try:
        plain = msgpack.unpackb(data)
    except (msgpack.UnpackException, ValueError):
        return ""
    value = plain.get(name) if isinstance(plain, dict) else None
    return value if isinstance(value, str) else ""


def preserve_unknown_fields(
    kind: type[ModelT], stored: bytes, updated: bytes, resolve_reference: ReferenceResolver = msgpack.ExtType
) -> bytes:
    """Return `updated` with the fields of `stored` that this release does not understand copied into it."""
    decoded = decode_tolerantly(kind, stored, resolve_reference).value
    if decoded is None:
        return updated
    plain = msgpack.unpackb(updated)
    _restore_unchanged_fields(msgpack.unpackb(stored), msgpack.unpackb(encode(decoded)), plain)
    return msgpack.packb(plain, use_bin_type=True)


def _restore_unchanged_fields(stored: dict[str, Any], understood: dict[str, Any], updated: dict[str, Any]) -> None:
    """Put the stored value, with its unknown parts, back into each field of `updated` that the writer did not change.

    `understood` is the stored object as this release decoded it, which is what the writer started from.
    """
    for name, stored_value in stored.items():
        understood_value = understood.get(name)
        updated_value = updated.get(name)
        if updated_value == understood_value:
            updated[name] = stored_value
        elif isinstance(stored_value, dict) and isinstance(understood_value, dict) and isinstance(updated_value, dict):
            _restore_unchanged_fields(stored_value, understood_value, updated_value)
