"""Parse env files (`env_file`, `.env`) using Compose's syntax.

Source: https://docs.docker.com/compose/how-tos/environment-variables/variable-interpolation/#env-file-syntax.
Unspecified cases follow compose-go's `dotenv` package.

A line is `NAME=value` or `NAME: value`, optionally preceded by `export`. `#` starts a comment at the start of a line,
or after a value and a space. Single-quoted values are literal, except for an escaped quote. Double-quoted values
support the backslash escapes of `echo -e`, and those for a quote and a dollar sign. Both may span lines.

Variables are interpolated everywhere except in single quotes. They are looked up in the client's variables, then in
earlier lines, then in earlier files. A name without a value takes the client's variable, or is omitted if there is
none. Unlike in Compose, a plain `$NAME` that is not set is an error.

No error quotes a value or a line, since those may be secrets.
"""

import re
from collections.abc import Callable, Iterator, Mapping
from types import MappingProxyType

from msgspec import Struct

from swarmlet.compose.parse_context import AbsentVariable, CachingLookup, ComposeError, ParseBudget, ParseDiagnostics
from swarmlet.compose.tree.interpolation import (
    Absence,
    TemplateError,
    TemplateSyntaxError,
    parse_template,
    render_template,
)
from swarmlet.compose.tree.yaml_parser import check_file_size
from swarmlet.compose.yaml_nodes import SourceLocation

TEXT_LENGTH_MAX = 4 * 1024 * 1024
"""Maximum total length of one file's values after interpolation, in characters."""
REFERENCES_MAX = 50_000
"""Maximum number of dollar signs in one file's values. A reference to a line also counts that line's references."""
VARIABLES_MAX = 10_000
"""Maximum number of assignments in one file. The settings of a service have room for fewer."""

_LAST_ARGUMENT = "_"
"""Shells set this variable for every command, so `$_` in a password would silently become a program's path."""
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


class EnvValue(Struct, frozen=True):
    """A variable of an env file."""

    value: str
    """The value that Docker Compose gives it."""
    place: SourceLocation
    references: Mapping[str, bool] = {}
    """The variables that the value is made of, also through other lines, and whether each has a value."""
    absent: tuple[AbsentVariable, ...] = ()
    """Its own references to variables without a value."""
    fault: ComposeError | None = None
    """Set if the value must not be used, because it or a line that it refers to is cut at a `$`."""


def parse_env_file(
    text: str,
    filename: str,
    variables: Mapping[str, str],
    earlier: Mapping[str, str] = MappingProxyType({}),
    diagnostics: ParseDiagnostics | None = None,
) -> dict[str, str]:
    """Parse an env file into its variables. Raises `ComposeError` with a location in that file.

    A `${NAME}` is looked up in `variables`, then in the lines above, then in `earlier`, the values of earlier files.
    `diagnostics` gets the references to variables without a value.
    """
    start = SourceLocation(filename, 1, 1)
    earlier_lines = CachingLookup(lambda name: EnvValue(earlier[name], start) if name in earlier else None)
    lines = evaluate_env_file(text, filename, variables, earlier_lines)
    for line in lines.values():
        if line.fault is not None:
            raise line.fault
        if diagnostics is not None:
            diagnostics.absent_variables.update(dict.fromkeys(line.absent))
    return {name: line.value for name, line in lines.items()}


def evaluate_env_file(
    text: str, filename: str, variables: Mapping[str, str], earlier: Mapping[str, EnvValue]
) -> dict[str, EnvValue]:
    """Parse an env file like `parse_env_file`, but leave the fault of each value to the caller that uses it."""
    lines: dict[str, EnvValue] = {}
    budget = ParseBudget(TEXT_LENGTH_MAX, "more than {limit} characters with its variables, write shorter values")
    reference_budget = ParseBudget(REFERENCES_MAX, "more than {limit} references between variables, write fewer")
    assignment_budget = ParseBudget(VARIABLES_MAX, "more than {limit} variables, check that it is the right file")

    def find_line(name: str) -> EnvValue | None:
        line = None if name in variables else lines.get(name) or earlier.get(name)
        if line is not None:
            reference_budget.consume(len(line.references), line.place, name)
        return line

    for name, place, template in _parse_assignments(text, filename):
        assignment_budget.consume(1, place, name)
        if template is None and name not in variables:
            continue
        line = EnvValue(variables[name] if template is None else template, place)
        if template is not None and "$" in template:
            reference_budget.consume(template.count("$"), place, name)
            line = _evaluate_line(name, place, template, variables, find_line)
        budget.consume(len(line.value), place, name)
        lines[name] = line
    return lines


