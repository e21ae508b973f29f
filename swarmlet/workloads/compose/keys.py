"""Declare each Compose key once, with its reader, default, merge rules and level of support.

    class Healthcheck(Fields):
        test = key(_test, (), replaces=always)
        interval = key(duration, 0.0)

A `Fields` subclass describes a mapping with fixed keys, and an instance holds the parsed values
(`healthcheck.interval`). All values are parsed on construction. An invalid value is recorded as an error and replaced
by its default. Unknown and unsupported keys are reported too, so nothing is dropped silently. As in Compose, an empty
string (`user: ${RUN_AS:-}`) counts as an absent key. `KEYS` indexes all declarations by path, and a test compares it
with the Compose reference in the docs.
"""

import re
from collections.abc import Callable
from collections.abc import Mapping as MappingOf
from difflib import get_close_matches
from enum import StrEnum
from inspect import signature
from typing import Any, ClassVar, Generic, Self, TypedDict, TypeVar, Unpack, cast, overload

from msgspec import Struct, field

from swarmlet.errors import shown
from swarmlet.model.frozen import Frozen
from swarmlet.workloads.compose.marks import Mapping, MappingEntry, Node, Place, Scalar, Sequence, is_null
from swarmlet.workloads.compose.reading import ComposeError, StackReading, refused
from swarmlet.workloads.compose.scalars import mapping, sequence, string

T = TypeVar("T")
M = TypeVar("M", covariant=True)
D = TypeVar("D")
F = TypeVar("F", bound="Fields")
ModelT = TypeVar("ModelT", bound=Frozen)
Reader = Callable[[Node], T] | Callable[[Node, StackReading], T]
"""A function that parses a node and raises `ComposeError` if the value is invalid.

It takes the parse context as a second argument if it needs to warn or to look something up.
"""
EMPTY: dict[str, Any] = {}
"""The default of keys whose value is a mapping of names to values."""
LISTED_MAX = 8
"""Maximum number of alternative keys that an error message lists. With more, it lists none."""
_ABSENT = Mapping(Place("", 0, 0), "", ())
_OURS = re.compile(r"services\..+\.x-swarmlet(\.|$)")


def _nothing(*_: object) -> Any:
    return None


class Support(StrEnum):
    """Whether swarmlet implements, ignores or rejects a Compose key."""

    SUPPORTED = "supported"
    WARNED = "accepted with a warning"
    REFUSED = "refused"


class Options(TypedDict, total=False):
    """Optional settings for how a Compose key is parsed and merged."""

    name: str
    """The Compose key, if the attribute is named differently (for Python, or to match a model field)."""
    nullable: bool
    """Treat a null value as an absent key."""
    means_empty: bool
    """Treat an empty string as an explicit empty value, not as an absent key."""
    form: Callable[[Node], Node]
    """Converts alternative syntaxes to the one used for merging (see `files.merging`)."""
    replaces: Callable[[Node, Node], bool]
    """Decides whether a later value replaces the earlier one instead of being merged into it."""
    unique: Callable[[Node], str]
    """Returns the identity of a list item. After a merge, the last item with each identity wins."""
    moved: Callable[[str, str], str]
    """Maps (directory, path) from a file in another directory to a path relative to the stack's directory."""
    below: "type[Fields]"
    suffix: str
    """Where the nested keys (`below`) occur: `[]` in list items, `.*` under user-chosen names."""


class Key(Struct, Generic[T], eq=False):
    """The declaration of one Compose key, and the descriptor that returns its parsed value."""

    why: str = ""
    """For an ignored key, why it has no effect. For a rejected key, what to write instead."""
    support: Support = Support.SUPPORTED
    read: Callable[[Node, StackReading], T] = _nothing
    default: Callable[[StackReading], T] = _nothing
    example: str | None = None
    """An example value for the error message if this required key is missing. None for optional keys."""
    parts: tuple[str, ...] = ()
    """Path suffixes of the keys allowed under an ignored or rejected key, such as `.context` or `[].path`."""
    options: Options = field(default_factory=Options)
    name: str = ""

    def __set_name__(self, owner: type, name: str) -> None:
        self.name = self.options.get("name", name)

    @overload
    def __get__(self, fields: None, owner: type) -> Self: ...
    @overload
    def __get__(self, fields: "Fields", owner: type) -> T: ...
    def __get__(self, fields: "Fields | None", owner: type) -> Self | T:
        return self if fields is None else fields.value_of(self)


