"""Describes Python types as a table with one row per field, and finds the incompatible changes between two tables."""

import json
import re
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from enum import Enum
from itertools import product
from types import UnionType
from typing import Annotated, Any, Literal, NamedTuple, Union, get_args, get_origin, get_type_hints

import msgspec
from pydantic import BaseModel
from pydantic.fields import FieldInfo

from swarmlet.model.releases.versions import VersionedFeature

LOWER_LIMITS, UPPER_LIMITS = ("ge", "gt", "min_length"), ("le", "lt", "max_length")
REQUIRED, MEMBER = "", "member"
STORED = ("store ", "gossip record ", "encrypted ")
"""The entry points whose types need a feature level to grow."""
PUBLIC = ("api ", "cli ")
"""The entry points for clients. All others are formats."""
HEADER = "name\ttypes\tdefault\tposition\tlimits"


class Row(NamedTuple):
    """A field (`Type.field`), a member of an enumeration (`Type.value`) or an entry point (`rpc NAME request`)."""

    types: frozenset[str]
    """The alternatives, with unions moved outwards: `list[A | B]` is `list[A]` and `list[B]`."""
    default: str = REQUIRED
    position: str = ""
    """In an array: the index, followed by the length if readers reject longer arrays, as in `2/5`."""
    limits: Mapping[str, Any] = {}


class Schema:
    """The rows of some entry points, and of all types that they contain."""

    def __init__(self) -> None:
        self.rows: dict[str, Row] = {}
        self._types: dict[str, Any] = {}

    def add(self, name: str, annotation: Any, default: str = REQUIRED, position: str = "") -> None:
        limits: dict[str, Any] = {}
        self.rows[name] = Row(frozenset(self._describe(annotation, limits, "")), default, position, limits)

    def define(self, kind: Any, *, is_fixed_array: bool = False) -> str:
        """Add the rows of a model, struct, named tuple or enumeration, and return its name."""
        generic = getattr(kind, "__pydantic_generic_metadata__", {})
        # Pydantic attributes `Listing[T]` to whichever module has written it first.
        package = (generic.get("origin") or kind).__module__.replace(".features.", ".", 1).split(".")[1:2]
        name = kind.__name__ if package == ["model"] else f"{''.join(package)}/{kind.__name__}"
        arguments = get_args(kind) or generic.get("args")
        if arguments:
            name = f"{name.partition('[')[0]}[{','.join(sorted(self._describe(arguments[0], {}, '')))}]"
        if name in self._types:
            assert self._types[name] == kind, f"two types are named {name}: rename the new one"
            return name
        self._types[name] = kind
        if isinstance(kind, type) and issubclass(kind, Enum):
            for member in kind:
                meaning = member.name if isinstance(member.value, int) else "str"
                self.rows[f"{name}.{member.value}"] = Row(frozenset({meaning}), MEMBER)
            return name
        fields = list(_list_fields(kind))
        config = getattr(kind, "__struct_config__", None)
        is_array = is_fixed_array or hasattr(kind, "_fields") or (config and config.array_like)
        is_fixed = is_fixed_array or not config or config.forbid_unknown_fields
        for index, (field, annotation, default) in enumerate(fields):
            position = "" if not is_array else f"{index}/{len(fields)}" if is_fixed else str(index)
            self.add(f"{name}.{field}", annotation, default, position)
        if config and config.tag is not None:
            self.add(f"{name}.{config.tag_field}", Literal[config.tag])
        return name

    def _describe(self, annotation: Any, limits: dict[str, Any], path: str) -> set[str]:
        origin, arguments = get_origin(annotation), get_args(annotation)
        if origin is Annotated:
            for note in arguments[1:]:
                for constraint in note.metadata if isinstance(note, FieldInfo) else [note]:
                    found = {key: getattr(constraint, key, None) for key in (*LOWER_LIMITS, *UPPER_LIMITS, "pattern")}
                    limits |= {path + key: value for key, value in found.items() if value is not None}
            return self._describe(arguments[0], limits, path)
        if origin in (Union, UnionType):
            return {text for argument in arguments for text in self._describe(argument, limits, path)}
        if origin is Literal:
            return {json.dumps(argument) for argument in arguments}
        if hasattr(annotation, "__supertype__"):  # NewType
            return self._describe(annotation.__supertype__, limits, path)
        base = origin or annotation
        if isinstance(base, type) and (issubclass(base, BaseModel | msgspec.Struct | Enum) or hasattr(base, "_fields")):
            return {self.define(annotation)}
        if origin is None:
            return {"null" if annotation in (None, type(None)) else annotation.__name__}
        is_tuple = origin is tuple and ... not in arguments
        container = "dict" if issubclass(origin, Mapping) else "tuple" if is_tuple else "list"
        items = [self._describe(item, limits, f"{path}{at}.") for at, item in enumerate(arguments) if item is not ...]
        return {f"{container}[{','.join(combination)}]" for combination in product(*items)}


def _list_fields(kind: Any) -> Iterator[tuple[str, Any, str]]:
    """Yield each field's encoded name, annotation and default."""
    if hasattr(kind, "_fields"):
        for name, annotation in get_type_hints(kind, include_extras=True).items():
            yield name, annotation, _dump(kind._field_defaults[name]) if name in kind._field_defaults else REQUIRED
    elif hasattr(kind, "model_fields"):
        if not kind.__pydantic_fields_complete__:
            kind.model_rebuild()
        for name, field in kind.model_fields.items():
            default = REQUIRED if field.is_required() else _dump(field.get_default(call_default_factory=True))
            yield field.alias or name, Annotated[field.annotation, field], default
    else:
        for field in msgspec.structs.fields(kind):
            value = field.default if field.default_factory is msgspec.NODEFAULT else field.default_factory()
            yield field.encode_name, field.type, REQUIRED if field.required else _dump(value)


