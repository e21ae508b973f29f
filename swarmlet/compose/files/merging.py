"""Merge YAML trees by Compose's rules. A `pattern` is a key's path with wildcards, such as `services.*.ports`.

Source: https://github.com/compose-spec/compose-spec/blob/main/13-merge.md. Mappings merge key by key, lists are
concatenated and scalars are replaced. Exceptions are declared with each key (`KeyOptions`). Keys with a short and a
long syntax first pass through `normalize`. Lists with an `item_identity` (a volume's target, a variable's name) keep
the later item at the earlier item's position. A list under `x-swarmlet` is ordered (steps, rules), so the later list
replaces the earlier. A null keeps the earlier value, except as the value of a variable or label.

As in compose-go, tags are a separate step: the keys that are tagged `!reset` or `!override` are removed from the
earlier tree (`remove_tagged_keys`), and the later tree is then merged without its tags (`apply_merge_tags`).
"""

from collections.abc import Callable

from msgspec.structs import replace

from swarmlet.compose.normalization import assignments_to_mapping
from swarmlet.compose.parse_context import ParseContext, compose_error_at
from swarmlet.compose.top_level import child_key_pattern, is_declared, key_has_effect, merge_options_for
from swarmlet.compose.yaml_nodes import (
    Mapping,
    MappingEntry,
    MergeTag,
    Node,
    Scalar,
    Sequence,
    is_null,
    map_children,
    trees_equal,
    walk_tree,
)
from swarmlet.model.warnings import WarningKind

_EXTENSION_SEGMENT = ".x-swarmlet."


def merge(base: Node, override: Node, pattern: str) -> Node:
    """Merge `override`, from the later file, into `base`. `pattern` is the path pattern of their key."""
    rules = merge_options_for(pattern)
    if "replace_if" in rules and rules["replace_if"](base, override):
        return override
    if "normalize" in rules:
        normalize = rules["normalize"]
        base = normalize(base)
        override = normalize(override)

    merged = _merge_by_kind(base, override, pattern)
    if "item_identity" in rules and isinstance(merged, Sequence):
        return _deduplicate(merged, rules["item_identity"])
    return merged


def holds_assignments(pattern: str) -> bool:
    """Return whether the key at a path pattern holds variables or labels, as a mapping or a list of `NAME=value`."""
    return merge_options_for(pattern).get("normalize") is assignments_to_mapping


def remove_tagged_keys(base: Node, later: Node, pattern: str, context: ParseContext, is_extended: bool = False) -> Node:
    """Remove the keys from `base` that `later` tags with `!reset` or `!override`.

    `is_extended` means that `base` is the base service of an `extends`. That only affects a warning: Docker Compose has
    not converted such a service's lists of names (such as `networks`) to mappings, so it ignores `!reset` in them.
    """
    if not isinstance(later, Mapping) or all(node.tag is MergeTag.MERGE for node in walk_tree(later)):
        return base  # `later` has no tagged keys
    normalize = merge_options_for(pattern).get("normalize")
    mapping = normalize(base) if normalize and not isinstance(base, Mapping) else base
    if not isinstance(mapping, Mapping):
        return base

    # Docker Compose cannot `!reset` one name in a value that it holds as a list, so such a tag gets a warning below.
    is_list_for_compose = mapping.is_list_in_compose or (
        isinstance(base, Sequence) and (is_extended or holds_assignments(pattern))
    )

    base_entries = {entry.key: entry for entry in mapping.entries}
    for entry in later.entries:
        if entry.key not in base_entries:
            continue
        if entry.value.tag is MergeTag.MERGE:  # the value has no tag
            # The key itself stays, but keys below it may be tagged.
            base_entry = base_entries[entry.key]
            child_pattern = child_key_pattern(pattern, entry.key)
            value = remove_tagged_keys(base_entry.value, entry.value, child_pattern, context, is_extended)
            base_entries[entry.key] = replace(base_entry, value=value)
            continue
        del base_entries[entry.key]
        if is_list_for_compose and entry.value.tag is MergeTag.RESET:
            context.warn(
                WarningKind.RESET_IN_LIST,
                entry,
                "is removed, but Docker Compose would keep it: write !override before all the names",
            )
    return replace(mapping, entries=tuple(base_entries.values()), is_list_in_compose=is_list_for_compose)


