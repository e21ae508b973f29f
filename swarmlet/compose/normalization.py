"""Normalize Compose's alternative syntaxes so that two values can be merged.

These are the shared `normalize`, `item_identity`, `replace_if` and `rebase_path` callbacks of key declarations.
"""

from collections.abc import Callable
from posixpath import join, normpath

from msgspec.structs import replace

from swarmlet.compose.yaml_nodes import (
    Mapping,
    MappingEntry,
    Node,
    Scalar,
    Sequence,
    get_mapping_value,
    is_null,
)


def assignments_to_mapping(node: Node) -> Node:
    """Convert a list of `NAME=value` strings to a mapping, in which the last wins. Other nodes are unchanged."""
    if not isinstance(node, Sequence) or not all(isinstance(item, Scalar) for item in node.items):
        return node
    pairs = {assignment_name(item): _assignment_to_entry(item) for item in node.items if isinstance(item, Scalar)}
    return Mapping(node.place, node.path, tuple(pairs.values()))


def wrap_in_list(node: Node) -> Node:
    """Wrap a single scalar in a list. Other nodes are returned unchanged."""
    return Sequence(node.place, node.path, (node,)) if isinstance(node, Scalar) and not is_null(node) else node


def names_to_mapping(value: Callable[[Node], Node]) -> Callable[[Node], Node]:
    """Return a function that converts a list of names to a mapping, with `value` supplying each name's value."""

    def convert(node: Node) -> Node:
        if not isinstance(node, Sequence):
            return node
        names = {item.text: item for item in node.items if isinstance(item, Scalar)}
        entries = (MappingEntry(name, item.place, value(item)) for name, item in names.items())
        return Mapping(node.place, node.path, tuple(entries))

    return convert


def null_node_at(item: Node) -> Scalar:
    """Return a YAML null at the location of `item`."""
    return Scalar(item.place, item.path, "", plain=True)


def always_replace(_base: Node, _override: Node) -> bool:
    """Return True: the merge rule for keys whose value in a later Compose file always replaces the earlier one."""
    return True


def replace_unless_both_mappings(base: Node, override: Node) -> bool:
    """Return whether a later value replaces the earlier one: it does unless both are mappings."""
    return not (isinstance(base, Mapping) and isinstance(override, Mapping))


def scalar_text(node: Node | None) -> str:
    """Return a scalar's text, or "" for any other node."""
    return node.text if isinstance(node, Scalar) else ""


def assignment_name(node: Node) -> str:
    """Return the name part of a `NAME=value` scalar."""
    return scalar_text(node).partition("=")[0]


def scalar_text_at_key(node: Node | None, key: str) -> str:
    """Return the scalar text under a mapping's key, or "" if there is none."""
    return scalar_text(get_mapping_value(node, key))


def short_or_long_syntax_getter(key: str) -> Callable[[Node], str]:
    """Return a function that reads a Compose item's text: the short-syntax string, or `key` in the long syntax."""
    return lambda node: scalar_text(node) or scalar_text_at_key(node, key)


def resolve_relative_path(folder: str, path: str) -> str:
    """Join a relative `path` to `folder`, which is relative to the stack's directory ("" for that directory)."""
    return path if not folder or path.startswith(("/", "~")) else normpath(join(folder, path))


def _assignment_to_entry(item: Scalar) -> MappingEntry:
    """Convert `NAME=value` to a mapping entry. A bare `NAME` gets a null value."""
    name, equals, value = item.text.partition("=")
    # With `plain=False` the value counts as quoted, so that `NAME=` and `NAME=null` stay strings.
    value_node = replace(item, text=value, plain=False) if equals else null_node_at(item)
    return MappingEntry(name, item.place, value_node)
