"""Where things stand in a file, and the tree of what stands there.

A parsed YAML text is a tree of `Scalar`, `Sequence` and `Mapping`, each with its place (file, line, column) and
its path (`services.web.ports[0]`), so that whoever finds a fault in a value can say where it is. Scalars keep the
text as written; what it means is decided by the reader that wants a number or a string, by the rules of YAML 1.2's
core schema (https://yaml.org/spec/1.2.2/#103-core-schema): `yes`, `on` and `22:22` are strings.
"""

import re
from collections.abc import Callable, Iterator
from enum import StrEnum
from typing import ClassVar

from msgspec import Struct

NULLS = frozenset({"", "~", "null", "Null", "NULL"})
BOOLEANS = frozenset({"true", "True", "TRUE", "false", "False", "FALSE"})
INTEGER = re.compile(r"[-+]?[0-9]+|0o[0-7]+|0x[0-9a-fA-F]+")
NUMBER = re.compile(r"[-+]?(\.[0-9]+|[0-9]+(\.[0-9]*)?)([eE][-+]?[0-9]+)?|[-+]?\.(inf|Inf|INF)|\.(nan|NaN|NAN)")


class Place(Struct, frozen=True):
    filename: str
    line: int
    """From 1, as editors count."""
    column: int

    def __str__(self) -> str:
        return f"{self.filename}:{self.line}:{self.column}"


class YamlKind(StrEnum):
    """What a node is, in the words of messages."""

    STRING = "a string"
    INTEGER = "a whole number"
    NUMBER = "a number"
    BOOLEAN = "a boolean"
    NULL = "empty"
    LIST = "a list"
    MAPPING = "a mapping"


class Tag(StrEnum):
    """How a value meets that of an earlier file (`merging`)."""

    MERGE = ""
    RESET = "!reset"
    """The key is taken out, its own value does not matter."""
    OVERRIDE = "!override"
    """The value replaces the earlier one instead of being merged into it."""


class Scalar(Struct, frozen=True):
    place: Place
    path: str
    text: str
    plain: bool
    """Written without quotes and without a substituted variable: its text says its type."""
    tag: Tag = Tag.MERGE

    @property
    def kind(self) -> YamlKind:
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
    place: Place
    path: str
    items: tuple["Node", ...]
    tag: Tag = Tag.MERGE
    kind: ClassVar[YamlKind] = YamlKind.LIST


class MappingEntry(Struct, frozen=True):
    """One `key: value` of a mapping. Its place is the key's."""

    key: str
    place: Place
    value: "Node"

    @property
    def path(self) -> str:
        return self.value.path


class Mapping(Struct, frozen=True):
    place: Place
    path: str
    entries: tuple[MappingEntry, ...]
    tag: Tag = Tag.MERGE
    kind: ClassVar[YamlKind] = YamlKind.MAPPING


Node = Scalar | Sequence | Mapping


def alike(one: Node, other: Node) -> bool:
    """Whether the two say the same, wherever they stand."""
    match one, other:
        case Scalar(), Scalar():
            return (one.text, one.kind) == (other.text, other.kind)
        case Sequence(), Sequence():
            return len(one.items) == len(other.items) and all(map(alike, one.items, other.items))
        case Mapping(), Mapping():
            theirs = {entry.key: entry.value for entry in other.entries}
            same_keys = {entry.key for entry in one.entries} == theirs.keys()
            return same_keys and all(alike(entry.value, theirs[entry.key]) for entry in one.entries)
    return False


def every(node: Node) -> Iterator[Node]:
    """The node and all below it."""
    yield node
    if not isinstance(node, Scalar):
        for below in node.items if isinstance(node, Sequence) else (entry.value for entry in node.entries):
            yield from every(below)


def with_values(node: Node, change: Callable[[Node, str], Node]) -> Node:
    """With other values in it: each is handed over with its key, or with `[]` in a list."""
    match node:
        case Scalar():
            return node
        case Sequence():
            return Sequence(node.place, node.path, tuple(change(item, "[]") for item in node.items), node.tag)
        case Mapping():
            entries = (MappingEntry(entry.key, entry.place, change(entry.value, entry.key)) for entry in node.entries)
            return Mapping(node.place, node.path, tuple(entries), node.tag)


def value_in(node: Node | None, key: str) -> Node | None:
    """Of a mapping, where it has the key."""
    entries = node.entries if isinstance(node, Mapping) else ()
    return next((entry.value for entry in entries if entry.key == key), None)


def is_null(node: Node) -> bool:
    return node.kind is YamlKind.NULL


def below(path: str, key: str) -> str:
    return f"{path}.{key}" if path else key
