"""Interpolate variables into values after YAML parsing, so that a variable can never add keys or list items.

Grammar: `$VAR`, `${VAR}`, `$$`, and `${VAR:-default}` with the operators `:-`, `-`, `:?`, `?`, `:+` and `+`. Source:
https://docs.docker.com/reference/compose-file/interpolation/. Any other `$` is literal, as in Docker's parser.
Operators with a colon treat an empty variable as unset.

Operands are templates too, and only the branch taken is rendered. Variable values are never interpolated again. An
interpolated value is a YAML string, from which readers parse numbers and booleans (`replicas: ${N:-3}`).
"""

import re
from collections import ChainMap
from collections.abc import Callable, Iterator, Mapping
from typing import cast

from msgspec import Struct

from swarmlet.errors import SwarmletError, shown
from swarmlet.workloads.compose.marks import Node, Scalar, with_values
from swarmlet.workloads.compose.reading import Findings, ReadingBudget, refused

NESTING_MAX = 16
TEXT_LENGTH_MAX = 1024 * 1024
"""Maximum length of one rendered value, in characters."""

_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
_BRACE = re.compile(r"[{}]")
_OPERATORS = (":-", ":?", ":+", "-", "?", "+", "")


class TemplateError(SwarmletError):
    """An interpolation template cannot be parsed or rendered. The message ends with a suggested fix."""


class Variable(Struct, frozen=True):
    """A variable reference in a template, such as `${NAME:-default}`."""

    name: str
    operator: str = ""
    operand: "Template" = ()


Template = tuple[str | Variable, ...]


def layered(*layers: Mapping[str, str]) -> Mapping[str, str]:
    """Chain mappings so that the first one with a name wins.

    Nothing is copied, because `RecordedLookups` only iterates over names that were already looked up.
    """
    return ChainMap(*cast(tuple[dict[str, str], ...], layers))


def parse_template(text: str) -> Template:
    """Split a string into literal text and variable references. Raises `TemplateError`."""
    return tuple(_parts(text, depth=0))


def render(template: Template, variables: Mapping[str, str], on_unset: Callable[[str], None]) -> str:
    """Substitute variables into a template, calling `on_unset` for each unset plain `$VAR`."""
    rendered: list[str] = []
    length = 0
    for part in template:
        piece = part if isinstance(part, str) else _value(part, variables, on_unset)
        length += len(piece)
        if length > TEXT_LENGTH_MAX:
            raise TemplateError(f"longer than {TEXT_LENGTH_MAX:,} characters with its variables, write a shorter value")
        rendered.append(piece)
    return "".join(rendered)


def _value(variable: Variable, variables: Mapping[str, str], on_unset: Callable[[str], None]) -> str:
    value = variables.get(variable.name)
    colon = variable.operator.startswith(":")
    present = bool(value) if colon else value is not None
    match variable.operator.removeprefix(":"):
        case "":
            if value is None:
                on_unset(variable.name)
            return value or ""
        case "-":
            return (value or "") if present else render(variable.operand, variables, on_unset)
        case "+":
            return render(variable.operand, variables, on_unset) if present else ""
    if present:
        return value or ""
    reason = " ".join(render(variable.operand, variables, on_unset).split()) or "it is required"
    state = "empty" if value is not None else "not set"
    raise TemplateError(f"the variable {variable.name} is {state}: {reason}, set {variable.name} and deploy again")


def _parts(text: str, depth: int) -> Iterator[str | Variable]:
    if depth > NESTING_MAX:
        raise TemplateError(f"defaults nested deeper than {NESTING_MAX} levels, write fewer")
    offset = 0
    while (dollar := text.find("$", offset)) >= 0:
        if dollar > offset:
            yield text[offset:dollar]
        after = dollar + 1
        if text.startswith("$", after):
            yield "$"
            offset = after + 1
        elif text.startswith("{", after):
            end = _closing_brace(text, after)
            yield _braced(text[after + 1 : end], depth)
            offset = end + 1
        elif name := _NAME.match(text, after):
            yield Variable(name.group())
            offset = name.end()
        else:
            yield "$"
            offset = after
    if offset < len(text):
        yield text[offset:]


def _closing_brace(text: str, opening: int) -> int:
    nesting = 0
    for brace in _BRACE.finditer(text, opening):
        nesting += 1 if brace.group() == "{" else -1
        if nesting == 0:
            return brace.start()
    raise TemplateError(f"{shown(text[opening - 1 :])} has no closing brace, write ${{NAME}} (or $$ for a dollar sign)")


def _braced(content: str, depth: int) -> Variable:
    name = _NAME.match(content)
    rest = content[name.end() :] if name else content
    operator = next(operator for operator in _OPERATORS if rest.startswith(operator))
    if name is None or (rest and not operator):
        remedy = "write ${NAME}, ${NAME:-default}, ${NAME:?message} or ${NAME:+replacement}"
        raise TemplateError(f"{shown('${' + content + '}')} is no variable, {remedy}")
    return Variable(name.group(), operator, tuple(_parts(rest[len(operator) :], depth + 1)))


def interpolate(node: Node, variables: Mapping[str, str], findings: Findings, texts: ReadingBudget) -> Node:
    """Substitute variables in all scalar values of a YAML tree, recording errors and unset variables."""
    if not isinstance(node, Scalar):
        return with_values(node, lambda value, _: interpolate(value, variables, findings, texts))
    text = node.text
    if "$" not in text:
        return node
    try:
        text = render(parse_template(text), variables, lambda name: findings.unset(node.place, name, node.path))
    except TemplateError as error:
        findings.spoil(refused(node, str(error)))
    with findings.collecting():
        texts.pay(len(text), node.place, node.path)
    return Scalar(node.place, node.path, text, plain=False, tag=node.tag)
