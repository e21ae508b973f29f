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
from swarmlet.model.frozen import CheckedModel, StoredModel
from swarmlet.model.releases.versions import VERSIONED_FEATURES, DowngradeAction, VersionedFeature

FEATURES = "features/"
FEATURE_LEVEL = FEATURES + "level"

ModelT = TypeVar("ModelT", bound=CheckedModel)


class FeatureLevel(StoredModel, key=FEATURE_LEVEL):
    """A compatibility version: in the store, the highest that may be used; in gossip, the highest a node supports."""

    level: int = Field(ge=1)


class NeedsUpgrade(SwarmletError):
    """A write uses a feature that some member's release does not support."""

    def __init__(self, what: str, level: int, outdated_nodes: Sequence[str] = ()) -> None:
        node_list = f" ({', '.join(outdated_nodes)})" if outdated_nodes else ""
        super().__init__(
            f"{what} can't be used before all nodes are upgraded{node_list}: an older node could not read it. "
            "Upgrade them, or `swarmlet machine rm --force` those that never return, then try again; or leave it out"
        )
        self.what = what
        self.level = level

    def with_outdated_nodes(self, outdated_nodes: Sequence[str]) -> "NeedsUpgrade":
        """Return a copy of the error that lists the nodes still to be upgraded."""
        return NeedsUpgrade(self.what, self.level, outdated_nodes)


def downgrade_to_level(value: ModelT, level: int, added: Mapping[str, VersionedFeature] = VERSIONED_FEATURES) -> ModelT:
    """Downgrade a value so that members at `level` can read it. Raises `NeedsUpgrade` if that is impossible."""
    newer_features = {name: feature for name, feature in added.items() if feature.level > level}
    downgraded: ModelT = _downgrade(value, newer_features) if newer_features else value
    return downgraded


def _downgrade(value: Any, newer_features: Mapping[str, VersionedFeature]) -> Any:
    """Return a value without the features in `newer_features`, recursively. An unchanged value is not copied."""
    match value:
        case CheckedModel():
            changes = _downgrade_fields(value, newer_features)
            return value.model_copy(update=changes) if changes else value
        case Enum():
            enum_class = type(value)
            feature = newer_features.get(f"{enum_class.__name__}.{value.value}")
            if feature is None:
                return value
            return enum_class(_fallback_value(feature, default=None))
        case tuple() | list():
            items = [_downgrade(item, newer_features) for item in value]
            is_unchanged = all(new_item is old_item for new_item, old_item in zip(items, value, strict=True))
            if is_unchanged:
                return value
            return items if isinstance(value, list) else tuple(items)
        case dict():
            entries = {key: _downgrade(item, newer_features) for key, item in value.items()}
            is_unchanged = all(entries[key] is item for key, item in value.items())
            return value if is_unchanged else entries
        case _:
            return value


def _downgrade_fields(value: CheckedModel, newer_features: Mapping[str, VersionedFeature]) -> dict[str, Any]:
    """Return the downgraded value of each field that must change, by name."""
    changes = {}
    for name, declared in type(value).model_fields.items():
        current = getattr(value, name)
        feature = newer_features.get(f"{type(value).__name__}.{name}")
        default = declared.get_default(call_default_factory=True)
        if feature is not None and _is_feature_used(feature, current, default):
            downgraded = _fallback_value(feature, default)
        else:
            downgraded = _downgrade(current, newer_features)  # something nested in the field may still be too new
        if downgraded is not current:
            changes[name] = downgraded
    return changes


def _is_feature_used(feature: VersionedFeature, current: Any, default: Any) -> bool:
    """Return whether a field's current value is one that older releases cannot read."""
    if feature.is_new:  # older releases know the field, and reject only some of its values
        return feature.is_new(current)
    return bool(current != default)  # the whole field is new


def _fallback_value(feature: VersionedFeature, default: Any) -> Any:
    """Return what to write in place of a feature that is too new. Raises `NeedsUpgrade` if it has no substitute."""
    if feature.instead is DowngradeAction.REFUSED:
        raise NeedsUpgrade(feature.what, feature.level)
    return default if feature.instead is DowngradeAction.DEFAULT else feature.instead
