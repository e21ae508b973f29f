"""YAML tree nodes that carry their source locations.

A parsed YAML document is a tree of `Scalar`, `Sequence` and `Mapping` nodes. Each has a location (file, line, column)
and a key path (`services.web.ports[0]`) for error messages. Scalars keep their original text, and readers interpret it
by the YAML 1.2 core schema (https://yaml.org/spec/1.2.2/#103-core-schema), in which `yes`, `on` and `22:22` are
strings.
"""

import re
from collections.abc import Callable, Iterator
from enum import StrEnum
from typing import ClassVar

from msgspec import Struct

KEY_PATH_CHARS_MAX = 300
SHORTENED_KEY_CHARS = 64
NULLS = frozenset({"", "~", "null", "Null", "NULL"})
BOOLEANS = frozenset({"true", "True", "TRUE", "false", "False", "FALSE"})
INTEGER = re.compile(r"[-+]?[0-9]+|0o[0-7]+|0x[0-9a-fA-F]+")
NUMBER = re.compile(r"[-+]?(\.[0-9]+|[0-9]+(\.[0-9]*)?)([eE][-+]?[0-9]+)?|[-+]?\.(inf|Inf|INF)|\.(nan|NaN|NAN)")


class SourceLocation(Struct, frozen=True):
    """A file name, line and column in a source file."""

    filename: str
    line: int
    """The line number, starting at 1."""
    column: int

    def __str__(self) -> str:
        return f"{self.filename}:{self.line}:{self.column}"


class YamlKind(StrEnum):
    """The type of a YAML node, worded for error messages."""

    STRING = "a string"
    INTEGER = "a whole number"
    NUMBER = "a number"
    BOOLEAN = "a boolean"
    NULL = "empty"
    LIST = "a list"
    MAPPING = "a mapping"


class MergeTag(StrEnum):
    """The YAML tag that controls how a value merges with one from an earlier file (see `merging`)."""

    MERGE = ""
    RESET = "!reset"
    """Remove the key. The tagged value is ignored."""
    OVERRIDE = "!override"
    """The value replaces the earlier one instead of being merged into it."""


class EmptyVariable(Struct, frozen=True):
    """A variable that has added nothing to a value, because it is empty or not set."""

    name: str
    is_optional: bool
    """Whether the file provides for that, as with `${NAME:-}` or `${NAME:+text}`."""


class Scalar(Struct, frozen=True):
    """A YAML scalar with its original text and source location."""

    place: SourceLocation
    path: str
    text: str
    plain: bool
    """True if the scalar is unquoted and not interpolated, so that its text determines its type."""
    tag: MergeTag = MergeTag.MERGE
    empty_variables: tuple[EmptyVariable, ...] = ()

    @property
    def kind(self) -> YamlKind:
        """The scalar's type under the YAML 1.2 core schema."""
        if not self.plain:
            return YamlKind.STRING
        if self.text in NULLS:
            return YamlKind.NULL
        if self.text in BOOLEANS:
            return YamlKind.BOOLEAN
        if INTEGER.fullmatch(self.text):
            return YamlKind.INTEGER
        return YamlKind.NUMBER if NUMBER.fullmatch(self.text) else YamlKind.STRING


class Sequence(Struct, frozen=True):
    """A YAML list with its source location."""

    place: SourceLocation
    path: str
    items: tuple["Node", ...]
    tag: MergeTag = MergeTag.MERGE
    kind: ClassVar[YamlKind] = YamlKind.LIST


class MappingEntry(Struct, frozen=True):
    """One `key: value` pair of a YAML mapping, with the source location of the key."""

    key: str
    place: SourceLocation
    value: "Node"

    @property
    def path(self) -> str:
        """The key path of the entry's value, such as `services.web.image`."""
        return self.value.path


class Mapping(Struct, frozen=True):
    """A YAML mapping with its source location."""

    place: SourceLocation
    path: str
    entries: tuple[MappingEntry, ...]
    tag: MergeTag = MergeTag.MERGE
    is_list_in_compose: bool = False
    """Whether Docker Compose would hold this value as a list, as it does for variables and labels after a merge."""
    kind: ClassVar[YamlKind] = YamlKind.MAPPING


Node = Scalar | Sequence | Mapping


def trees_equal(left: Node, right: Node) -> bool:
    """Return whether two YAML trees have the same content, ignoring source locations."""
    match left, right:
        case Scalar(), Scalar():
            return (left.text, left.kind) == (right.text, right.kind)
        case Sequence(), Sequence():
            return len(left.items) == len(right.items) and all(map(trees_equal, left.items, right.items))
        case Mapping(), Mapping():
            right_values = {entry.key: entry.value for entry in right.entries}
            same_keys = {entry.key for entry in left.entries} == right_values.keys()
            return same_keys and all(trees_equal(entry.value, right_values[entry.key]) for entry in left.entries)
    return False


def walk_tree(node: Node) -> Iterator[Node]:
    """Yield a node and all its descendants."""
    yield node
    if isinstance(node, Sequence):
        for item in node.items:
            yield from walk_tree(item)
    elif isinstance(node, Mapping):
        for entry in node.entries:
            yield from walk_tree(entry.value)


def map_children(node: Node, change: Callable[[Node, str], Node]) -> Node:
    """Return a copy of a node with each child replaced by `change(child, key)`. List items have the key `[]`."""
    match node:
        case Scalar():
            return node
        case Sequence():
            return Sequence(node.place, node.path, tuple(change(item, "[]") for item in node.items), node.tag)
        case Mapping():
            entries = []
            for entry in node.entries:
                value = change(entry.value, entry.key)
                entries.append(MappingEntry(entry.key, entry.place, value))
            return Mapping(node.place, node.path, tuple(entries), node.tag, node.is_list_in_compose)


def map_at_path(node: Node, path: str, change: Callable[[Node], Node]) -> Node:
    """Return a copy of a tree with `change` applied to the nodes at a dotted path, in which `*` is any key."""
    if not path:
        return change(node)
    first, _, rest = path.partition(".")
    return map_children(node, lambda value, key: map_at_path(value, rest, change) if first in (key, "*") else value)


def get_mapping_value(node: Node | None, key: str) -> Node | None:
    """Return the value of a mapping's key, or None if the key is absent or the node is not a mapping."""
    entries = node.entries if isinstance(node, Mapping) else ()
    return next((entry.value for entry in entries if entry.key == key), None)


def is_null(node: Node) -> bool:
    """Return whether a node is a YAML null."""
    return node.kind is YamlKind.NULL


def join_key_path(path: str, key: str) -> str:
    """Append a key to a dotted key path, truncating a long path to bound memory: every descendant copies it."""
    if len(path) + len(key) > KEY_PATH_CHARS_MAX:
        path = path[:KEY_PATH_CHARS_MAX]
        if len(key) > SHORTENED_KEY_CHARS:
            key = key[:SHORTENED_KEY_CHARS] + "…"
    return f"{path}.{key}" if path else key