def _dump(default: object) -> str:
    def dump_model(model: BaseModel) -> object:
        return model.model_dump(mode="json", exclude_defaults=True)

    return msgspec.json.encode(default, enc_hook=dump_model, order="deterministic").decode()


def format_rows(rows: Mapping[str, Row]) -> str:
    lines = [HEADER]
    for name, row in sorted(rows.items()):
        limits = json.dumps(row.limits, sort_keys=True, separators=(",", ":")) if row.limits else ""
        lines.append("\t".join((name, " | ".join(sorted(row.types)), row.default, row.position, limits)).rstrip())
    return "\n".join(lines) + "\n"


def parse_rows(text: str) -> dict[str, Row]:
    rows = {}
    for line in text.splitlines()[1:]:
        name, types, default, position, limits, *_ = (line + "\t" * 3).split("\t")
        rows[name] = Row(frozenset(types.split(" | ")), default, position, json.loads(limits or "{}"))
    return rows


def select_rows(rows: Mapping[str, Row], is_selected: Callable[[str], bool]) -> dict[str, Row]:
    """Return some entry points, and the rows of all types that they contain."""
    fields_by_type = defaultdict(list)
    pending = []
    for name in rows:
        if " " not in name:
            fields_by_type[name.partition(".")[0]].append(name)
        elif is_selected(name):
            pending.append(name)
    generic_types = [name for name in fields_by_type if "[" in name]

    selected = {}
    while pending:
        name = pending.pop()
        selected[name] = rows[name]
        text = " ".join(rows[name].types)
        for kind in (*re.findall(r"[\w/]+", text), *(generic for generic in generic_types if generic in text)):
            pending += fields_by_type.pop(kind, [])
    return selected


def select_formats(rows: Mapping[str, Row]) -> dict[str, Row]:
    """Return the rows of all that is stored, or sent to other nodes."""
    return select_rows(rows, lambda name: not name.startswith(PUBLIC))


def list_changes(old: Mapping[str, Row], new: Mapping[str, Row]) -> list[str]:
    """Return the names of the rows that were added, removed or changed."""
    return sorted(name for name in old.keys() | new.keys() if old.get(name) != new.get(name))


def find_breaks(
    released: Mapping[str, Row], now: Mapping[str, Row], features: Mapping[str, VersionedFeature] | None
) -> list[str]:
    """Return the changes that the released version's data, nodes or clients could not handle.

    Args:
        features: Those above the released version's feature level. With None, additions need no feature level.
    """
    stored = {} if features is None else select_rows(now, lambda name: name.startswith(STORED))
    breaks = defaultdict(list)
    for name in released.keys() - now.keys():
        breaks[name].append("was removed or renamed, but the released version still uses it")
    released_types = {name for row in released.values() for name in re.findall(r"[\w/]+", " ".join(row.types))}
    released_types |= {name.partition(".")[0] for name in released if " " not in name}
    for name, row in now.items():
        # `VERSIONED_FEATURES` names a type without its package.
        feature = features.get(name.rpartition("/")[2]) if features and name in stored else None
        if _was_empty(name, released) and row != released.get(name):
            fields = [field for field in now if field.partition(".")[0] in row.types]
            if not fields or any(now[field].default == REQUIRED for field in fields):
                breaks[name].append("is empty in the released version, so it may only have optional fields")
        elif name in released:
            breaks[name] += _compare_rows(released[name], row, feature, is_stored=name in stored)
        elif name.partition(".")[0] in released_types:
            if row.default == REQUIRED:
                breaks[name].append("is new and required, but the released version omits it: give it a default")
            if name in stored and feature is None:
                breaks[name].append("is new in stored or gossiped data: give it a higher level in VERSIONED_FEATURES")
    return sorted(f"{name} {text}" for name, texts in breaks.items() for text in texts)


def _was_empty(name: str, released: Mapping[str, Row]) -> bool:
    """Return whether a row is an RPC's empty message, or a body or query that a released endpoint did not take."""
    if name in released:
        return name.startswith("rpc ") and released[name].types == {"null"}
    return name.endswith((" body", " query")) and name.rpartition(" ")[0] in released


def _compare_rows(old: Row, new: Row, feature: VersionedFeature | None, *, is_stored: bool) -> Iterator[str]:
    if feature and old == new:
        yield "is registered in VERSIONED_FEATURES, but has not changed"
    if old.default != new.default:
        yield f"changed its default from {old.default or 'none'} to {new.default or 'none'}"
    if old.position != new.position:
        yield f"changed its position in an array from {old.position or 'none'} to {new.position or 'none'}"
    is_registered = feature is not None and feature.is_new is not None
    has_other_types = any('"' not in text for text in new.types - old.types)  # a new literal is like a new member
    if old.types - new.types or (has_other_types and not is_registered):
        yield f"changed its type from {' | '.join(sorted(old.types))} to {' | '.join(sorted(new.types))}"
    elif narrowed := [key for key, limit in new.limits.items() if _is_narrower(key, old.limits.get(key), limit)]:
        yield f"no longer accepts all released values: its {narrowed[0]} is now {new.limits[narrowed[0]]}"
    elif is_stored and not is_registered and (old.types, old.limits) != (new.types, new.limits):
        yield "accepts new values in stored or gossiped data: register them in VERSIONED_FEATURES, with `is_new`"


def _is_narrower(key: str, old: Any, new: Any) -> bool:
    if old is None or key.endswith("pattern"):
        return old != new
    return new > old if key.endswith(LOWER_LIMITS) else new < old
