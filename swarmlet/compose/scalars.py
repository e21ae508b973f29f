"""Readers that convert a YAML node to a Python value, or raise a `ComposeError` with a suggested fix.

Strings are as strict as in Compose (`user: 1000` is a number and is rejected). Numbers and booleans may also be given
as strings, because interpolated values are always strings.
"""

import re
from collections.abc import Callable
from ipaddress import ip_address
from typing import Concatenate, ParamSpec, TypeVar

from msgspec import Struct

from swarmlet.compose.characters import describe_invisible
from swarmlet.compose.empty_values import empty_value_error
from swarmlet.compose.normalization import assignments_to_mapping
from swarmlet.compose.parse_context import ParseContext, compose_error_at
from swarmlet.compose.yaml_nodes import INTEGER, Mapping, Node, Scalar, Sequence, YamlKind, is_null
from swarmlet.errors import SwarmletError, quote_for_message
from swarmlet.model.exclusive import LEASE_MIN_S, LEASE_S
from swarmlet.model.ids import is_ip_address
from swarmlet.model.quantities import parse_duration_s, parse_size_bytes
from swarmlet.model.warnings import WarningKind

P = ParamSpec("P")
T = TypeVar("T")
ChoiceT = TypeVar("ChoiceT", bound=str)
PORT_MAX = 65_535
PORT_DIGITS_MAX = 5
_LEGACY_BOOLEANS = {"y": True, "yes": True, "on": True, "n": False, "no": False, "off": False}
_DECIMAL = re.compile(r"[0-9]{1,9}(\.[0-9]{0,9})?|\.[0-9]{1,9}")
_INTEGER_LENGTH_MAX = 20
_FILE_MODE_MAX = 0o7777


def expect_mapping(node: Node) -> Mapping:
    """Return the node as a YAML mapping, or raise `ComposeError`."""
    if not isinstance(node, Mapping):
        raise compose_error_at(
            node, f"must be a mapping, not {_describe_node(node)}, write 'key: value' lines below it"
        )
    return node


def expect_sequence(node: Node) -> Sequence:
    """Return the node as a YAML list, or raise `ComposeError`."""
    if not isinstance(node, Sequence):
        raise compose_error_at(node, f"must be a list, not {_describe_node(node)}, write '- …' lines below it")
    return node


def string(node: Node) -> str:
    """Parse a non-empty string."""
    value = parse_possibly_empty_string(node)
    if not value:
        raise empty_value_error(node)
    return value


def parse_possibly_empty_string(node: Node) -> str:
    """Parse a string, which may be empty."""
    if not isinstance(node, Scalar) or node.kind is YamlKind.NULL:
        raise compose_error_at(node, f"must be a string, not {_describe_node(node)}, write one value")
    if node.kind is not YamlKind.STRING:
        raise compose_error_at(node, f'must be a string, not {_describe_node(node)}, write it in quotes: "{node.text}"')
    return _reject_nul(node)


def scalar_as_text(node: Node) -> str:
    """Return the original text of any non-null scalar, including numbers and booleans."""
    if not isinstance(node, Scalar) or node.kind is YamlKind.NULL:
        raise compose_error_at(node, f"must be one value, not {_describe_node(node)}, write a string or a number")
    return _reject_nul(node)


def string_list(node: Node) -> tuple[str, ...]:
    """Parse a list of strings."""
    return tuple(parse_possibly_empty_string(item) for item in expect_sequence(node).items)


def parse_string_or_list(node: Node) -> tuple[str, ...]:
    """Parse a non-empty string or a list of non-empty strings."""
    return tuple(string(item) for item in (node.items if isinstance(node, Sequence) else (node,)))


def pattern_reader(pattern: str, problem: str, read: Callable[[Node], str] = string) -> Callable[[Node], str]:
    """Return a reader for strings that match a regular expression. `problem` is the error message."""
    return lambda node: check_pattern(node, read(node), pattern, problem)


def check_pattern(node: Node, value: str, pattern: str, problem: str) -> str:
    """Return `value` if it matches a regular expression, otherwise raise `ComposeError` with `problem`."""
    return match_pattern(node, value, pattern, problem)[0]


def match_pattern(node: Node, value: str, pattern: str, problem: str) -> re.Match[str]:
    """Match `value` against a regular expression, or raise `ComposeError` with `problem`."""
    match = re.fullmatch(pattern, value, re.DOTALL)
    if match is None:
        raise compose_error_at(node, f"{quote_for_message(value)} {problem}")
    return match


