"""Readers that convert a YAML node to a Python value, or raise a `ComposeError` with a suggested fix.

Strings are as strict as in Compose (`user: 1000` is a number and is rejected). Numbers and booleans may also be given
as strings, because interpolated values are always strings.
"""

import re
from collections.abc import Callable
from ipaddress import ip_address
from typing import Concatenate, ParamSpec, TypeVar

from msgspec import Struct

from swarmlet.errors import SwarmletError, shown
from swarmlet.model.ids import is_ip_address
from swarmlet.model.quantities import duration_s, size_bytes
from swarmlet.workloads.compose.forms import as_pairs
from swarmlet.workloads.compose.marks import INTEGER, Mapping, Node, Scalar, Sequence, YamlKind, is_null
from swarmlet.workloads.compose.reading import StackReading, refused

P = ParamSpec("P")
T = TypeVar("T")
ChoiceT = TypeVar("ChoiceT", bound=str)
PORT_MAX = 65_535
_LEGACY_BOOLEANS = {"y": True, "yes": True, "on": True, "n": False, "no": False, "off": False}
_DECIMAL = re.compile(r"[0-9]{1,9}(\.[0-9]{0,9})?|\.[0-9]{1,9}")
_INTEGER_LENGTH_MAX = 20


def mapping(node: Node) -> Mapping:
    """Return the node as a YAML mapping, or raise `ComposeError`."""
    if not isinstance(node, Mapping):
        raise refused(node, f"must be a mapping, not {_what(node)}, write 'key: value' lines below it")
    return node


def sequence(node: Node) -> Sequence:
    """Return the node as a YAML list, or raise `ComposeError`."""
    if not isinstance(node, Sequence):
        raise refused(node, f"must be a list, not {_what(node)}, write '- …' lines below it")
    return node


def string(node: Node) -> str:
    """Parse a non-empty string."""
    value = any_string(node)
    if not value:
        raise refused(node, "is empty, write a value or remove the key")
    return value


def any_string(node: Node) -> str:
    """Parse a string, which may be empty."""
    if not isinstance(node, Scalar) or node.kind is YamlKind.NULL:
        raise refused(node, f"must be a string, not {_what(node)}, write one value")
    if node.kind is not YamlKind.STRING:
        raise refused(node, f'must be a string, not {_what(node)}, write it in quotes: "{node.text}"')
    return _without_nul(node)


def text(node: Node) -> str:
    """Return the original text of any non-null scalar, including numbers and booleans."""
    if not isinstance(node, Scalar) or node.kind is YamlKind.NULL:
        raise refused(node, f"must be one value, not {_what(node)}, write a string or a number")
    return _without_nul(node)


def strings(node: Node) -> tuple[str, ...]:
    """Parse a list of strings."""
    return tuple(any_string(item) for item in sequence(node).items)


def texts(node: Node) -> tuple[str, ...]:
    """Parse a non-empty string or a list of non-empty strings."""
    return tuple(string(item) for item in (node.items if isinstance(node, Sequence) else (node,)))


def matching(pattern: str, problem: str, read: Callable[[Node], str] = string) -> Callable[[Node], str]:
    """Return a reader for strings that match a regular expression. `problem` is the error message."""
    return lambda node: checked(node, read(node), pattern, problem)


def checked(node: Node, value: str, pattern: str, problem: str) -> str:
    """Return `value` if it matches a regular expression, otherwise raise `ComposeError` with `problem`."""
    return matched(node, value, pattern, problem)[0]


def matched(node: Node, value: str, pattern: str, problem: str) -> re.Match[str]:
    """Match `value` against a regular expression, or raise `ComposeError` with `problem`."""
    match = re.fullmatch(pattern, value, re.DOTALL)
    if match is None:
        raise refused(node, f"{shown(value)} {problem}")
    return match


def adjustable(read: Callable[Concatenate[Node, P], T]) -> Callable[P, Callable[[Node], T]]:
    """Turn a reader with extra parameters into a reader factory, so that `integer(1, 9)` returns a reader."""
    return lambda *limits, **others: lambda node: read(node, *limits, **others)


@adjustable
def percentage(node: Node, minimum: int, maximum: int, example: str) -> int:
    """Parse a whole percentage such as `70%` within inclusive bounds."""
    match = re.fullmatch(r"([0-9]{1,4}) ?%", text(node))
    if match is None or not minimum <= int(match[1]) <= maximum:
        raise refused(node, f"cannot be {shown(text(node))}, write {example}")
    return int(match[1])


def address(node: Node, value: str, example: str) -> str:
    """Parse an IP address into canonical form, because rules compare text (`::ffff:10.0.0.1` is `10.0.0.1`)."""
    bare = value.removeprefix("[").removesuffix("]")
    if not is_ip_address(bare):
        raise refused(node, f"{shown(value)} is no IP address, write one like {example}")
    ip = ip_address(bare)
    return str(getattr(ip, "ipv4_mapped", None) or ip)


def one_of(*choices: ChoiceT) -> Callable[[Node], ChoiceT]:
    """Return a reader that accepts only the given choices."""

    def reader(node: Node) -> ChoiceT:
        value = text(node)
        if value not in choices:
            raise refused(node, f"cannot be {shown(value)}, write {' or '.join(choices)}")
        return choices[choices.index(value)]  # returns the enum member if the choices are an enum's

    return reader


