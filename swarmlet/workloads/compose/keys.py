"""A key of a Compose file, declared once: reader, default, how it is merged, what is said where it has no effect.

    class Healthcheck(Fields):
        test = key(_test, (), replaces=always)
        interval = key(duration, 0.0)

A class of `Fields` is a mapping with fixed keys; an instance is one that was read. All its values are read at once: a
fault of one is a finding, and the default counts. `healthcheck.interval` is the value then. Every key that is not
declared, or declared without support, becomes a finding too, so nothing is dropped silently. An empty text
(`user: ${RUN_AS:-}`) is as if its key were not there, as in Compose. `table` has the declarations of a whole file by
their paths; a test holds docs/compose.md against it.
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
"""Raises `ComposeError` at a value that is wrong. It takes the reading if it has something to note or to look up."""
EMPTY: dict[str, Any] = {}
"""The default of keys that hold names with values."""
LISTED_MAX = 8
"""With more keys than these to choose from, a message names none of them."""
_ABSENT = Mapping(Place("", 0, 0), "", ())
_OURS = re.compile(r"services\..+\.x-swarmlet(\.|$)")


def _nothing(*_: object) -> Any:
    return None


class Support(StrEnum):
    SUPPORTED = "supported"
    WARNED = "accepted with a warning"
    REFUSED = "refused"


class Options(TypedDict, total=False):
    name: str
    """Where the attribute is called otherwise: as Python wants it, or as the model's field that it becomes."""
    nullable: bool
    """A key without a value is as if it were not there."""
    means_empty: bool
    """An empty text says something: that there is none."""
    form: Callable[[Node], Node]
    """Of several ways to write it the one in which values are merged (`files.merging`)."""
    replaces: Callable[[Node, Node], bool]
    """Whether a later value counts alone."""
    unique: Callable[[Node], str]
    """What tells the items of a merged list apart: the last of each counts."""
    moved: Callable[[str, str], str]
    """Of a path in a file that lies in another folder: the folder and the path, to the path from the stack's own."""
    below: "type[Fields]"
    suffix: str
    """How `below` stands there: `[]` in a list, `.*` under names that users choose."""


class Key(Struct, Generic[T], eq=False):
    why: str = ""
    """Warned: why it does nothing. Refused: what to write instead."""
    support: Support = Support.SUPPORTED
    read: Callable[[Node, StackReading], T] = _nothing
    default: Callable[[StackReading], T] = _nothing
    example: str | None = None
    """What to write where it is missing; None: it may be missing."""
    parts: tuple[str, ...] = ()
    """What may stand below a key without support, as it follows the path: `.context`, `[].path`."""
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
    keys: ClassVar[MappingOf[str, Key[Any]]] = {}
    extensible: ClassVar[bool] = True
    """Whether Compose allows `x-…` keys there."""

    def __init_subclass__(cls) -> None:
        super().__init_subclass__()
        own = {key.name: key for key in vars(cls).values() if isinstance(key, Key)}
        cls.keys = {name: key for base in cls.__bases__ for name, key in getattr(base, "keys", {}).items()} | own

    def __init__(self, node: Node, reading: StackReading) -> None:
        """Raises `ComposeError` where the node is no mapping at all."""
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
        """What the values must be together. Raises `ComposeError` where none of them can be taken."""

    def has(self, name: str) -> bool:
        return self.node_of(name) is not None

    def node_of(self, name: str) -> Node | None:
        assert name in self.keys, f"{name} is not declared"
        return self._nodes.get(name)

    def refuse(self, name: str, message: str) -> None:
        """Notes a fault of this key's value, if it is there."""
        node = self.node_of(name)
        if node is not None:
            self.reading.refuse(node, message)

    def warn(self, name: str, message: str) -> None:
        """Likewise, a doubt."""
        node = self.node_of(name)
        if node is not None:
            self.reading.warn(node, message)

    def lack(self, message: str) -> ComposeError:
        """The error for a key that must be there. A refused key beside it (misspelt, say) is the likelier cause."""
        return self._first_refused or refused(self.node, message)

    def built(self, model: type[ModelT], **others: Any) -> ModelT:
        """Its fields are the values of the keys whose attributes are called like them, but for these `others`."""
        kind = type(self)
        own = {name: getattr(self, name) for name in model.model_fields if isinstance(getattr(kind, name, None), Key)}
        return model(**(own | others))

    def value_of(self, key: Key[T]) -> T:
        if key.name not in self._values:
            self._values[key.name] = key.default(self.reading)
        return cast(T, self._values[key.name])

    def _read(self) -> None:
        """Raises `ComposeError` for a key that must be there and is not, or is wrong: its fault is the mapping's."""
        faults: dict[str, ComposeError] = {}
        for name, node in self._nodes.items():
            key = self.keys[name]
            try:
                self._values[name] = key.read(node, self.reading)
            except ComposeError as error:
                if key.example is None:
                    self.reading.findings.refuse(error)
                faults[name] = error
        for name, key in self.keys.items():
            if key.example is not None and name not in self._values:
                message = f"has no {shown(name)}, write '{name}: {key.example}'"
                raise faults.get(name) or self.lack(message)

    def _accepted(self, entry: MappingEntry) -> Key[Any] | None:
        """The entry's key, if its value counts."""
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
    """A mapping that means one value: a `model` of its keys, or the value of its only one, unless it says otherwise."""

    model: ClassVar[type[Frozen] | None] = None

    @classmethod
    def read(cls, node: Node, reading: StackReading) -> M:
        return cls(node, reading).meaning()

    def meaning(self) -> M:
        """Raises `ComposeError`."""
        if self.model is not None:
            return cast(M, self.built(self.model))
        (key,) = self.keys.values()
        return cast(M, self.value_of(key))


