"""Declare each Compose key once, with its reader, default, merge rules and level of support.

    class Healthcheck(ComposeMapping):
        test = key(_test, (), replace_if=always_replace)
        interval = key(duration, 0.0)

A `ComposeMapping` subclass describes a mapping with fixed keys, and an instance holds the parsed values
(`healthcheck.interval`). All values are parsed on construction. An invalid value is recorded as an error and replaced
by its default. Unknown and unsupported keys are reported too, so nothing is dropped silently. An empty value is an
error unless the key opts in (`empty_values`). `KEYS` indexes all declarations by path, and `scripts/docs` generates the
Compose reference from it. Each supported key therefore needs a docstring, written for users.
"""

import re
from collections.abc import Callable
from collections.abc import Mapping as MappingOf
from difflib import get_close_matches
from enum import StrEnum
from inspect import signature
from typing import Any, ClassVar, Generic, Self, TypedDict, TypeVar, Unpack, cast, overload

from msgspec import Struct, field

from swarmlet.compose.empty_values import (
    EmptyRule,
    counts_as_absent,
    empty_value_error,
    find_refused_parts,
    has_empty_variable,
    is_empty_string,
)
from swarmlet.compose.normalization import scalar_text
from swarmlet.compose.parse_context import ComposeError, ParseContext, compose_error_at
from swarmlet.compose.scalars import expect_mapping, expect_sequence, string
from swarmlet.compose.yaml_nodes import Mapping, MappingEntry, Node, Sequence, SourceLocation, is_null, walk_tree
from swarmlet.errors import quote_for_message
from swarmlet.model.frozen import FrozenModel
from swarmlet.model.warnings import WarningKind

T = TypeVar("T")
M = TypeVar("M", covariant=True)
D = TypeVar("D")
F = TypeVar("F", bound="ComposeMapping")
ModelT = TypeVar("ModelT", bound=FrozenModel)
Reader = Callable[[Node], T] | Callable[[Node, ParseContext], T]
"""A function that parses a node and raises `ComposeError` if the value is invalid.

It takes the parse context as a second argument if it needs to warn or to look something up.
"""
EMPTY: dict[str, Any] = {}
"""The default of keys whose value is a mapping of names to values."""
SUGGESTED_KEYS_MAX = 8
"""Maximum number of alternative keys that an error message lists. With more, it lists none."""
_ABSENT = Mapping(SourceLocation("", 0, 0), "", ())
"""The empty mapping that is parsed in place of an absent nested section."""
_EXTENSION_PATH = re.compile(r"((services|volumes)\..+\.)?x-swarmlet(\.|$)")
_MISPLACED_EXTENSION = (
    "would be ignored here with all its settings, write 'x-swarmlet' directly below a service or a top-level volume"
)


def _return_none(*_: object) -> Any:
    return None


class KeySupport(StrEnum):
    """Whether swarmlet implements, ignores or rejects a Compose key."""

    SUPPORTED = "supported"
    WARNED = "accepted with a warning"
    REFUSED = "refused"


class KeyOptions(TypedDict, total=False):
    """Optional settings for how a Compose key is parsed and merged."""

    name: str
    """The Compose key, if the attribute is named differently (for Python, or to match a model field)."""
    nullable: bool
    """Treat a null value as an absent key."""
    empty: EmptyRule
    """The empty values that the key accepts. Default: none."""
    normalize: Callable[[Node], Node]
    """Converts alternative syntaxes to the one used for merging (see `files.merging`)."""
    replace_if: Callable[[Node, Node], bool]
    """Decides whether a later value replaces the earlier one instead of being merged into it."""
    item_identity: Callable[[Node], str]
    """Returns the identity of a list item. After a merge, the last item with each identity wins."""
    rebase_path: Callable[[str, str], str]
    """Maps (directory, path) from a file in another directory to a path relative to the stack's directory."""
    nested_fields: "type[ComposeMapping]"
    """The class that declares the keys nested under this one."""
    path_suffix: str
    """Where the nested keys occur: `[]` means in list items, and `.*` under user-chosen names."""