def parameterized_reader(read: Callable[Concatenate[Node, P], T]) -> Callable[P, Callable[[Node], T]]:
    """Decorate a YAML value parser that has extra parameters, so that `integer(1, 9)` returns a parser."""
    return lambda *limits, **others: lambda node: read(node, *limits, **others)


@parameterized_reader
def percentage(node: Node, minimum: int, maximum: int, example: str) -> int:
    """Parse a whole percentage such as `70%` within inclusive bounds."""
    match = re.fullmatch(r"([0-9]{1,4}) ?%", scalar_as_text(node))
    if match is None or not minimum <= int(match[1]) <= maximum:
        raise compose_error_at(node, f"cannot be {quote_for_message(scalar_as_text(node))}, write {example}")
    return int(match[1])


def parse_ip_address(node: Node, value: str, example: str) -> str:
    """Parse an IP address into canonical form, because rules compare text (`::ffff:10.0.0.1` is `10.0.0.1`)."""
    bare = value.removeprefix("[").removesuffix("]")
    if not is_ip_address(bare):
        raise compose_error_at(node, f"{quote_for_message(value)} is not a valid IP address, write one like {example}")
    ip = ip_address(bare)
    return str(getattr(ip, "ipv4_mapped", None) or ip)


def one_of(*choices: ChoiceT) -> Callable[[Node], ChoiceT]:
    """Return a reader that accepts only the given choices."""

    def reader(node: Node) -> ChoiceT:
        value = scalar_as_text(node)
        if value not in choices:
            raise compose_error_at(node, f"cannot be {quote_for_message(value)}, write {' or '.join(choices)}")
        return choices[choices.index(value)]  # returns the enum member if the choices are an enum's

    return reader


@parameterized_reader
def integer(node: Node, minimum: int, maximum: int) -> int:
    """Parse an integer within inclusive bounds."""
    digits = scalar_as_text(node)
    if not INTEGER.fullmatch(digits) or len(digits) > _INTEGER_LENGTH_MAX:
        raise compose_error_at(
            node, f"must be a whole number, not {quote_for_message(digits)}, write {minimum} to {maximum}"
        )
    # Base 0 handles 0x and 0o but rejects leading zeros, which YAML 1.2 reads as decimal.
    value = int(digits, 0) if digits.startswith(("0x", "0o")) else int(digits)
    if not minimum <= value <= maximum:
        raise compose_error_at(node, f"cannot be {value}, write {minimum} to {maximum}")
    return value


port_number = integer(1, PORT_MAX)


@parameterized_reader
def decimal(node: Node, maximum: float) -> float:
    """Parse a decimal number from 0 (which means no limit) to `maximum`."""
    digits = scalar_as_text(node)
    if not _DECIMAL.fullmatch(digits) or float(digits) > maximum:
        raise compose_error_at(
            node, f"cannot be {quote_for_message(digits)}, write a number from 0 to {maximum:g}, like 0.5"
        )
    return float(digits)


def boolean(node: Node, context: ParseContext) -> bool:
    """Parse a boolean. YAML 1.1 spellings such as `yes` and `off` are accepted with a warning."""
    spelling = scalar_as_text(node)
    lower = spelling.lower()
    if lower in ("true", "false"):
        return lower == "true"
    if lower not in _LEGACY_BOOLEANS:
        raise compose_error_at(node, f"cannot be {quote_for_message(spelling)}, write true or false")
    value = _LEGACY_BOOLEANS[lower]
    context.warn(
        WarningKind.OLD_BOOLEAN,
        node,
        f"{quote_for_message(spelling)} is not a boolean since YAML 1.2, write {str(value).lower()}",
    )
    return value


def file_mode(node: Node) -> int:
    """Parse an octal file mode, which needs a leading 0 or quotes because Compose reads a bare 440 as decimal."""
    raw = scalar_as_text(node)
    is_decimal = node.kind is YamlKind.INTEGER and raw.isdigit() and not raw.startswith("0")
    # Five digits already exceed the largest mode, so a longer number need not be converted whole.
    if is_decimal and int(raw[:5]) <= _FILE_MODE_MAX:
        octal = f"{int(raw[:5]):04o}"
        # Octal digits only lack the zero (440 becomes 0440). A number with an 8 or 9 is converted (288 becomes 0440).
        has_only_octal_digits = set(raw).isdisjoint("89")
        suggestion = raw if has_only_octal_digits else octal.lstrip("0")
        raise compose_error_at(node, f"{raw} is decimal for {octal}, write 0{suggestion}")
    digits = raw.removeprefix("0o")
    if not re.fullmatch("[0-7]{1,5}", digits) or int(digits, 8) > _FILE_MODE_MAX:
        raise compose_error_at(node, f"{quote_for_message(raw)} is not a valid file mode, write octal digits like 0440")
    return int(digits, 8)