def key(reader: Reader[T], default: D, **options: Unpack[Options]) -> Key[T | D]:
    """A key with its value where it is absent or wrong."""
    return Key(read=_uniform(reader), default=lambda _: default, options=_with_below(reader, options))


def needed(reader: Reader[T], example: str, **options: Unpack[Options]) -> Key[T]:
    """A key that must be there, with a value to write."""
    return Key(read=_uniform(reader), example=example, options=_with_below(reader, options))


def part(kind: type[F], **options: Unpack[Options]) -> Key[F]:
    """A mapping that is the same without any key as not being there."""
    return Key(read=kind, default=lambda reading: kind(_ABSENT, reading), options=_with_below(kind, options))


def items(
    kind: Reader[T], short: Reader[T] | str = "", or_one: bool = False, **options: Unpack[Options]
) -> Key[tuple[T, ...]]:
    """A list of mappings. `short` reads an item that is none, or is the key that has its value then.

    `or_one`: one alone needs no list.
    """
    long, brief = _uniform(kind), _uniform(short) if callable(short) else None

    def item(node: Node, reading: StackReading) -> T:
        if brief is not None and not isinstance(node, Mapping):
            return brief(node, reading)
        return long(long_form(short, node) if isinstance(short, str) and short else node, reading)

    reader = each_or_one(item) if or_one else each(item)
    return Key(read=reader, default=lambda _: (), options={**_with_below(kind, options), "suffix": "[]"})


def long_form(short: str, node: Node) -> Mapping:
    """A string alone is the value of this key; a mapping may say more."""
    if isinstance(node, Mapping):
        return node
    string(node)
    return Mapping(node.place, node.path, (MappingEntry(short, node.place, node),))


def elsewhere(**options: Unpack[Options]) -> Key[Node | None]:
    """A key that is not read with its mapping: its value is the node, for whoever does it before or after."""
    return Key(read=lambda node, _: node, options=options)


def warned(why: str, parts: str = "", reader: Reader[Any] | None = None, **options: Unpack[Options]) -> Key[Any]:
    """A key without effect, with its `parts` in one text. With a reader its value is checked all the same."""
    return Key(why, Support.WARNED, _uniform(reader or _nothing), parts=tuple(parts.split()), options=options)


def unsupported(why: str, parts: str = "") -> Key[Any]:
    return Key(why, Support.REFUSED, parts=tuple(parts.split()))


def each(reader: Reader[T]) -> Callable[[Node, StackReading], tuple[T, ...]]:
    """The items of a list; a faulty one is a finding and left out."""
    read = each_or_one(reader)
    return lambda node, reading: read(sequence(node), reading)


def each_named(node: Node, reader: Callable[[MappingEntry], T], reading: StackReading) -> dict[str, T]:
    """What stands under names that users choose; a faulty one is a finding and left out."""
    found: dict[str, T] = {}
    for entry in mapping(node).entries:
        with reading.collecting():
            found[entry.key] = reader(entry)
    return found


def each_or_one(reader: Reader[T]) -> Callable[[Node, StackReading], tuple[T, ...]]:
    read = _uniform(reader)

    def all_of(node: Node, reading: StackReading) -> tuple[T, ...]:
        found: list[T] = []
        for item in node.items if isinstance(node, Sequence) else (node,):
            with reading.collecting():
                found.append(read(item, reading))
        return tuple(found)

    return all_of


def _uniform(reader: Reader[T]) -> Callable[[Node, StackReading], T]:
    if len(signature(reader).parameters) > 1:
        return cast(Callable[[Node, StackReading], T], reader)
    return lambda node, _: cast(Callable[[Node], T], reader)(node)


def _with_below(reader: object, options: Options) -> Options:
    fields = getattr(reader, "__self__", reader)
    return {"below": fields, **options} if isinstance(fields, type) and issubclass(fields, Fields) else options


def _check_parts(node: Node, parts: tuple[str, ...], reading: StackReading, above: str = "") -> None:
    """What stands below a key that has no effect: a misspelt key is found there, too."""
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
    ours = keys["x-swarmlet"].options.get("below") if "x-swarmlet" in keys else None
    if ours is not None and name in ours.keys:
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