@adjustable
def integer(node: Node, minimum: int, maximum: int) -> int:
    """Parse an integer within inclusive bounds."""
    digits = text(node)
    if not INTEGER.fullmatch(digits) or len(digits) > _INTEGER_LENGTH_MAX:
        raise refused(node, f"must be a whole number, not {shown(digits)}, write {minimum} to {maximum}")
    # Base 0 handles 0x and 0o but rejects leading zeros, which YAML 1.2 reads as decimal.
    value = int(digits, 0) if digits.startswith(("0x", "0o")) else int(digits)
    if not minimum <= value <= maximum:
        raise refused(node, f"cannot be {value}, write {minimum} to {maximum}")
    return value


port_number = integer(1, PORT_MAX)


@adjustable
def decimal(node: Node, maximum: float) -> float:
    """Parse a decimal number from 0 (which means no limit) to `maximum`."""
    digits = text(node)
    if not _DECIMAL.fullmatch(digits) or float(digits) > maximum:
        raise refused(node, f"cannot be {shown(digits)}, write a number from 0 to {maximum:g}, like 0.5")
    return float(digits)


def boolean(node: Node, reading: StackReading) -> bool:
    """Parse a boolean. YAML 1.1 spellings such as `yes` and `off` are accepted with a warning."""
    spelling = text(node)
    lower = spelling.lower()
    if lower in ("true", "false"):
        return lower == "true"
    if lower not in _LEGACY_BOOLEANS:
        raise refused(node, f"cannot be {shown(spelling)}, write true or false")
    value = _LEGACY_BOOLEANS[lower]
    reading.warn(node, f"{shown(spelling)} is no boolean since YAML 1.2, write {str(value).lower()}")
    return value


def permissions(node: Node) -> int:
    """Parse an octal file mode, which needs a leading 0 or quotes because Compose reads a bare 440 as decimal."""
    raw = text(node)
    if node.kind is YamlKind.INTEGER and raw.isdigit() and not raw.startswith("0") and int(raw[:5]) <= 0o7777:
        octal = f"{int(raw[:5]):04o}"
        suggestion = octal.lstrip("0") if set(raw) & set("89") else raw
        raise refused(node, f"{raw} is decimal for {octal}, write 0{suggestion}")
    digits = raw.removeprefix("0o")
    if not re.fullmatch("[0-7]{1,5}", digits) or int(digits, 8) > 0o7777:
        raise refused(node, f"{shown(raw)} are no permissions, write octal digits like 0440")
    return int(digits, 8)


def duration(node: Node) -> float:
    """Parse a duration such as `1m30s` into seconds."""
    return understood(node, duration_s, text(node))


def positive_duration(node: Node) -> float:
    """Parse a duration greater than zero into seconds."""
    seconds = duration(node)
    if seconds <= 0:
        raise refused(node, "must be more than 0, write a duration like 1s")
    return seconds


@adjustable
def at_most(node: Node, reader: Callable[[Node], float], seconds_max: float) -> float:
    """Parse a duration with `reader` and reject it if it exceeds `seconds_max`."""
    seconds = reader(node)
    if seconds > seconds_max:
        raise refused(node, f"{seconds:g} s is too long, write at most {seconds_max / 60:g}m")
    return seconds


@adjustable
def at_least(node: Node, reader: Callable[[Node], float], seconds_min: float) -> float:
    """Parse a duration with `reader` and reject it if it is below `seconds_min`."""
    seconds = reader(node)
    if seconds < seconds_min:
        raise refused(node, f"{seconds:g} s is too short, write at least {seconds_min:g}s")
    return seconds


def size(node: Node) -> int:
    """Parse a size such as `256m` into bytes."""
    return understood(node, size_bytes, text(node))


class Pair(Struct, frozen=True):
    """A name and value, such as an environment variable or label, with its YAML node."""

    name: str
    value: str | None
    """The value, or None if only the name is given."""
    node: Node


def pairs(node: Node) -> tuple[Pair, ...]:
    """Parse variables or labels, written either as a mapping or as a list of `name=value` strings."""
    if isinstance(node, Scalar):
        raise refused(node, f"must be a mapping or a list, not {_what(node)}, write 'NAME: value' lines below it")
    for item in node.items if isinstance(node, Sequence) else ():
        any_string(item)
    entries = mapping(as_pairs(node)).entries
    parsed = tuple(
        Pair(entry.key, None if is_null(entry.value) else text(entry.value), entry.value) for entry in entries
    )
    for pair in parsed:
        if not pair.name or "=" in pair.name or "\0" in pair.name:
            raise refused(pair.node, f"the name {shown(pair.name)} cannot be used, write NAME: value or NAME=value")
    return parsed


def understood(node: Node, parse: Callable[..., T], *arguments: str) -> T:
    """Call one of the model's parsers and convert its `SwarmletError` into a `ComposeError` at the node."""
    try:
        return parse(*arguments)
    except SwarmletError as error:
        raise refused(node, str(error)) from error


def _without_nul(node: Scalar) -> str:
    if "\0" in node.text:
        raise refused(node, "contains a NUL character, which no program can be given, remove it")
    return node.text


def _what(node: Node) -> str:
    if isinstance(node, Scalar) and node.kind not in (YamlKind.NULL, YamlKind.STRING):
        return f"{node.kind} ({shown(node.text)})"
    return node.kind.value