class Fields:
    """Base class for a Compose mapping with fixed keys. An instance holds the parsed values."""

    keys: ClassVar[MappingOf[str, Key[Any]]] = {}
    extensible: ClassVar[bool] = True
    """Whether Compose allows `x-…` extension keys in this mapping."""

    def __init_subclass__(cls) -> None:
        super().__init_subclass__()
        own = {key.name: key for key in vars(cls).values() if isinstance(key, Key)}
        cls.keys = {name: key for base in cls.__bases__ for name, key in getattr(base, "keys", {}).items()} | own

    def __init__(self, node: Node, reading: StackReading) -> None:
        """Parse all keys. Raises `ComposeError` if the node is not a mapping or lacks a required key."""
        self.node = node
        self.reading = reading
        self._nodes: dict[str, Node] = {}
        self._values: dict[str, Any] = {}
        self._first_refused: ComposeError | None = None
        for entry in mapping(node).entries:
            try:
                key = self._accepted(entry)
            except ComposeError as error:
                reading.findings.refuse(error)
                self._first_refused = self._first_refused or error
                continue
            if key is not None:
                self._nodes[key.name] = entry.value
        self._read()
        self.check()

    def check(self) -> None:
        """Validate the values against each other. Subclasses raise `ComposeError` to reject the whole mapping."""

    def has(self, name: str) -> bool:
        """Return whether the mapping sets the key `name`."""
        return self.node_of(name) is not None

    def node_of(self, name: str) -> Node | None:
        """Return the YAML node of a key's value, or None if the key is absent."""
        assert name in self.keys, f"{name} is not declared"
        return self._nodes.get(name)

    def refuse(self, name: str, message: str) -> None:
        """Record an error at the key's value, if the key is present."""
        node = self.node_of(name)
        if node is not None:
            self.reading.refuse(node, message)

    def warn(self, name: str, message: str) -> None:
        """Record a warning at the key's value, if the key is present."""
        node = self.node_of(name)
        if node is not None:
            self.reading.warn(node, message)

    def lack(self, message: str) -> ComposeError:
        """Return the error to raise for a missing required key.

        If another key was rejected (a misspelling, for example), its error is returned as the more likely cause.
        """
        return self._first_refused or refused(self.node, message)

    def built(self, model: type[ModelT], **others: Any) -> ModelT:
        """Build a model from the keys whose attribute names match its fields. `others` add or override fields."""
        kind = type(self)
        values = {
            name: getattr(self, name) for name in model.model_fields if isinstance(getattr(kind, name, None), Key)
        }
        return model(**(values | others))

    def value_of(self, key: Key[T]) -> T:
        """Return a key's parsed value, or its default if the key is absent or invalid."""
        if key.name not in self._values:
            self._values[key.name] = key.default(self.reading)
        return cast(T, self._values[key.name])

    def _read(self) -> None:
        """Parse all values. Raises `ComposeError` for the whole mapping if a required key is missing or invalid."""
        errors: dict[str, ComposeError] = {}
        for name, node in self._nodes.items():
            key = self.keys[name]
            try:
                self._values[name] = key.read(node, self.reading)
            except ComposeError as error:
                if key.example is None:
                    self.reading.findings.refuse(error)
                errors[name] = error
        for name, key in self.keys.items():
            if key.example is not None and name not in self._values:
                message = f"has no {shown(name)}, write '{name}: {key.example}'"
                raise errors.get(name) or self.lack(message)

    def _accepted(self, entry: MappingEntry) -> Key[Any] | None:
        """Return the entry's key declaration, or None if the entry is to be skipped."""
        key = self.keys.get(entry.key)
        if key is None:
            if not (entry.key.startswith("x-") and self.extensible and not _OURS.match(self.node.path)):
                raise refused(entry, f"unknown key, {_remedy(entry.key, self.keys)}")
            if entry.key == "x-swarmlet":
                self.reading.warn(entry, "has no effect here, write it inside of a service")
            return None
        is_empty = isinstance(entry.value, Scalar) and not entry.value.text and not entry.value.plain
        if is_empty and not key.options.get("means_empty"):
            return None
        if is_null(entry.value) and key.options.get("nullable"):
            return None
        if key.support is Support.WARNED:
            self.reading.warn(entry, key.why)
            _check_parts(entry.value, key.parts, self.reading)
        if key.support is Support.REFUSED:
            raise refused(entry, f"not supported by swarmlet (yet), {key.why}")
        return key


