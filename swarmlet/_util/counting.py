"""Counters of the agent's parts, flattened into names and numbers for `/metrics`."""

from collections.abc import Callable, Mapping

from msgspec import Struct
from msgspec.structs import fields

Counters = Callable[[], Mapping[str, Mapping[str, int]]]
"""The agent's counters: part -> name -> count."""


def counters_of(counters: Struct, prefix: str = "") -> dict[str, int]:
    """All whole numbers of it, nested ones under `outer_inner`."""
    found: dict[str, int] = {}
    for field in fields(counters):
        value = getattr(counters, field.name)
        if isinstance(value, Struct):
            found |= counters_of(value, f"{prefix}{field.name}_")
        elif isinstance(value, int):
            found[prefix + field.name] = value
    return found