class ComposeKey(Struct, Generic[T], eq=False):
    """The declaration of one Compose key, and the descriptor that returns its parsed value."""

    why: str = ""
    """For an ignored key, why it has no effect. For a rejected key, what to write instead."""
    support: KeySupport = KeySupport.SUPPORTED
    read: Callable[[Node, ParseContext], T] = _return_none
    default: Callable[[ParseContext], T] = _return_none
    example: str | None = None
    """An example value for the error message if this required key is missing. None for optional keys."""
    parts: tuple[str, ...] = ()
    """Path suffixes of the keys allowed under an ignored or rejected key, such as `.context` or `[].path`."""
    options: KeyOptions = field(default_factory=KeyOptions)
    name: str = ""

    @property
    def is_required(self) -> bool:
        """Whether a mapping must have this key. Only required keys are declared with an example."""
        return self.example is not None

    @property
    def empty_rule(self) -> EmptyRule:
        """The empty values that this key accepts. A key that is ignored or rejected has nothing to lose."""
        default = EmptyRule.REFUSED if self.support is KeySupport.SUPPORTED else EmptyRule.ABSENT
        return self.options.get("empty", default)

    def __set_name__(self, owner: type, name: str) -> None:
        self.name = self.options.get("name", name)

    @overload
    def __get__(self, fields: None, owner: type) -> Self: ...
    @overload
    def __get__(self, fields: "ComposeMapping", owner: type) -> T: ...
    def __get__(self, fields: "ComposeMapping | None", owner: type) -> Self | T:
        return self if fields is None else fields.value_of(self)


class ComposeMapping:
    """Base class for a Compose mapping with fixed keys. An instance holds the parsed values."""

    keys: ClassVar[MappingOf[str, ComposeKey[Any]]] = {}
    extensible: ClassVar[bool] = True
    """Whether Compose allows `x-…` extension keys in this mapping."""

    def __init_subclass__(cls) -> None:
        super().__init_subclass__()
        inherited_keys: dict[str, ComposeKey[Any]] = {}
        for base in cls.__bases__:
            inherited_keys.update(getattr(base, "keys", {}))
        own_keys = {key.name: key for key in vars(cls).values() if isinstance(key, ComposeKey)}
        cls.keys = inherited_keys | own_keys

    def __init__(self, node: Node, context: ParseContext) -> None:
        """Parse all keys. Raises `ComposeError` if the node is not a mapping or lacks a required key."""
        self.node = node
        self.parse_context = context
        self._nodes: dict[str, Node] = {}
        self._values: dict[str, Any] = {}
        self._first_key_error: ComposeError | None = None
        """The error of the first unknown or unsupported key."""
        for entry in expect_mapping(node).entries:
            try:
                key = self._accept_entry(entry)
            except ComposeError as error:
                context.diagnostics.report_error(error)
                self._first_key_error = self._first_key_error or error
                continue
            if key is not None:
                self._nodes[key.name] = entry.value
        self._parse_values()
        self.check()

    def check(self) -> None:
        """Validate the values against each other. Subclasses raise `ComposeError` to reject the whole mapping."""

    def has_key(self, name: str) -> bool:
        """Return whether the mapping sets the key `name`."""
        return self.node_for_key(name) is not None

    def node_for_key(self, name: str) -> Node | None:
        """Return the YAML node of a key's value, or None if the key is absent."""
        assert name in self.keys, f"{name} is not declared"
        return self._nodes.get(name)

    def report_error(self, name: str, message: str) -> None:
        """Record an error at the key's value, if the key is present."""
        node = self.node_for_key(name)
        if node is not None:
            self.parse_context.report_error(node, message)

    def warn(self, kind: WarningKind, name: str, message: str) -> None:
        """Record a warning at the key's value, if the key is present."""
        node = self.node_for_key(name)
        if node is not None:
            self.parse_context.warn(kind, node, message)

    def missing_key_error(self, message: str) -> ComposeError:
        """Return the error to raise for a missing required key.

        If another key was rejected (a misspelling, for example), its error is returned as the more likely cause.
        """
        return self._first_key_error or compose_error_at(self.node, message)

    def build_model(self, model: type[ModelT], **others: Any) -> ModelT:
        """Build a model from the keys whose attribute names match its fields. `others` add or override fields."""
        values = {}
        for name in model.model_fields:
            declaration = getattr(type(self), name, None)
            if isinstance(declaration, ComposeKey):
                values[name] = getattr(self, name)
        return model(**(values | others))

    def value_of(self, key: ComposeKey[T]) -> T:
        """Return a key's parsed value, or its default if the key is absent or invalid."""
        if key.name not in self._values:
            self._values[key.name] = key.default(self.parse_context)
        return cast(T, self._values[key.name])

    def _parse_values(self) -> None:
        """Parse all values. Raises `ComposeError` for the whole mapping if a required key is missing or invalid."""
        errors: dict[str, ComposeError] = {}
        for name, node in self._nodes.items():
            key = self.keys[name]
            try:
                self._values[name] = self._read_value(key, node)
            except ComposeError as error:
                # The error of a required key is raised below instead.
                if not key.is_required:
                    self.parse_context.diagnostics.report_error(error)
                errors[name] = error
        for name, key in self.keys.items():
            if key.is_required and name not in self._values:
                message = f"has no {quote_for_message(name)}, write '{name}: {key.example}'"
                raise errors.get(name) or self.missing_key_error(message)

    def _read_value(self, key: ComposeKey[T], node: Node) -> T:
        """Parse a key's value. Raises `ComposeError` if it is invalid, or has an empty part that the key refuses."""
        context = self.parse_context
        has_nested_keys = "nested_fields" in key.options
        empty_parts = [] if context.is_inactive else list(find_refused_parts(node, key.empty_rule, has_nested_keys))
        if not empty_parts:
            return key.read(node, context)

        # The reader may have better advice, but would not name a variable.
        if not any(map(has_empty_variable, empty_parts)):
            key.read(node, context)
        reported_places = {error.place for error in context.diagnostics.errors()}
        is_optional = key.empty_rule is EmptyRule.OPTIONAL
        for part in empty_parts:
            if part.place not in reported_places:
                context.diagnostics.report_root_cause(empty_value_error(part, may_be_optional=is_optional))
        raise next(error for error in context.diagnostics.errors() if error.place == empty_parts[0].place)

    def _accept_entry(self, entry: MappingEntry) -> ComposeKey[Any] | None:
        """Return the entry's key declaration, or None if the entry is to be skipped."""
        key = self.keys.get(entry.key)
        if key is None:
            # Unknown `x-…` keys are skipped where Compose allows extensions, except inside `x-swarmlet` itself.
            is_extension_key = entry.key.startswith("x-") and self.extensible
            is_inside_swarmlet_section = _EXTENSION_PATH.match(self.node.path)
            if not is_extension_key or is_inside_swarmlet_section:
                raise compose_error_at(entry, f"unknown key, {_unknown_key_hint(entry.key, self.keys)}")
            if not _looks_like_extension(entry.key):
                return None
            if "x-swarmlet" in self.keys:
                raise compose_error_at(entry, "would be ignored with all its settings, write 'x-swarmlet' instead")
            raise compose_error_at(entry, _MISPLACED_EXTENSION)

        if counts_as_absent(entry.value, key.empty_rule):
            return None
        # A service that its profiles leave out is not deployed, so its variables need not be set.
        if self.parse_context.is_inactive and is_empty_string(entry.value):
            return None
        if is_null(entry.value) and key.options.get("nullable"):
            return None
        if key.support is KeySupport.WARNED:
            self.parse_context.warn(WarningKind.IGNORED_KEY, entry, key.why)
            _check_nested_keys(entry.value, key.parts, self.parse_context)
            reject_nested_extension(entry.value, self.parse_context)
        if key.support is KeySupport.REFUSED:
            raise compose_error_at(entry, f"not supported by swarmlet (yet), {key.why}")
        return key


