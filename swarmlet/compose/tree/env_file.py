"""Parse env files (`env_file`, `.env`) using Compose's syntax.

Source: https://docs.docker.com/compose/how-tos/environment-variables/variable-interpolation/#env-file-syntax.
Unspecified cases follow compose-go's `dotenv` package.

A line is `NAME=value` or `NAME: value`, optionally preceded by `export`. `#` starts a comment at the start of a line,
or after a value and a space. Single-quoted values are literal, except for an escaped quote. Double-quoted values
support the backslash escapes of `echo -e`, and those for a quote and a dollar sign. Both may span lines.

Variables are interpolated everywhere except in single quotes. They are looked up in the client's variables, then in
earlier lines, then in earlier files. A name without a value takes the client's variable, or is omitted if there is
none.
"""

import re
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from types import MappingProxyType

from swarmlet.compose.parse_context import ComposeError, ParseBudget
from swarmlet.compose.tree.interpolation import (
    TemplateError,
    chain_variables,
    parse_template,
    render_template,
)
from swarmlet.compose.tree.yaml_parser import check_file_size
from swarmlet.compose.yaml_nodes import SourceLocation
from swarmlet.errors import quote_for_message

OnUnset = Callable[[SourceLocation, str], None]
TEXT_LENGTH_MAX = 4 * 1024 * 1024
"""Maximum total length of one file's values after interpolation, in characters."""

_SPACES = " \t\v\f\r\x85\xa0"
_TRAILING_SPACES = _SPACES + "\u1680\u2028\u2029\u202f\u205f\u3000" + "".join(map(chr, range(0x2000, 0x200B)))
"""What is stripped from the end of an unquoted value: also the other Unicode spaces."""
_BLANK = re.compile(r"[^\S\n]*(?:#[^\n]*)?(?:\n|\Z)")
"""Matches the rest of a line, with its line break, if it has only spaces and a comment."""
_NAME = re.compile(r"[^\S\n]*(?:export[^\S\n]+)?(?P<name>[\w.\[\]-]+)[^\S\n]*(?P<separator>[=:]?)")
"""Matches `[export] NAME[=|:]` at the start of an assignment."""
_QUOTED = {"'": re.compile(r"'((?:[^'\\]|\\.)*)'", re.DOTALL), '"': re.compile(r'"((?:[^"\\]|\\.)*)"', re.DOTALL)}
"""By quote character, the pattern of a quoted value, in which a backslash escapes the next character."""
_LINE = re.compile(r"[^\n]*")
_ESCAPE = re.compile(r"\\(0[0-9]{0,3}|.)", re.DOTALL)
"""Matches a backslash with an octal code that starts with 0, or with any one character."""
_ESCAPES = dict(zip('abfnrtv"\\', '\a\b\f\n\r\t\v"\\', strict=True)) | {"$": "$$"}
"""The replacement for each escape. `$$` is how the later interpolation spells a literal dollar sign."""


Assignment = tuple[str, SourceLocation, str | None]
"""A variable's name, source location and value template. The template is None for a bare name."""


def parse_env_file(
    text: str,
    filename: str,
    variables: Mapping[str, str],
    on_unset: OnUnset = lambda place, name: None,
    earlier: Mapping[str, str] = MappingProxyType({}),
) -> dict[str, str]:
    """Parse an env file into its variables. Raises `ComposeError` with a location in that file.

    A `${NAME}` is looked up in `variables`, then in the lines above, then in `earlier`, the values of earlier files.
    """
    values: dict[str, str] = {}
    scope = chain_variables(variables, values, earlier)
    budget = ParseBudget(TEXT_LENGTH_MAX, "more than {limit} characters with its variables, write shorter values")
    for name, place, template in _parse_assignments(text, filename):
        if template is None:
            value = variables.get(name)
        else:
            try:
                value = render_template(parse_template(template), scope, partial(on_unset, place))
            except TemplateError as error:
                raise ComposeError(place, name, str(error)) from error
        if value is not None:
            budget.consume(len(value), place, name)
            values[name] = value
    return values


def locate_variables(text: str, filename: str) -> dict[str, int]:
    """Return the last line of an env file that gives each variable a value. Raises `ComposeError`."""
    assignments = _parse_assignments(text, filename)
    return {name: place.line for name, place, template in assignments if template is not None}


