"""Decide which empty values a Compose key accepts.

An absent key is often more open than a present one: a route without `forward_auth` is public, and a port without an
address listens everywhere. A value that a variable has emptied must therefore not pass for an absent key. Every key
refuses empty values, unless its declaration opts in with another `EmptyRule`.
"""

from collections.abc import Iterator
from enum import Enum, auto

from swarmlet.compose.parse_context import ComposeError, compose_error_at
from swarmlet.compose.yaml_nodes import Mapping, Node, Scalar, Sequence


class EmptyRule(Enum):
    """The empty values that a Compose key accepts, from fewest to most."""

    REFUSED = auto()
    """None, and no variable in the value may be empty unless the file provides for that, as in `app${SUFFIX:-}`."""
    COLLECTION = auto()
    """Also `[]` and `{}`, which no variable can produce."""
    OPTIONAL = auto()
    """Also an empty string that the file provides for (`""` or `${NAME:-}`). It counts as an absent key."""
    ABSENT = auto()
    """All. An empty string counts as an absent key. Only for keys whose absence opens nothing."""
    KEPT = auto()
    """All. An empty string is a value like any other. Only for text that belongs to the service's program."""


def is_empty_string(node: Node) -> bool:
    """Return whether a node is a string without text. An unquoted scalar without text is YAML's null instead."""
    return isinstance(node, Scalar) and not node.text and not node.plain


def has_empty_variable(node: Node) -> bool:
    """Return whether a scalar has a variable that is empty or not set."""
    return isinstance(node, Scalar) and bool(node.empty_variables)


def has_lost_variable(node: Node) -> bool:
    """Return whether a scalar lacks the value of a variable, and the file does not provide for that."""
    return isinstance(node, Scalar) and any(not variable.is_optional for variable in node.empty_variables)


def counts_as_absent(value: Node, rule: EmptyRule) -> bool:
    """Return whether a key with this value is treated as if it were not written."""
    if not is_empty_string(value):
        return False
    return rule is EmptyRule.ABSENT or (rule is EmptyRule.OPTIONAL and not has_lost_variable(value))


def find_refused_parts(value: Node, rule: EmptyRule, has_nested_keys: bool) -> Iterator[Node]:
    """Yield each empty part of a key's value that the key's rule does not accept.

    With `has_nested_keys`, the entries of mappings are skipped, because they are keys with rules of their own.
    """
    if rule in (EmptyRule.ABSENT, EmptyRule.KEPT):
        return
    if isinstance(value, Scalar):
        if has_lost_variable(value) or (is_empty_string(value) and rule is not EmptyRule.OPTIONAL):
            yield value
        return

    children = value.items if isinstance(value, Sequence) else [entry.value for entry in value.entries]
    if not children and rule is EmptyRule.REFUSED:
        yield value
    if isinstance(value, Mapping) and has_nested_keys:
        return
    for child in children:
        yield from find_refused_parts(child, rule, has_nested_keys)


def empty_value_error(node: Node, *, may_be_optional: bool = False) -> ComposeError:
    """Return the error for a value that is empty or lacks a part, naming the variable that has caused it.

    `may_be_optional` means that the whole value may be empty if it is written as `${NAME:-}`. A part always may.
    """
    if not isinstance(node, Scalar) or not node.empty_variables:
        return compose_error_at(node, "is empty, write a value or remove it")
    lost_names = [variable.name for variable in node.empty_variables if not variable.is_optional]
    name = lost_names[0] if lost_names else node.empty_variables[0].name
    remedy = "set it, or remove this"
    if lost_names and (may_be_optional or node.text):
        remedy = f"set it, or write ${{{name}:-}} if it may be empty"
    return compose_error_at(node, f"the variable {name} is empty or not set, {remedy}")