class ConvertibleMapping(ComposeMapping, Generic[M]):
    """A section of a Compose file whose keys are converted to a single value.

    By default the value is a `model` built from the keys or, without a model, the value of the only key.
    """

    model: ClassVar[type[FrozenModel] | None] = None

    @classmethod
    def read(cls, node: Node, context: ParseContext) -> M:
        """Parse a node as this section and return the converted value."""
        return cls(node, context).to_value()

    def to_value(self) -> M:
        """Convert the parsed keys to the section's value. Raises `ComposeError` if they are inconsistent."""
        if self.model is not None:
            return cast(M, self.build_model(self.model))
        (key,) = self.keys.values()
        return cast(M, self.value_of(key))


def key(reader: Reader[T], default: D, **options: Unpack[KeyOptions]) -> ComposeKey[T | D]:
    """Declare an optional Compose key. `default` applies when the key is absent or invalid."""
    return ComposeKey(
        read=_with_context_argument(reader),
        default=lambda _: default,
        options=_add_nested_fields_option(reader, options),
    )


def required_key(reader: Reader[T], example: str, **options: Unpack[KeyOptions]) -> ComposeKey[T]:
    """Declare a required Compose key. `example` appears in the error message if the key is missing."""
    return ComposeKey(
        read=_with_context_argument(reader), example=example, options=_add_nested_fields_option(reader, options)
    )