class Section(Fields, Generic[M]):
    """A Compose mapping that converts to a single value.

    By default the value is a `model` built from the keys or, without a model, the value of the only key.
    """

    model: ClassVar[type[Frozen] | None] = None

    @classmethod
    def read(cls, node: Node, reading: StackReading) -> M:
        """Parse a node as this section and return the converted value."""
        return cls(node, reading).meaning()

    def meaning(self) -> M:
        """Convert the parsed keys to the section's value. Raises `ComposeError` if they are inconsistent."""
        if self.model is not None:
            return cast(M, self.built(self.model))
        (key,) = self.keys.values()
        return cast(M, self.value_of(key))


def key(reader: Reader[T], default: D, **options: Unpack[Options]) -> Key[T | D]:
    """Declare an optional Compose key. `default` applies when the key is absent or invalid."""
    return Key(read=_uniform(reader), default=lambda _: default, options=_with_below(reader, options))


def needed(reader: Reader[T], example: str, **options: Unpack[Options]) -> Key[T]:
    """Declare a required Compose key. `example` appears in the error message if the key is missing."""
    return Key(read=_uniform(reader), example=example, options=_with_below(reader, options))


def part(kind: type[F], **options: Unpack[Options]) -> Key[F]:
    """Declare a key that holds a nested mapping. If absent, it is treated as an empty mapping."""
    return Key(read=kind, default=lambda reading: kind(_ABSENT, reading), options=_with_below(kind, options))


def items(
    kind: Reader[T], short: Reader[T] | str = "", or_one: bool = False, **options: Unpack[Options]
) -> Key[tuple[T, ...]]:
    """Declare a key that holds a list of mappings.

    Args:
        kind: Parses an item in the long syntax.
        short: Parses an item that is not a mapping, or names the key that such an item stands for.
        or_one: Also accept a single item without a list.
        **options: Parse and merge options.
    """
    read_long, read_short = _uniform(kind), _uniform(short) if callable(short) else None

    def item(node: Node, reading: StackReading) -> T:
        if read_short is not None and not isinstance(node, Mapping):
            return read_short(node, reading)
        return read_long(long_form(short, node) if isinstance(short, str) and short else node, reading)

    reader = each_or_one(item) if or_one else each(item)
    return Key(read=reader, default=lambda _: (), options={**_with_below(kind, options), "suffix": "[]"})


def long_form(short: str, node: Node) -> Mapping:
    """Expand a string to the mapping `{short: string}`. A mapping is returned unchanged."""
    if isinstance(node, Mapping):
        return node
    string(node)
    return Mapping(node.place, node.path, (MappingEntry(short, node.place, node),))


def elsewhere(**options: Unpack[Options]) -> Key[Node | None]:
    """Declare a key whose value is left as an unparsed node, for another parsing stage to handle."""
    return Key(read=lambda node, _: node, options=options)