def duration(node: Node) -> float:
    """Parse a duration such as `1m30s` into seconds."""
    return parse_or_raise_at(node, parse_duration_s, scalar_as_text(node))


def positive_duration(node: Node) -> float:
    """Parse a duration greater than zero into seconds."""
    seconds = duration(node)
    if seconds <= 0:
        raise compose_error_at(node, "must be more than 0, write a duration like 1s")
    return seconds


@parameterized_reader
def duration_at_most(node: Node, reader: Callable[[Node], float], seconds_max: float) -> float:
    """Parse a duration with `reader` and reject it if it exceeds `seconds_max`."""
    seconds = reader(node)
    if seconds > seconds_max:
        limit = f"{seconds_max / 60:g}m" if seconds_max >= 60 else f"{seconds_max:g}s"
        raise compose_error_at(node, f"{seconds:g} s is too long, write at most {limit}")
    return seconds


@parameterized_reader
def duration_at_least(node: Node, reader: Callable[[Node], float], seconds_min: float) -> float:
    """Parse a duration with `reader` and reject it if it is below `seconds_min`."""
    seconds = reader(node)
    if seconds < seconds_min:
        raise compose_error_at(node, f"{seconds:g} s is too short, write at least {seconds_min:g}s")
    return seconds


lease_duration = duration_at_most(duration_at_least(duration, LEASE_MIN_S), LEASE_S)


def byte_size(node: Node) -> int:
    """Parse a size such as `256m` into bytes."""
    return parse_or_raise_at(node, parse_size_bytes, scalar_as_text(node))


class NameValuePair(Struct, frozen=True):
    """A name and value, such as an environment variable or label, with its YAML node."""

    name: str
    value: str | None
    """The value, or None if only the name is given."""
    node: Node


def name_value_pairs(node: Node) -> tuple[NameValuePair, ...]:
    """Parse variables or labels, written either as a mapping or as a list of `name=value` strings."""
    if isinstance(node, Scalar):
        raise compose_error_at(
            node, f"must be a mapping or a list, not {_describe_node(node)}, write 'NAME: value' lines below it"
        )
    if isinstance(node, Sequence):
        # Validate the items first: the parser raises for any item that is not a string.
        for item in node.items:
            parse_possibly_empty_string(item)

    pairs = []
    for entry in expect_mapping(assignments_to_mapping(node)).entries:
        value = None if is_null(entry.value) else scalar_as_text(entry.value)
        pairs.append(NameValuePair(entry.key, value, entry.value))

    for pair in pairs:
        if not pair.name or "=" in pair.name or "\0" in pair.name:
            raise compose_error_at(
                pair.node, f"the name {quote_for_message(pair.name)} cannot be used, write NAME: value or NAME=value"
            )
        if character := describe_invisible(pair.name):
            raise compose_error_at(pair.node, f"the name {quote_for_message(pair.name)} has {character}, remove it")
    return tuple(pairs)


def variable_pairs(node: Node) -> tuple[NameValuePair, ...]:
    """Parse the variables of a program like `name_value_pairs`. No program would find a name with spaces around it."""
    pairs = name_value_pairs(node)
    for pair in pairs:
        if pair.name != pair.name.strip():
            problem = f"the name {quote_for_message(pair.name)} begins or ends with a space"
            raise compose_error_at(pair.node, f"{problem}, write NAME=value without spaces around the =")
    return pairs


def parse_or_raise_at(node: Node, parse: Callable[..., T], *arguments: str) -> T:
    """Call one of the model's parsers and convert its `SwarmletError` into a `ComposeError` at the node."""
    try:
        return parse(*arguments)
    except SwarmletError as error:
        raise compose_error_at(node, str(error)) from error


def _reject_nul(node: Scalar) -> str:
    if "\0" in node.text:
        raise compose_error_at(node, "contains a NUL character, which cannot be passed to a program, remove it")
    return node.text


def _describe_node(node: Node) -> str:
    """Describe a node's type for an error message, with its value if it is a number or a boolean."""
    if isinstance(node, Scalar) and node.kind not in (YamlKind.NULL, YamlKind.STRING):
        return f"{node.kind} ({quote_for_message(node.text)})"
    return node.kind.value
