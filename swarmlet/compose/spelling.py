"""Warn about unquoted values that Docker Compose reads differently.

Compose decodes scalars with go-yaml, which keeps YAML 1.1's octal numbers, digit separators and dates, and then prints
the values of variables and labels again: `1.10` becomes `1.1`, and `022` becomes `18`. Swarmlet keeps the spelling,
which is nearly always what the author meant. The warnings do not quote the value, because it may be a password.
"""

import re

from swarmlet.compose.files.merging import holds_assignments
from swarmlet.compose.parse_context import ParseContext
from swarmlet.compose.top_level import child_key_pattern, is_declared
from swarmlet.compose.yaml_nodes import BOOLEANS, NUMBER, Mapping, Node, Scalar
from swarmlet.model.warnings import WarningKind

_PREFIXED_INTEGER = re.compile(r"[-+]?0(x[0-9a-f]+|o[-+]?[0-7]+|b[-+]?[01]+)", re.IGNORECASE)
_DATE = re.compile(r"[0-9]{4}-[0-9]{1,2}-[0-9]{1,2}([Tt ] *[0-9]{1,2}:[0-9]{1,2}:[0-9]{1,2}[0-9.,:Z+-]*)?")
_OCTAL = re.compile(r"[-+]?0+[1-7][0-7]+")
"""Matches the numbers with a leading zero whose octal and decimal values differ."""


def warn_about_converted_scalars(
    node: Node, context: ParseContext, pattern: str = "", is_variable_or_label: bool = False
) -> None:
    """Warn about each scalar of a merged tree to which Docker Compose would give another value."""
    if isinstance(node, Mapping):
        for entry in node.entries if is_declared(pattern) else ():
            child_pattern = child_key_pattern(pattern, entry.key)
            warn_about_converted_scalars(
                entry.value, context, child_pattern, is_variable_or_label=holds_assignments(pattern)
            )
    elif not isinstance(node, Scalar):
        for item in node.items if is_declared(pattern) else ():
            warn_about_converted_scalars(item, context, f"{pattern}[]")
    elif node.plain and is_variable_or_label and _is_respelled(node.text):
        problem = "is used as written, but Docker Compose would rewrite it as a number, boolean or date (1.10 as 1.1)"
        context.warn(WarningKind.UNQUOTED_VALUE, node, f"{problem}: write it in quotes")
    elif node.plain and _OCTAL.fullmatch(node.text) and not pattern.endswith(".mode") and "x-" not in pattern:
        # File modes are octal in both programs, and Compose does not interpret extension keys.
        context.warn(
            WarningKind.LEADING_ZERO,
            node,
            "is read as decimal, but Docker Compose would read it as octal: remove the leading zero",
        )


def _is_respelled(text: str) -> bool:
    """Return whether Docker Compose, which parses an unquoted scalar and prints it again, changes its text."""
    if text in BOOLEANS:
        return not text.islower()
    # A plain integer survives if it fits into 64 bits.
    if re.fullmatch(r"0|-?[1-9][0-9]{0,19}", text):
        return not -(2**63) <= int(text) < 2**64
    # A short decimal without trailing zeros survives if it is the shortest spelling of its float.
    if re.fullmatch(r"-?(0|[1-9][0-9]{0,5})\.[0-9]*[1-9]", text):
        return repr(float(text)) != text
    # Every other number or date is assumed to change. Go's parser ignores underscores between digits.
    digits = text if text.startswith("_") else text.replace("_", "")
    return bool(NUMBER.fullmatch(digits) or _PREFIXED_INTEGER.fullmatch(digits) or _DATE.fullmatch(text))