def warned(why: str, parts: str = "", reader: Reader[Any] | None = None, **options: Unpack[Options]) -> Key[Any]:
    """Declare a key that is ignored with a warning.

    `parts` lists the allowed nested keys, separated by spaces. If `reader` is given, the value is still validated.
    """
    return Key(why, Support.WARNED, _uniform(reader or _nothing), parts=tuple(parts.split()), options=options)


def unsupported(why: str, parts: str = "") -> Key[Any]:
    """Declare a key that is rejected. `why` tells the user what to write instead."""
    return Key(why, Support.REFUSED, parts=tuple(parts.split()))


def each(reader: Reader[T]) -> Callable[[Node, StackReading], tuple[T, ...]]:
    """Return a reader for a list. Invalid items are recorded as errors and skipped."""
    read = each_or_one(reader)
    return lambda node, reading: read(sequence(node), reading)


def each_named(node: Node, reader: Callable[[MappingEntry], T], reading: StackReading) -> dict[str, T]:
    """Parse each entry of a mapping with user-chosen names. Invalid entries are recorded as errors and skipped."""
    values: dict[str, T] = {}
    for entry in mapping(node).entries:
        with reading.collecting():
            values[entry.key] = reader(entry)
    return values


def each_or_one(reader: Reader[T]) -> Callable[[Node, StackReading], tuple[T, ...]]:
    """Return a reader for a list or a single item. Invalid items are recorded as errors and skipped."""
    read = _uniform(reader)

    def all_of(node: Node, reading: StackReading) -> tuple[T, ...]:
        values: list[T] = []
        for item in node.items if isinstance(node, Sequence) else (node,):
            with reading.collecting():
                values.append(read(item, reading))
        return tuple(values)

    return all_of


def _uniform(reader: Reader[T]) -> Callable[[Node, StackReading], T]:
    if len(signature(reader).parameters) > 1:
        return cast(Callable[[Node, StackReading], T], reader)
    return lambda node, _: cast(Callable[[Node], T], reader)(node)


def _with_below(reader: object, options: Options) -> Options:
    fields = getattr(reader, "__self__", reader)
    return {"below": fields, **options} if isinstance(fields, type) and issubclass(fields, Fields) else options


def _check_parts(node: Node, parts: tuple[str, ...], reading: StackReading, above: str = "") -> None:
    """Report misspelt keys nested under an ignored key."""
    if isinstance(node, Sequence):
        for item in node.items:
            _check_parts(item, parts, reading, f"{above}[]")
    elif isinstance(node, Mapping):
        named = {re.split(r"[.[]", part[len(above) + 1 :])[0] for part in parts if part.startswith(f"{above}.")}
        for entry in node.entries:
            if "*" in named or entry.key in named:
                _check_parts(entry.value, parts, reading, f"{above}.{'*' if '*' in named else entry.key}")
            elif named and not entry.key.startswith("x-"):
                near = get_close_matches(entry.key.lower(), named, n=1)
                message = f"unknown key, {_one_of_these(near or sorted(named))}"
                reading.refuse(entry, message)


def _remedy(name: str, keys: MappingOf[str, Key[Any]]) -> str:
    extension_fields = keys["x-swarmlet"].options.get("below") if "x-swarmlet" in keys else None
    if extension_fields is not None and name in extension_fields.keys:
        return "move it below 'x-swarmlet'"
    usable = [key.name for key in keys.values() if key.support is Support.SUPPORTED]
    near = get_close_matches(name.lower(), usable, n=1, cutoff=0.7) or get_close_matches(name.lower(), keys, n=1)
    if near and near[0] in usable:
        return f"write {shown(near[0])} instead"
    if near:
        if keys[near[0]].support is Support.REFUSED:
            return f"the nearest, {shown(near[0])}, is not supported by swarmlet (yet) either, {keys[near[0]].why}"
        return f"remove it: the nearest, {shown(near[0])}, has no effect either"
    return _one_of_these(usable)


def _one_of_these(names: list[str]) -> str:
    return f"write {' or '.join(map(shown, names))} instead, or remove it" if len(names) <= LISTED_MAX else "remove it"
