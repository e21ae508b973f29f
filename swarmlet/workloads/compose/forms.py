"""Normalize Compose's alternative syntaxes so that two values can be merged.

These are the shared `form`, `unique`, `replaces` and `moved` callbacks of key declarations.
"""

from collections.abc import Callable
from posixpath import isabs, join, normpath

from msgspec.structs import replace

from swarmlet.workloads.compose.marks import Mapping, MappingEntry, Node, Scalar, Sequence, is_null, value_in


def as_pairs(node: Node) -> Node:
    """Convert a list of `NAME=value` strings to a mapping. Other nodes are returned unchanged."""
    if not isinstance(node, Sequence) or not all(isinstance(item, Scalar) for item in node.items):
        return node
    return Mapping(node.place, node.path, tuple(_pair(item) for item in node.items if isinstance(item, Scalar)))


def as_list(node: Node) -> Node:
    """Wrap a single scalar in a list. Other nodes are returned unchanged."""
    return Sequence(node.place, node.path, (node,)) if isinstance(node, Scalar) and not is_null(node) else node


def as_mapping(value: Callable[[Node], Node]) -> Callable[[Node], Node]:
    """Return a function that converts a list of names to a mapping, with `value` supplying each name's value."""

    def form(node: Node) -> Node:
        if not isinstance(node, Sequence):
            return node
        names = {item.text: item for item in node.items if isinstance(item, Scalar)}
        entries = (MappingEntry(name, item.place, value(item)) for name, item in names.items())
        return Mapping(node.place, node.path, tuple(entries))

    return form


def null(item: Node) -> Scalar:
    """Return a YAML null at the location of `item`."""
    return Scalar(item.place, item.path, "", plain=True)


def always(_base: Node, _over: Node) -> bool:
    """Return True, so that a later value always replaces the earlier one."""
    return True


def unless_both_mappings(base: Node, override: Node) -> bool:
    """Return whether a later value replaces the earlier one: it does unless both are mappings."""
    return not (isinstance(base, Mapping) and isinstance(override, Mapping))


def text_of(node: Node | None) -> str:
    """Return a scalar's text, or "" for any other node."""
    return node.text if isinstance(node, Scalar) else ""


def name_of(node: Node) -> str:
    """Return the name part of a `NAME=value` scalar."""
    return text_of(node).partition("=")[0]


def value_at(node: Node | None, key: str) -> str:
    """Return the scalar text under a mapping's key, or "" if there is none."""
    return text_of(value_in(node, key))


def text_or(key: str) -> Callable[[Node], str]:
    """Return a function that gets the text of the short syntax, or of `key` in the long syntax."""
    return lambda node: text_of(node) or value_at(node, key)


def resolved(folder: str, path: str) -> str:
    """Join a relative `path` to `folder`, which is relative to the stack's directory ("" for that directory)."""
    return path if not folder or isabs(path) else normpath(join(folder, path))


def _pair(item: Scalar) -> MappingEntry:
    name, equals, value = item.text.partition("=")
    return MappingEntry(name, item.place, replace(item, text=value, plain=False) if equals else null(item))
