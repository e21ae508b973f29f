"""Flattening of the agent's internal counters for `/metrics`."""

from collections.abc import Callable, Mapping

from msgspec import Struct
from msgspec.structs import fields

Counters = Callable[[], Mapping[str, Mapping[str, int]]]
"""Returns the agent's counters: component -> name -> count."""


def flatten_counters(counters: Struct, prefix: str = "") -> dict[str, int]:
    """Collect the integer fields of a struct into a flat dict, naming nested ones `outer_inner`."""
    flat: dict[str, int] = {}
    for field in fields(counters):
        value = getattr(counters, field.name)
        if isinstance(value, Struct):
            flat |= flatten_counters(value, f"{prefix}{field.name}_")
        elif isinstance(value, int):
            flat[prefix + field.name] = value
    return flat
