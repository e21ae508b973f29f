"""The cluster feature level, and the downgrading of values so that older members can read them.

The level is stored under `features/level` when the cluster is bootstrapped, and the leader raises it
(`controllers.nodes.feature_level`). Every object and gossip record passes through `downgrade_to_level` before it is
written, which is free once the cluster is at this release's level. `model.releases.versions` lists what each level
added.
"""

from collections.abc import Mapping, Sequence
from enum import Enum
from typing import Any, TypeVar

from pydantic import Field

from swarmlet.errors import SwarmletError
from swarmlet.model.frozen import FrozenModel, StoredModel
from swarmlet.model.releases.versions import VERSIONED_FEATURES, DowngradeAction, VersionedFeature

FEATURES = "features/"
FEATURE_LEVEL = FEATURES + "level"

ModelT = TypeVar("ModelT", bound=FrozenModel)


class FeatureLevel(StoredModel, key=FEATURE_LEVEL):
    """A compatibility version: in the store, the highest that may be used; in gossip, the highest a node supports."""

    level: int = Field(ge=1)


class NeedsUpgrade(SwarmletError):
    """A write uses a feature that some member's release does not support."""

    def __init__(self, what: str, level: int, behind: Sequence[str] = ()) -> None:
        who = f" ({', '.join(behind)})" if behind else ""
        super().__init__(
            f"{what} can't be used before all nodes are upgraded{who}: an older node could not read it. "
            "Upgrade them, or `swarmlet node forget` those that never return, then try again; or leave it out"
        )
        self.what = what
        self.level = level

    def with_outdated_nodes(self, behind: Sequence[str]) -> "NeedsUpgrade":
        """Return a copy of the error that lists the nodes still to be upgraded."""
        return NeedsUpgrade(self.what, self.level, behind)


def downgrade_to_level(value: ModelT, level: int, added: Mapping[str, VersionedFeature] = VERSIONED_FEATURES) -> ModelT:
    """Downgrade a value so that members at `level` can read it. Raises `NeedsUpgrade` if that is impossible."""
    newer_features = {name: feature for name, feature in added.items() if feature.level > level}
    downgraded: ModelT = _downgrade(value, newer_features) if newer_features else value
    return downgraded


def _downgrade(value: Any, newer: Mapping[str, VersionedFeature]) -> Any:
    """Downgrade a value recursively. Return the same object if nothing changes."""
    match value:
        case FrozenModel():
            changes = {name: after for name, before, after in _fields(value, newer) if after is not before}
            return value.model_copy(update=changes) if changes else value
        case Enum() if (row := newer.get(f"{type(value).__name__}.{value.value}")) is not None:
            return type(value)(_fallback_value(row, None))
        case tuple():
            items = [_downgrade(item, newer) for item in value]
            is_unchanged = all(new_item is old_item for new_item, old_item in zip(items, value, strict=True))
            return value if is_unchanged else tuple(items)
        case dict():
            entries = {key: _downgrade(item, newer) for key, item in value.items()}
            return value if all(entries[key] is item for key, item in value.items()) else entries
        case _:
            return value


def _fields(value: FrozenModel, newer: Mapping[str, VersionedFeature]) -> list[tuple[str, Any, Any]]:
    """Return (name, current value, downgraded value) for each field."""
    fields = []
    for name, declared in type(value).model_fields.items():
        current = getattr(value, name)
        feature = newer.get(f"{type(value).__name__}.{name}")
        default = declared.get_default(call_default_factory=True)
        if feature is not None and (feature.is_new(current) if feature.is_new else current != default):
            downgraded = _fallback_value(feature, default)
        else:
            downgraded = _downgrade(current, newer)
        fields.append((name, current, downgraded))
    return fields


def _fallback_value(row: VersionedFeature, default: Any) -> Any:
    if row.instead is DowngradeAction.REFUSED:
        raise NeedsUpgrade(row.what, row.level)
    return default if row.instead is DowngradeAction.DEFAULT else row.instead