def nested_key(kind: type[F], **options: Unpack[KeyOptions]) -> ComposeKey[F]:
    """Declare a key that holds a nested mapping. If absent, it is treated as an empty mapping."""
    return ComposeKey(
        read=kind, default=lambda context: kind(_ABSENT, context), options=_add_nested_fields_option(kind, options)
    )


def list_key(
    kind: Reader[T], short: Reader[T] | str = "", allow_single: bool = False, **options: Unpack[KeyOptions]
) -> ComposeKey[tuple[T, ...]]:
    """Declare a key that holds a list of mappings.

    Args:
        kind: Parses an item in the long syntax.
        short: Parses an item that is not a mapping, or names the key that such an item stands for.
        allow_single: Also accept a single item without a list.
        **options: Parse and merge options.
    """
    read_long = _with_context_argument(kind)
    read_short = _with_context_argument(short) if callable(short) else None

    def read_item(node: Node, context: ParseContext) -> T:
        if read_short is not None and not isinstance(node, Mapping):
            return read_short(node, context)
        if isinstance(short, str) and short:
            node = expand_short_syntax(short, node)
        return read_long(node, context)

    reader = list_or_single_reader(read_item) if allow_single else list_reader(read_item)
    return ComposeKey(
        read=reader, default=lambda _: (), options={**_add_nested_fields_option(kind, options), "path_suffix": "[]"}
    )


def expand_short_syntax(short: str, node: Node) -> Mapping:
    """Expand a string to the mapping `{short: string}`. A mapping is returned unchanged."""
    if isinstance(node, Mapping):
        return node
    string(node)  # raises unless the node is a non-empty string
    return Mapping(node.place, node.path, (MappingEntry(short, node.place, node),))


def unparsed_key(**options: Unpack[KeyOptions]) -> ComposeKey[Node | None]:
    """Declare a key whose value is left as an unparsed node, for another parsing stage to handle."""
    return ComposeKey(read=lambda node, _: node, options=options)


def ignored_key(
    why: str, parts: str = "", reader: Reader[Any] | None = None, **options: Unpack[KeyOptions]
) -> ComposeKey[Any]:
    """Declare a key that is ignored with a warning.

    `parts` lists the allowed nested keys, separated by spaces. If `reader` is given, the value is still validated.
    """
    return ComposeKey(
        why,
        KeySupport.WARNED,
        _with_context_argument(reader or _return_none),
        parts=tuple(parts.split()),
        options=options,
    )


def restriction_reader(restricting: str, remedy: str) -> Callable[[Node], None]:
    """Return a reader for an ignored key that rejects the values with which Docker would restrict a service.

    `restricting` is the pattern of those values, and `remedy` tells the user what to write instead.
    """

    def read(node: Node) -> None:
        if re.fullmatch(restricting, scalar_text(node), re.DOTALL):
            problem = "is not supported by swarmlet (yet), and the service would run without that restriction"
            raise compose_error_at(node, f"{quote_for_message(scalar_text(node))} {problem}: {remedy}")

    return read


def unsupported_key(why: str, parts: str = "") -> ComposeKey[Any]:
    """Declare a key that is rejected. `why` tells the user what to write instead."""
    return ComposeKey(why, KeySupport.REFUSED, parts=tuple(parts.split()))


def list_reader(reader: Reader[T]) -> Callable[[Node, ParseContext], tuple[T, ...]]:
    """Return a reader for a list. Invalid items are recorded as errors and skipped."""
    read = list_or_single_reader(reader)
    return lambda node, context: read(expect_sequence(node), context)


def read_named_entries(node: Node, reader: Callable[[MappingEntry], T], context: ParseContext) -> dict[str, T]:
    """Parse each entry of a mapping with user-chosen names. Invalid entries are recorded as errors and skipped."""
    values: dict[str, T] = {}
    for entry in expect_mapping(node).entries:
        with context.collect_errors():
            values[entry.key] = reader(entry)
    return values


def list_or_single_reader(reader: Reader[T]) -> Callable[[Node, ParseContext], tuple[T, ...]]:
    """Return a reader for a list or a single item. Invalid items are recorded as errors and skipped."""
    read = _with_context_argument(reader)

    def read_items(node: Node, context: ParseContext) -> tuple[T, ...]:
        values: list[T] = []
        for item in node.items if isinstance(node, Sequence) else (node,):
            with context.collect_errors():
                values.append(read(item, context))
        return tuple(values)

    return read_items


