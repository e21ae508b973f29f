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

from swarmlet.compose.parse_context import (
    AbsentVariable,
    CachingLookup,
    InputKind,
    MissingInput,
    ParseBudget,
    ParseDiagnostics,
    compose_error_at,
)
from swarmlet.compose.yaml_nodes import EmptyVariable, Node, Scalar, SourceLocation, map_children
from swarmlet.errors import SwarmletError, quote_for_message

NESTING_MAX = 16
TEXT_LENGTH_MAX = 1024 * 1024
"""Maximum length of one rendered value, in characters."""

_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
_BRACE = re.compile(r"\{.?|\}|\n")
"""Matches `{` with the character after it, `}`, or a line break: the tokens of `_find_closing_brace`."""
_OPERATORS = (":-", ":?", ":+", "-", "?", "+", "")


class TemplateError(SwarmletError):
    """An interpolation template cannot be parsed or rendered. The message ends with a suggested fix."""

    missing: MissingInput | None = None


class TemplateSyntaxError(TemplateError):
    """A template has a malformed reference. The message quotes it, whereas `problem` has no text of the template."""

    def __init__(self, excerpt: str, problem: str) -> None:
        super().__init__(f"{quote_for_message(excerpt)} {problem}")
        self.problem = problem


class VariableReference(Struct, frozen=True):
    """A variable reference in a template, such as `${NAME:-default}`."""

    name: str
    operator: str = ""
    operand: "Template" = ()


class Absence(Struct, frozen=True):
    """A variable without a value, as a template has used it. The fields are those of `AbsentVariable`."""

    name: str
    default: str
    is_plain: bool
    is_unset: bool

    def locate(self, place: SourceLocation, key: str = "") -> AbsentVariable:
        """Return the record of this absence in the value at `place`."""
        return AbsentVariable(self.name, place, self.default, self.is_plain, self.is_unset, key=key)


Template = tuple[str | VariableReference, ...]
OnAbsent = Callable[[Absence], None]


def chain_variables(*layers: Mapping[str, str]) -> Mapping[str, str]:
    """Chain mappings so that the first one with a name wins.

    They are not merged into one dictionary, because a lazy layer (`CachingLookup`) cannot list its names in advance.
    """
    return ChainMap(*cast(tuple[dict[str, str], ...], layers))


def parse_template(text: str) -> Template:
    """Split a string into literal text and variable references. Raises `TemplateError`."""
    return tuple(_split_template(text, depth=0))


def render_template(template: Template, variables: Mapping[str, str], on_absent: OnAbsent) -> str:
    """Substitute variables into a template, calling `on_absent` for each one that is unset or empty."""
    rendered: list[str] = []
    length = 0
    for part in template:
        piece = part if isinstance(part, str) else _evaluate(part, variables, on_absent)
        length += len(piece)
        if length > TEXT_LENGTH_MAX:
            raise TemplateError(f"longer than {TEXT_LENGTH_MAX:,} characters with its variables, write a shorter value")
        rendered.append(piece)
    return "".join(rendered)


def _evaluate(variable: VariableReference, variables: Mapping[str, str], on_absent: OnAbsent) -> str:
    """Return the text for one reference: `-` supplies a default, `+` a replacement, and `?` requires a value."""
    value = variables.get(variable.name)
    empty_counts_as_unset = variable.operator.startswith(":")
    is_set = bool(value) if empty_counts_as_unset else value is not None
    operator = variable.operator.removeprefix(":")
    if operator == "?" and not is_set:
        raise _refuse_missing(variable, value, render_template(variable.operand, variables, on_absent))

    text = value or ""
    if operator == "-" and not is_set:
        text = render_template(variable.operand, variables, on_absent)
    elif operator == "+":
        text = render_template(variable.operand, variables, on_absent) if is_set else ""
    if not value:
        on_absent(Absence(variable.name, text, is_plain=not operator, is_unset=value is None))
    return text


def _refuse_missing(variable: VariableReference, value: str | None, operand: str) -> TemplateError:
    reason = " ".join(operand.split()) or "it is required"
    state = "empty" if value is not None else "not set"
    error = TemplateError(f"the variable {variable.name} is {state}: {reason}, set {variable.name} and deploy again")
    error.missing = MissingInput(InputKind.VARIABLE, variable.name)
    return error


