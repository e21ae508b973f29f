"""Merge two YAML trees by Compose's rules, for override files and for `extends`.

Source: https://github.com/compose-spec/compose-spec/blob/main/13-merge.md. Mappings merge key by key, lists are
concatenated and scalars are replaced. Exceptions are declared with each key (`KeyOptions`). Keys with a short and a
long syntax are first normalized by `form`. Lists with a `unique` identity (a volume's target, a variable's name) keep
the later item at the earlier item's position. A list under `x-swarmlet` is ordered (steps, rules), so the later list
replaces the earlier. `!reset` removes a key and `!override` replaces the earlier value.
"""

from collections.abc import Callable

from msgspec.structs import replace

from swarmlet.workloads.compose.parse_context import compose_error_at
from swarmlet.workloads.compose.top_level import child_key_pattern, key_has_effect, merge_options_for
from swarmlet.workloads.compose.yaml_nodes import (
    Mapping,
    MappingEntry,
    MergeTag,
    Node,
    Scalar,
    Sequence,
    is_null,
    map_children,
)

_EXTENSION_SEGMENT = ".x-swarmlet."


def merge(base: Node, override: Node, pattern: str) -> Node:
    """Merge `override`, from the later file, into `base`. `pattern` is the path pattern of their key."""
    rules = merge_options_for(pattern)
    if override.tag is MergeTag.OVERRIDE or ("replaces" in rules and rules["replaces"](base, override)):
        return override
    if "form" in rules:
        base, override = rules["form"](base), rules["form"](override)
    merged = _merge_by_kind(base, override, pattern)
    return _deduplicate(merged, rules["unique"]) if "unique" in rules and isinstance(merged, Sequence) else merged


def apply_merge_tags(node: Node) -> Node:
    """Remove `!reset` keys and all merge tags from a tree that is fully merged."""
    node = node if node.tag is MergeTag.MERGE else replace(node, tag=MergeTag.MERGE)
    if isinstance(node, Mapping):
        node = replace(node, entries=tuple(entry for entry in node.entries if entry.value.tag is not MergeTag.RESET))
    return map_children(node, lambda value, _: apply_merge_tags(value))


def rebase_relative_paths(node: Node, folder: str, pattern: str = "") -> Node:
    """Rewrite the relative paths of an included or extended file to start at the stack's directory."""
    if not folder:
        return node
    moved = merge_options_for(pattern.removesuffix("[]").removesuffix(".*")).get("moved")
    if moved and isinstance(node, Scalar) and not is_null(node):
        return replace(node, text=moved(folder, node.text))
    return map_children(node, lambda value, key: rebase_relative_paths(value, folder, child_key_pattern(pattern, key)))


def _merge_by_kind(base: Node, override: Node, pattern: str) -> Node:
    if is_null(base) or isinstance(base, Scalar):
        return override
    if is_null(override):
        return base
    if isinstance(base, Mapping) and isinstance(override, Mapping):
        return _merge_mappings(base, override, pattern)
    if isinstance(base, Sequence) and isinstance(override, Sequence):
        return override if _EXTENSION_SEGMENT in pattern else replace(base, items=(*base.items, *override.items))
    if not key_has_effect(pattern):
        return override
    message = (
        f"{override.kind} cannot be merged into {base.kind} ({base.place}), write {base.kind}, or !override before it"
    )
    raise compose_error_at(override, message)


def _merge_mappings(base: Mapping, override: Mapping, pattern: str) -> Mapping:
    merged = {entry.key: entry for entry in base.entries}
    for entry in override.entries:
        before = merged.get(entry.key)
        if entry.value.tag is MergeTag.RESET:
            merged.pop(entry.key, None)
        elif before is None:
            merged[entry.key] = entry
        else:
            value = merge(before.value, entry.value, child_key_pattern(pattern, entry.key))
            merged[entry.key] = MappingEntry(entry.key, entry.place, value)
    return replace(base, entries=tuple(merged.values()))


def _deduplicate(node: Sequence, key: Callable[[Node], str]) -> Node:
    """Deduplicate a list by `key`, keeping the last item at the position of the first."""
    kept: dict[str, Node] = {}
    for index, item in enumerate(node.items):
        kept[key(item) or f"\0{index}"] = item
    return node if len(kept) == len(node.items) else replace(node, items=tuple(kept.values()))
