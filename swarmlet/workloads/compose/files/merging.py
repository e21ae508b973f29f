"""Two trees made one by Compose's rules: of several files, of a service and the one it extends.

Source: https://github.com/compose-spec/compose-spec/blob/main/13-merge.md. Mappings are merged key by key, lists are
appended, a value replaces the one before it. What is special about a key stands at its declaration (`key.Options`):
keys that have a short and a long form are brought into one `form` first; lists whose items are `unique` in something
(a volume's target, a variable's name) keep the later item of each, at the earlier one's place. A list below
`x-swarmlet` is one value (steps, rules in their order): the later one counts. `!reset` takes a key out, `!override`
puts a value in place of all that was there before.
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


def merge(base: Node, over: Node, pattern: str) -> Node:
    """`over`, from the later file, merged into `base`; `pattern` says which key's values they are."""
    rules = rules_of(pattern)
    if over.tag is Tag.OVERRIDE or ("replaces" in rules and rules["replaces"](base, over)):
        return over
    if "form" in rules:
        base, over = rules["form"](base), rules["form"](over)
    merged = _plain(base, over, pattern)
    return _unique(merged, rules["unique"]) if "unique" in rules and isinstance(merged, Sequence) else merged


def settled(node: Node) -> Node:
    """Without the keys that were to be reset, and without tags: nothing is merged into it any more."""
    node = node if node.tag is Tag.MERGE else replace(node, tag=Tag.MERGE)
    if isinstance(node, Mapping):
        node = replace(node, entries=tuple(entry for entry in node.entries if entry.value.tag is not Tag.RESET))
    return with_values(node, lambda value, _: settled(value))


def rebase(node: Node, folder: str, pattern: str = "") -> Node:
    """Relative paths of a file that lies elsewhere (`include`, `extends`), made relative to the stack's own folder."""
    if not folder:
        return node
    moved = rules_of(pattern.removesuffix("[]").removesuffix(".*")).get("moved")
    if moved and isinstance(node, Scalar) and not is_null(node):
        return replace(node, text=moved(folder, node.text))
    return with_values(node, lambda value, key: rebase(value, folder, below_pattern(pattern, key)))


def _plain(base: Node, over: Node, pattern: str) -> Node:
    if is_null(base) or isinstance(base, Scalar):
        return over
    if is_null(over):
        return base
    if isinstance(base, Mapping) and isinstance(over, Mapping):
        return _mappings(base, over, pattern)
    if isinstance(base, Sequence) and isinstance(over, Sequence):
        return over if _OURS in pattern else replace(base, items=(*base.items, *over.items))
    if not has_effect(pattern):
        return over
    message = f"{over.kind} cannot be merged into {base.kind} ({base.place}), write {base.kind}, or !override before it"
    raise refused(over, message)


def _mappings(base: Mapping, over: Mapping, pattern: str) -> Mapping:
    merged = {entry.key: entry for entry in base.entries}
    for entry in over.entries:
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
    """The list with the last item of each key, where its first one stood."""
    kept: dict[str, Node] = {}
    for at, item in enumerate(node.items):
        kept[key(item) or f"\0{at}"] = item
    return node if len(kept) == len(node.items) else replace(node, items=tuple(kept.values()))
