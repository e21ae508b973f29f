"""The ways in which Compose lets one thing be written, brought into one, so that two of them can be merged.

These are the `form`, `unique`, `replaces` and `moved` of keys' declarations that several keys share.
"""

from collections.abc import Callable
from posixpath import isabs, join, normpath

from msgspec.structs import replace

from swarmlet.workloads.compose.marks import Mapping, MappingEntry, Node, Scalar, Sequence, is_null, value_in


def as_pairs(node: Node) -> Node:
    """Names with values: a list of NAME=value as a mapping."""
    if not isinstance(node, Sequence) or not all(isinstance(item, Scalar) for item in node.items):
        return node
    return Mapping(node.place, node.path, tuple(_pair(item) for item in node.items if isinstance(item, Scalar)))


def as_list(node: Node) -> Node:
    """One value or a list of them."""
    return Sequence(node.place, node.path, (node,)) if isinstance(node, Scalar) and not is_null(node) else node


def as_mapping(value: Callable[[Node], Node]) -> Callable[[Node], Node]:
    """A list of names, or a mapping with more about each: `value` is what a name alone means."""

    def form(node: Node) -> Node:
        if not isinstance(node, Sequence):
            return node
        names = {item.text: item for item in node.items if isinstance(item, Scalar)}
        entries = (MappingEntry(name, item.place, value(item)) for name, item in names.items())
        return Mapping(node.place, node.path, tuple(entries))

    return form


def null(item: Node) -> Scalar:
    return Scalar(item.place, item.path, "", plain=True)


def always(_base: Node, _over: Node) -> bool:
    return True


def unless_both_mappings(base: Node, over: Node) -> bool:
    return not (isinstance(base, Mapping) and isinstance(over, Mapping))


def text_of(node: Node | None) -> str:
    return node.text if isinstance(node, Scalar) else ""


def name_of(node: Node) -> str:
    """Of `NAME=value`."""
    return text_of(node).partition("=")[0]


def value_at(node: Node | None, key: str) -> str:
    return text_of(value_in(node, key))


def text_or(key: str) -> Callable[[Node], str]:
    """Of the short form, or of this key of the long one."""
    return lambda node: text_of(node) or value_at(node, key)


def resolved(folder: str, path: str) -> str:
    """`path` as seen from the stack's folder; `folder` is the one it is relative to, `""` the stack's own."""
    return path if not folder or isabs(path) else normpath(join(folder, path))


def _pair(item: Scalar) -> MappingEntry:
    name, equals, value = item.text.partition("=")
    return MappingEntry(name, item.place, replace(item, text=value, plain=False) if equals else null(item))
