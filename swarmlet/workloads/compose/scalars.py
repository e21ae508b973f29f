"""Readers of values: a node in, a Python value out, or a `ComposeError` at the node that says what to write.

Strings are as strict as in Compose (`user: 1000` is a number and refused); numbers and booleans may also come as
strings, since a variable's value is one.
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
    if not isinstance(node, Mapping):
        raise refused(node, f"must be a mapping, not {_what(node)}, write 'key: value' lines below it")
    return node


def sequence(node: Node) -> Sequence:
    if not isinstance(node, Sequence):
        raise refused(node, f"must be a list, not {_what(node)}, write '- …' lines below it")
    return node


def string(node: Node) -> str:
    """A string that is not empty."""
    found = any_string(node)
    if not found:
        raise refused(node, "is empty, write a value or remove the key")
    return found


def any_string(node: Node) -> str:
    if not isinstance(node, Scalar) or node.kind is YamlKind.NULL:
        raise refused(node, f"must be a string, not {_what(node)}, write one value")
    if node.kind is not YamlKind.STRING:
        raise refused(node, f'must be a string, not {_what(node)}, write it in quotes: "{node.text}"')
    return _without_nul(node)


def text(node: Node) -> str:
    """Any scalar but null, as it is written."""
    if not isinstance(node, Scalar) or node.kind is YamlKind.NULL:
        raise refused(node, f"must be one value, not {_what(node)}, write a string or a number")
    return _without_nul(node)


def strings(node: Node) -> tuple[str, ...]:
    return tuple(any_string(item) for item in sequence(node).items)


def texts(node: Node) -> tuple[str, ...]:
    """One value, or a list of them, none empty."""
    return tuple(string(item) for item in (node.items if isinstance(node, Sequence) else (node,)))


def matching(pattern: str, problem: str, read: Callable[[Node], str] = string) -> Callable[[Node], str]:
    """`problem` is what is said of a value that has another form."""
    return lambda node: checked(node, read(node), pattern, problem)


def checked(node: Node, written: str, pattern: str, problem: str) -> str:
    return matched(node, written, pattern, problem)[0]


def matched(node: Node, written: str, pattern: str, problem: str) -> re.Match[str]:
    found = re.fullmatch(pattern, written, re.DOTALL)
    if found is None:
        raise refused(node, f"{shown(written)} {problem}")
    return found


def adjustable(read: Callable[Concatenate[Node, P], T]) -> Callable[P, Callable[[Node], T]]:
    """A reader that is told its limits first: `integer(1, 9)` reads a node."""
    return lambda *limits, **others: lambda node: read(node, *limits, **others)


@adjustable
def percentage(node: Node, minimum: int, maximum: int, example: str) -> int:
    found = re.fullmatch(r"([0-9]{1,4}) ?%", text(node))
    if found is None or not minimum <= int(found[1]) <= maximum:
        raise refused(node, f"cannot be {shown(text(node))}, write {example}")
    return int(found[1])


def address(node: Node, written: str, example: str) -> str:
    """In one spelling, since rules compare the text: `::ffff:10.0.0.1` is `10.0.0.1`."""
    bare = written.removeprefix("[").removesuffix("]")
    if not is_ip_address(bare):
        raise refused(node, f"{shown(written)} is no IP address, write one like {example}")
    found = ip_address(bare)
    return str(getattr(found, "ipv4_mapped", None) or found)


def one_of(*choices: ChoiceT) -> Callable[[Node], ChoiceT]:
    def reader(node: Node) -> ChoiceT:
        found = text(node)
        if found not in choices:
            raise refused(node, f"cannot be {shown(found)}, write {' or '.join(choices)}")
        return choices[choices.index(found)]  # the member, where the choices are an enumeration's

    return reader


@adjustable
def integer(node: Node, minimum: int, maximum: int) -> int:
    found = text(node)
    if not INTEGER.fullmatch(found) or len(found) > _INTEGER_LENGTH_MAX:
        raise refused(node, f"must be a whole number, not {shown(found)}, write {minimum} to {maximum}")
    # Base 0 knows 0x and 0o but refuses leading zeros, which YAML 1.2 reads as decimal.
    value = int(found, 0) if found.startswith(("0x", "0o")) else int(found)
    if not minimum <= value <= maximum:
        raise refused(node, f"cannot be {value}, write {minimum} to {maximum}")
    return value


port_number = integer(1, PORT_MAX)


@adjustable
def decimal(node: Node, maximum: float) -> float:
    """0, which is no limit, or more."""
    found = text(node)
    if not _DECIMAL.fullmatch(found) or float(found) > maximum:
        raise refused(node, f"cannot be {shown(found)}, write a number from 0 to {maximum:g}, like 0.5")
    return float(found)


def boolean(node: Node, reading: StackReading) -> bool:
    found = text(node)
    lower = found.lower()
    if lower in ("true", "false"):
        return lower == "true"
    if lower not in _LEGACY_BOOLEANS:
        raise refused(node, f"cannot be {shown(found)}, write true or false")
    value = _LEGACY_BOOLEANS[lower]
    reading.warn(node, f"{shown(found)} is no boolean since YAML 1.2, write {str(value).lower()}")
    return value


def permissions(node: Node) -> int:
    """Octal digits with a 0 in front, or in quotes: Compose's own reader takes 0440 as octal and 440 as decimal."""
    found = text(node)
    if node.kind is YamlKind.INTEGER and found.isdigit() and not found.startswith("0") and int(found[:5]) <= 0o7777:
        meant = f"{int(found[:5]):04o}"
        wanted = meant.lstrip("0") if set(found) & set("89") else found
        raise refused(node, f"{found} is decimal for {meant}, write 0{wanted}")
    digits = found.removeprefix("0o")
    if not re.fullmatch("[0-7]{1,5}", digits) or int(digits, 8) > 0o7777:
        raise refused(node, f"{shown(found)} are no permissions, write octal digits like 0440")
    return int(digits, 8)


