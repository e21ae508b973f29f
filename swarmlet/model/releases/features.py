"""The cluster's feature level: what all members understand, and values as members of a lower level can read them.

The level is an object in the store, `features/level`, written when the cluster is founded.
The leader raises it (`controllers.nodes.feature_level`). Whoever writes an object or a gossip record
passes it through `at_level` first; that costs nothing once the level is this release's own. What came when is in
`model.releases.versions`.
"""

from collections.abc import Mapping, Sequence
from enum import Enum
from typing import Any, TypeVar

from pydantic import Field

from swarmlet.errors import SwarmletError
from swarmlet.model.frozen import Frozen, Stored
from swarmlet.model.releases.versions import ADDED, Added, Instead

FEATURES = "features/"
FEATURE_LEVEL = FEATURES + "level"

ModelT = TypeVar("ModelT", bound=Frozen)


class FeatureLevel(Stored, key=FEATURE_LEVEL):
    """In the store: what is written at most. In a node's gossip record: what it understands."""

    level: int = Field(ge=1)


class NeedsUpgrade(SwarmletError):
    """A write has something that a member could not read."""

    def __init__(self, what: str, level: int, behind: Sequence[str] = ()) -> None:
        who = f" ({', '.join(behind)})" if behind else ""
        super().__init__(
            f"{what} can't be used before all nodes are upgraded{who}: an older node could not read it. "
            "Upgrade them, or `swarmlet node forget` those that never return, then try again; or leave it out"
        )
        self.what = what
        self.level = level

    def naming(self, behind: Sequence[str]) -> "NeedsUpgrade":
        """The same, with the names of the nodes that are still to be upgraded."""
        return NeedsUpgrade(self.what, self.level, behind)


def at_level(value: ModelT, level: int, added: Mapping[str, Added] = ADDED) -> ModelT:
    """The value as all members of a level can read it: itself, where it has nothing newer. Raises `NeedsUpgrade`."""
    newer = {name: row for name, row in added.items() if row.level > level}
    lowered: ModelT = _lowered(value, newer) if newer else value
    return lowered


def _lowered(value: Any, newer: Mapping[str, Added]) -> Any:
    """The very same value where nothing in it is newer."""
    match value:
        case Frozen():
            changes = {name: after for name, before, after in _fields(value, newer) if after is not before}
            return value.model_copy(update=changes) if changes else value
        case Enum() if (row := newer.get(f"{type(value).__name__}.{value.value}")) is not None:
            return type(value)(_instead(row, None))
        case tuple():
            items = [_lowered(each, newer) for each in value]
            return value if all(a is b for a, b in zip(items, value, strict=True)) else tuple(items)
        case dict():
            below = {key: _lowered(each, newer) for key, each in value.items()}
            return value if all(below[key] is each for key, each in value.items()) else below
        case _:
            return value


def _fields(value: Frozen, newer: Mapping[str, Added]) -> list[tuple[str, Any, Any]]:
    """(name, as it is, as it is to be)"""
    found = []
    for name, declared in type(value).model_fields.items():
        before, row = getattr(value, name), newer.get(f"{type(value).__name__}.{name}")
        default = declared.get_default(call_default_factory=True)
        if row is not None and (row.is_new(before) if row.is_new else before != default):
            after = _instead(row, default)
        else:
            after = _lowered(before, newer)
        found.append((name, before, after))
    return found


def _instead(row: Added, default: Any) -> Any:
    if row.instead is Instead.REFUSED:
        raise NeedsUpgrade(row.what, row.level)
    return default if row.instead is Instead.DEFAULT else row.instead