def _evaluate_line(
    name: str,
    place: SourceLocation,
    template: str,
    variables: Mapping[str, str],
    find_line: Callable[[str], EnvValue | None],
) -> EnvValue:
    used_lines = CachingLookup(find_line)

    def find_value(reference: str) -> str | None:
        line = used_lines.get(reference)
        if line:
            return line.value
        return None if reference == _LAST_ARGUMENT else variables.get(reference)

    scope = CachingLookup(find_value)
    absences: dict[Absence, None] = {}  # an ordered set
    try:
        value = render_template(parse_template(template), scope, absences.setdefault)
    except TemplateSyntaxError as error:
        raise ComposeError(place, name, f"a ${{ in its value {error.problem}") from None
    except TemplateError as error:
        raise ComposeError(place, name, str(error)) from error

    references = {reference: bool(scope.get(reference)) for reference in sorted(scope.requested)}
    absent = tuple(absence.locate(place) for absence in absences)
    blank = next((variable for variable in absent if variable.is_blank), None)
    fault = _refuse_unset(name, place, template, blank.name) if blank else None
    for line in used_lines.values():
        references.update(line.references)
        fault = fault or line.fault
    return EnvValue(value, place, references, absent, fault)


def _refuse_unset(name: str, place: SourceLocation, template: str, reference: str) -> ComposeError:
    # Compose only warns, and inserts nothing. That would turn the password `pa$word` into `pa`.
    remedy = "set it, or put the value in single quotes to keep the $"
    braced = f"${{{reference}}}"
    if braced in template:
        return ComposeError(place, "", f"{braced} is not set above, but {name} refers to it: {remedy}")
    # Without braces, it is more likely the rest of a password than a name.
    return ComposeError(place, "", f"a $ in {name} refers to a variable that is not set above: {remedy}")


def _refuse_line(line: str, place: SourceLocation) -> ComposeError:
    """Return the error for a line that is no assignment."""
    for character in line.partition("=")[0]:
        if not character.isprintable() and not character.isspace():
            return ComposeError(place, "", f"this line has the invisible character U+{ord(character):04X}, remove it")
    return ComposeError(place, "", "this line is not a valid variable, write NAME=value, and quote a multi-line value")


def format_env_line(name: str, value: str) -> str:
    """Return one line of an env file that gives a variable exactly this value, with quotes only where it needs some."""
    if re.fullmatch(r"[\w@%+=:,./-]*", value):
        return f"{name}={value}"
    if not re.search(r"['\\\x00-\x08\x0a-\x1f\x7f-\x9f]", value):
        return f"{name}='{value}'"

    def escape(special: re.Match[str]) -> str:
        character = special[0]
        if character in '"\\$':
            return f"\\{character}"
        return {"\n": "\\n", "\r": "\\r"}.get(character, f"\\0{ord(character):03o}")

    escaped = re.sub(r'["\\$\x00-\x08\x0a-\x1f\x7f-\x9f]', escape, value)
    return f'{name}="{escaped}"'


def outline_env_file(text: str) -> dict[str, bool | None]:
    """Return whether each variable of an env file is given any text, or None if it has only its name."""
    try:
        templates = {name: template for name, _, template in _parse_assignments(text, "")}
    except ComposeError:  # it has the format `raw`
        assignments = (line.strip().partition("=") for line in _normalize(text).split("\n"))
        templates = {name: value if equals else None for name, equals, value in assignments}
    return {name: None if template is None else bool(template) for name, template in templates.items()}


def locate_variables(text: str, filename: str) -> dict[str, int]:
    """Return the last line of an env file that gives each variable a value. Raises `ComposeError`."""
    assignments = _parse_assignments(text, filename)
    return {name: place.line for name, place, template in assignments if template is not None}


def parse_raw_env_file(text: str, filename: str, variables: Mapping[str, str]) -> dict[str, str]:
    """Parse an env file like `docker run --env-file`, taking values literally. Raises `ComposeError`."""
    check_file_size(text, filename)
    values: dict[str, str] = {}
    for number, line in enumerate(_normalize(text).split("\n"), 1):
        name, equals, value = line.removesuffix("\r").lstrip().partition("=")
        if (not name.strip() and not equals) or name.startswith("#"):
            continue
        if not name or " " in name or "\t" in name:
            raise _refuse_line(line, SourceLocation(filename, number, 1))
        if equals:
            values[name] = value
        elif name in variables:
            values[name] = variables[name]
    return values


def _normalize(text: str) -> str:
    """Remove a byte order mark, and end a line at a lone carriage return, which a comment would otherwise run over."""

    def convert(line_end: re.Match[str]) -> str:
        return line_end[0] if line_end[0].endswith("\n") else "\n" * len(line_end[0])

    return re.sub(r"\r+\n?", convert, text.removeprefix("\ufeff"))


def _parse_assignments(text: str, filename: str) -> Iterator[Assignment]:
    """Yield each assignment in an env file, skipping blank lines and comments."""
    check_file_size(text, filename)
    text = _normalize(text)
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
        raise _refuse_line(_rest_of_line(text, offset), place)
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
        raise ComposeError(place, name, "text follows the closing quote, remove it or quote the whole value")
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