def duration(node: Node) -> float:
    return understood(node, duration_s, text(node))


def positive_duration(node: Node) -> float:
    seconds = duration(node)
    if seconds <= 0:
        raise refused(node, "must be more than 0, write a duration like 1s")
    return seconds


@adjustable
def at_most(node: Node, reader: Callable[[Node], float], seconds_max: float) -> float:
    found = reader(node)
    if found > seconds_max:
        raise refused(node, f"{found:g} s is too long, write at most {seconds_max / 60:g}m")
    return found


@adjustable
def at_least(node: Node, reader: Callable[[Node], float], seconds_min: float) -> float:
    found = reader(node)
    if found < seconds_min:
        raise refused(node, f"{found:g} s is too short, write at least {seconds_min:g}s")
    return found


def size(node: Node) -> int:
    return understood(node, size_bytes, text(node))


class Pair(Struct, frozen=True):
    name: str
    value: str | None
    """None: the name stands alone."""
    node: Node


def pairs(node: Node) -> tuple[Pair, ...]:
    """Names with values, as Compose allows for variables and labels: a mapping, or a list of `name=value`."""
    if isinstance(node, Scalar):
        raise refused(node, f"must be a mapping or a list, not {_what(node)}, write 'NAME: value' lines below it")
    for item in node.items if isinstance(node, Sequence) else ():
        any_string(item)
    entries = mapping(as_pairs(node)).entries
    found = tuple(Pair(each.key, None if is_null(each.value) else text(each.value), each.value) for each in entries)
    for pair in found:
        if not pair.name or "=" in pair.name or "\0" in pair.name:
            raise refused(pair.node, f"the name {shown(pair.name)} cannot be used, write NAME: value or NAME=value")
    return found


def understood(node: Node, parse: Callable[..., T], *written: str) -> T:
    """What a parser of the model makes of these texts, whose errors end in a remedy."""
    try:
        return parse(*written)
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