def _split_template(text: str, depth: int) -> Iterator[str | VariableReference]:
    """Yield the literal pieces and variable references of a template. `depth` counts the enclosing `${…}`."""
    if depth > NESTING_MAX:
        raise TemplateError(f"defaults nested deeper than {NESTING_MAX} levels, write fewer")
    offset = 0
    while (dollar := text.find("$", offset)) >= 0:
        if dollar > offset:
            yield text[offset:dollar]
        after_dollar = dollar + 1
        if text.startswith("$", after_dollar):
            yield "$"
            offset = after_dollar + 1
        elif text.startswith("{", after_dollar):
            end = _find_closing_brace(text, after_dollar)
            yield _parse_braced(text[after_dollar + 1 : end], depth)
            offset = end + 1
        elif name := _NAME.match(text, after_dollar):
            yield VariableReference(name.group())
            offset = name.end()
        else:
            yield "$"
            offset = after_dollar
    if offset < len(text):
        yield text[offset:]


def _find_closing_brace(text: str, opening: int) -> int:
    """Return the index of the `}` that closes the `{` at index `opening`, following Docker Compose.

    Compose counts nested braces, but skips the character directly after each `{`. If the braces do not balance, the
    last `}` of the line ends the reference.
    """
    nesting = 0
    last_closing = None
    for brace in _BRACE.finditer(text, opening):
        token = brace[0]
        if token == "\n" and last_closing is not None:
            break
        if token.startswith("{"):
            nesting += 1
        elif token.startswith("}"):
            nesting -= 1
        # The token `{}` opens a level without closing it, but its `}` still counts as the last one seen.
        if token.endswith("}"):
            last_closing = brace.end() - 1
        if nesting == 0:
            break
    if last_closing is not None:
        return last_closing
    raise TemplateSyntaxError(text[opening - 1 :], "has no closing brace, write ${NAME} (or $$ for a dollar sign)")


def _parse_braced(content: str, depth: int) -> VariableReference:
    """Parse the text between `${` and `}` into a variable name, an operator and an operand."""
    name = _NAME.match(content)
    rest = content[name.end() :] if name else content
    # The last of `_OPERATORS` is "", so text without an operator matches too.
    operator = next(operator for operator in _OPERATORS if rest.startswith(operator))
    if name is None or (rest and not operator):
        remedy = "write ${NAME}, ${NAME:-default}, ${NAME:?message} or ${NAME:+replacement}"
        # `${1}` is probably a capture group or a positional parameter.
        if content.isdecimal() and len(content) <= 2:
            remedy = f"write $${{{content}}} to keep it for a regular expression or a shell"
        raise TemplateSyntaxError("${" + content + "}", f"is not a valid variable, {remedy}")
    return VariableReference(name.group(), operator, tuple(_split_template(rest[len(operator) :], depth + 1)))


def interpolate(
    node: Node, variables: Mapping[str, str], diagnostics: ParseDiagnostics, text_budget: ParseBudget
) -> Node:
    """Substitute variables in all scalar values of a YAML tree, recording errors and unset variables."""
    if not isinstance(node, Scalar):
        return map_children(node, lambda value, _: interpolate(value, variables, diagnostics, text_budget))
    text = node.text
    if "$" not in text:
        return node

    def note_absence(absence: Absence) -> None:
        key = node.text.partition("=")[0] if node.path.endswith("]") else node.path.rpartition(".")[2]
        diagnostics.note_absent_variable(absence.locate(node.place, key), node.path)

    empty_variables: tuple[EmptyVariable, ...] = ()
    scope = CachingLookup(variables.get)
    diagnostics.variables_by_place[node.place] = scope.requested
    try:
        template = parse_template(text)
        text = render_template(template, scope, note_absence)
        empty_variables = tuple(dict.fromkeys(_find_empty_variables(template, variables)))
    except TemplateError as error:
        diagnostics.report_root_cause(compose_error_at(node, str(error), error.missing))
    with diagnostics.collect_errors():
        text_budget.consume(len(text), node.place, node.path)
    return Scalar(node.place, node.path, text, plain=False, tag=node.tag, empty_variables=empty_variables)


def _find_empty_variables(template: Template, variables: Mapping[str, str]) -> Iterator[EmptyVariable]:
    """Yield the variables that add nothing to a template which has been rendered without an error."""
    for reference in template:
        if isinstance(reference, str):
            continue
        value = variables.get(reference.name)
        is_set = bool(value) if reference.operator.startswith(":") else value is not None
        operator = reference.operator.removeprefix(":")
        uses_operand = (operator == "+" and is_set) or (operator == "-" and not is_set)
        if uses_operand and reference.operand:
            yield from _find_empty_variables(reference.operand, variables)
        elif not value:
            has_empty_default = operator == "-" and not reference.operand
            yield EmptyVariable(reference.name, is_optional=has_empty_default or operator == "+")