def remove_repeated_items(node: Node, context: ParseContext, pattern: str = "") -> Node:
    """Deduplicate the lists of a single file by `item_identity`, warning about items that replace a different one."""
    if not is_declared(pattern):
        return node
    identify = merge_options_for(pattern).get("item_identity")
    if identify is None or not isinstance(node, Sequence):
        return map_children(
            node, lambda value, key: remove_repeated_items(value, context, child_key_pattern(pattern, key))
        )
    items_by_identity: dict[str, Node] = {}
    for item in filter(identify, node.items):  # an item without an identity cannot repeat another
        earlier_item = items_by_identity.get(identify(item), item)
        if not trees_equal(earlier_item, item):
            context.warn(
                WarningKind.REPEATED_ITEM,
                item,
                f"overrides the item in line {earlier_item.place.line}, remove one of the two",
            )
        items_by_identity[identify(item)] = item
    return _deduplicate(node, identify)


def apply_merge_tags(node: Node) -> Node:
    """Remove `!reset` keys and all merge tags from a tree."""
    if node.tag is not MergeTag.MERGE:  # `MERGE` stands for no tag
        node = replace(node, tag=MergeTag.MERGE)
    if isinstance(node, Mapping):
        node = replace(node, entries=tuple(entry for entry in node.entries if entry.value.tag is not MergeTag.RESET))
    return map_children(node, lambda value, _: apply_merge_tags(value))


def rebase_relative_paths(node: Node, folder: str, pattern: str = "") -> Node:
    """Rewrite the relative paths of an included or extended file to start at the stack's directory."""
    if not folder:
        return node
    # A list item or named entry uses the `rebase_path` function of the key that contains it.
    rebase_path = merge_options_for(pattern.removesuffix("[]").removesuffix(".*")).get("rebase_path")
    if rebase_path and isinstance(node, Sequence) and (normalize := merge_options_for(pattern).get("normalize")):
        node = normalize(node)  # in `NAME=path`, only the value is a path
    if rebase_path and isinstance(node, Scalar) and node.text and not is_null(node):
        return replace(node, text=rebase_path(folder, node.text))
    return map_children(node, lambda value, key: rebase_relative_paths(value, folder, child_key_pattern(pattern, key)))


def _merge_by_kind(base: Node, override: Node, pattern: str) -> Node:
    """Merge two values according to their YAML types. Raises `ComposeError` if the types are incompatible."""
    if is_null(override):
        return base
    if isinstance(base, Scalar):
        return override
    if isinstance(base, Mapping) and isinstance(override, Mapping):
        return _merge_mappings(base, override, pattern)
    if isinstance(base, Sequence) and isinstance(override, Sequence):
        # Lists under `x-swarmlet` are ordered steps or rules, so they are replaced. Other lists are concatenated.
        return override if _EXTENSION_SEGMENT in pattern else replace(base, items=(*base.items, *override.items))
    # The types are incompatible. That does not matter for a key that swarmlet does not implement.
    if not key_has_effect(pattern):
        return override
    message = (
        f"{override.kind} cannot be merged into {base.kind} ({base.place}), write {base.kind}, or !override before it"
    )
    raise compose_error_at(override, message)


def _merge_mappings(base: Mapping, override: Mapping, pattern: str) -> Mapping:
    """Merge two mappings key by key. Variables and labels are replaced whole, so that a null value takes effect."""
    merged = {entry.key: entry for entry in base.entries}
    is_assignments = holds_assignments(pattern)
    for entry in override.entries:
        base_entry = merged.get(entry.key)
        if base_entry is None or is_assignments:
            merged[entry.key] = entry
        else:
            value = merge(base_entry.value, entry.value, child_key_pattern(pattern, entry.key))
            merged[entry.key] = MappingEntry(entry.key, entry.place, value)
    # Docker Compose turns merged variables and labels into a list, which matters for a later `!reset`.
    return replace(base, entries=tuple(merged.values()), is_list_in_compose=is_assignments)


def _deduplicate(node: Sequence, identify: Callable[[Node], str]) -> Node:
    """Deduplicate a list by `identify`, keeping the last of equal items at the position of the first."""
    items_by_identity: dict[str, Node] = {}
    for index, item in enumerate(node.items):
        # An item without an identity gets a unique key, so that it is never dropped.
        items_by_identity[identify(item) or f"\0{index}"] = item
    return node if len(items_by_identity) == len(node.items) else replace(node, items=tuple(items_by_identity.values()))
