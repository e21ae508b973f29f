"""Merge two YAML trees by Compose's rules, for override files and for `extends`.

Source: https://github.com/compose-spec/compose-spec/blob/main/13-merge.md. Mappings merge key by key, lists are
concatenated and scalars are replaced. Exceptions are declared with each key (`Options`). Keys with a short and a long
syntax are first normalized by `form`. Lists with a `unique` identity (a volume's target, a variable's name) keep the
later item at the earlier item's position. A list under `x-swarmlet` is ordered (steps, rules), so the later list
replaces the earlier. `!reset` removes a key and `!override` replaces the earlier value.
"""

from collections.abc import Callable

from msgspec.structs import replace

from swarmlet.workloads.compose.file import below_pattern, has_effect, rules_of
from swarmlet.workloads.compose.marks import (
    Mapping,
    MappingEntry,
    Node,
    Scalar,
    Sequence,
    Tag,
    is_null,
    with_values,
)
from swarmlet.workloads.compose.reading import refused

_OURS = ".x-swarmlet."


def merge(base: Node, override: Node, pattern: str) -> Node:
    """Merge `override`, from the later file, into `base`. `pattern` is the path pattern of their key."""
    rules = rules_of(pattern)
    if override.tag is Tag.OVERRIDE or ("replaces" in rules and rules["replaces"](base, override)):
        return override
    if "form" in rules:
        base, override = rules["form"](base), rules["form"](override)
    merged = _plain(base, override, pattern)
    return _unique(merged, rules["unique"]) if "unique" in rules and isinstance(merged, Sequence) else merged


def settled(node: Node) -> Node:
    """Remove `!reset` keys and all merge tags from a tree that is fully merged."""
    node = node if node.tag is Tag.MERGE else replace(node, tag=Tag.MERGE)
    if isinstance(node, Mapping):
        node = replace(node, entries=tuple(entry for entry in node.entries if entry.value.tag is not Tag.RESET))
    return with_values(node, lambda value, _: settled(value))


def rebase(node: Node, folder: str, pattern: str = "") -> Node:
    """Rewrite the relative paths of an included or extended file to start at the stack's directory."""
    if not folder:
        return node
    moved = rules_of(pattern.removesuffix("[]").removesuffix(".*")).get("moved")
    if moved and isinstance(node, Scalar) and not is_null(node):
        return replace(node, text=moved(folder, node.text))
    return with_values(node, lambda value, key: rebase(value, folder, below_pattern(pattern, key)))


def _plain(base: Node, override: Node, pattern: str) -> Node:
    if is_null(base) or isinstance(base, Scalar):
        return override
    if is_null(override):
        return base
    if isinstance(base, Mapping) and isinstance(override, Mapping):
        return _mappings(base, override, pattern)
    if isinstance(base, Sequence) and isinstance(override, Sequence):
        return override if _OURS in pattern else replace(base, items=(*base.items, *override.items))
    if not has_effect(pattern):
        return override
    message = (
        f"{override.kind} cannot be merged into {base.kind} ({base.place}), write {base.kind}, or !override before it"
    )
    raise refused(override, message)


def _mappings(base: Mapping, override: Mapping, pattern: str) -> Mapping:
    merged = {entry.key: entry for entry in base.entries}
    for entry in override.entries:
        before = merged.get(entry.key)
        if entry.value.tag is Tag.RESET:
            merged.pop(entry.key, None)
        elif before is None:
            merged[entry.key] = entry
        else:
            value = merge(before.value, entry.value, below_pattern(pattern, entry.key))
            merged[entry.key] = MappingEntry(entry.key, entry.place, value)
    return replace(base, entries=tuple(merged.values()))


def _unique(node: Sequence, key: Callable[[Node], str]) -> Node:
    """Deduplicate a list by `key`, keeping the last item at the position of the first."""
    kept: dict[str, Node] = {}
    for index, item in enumerate(node.items):
        kept[key(item) or f"\0{index}"] = item
    return node if len(kept) == len(node.items) else replace(node, items=tuple(kept.values()))