def _with_context_argument(reader: Reader[T]) -> Callable[[Node, ParseContext], T]:
    """Adapt a reader so that it always takes (node, parse context), even if it needs only the node."""
    if len(signature(reader).parameters) > 1:
        return cast(Callable[[Node, ParseContext], T], reader)
    return lambda node, _: cast(Callable[[Node], T], reader)(node)


def _add_nested_fields_option(reader: object, options: KeyOptions) -> KeyOptions:
    """Set `nested_fields` if the reader is a `ComposeMapping` subclass or a class method of one."""
    reader_class = getattr(reader, "__self__", reader)  # a class method is bound to its class
    return (
        {"nested_fields": reader_class, **options}
        if isinstance(reader_class, type) and issubclass(reader_class, ComposeMapping)
        else options
    )


def _check_nested_keys(node: Node, parts: tuple[str, ...], context: ParseContext, parent_pattern: str = "") -> None:
    """Report misspelt keys nested under an ignored key.

    `parts` are the allowed paths below the ignored key, such as `.watch[].path`. `parent_pattern` is the path of `node`
    in the same notation.
    """
    if isinstance(node, Sequence):
        for item in node.items:
            _check_nested_keys(item, parts, context, f"{parent_pattern}[]")
    elif isinstance(node, Mapping):
        # Collect the keys allowed at this level: the next segment of each allowed path that passes through `node`.
        known_keys = set()
        for part in parts:
            if part.startswith(f"{parent_pattern}."):
                relative_pattern = part.removeprefix(f"{parent_pattern}.")
                known_keys.add(re.split(r"[.[]", relative_pattern)[0])

        for entry in node.entries:
            if "*" in known_keys:
                _check_nested_keys(entry.value, parts, context, f"{parent_pattern}.*")
            elif entry.key in known_keys:
                _check_nested_keys(entry.value, parts, context, f"{parent_pattern}.{entry.key}")
            elif known_keys and not entry.key.startswith("x-"):
                close_matches = get_close_matches(entry.key.lower(), known_keys, n=1)
                message = f"unknown key, {_suggest_keys(close_matches or sorted(known_keys))}"
                context.report_error(entry, message)


def reject_nested_extension(ignored_value: Node, context: ParseContext) -> None:
    """Report each `x-swarmlet` that is indented into a value which has no effect."""
    for node in walk_tree(ignored_value):
        entries = node.entries if isinstance(node, Mapping) else ()
        for entry in entries:
            if entry.key.startswith("x-") and _looks_like_extension(entry.key):
                context.report_error(entry, _MISPLACED_EXTENSION)


def _looks_like_extension(name: str) -> bool:
    """Return whether an `x-…` key is `x-swarmlet` or a typo of it. `x-swarm` and `x-swarmlet-…` do not count."""
    return not name.startswith("x-swarmlet-") and bool(get_close_matches(name.lower(), ["x-swarmlet"], cutoff=0.85))


def _unknown_key_hint(name: str, keys: MappingOf[str, ComposeKey[Any]]) -> str:
    """Return advice for an unknown key: where it belongs, the most similar known key, or the valid keys."""
    extension_fields = keys["x-swarmlet"].options.get("nested_fields") if "x-swarmlet" in keys else None
    if extension_fields is not None and name in extension_fields.keys:
        return "move it below 'x-swarmlet'"
    supported_keys = [key.name for key in keys.values() if key.support is KeySupport.SUPPORTED]
    # Prefer a very similar supported key to a closer one that is ignored or rejected.
    matches = get_close_matches(name.lower(), supported_keys, n=1, cutoff=0.7)
    if not matches:
        matches = get_close_matches(name.lower(), keys, n=1)
    if not matches:
        return _suggest_keys(supported_keys)

    nearest = matches[0]
    if nearest in supported_keys:
        return f"write {quote_for_message(nearest)} instead"
    if keys[nearest].support is KeySupport.REFUSED:
        return (
            f"the nearest, {quote_for_message(nearest)}, is not supported by swarmlet (yet) either, {keys[nearest].why}"
        )
    return f"remove it: the nearest, {quote_for_message(nearest)}, has no effect either"


def _suggest_keys(names: list[str]) -> str:
    return (
        f"write {' or '.join(map(quote_for_message, names))} instead, or remove it"
        if len(names) <= SUGGESTED_KEYS_MAX
        else "remove it"
    )
