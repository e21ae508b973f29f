"""Reads objects that a newer release may have written: as much of them as is understood, never nothing.

An object with a field, a value or a kind of value that is unknown here is not absent. Whoever reads it gets what is
left when the unknown parts are taken out, and is told that there were some. What rests on such an object is decided by
those who use it (`ClusterState.unreadable`); who writes it anew gives back what was not understood (`carried_over`).
"""

from collections.abc import Callable
from math import inf
from typing import Any, Generic

import msgpack
from msgspec import Struct
from pydantic import ValidationError

from swarmlet.model.frozen import ModelT, encode

PARTS_MAX = 100
"""So many parts are taken out at most: with more of them it is something else altogether."""


class Reading(Struct, Generic[ModelT], frozen=True):
    value: ModelT | None
    """None: nothing of it makes sense here."""
    problem: str = ""
    """The first thing that was not understood; empty where all was."""


Refer = Callable[[int, bytes], Any]
"""What a reference in an object stands for (`references`), by msgpack's code for it and the key."""


def read(kind: type[ModelT], data: bytes, refer: Refer = msgpack.ExtType, faults_max: float = inf) -> Reading[ModelT]:
    """`faults_max`: for data that a peer may have crafted, since each fault costs another pass over all of it."""
    try:
        plain = msgpack.unpackb(data, ext_hook=refer)
    except (msgpack.UnpackException, ValueError) as error:
        return Reading(None, str(error) or type(error).__name__)
    return understood(kind, plain, faults_max)


def understood(kind: type[ModelT], plain: Any, faults_max: float = inf) -> Reading[ModelT]:
    """Of an object as plain data, which loses what is not understood."""
    problem = ""
    for _ in range(PARTS_MAX):
        try:
            return Reading(kind.model_validate(plain), problem)
        except ValidationError as error:
            if error.error_count() > faults_max:
                return Reading(None, f"{error.error_count()} parts are not understood")
            fault = error.errors(include_url=False, include_context=False, include_input=False)[0]
        problem = problem or f"{'.'.join(map(str, fault['loc']))}: {fault['msg']}"
        if not _take_out(plain, fault["loc"], is_missing=fault["type"] == "missing"):
            break
    return Reading(None, problem)


def _take_out(plain: Any, place: tuple[int | str, ...], *, is_missing: bool) -> bool:
    """Take out what is at fault; or, where something is missing, what it is missing in. False where that is all."""
    steps: list[tuple[Any, int | str]] = []
    below = plain
    for part in place[:-1] if is_missing else place:
        if _has(below, part):  # else it says which kind of value was tried
            steps.append((below, part))
            below = below[part]
    if not steps:
        return False
    around, part = steps[-1]
    del around[part]
    return True


def _has(plain: Any, part: int | str) -> bool:
    if isinstance(plain, dict):
        return part in plain
    return isinstance(plain, list) and isinstance(part, int) and part < len(plain)


def text_field(data: bytes, name: str) -> str:
    """One field of an object that may be unreadable otherwise; empty where it isn't there."""
    try:
        plain = msgpack.unpackb(data)
    except (msgpack.UnpackException, ValueError):
        return ""
    found = plain.get(name) if isinstance(plain, dict) else None
    return found if isinstance(found, str) else ""


def carried_over(kind: type[ModelT], before: bytes, after: bytes, refer: Refer = msgpack.ExtType) -> bytes:
    """`after`, and with it those fields of `before` that are not understood here."""
    found = read(kind, before, refer).value
    if found is None:
        return after
    plain = msgpack.unpackb(after)
    _carry(msgpack.unpackb(before), msgpack.unpackb(encode(found)), plain)
    return msgpack.packb(plain, use_bin_type=True)


def _carry(before: dict[str, Any], understood: dict[str, Any], after: dict[str, Any]) -> None:
    """What the writer left as it had read it stays as it was."""
    for name, value in before.items():
        read_as, wanted = understood.get(name), after.get(name)
        if wanted == read_as:
            after[name] = value
        elif isinstance(value, dict) and isinstance(read_as, dict) and isinstance(wanted, dict):
            _carry(value, read_as, wanted)