def parse_raw_env_file(text: str, filename: str, variables: Mapping[str, str]) -> dict[str, str]:
    """Parse an env file like `docker run --env-file`, taking values literally. Raises `ComposeError`."""
    check_file_size(text, filename)
    values: dict[str, str] = {}
    for number, line in enumerate(text.removeprefix("\ufeff").split("\n"), 1):
        name, equals, value = line.removesuffix("\r").lstrip().partition("=")
        if (not name.strip() and not equals) or name.startswith("#"):
            continue
        if not name or " " in name or "\t" in name:
            raise ComposeError(
                SourceLocation(filename, number, 1),
                "",
                f"{quote_for_message(line)} is not a valid variable, write NAME=value",
            )
        if equals:
            values[name] = value
        elif name in variables:
            values[name] = variables[name]
    return values


def _parse_assignments(text: str, filename: str) -> Iterator[Assignment]:
    """Yield each assignment in an env file, skipping blank lines and comments."""
    check_file_size(text, filename)
    text = text.removeprefix("\ufeff")
    offset = 0
    line = 1
    while offset < len(text):
        blank = _BLANK.match(text, offset)
        if blank:
            end = blank.end()
        else:
            assignment, end = _parse_assignment(text, offset, SourceLocation(filename, line, 1))
            yield assignment
        line += text.count("\n", offset, end)
        offset = end


def _parse_assignment(text: str, offset: int, place: SourceLocation) -> tuple[Assignment, int]:
    """Parse the assignment at `offset` and return it with the offset of the next line."""
    head = _NAME.match(text, offset)
    # A name without `=` or `:` is valid only if the rest of its line is blank or a comment.
    bare_name_tail = _BLANK.match(text, head.end()) if head and not head["separator"] else None
    if head is None or not (head["separator"] or bare_name_tail):
        raise ComposeError(
            place,
            "",
            f"{quote_for_message(_rest_of_line(text, offset).strip())} is not a valid variable, write NAME=value",
        )
    name = head["name"]
    if bare_name_tail:  # a line with only a name has no value of its own
        return (name, place, None), bare_name_tail.end()

    # The value starts after any spaces. Unless it is quoted, it ends at a ` #` comment or at the end of the line.
    rest_of_line = _rest_of_line(text, head.end())
    space_count = len(rest_of_line) - len(rest_of_line.lstrip(_SPACES))
    value_start = head.end() + space_count
    quote = text[value_start : value_start + 1]
    if quote in _QUOTED:
        value, end = _parse_quoted_value(text, value_start, name, place)
    else:
        value = rest_of_line.lstrip(_SPACES).partition(" #")[0].rstrip(_TRAILING_SPACES)
        end = head.end() + len(rest_of_line) + len("\n")
    return (name, place, value), end


def _parse_quoted_value(text: str, start: int, name: str, place: SourceLocation) -> tuple[str, int]:
    """Parse the quoted value at `start`, and return it as an interpolation template with the next line's offset."""
    quote = text[start]
    matched = _QUOTED[quote].match(text, start)
    if matched is None:
        raise ComposeError(place, name, f"the quote {quote} is never closed, write {quote} at the end of the value")
    rest = _BLANK.match(text, matched.end())
    if rest is None:
        extra = _rest_of_line(text, matched.end()).strip()
        raise ComposeError(
            place,
            name,
            f"{quote_for_message(extra)} follows the closing quote, remove it or quote the whole value",
        )
    content = matched.group(1)
    if quote == "'":
        # Single-quoted text is literal, so escape `$` against the interpolation that follows.
        return content.replace("\\'", "'").replace("$", "$$"), rest.end()
    return _ESCAPE.sub(_unescape, content), rest.end()


def _unescape(escape: re.Match[str]) -> str:
    """Return the replacement for one backslash escape in a double-quoted value. Unknown escapes are kept."""
    code = escape[1]
    if re.fullmatch("0[0-3][0-7]{2}", code):  # a 0, and then one byte in three octal digits
        return chr(int(code, 8))
    # Compose drops the zero of an incomplete octal escape.
    return _ESCAPES.get(code, "\\" + code.removeprefix("0"))


def _rest_of_line(text: str, offset: int) -> str:
    matched = _LINE.match(text, offset)
    return matched.group() if matched else ""
