"""Files of variables (`env_file`, `.env`), by Compose's syntax.

Source: https://docs.docker.com/compose/how-tos/environment-variables/variable-interpolation/#env-file-syntax.
`NAME=value` or `NAME: value`, with `export` allowed in front; `#` begins a comment at the start of a line or after a
space. Single quotes keep their content as it is (but `\\'` is a quote), double quotes know `\\n \\r \\t \\" \\\\ \\$`;
both may span lines. Variables are filled in everywhere but in single quotes, from the deployer's variables first, then
from the lines above, then from the files before this one. A name alone takes the deployer's variable and is left out
where there is none.
"""

import re
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from types import MappingProxyType

from swarmlet.errors import shown
from swarmlet.workloads.compose.marks import Place
from swarmlet.workloads.compose.reading import ComposeError, ReadingBudget
from swarmlet.workloads.compose.tree.interpolation import TemplateError, layered, parse_template, render
from swarmlet.workloads.compose.tree.source import check_size

OnUnset = Callable[[Place, str], None]
TEXT_LENGTH_MAX = 4 * 1024 * 1024
"""Of all values of one file together, in characters, variables filled in."""

_BLANK = re.compile(r"[ \t]*(?:#[^\n]*)?(?:\n|\Z)")
_NAME = re.compile(r"[ \t]*(?:export[ \t]+)?([A-Za-z_][A-Za-z0-9_.-]*)[ \t]*([=:]?)")
_QUOTED = {"'": re.compile(r"'((?:[^'\\]|\\.)*)'", re.DOTALL), '"': re.compile(r'"((?:[^"\\]|\\.)*)"', re.DOTALL)}
_LINE = re.compile(r"[^\n]*")
_COMMENT = re.compile(r"[ \t]#.*")
_ESCAPE = re.compile(r"\\(.)", re.DOTALL)
_ESCAPES = {"n": "\n", "r": "\r", "t": "\t", '"': '"', "\\": "\\", "$": "$$"}


Assignment = tuple[str, Place, str | None]
"""A name, where it stands, and its value as a template; None: the name stands alone."""


def parse_env_file(
    text: str,
    filename: str,
    variables: Mapping[str, str],
    on_unset: OnUnset = lambda place, name: None,
    earlier: Mapping[str, str] = MappingProxyType({}),
) -> dict[str, str]:
    """The file's variables. Raises `ComposeError` with the place in this file."""
    values: dict[str, str] = {}
    known = layered(variables, values, earlier)
    texts = ReadingBudget(TEXT_LENGTH_MAX, "more than {limit} characters with its variables, write shorter values")
    for name, place, written in _assignments(text, filename):
        if written is None:
            value = variables.get(name)
        else:
            try:
                value = render(parse_template(written), known, partial(on_unset, place))
            except TemplateError as error:
                raise ComposeError(place, name, str(error)) from error
        if value is not None:
            texts.pay(len(value), place, name)
            values[name] = value
    return values


def parse_raw_env_file(text: str, filename: str, variables: Mapping[str, str]) -> dict[str, str]:
    """As `docker run --env-file` reads it: nothing in a value means anything. Raises `ComposeError`."""
    check_size(text, filename)
    values: dict[str, str] = {}
    for number, line in enumerate(text.removeprefix("\ufeff").replace("\r\n", "\n").split("\n"), 1):
        name, equals, value = line.lstrip().partition("=")
        if (not name.strip() and not equals) or name.startswith("#"):
            continue
        if not name or any(mark.isspace() for mark in name):
            raise ComposeError(Place(filename, number, 1), "", f"{shown(line)} is no variable, write NAME=value")
        if equals:
            values[name] = value
        elif name in variables:
            values[name] = variables[name]
    return values


def _assignments(text: str, filename: str) -> Iterator[Assignment]:
    check_size(text, filename)
    text = text.removeprefix("\ufeff").replace("\r\n", "\n")
    at, line = 0, 1
    while at < len(text):
        blank = _BLANK.match(text, at)
        if blank:
            end = blank.end()
        else:
            assignment, end = _assignment(text, at, Place(filename, line, 1))
            yield assignment
        line += text.count("\n", at, end)
        at = end


def _assignment(text: str, at: int, place: Place) -> tuple[Assignment, int]:
    """The assignment in the line that begins at `at`, and where the next line begins."""
    head = _NAME.match(text, at)
    alone = _BLANK.match(text, head.end()) if head and not head[2] else None
    if head is None or not (head[2] or alone):
        raise ComposeError(place, "", f"{shown(_line(text, at).strip())} is no variable, write NAME=value")
    name = head[1]
    if alone:
        return (name, place, None), alone.end()
    rest_of_line = _line(text, head.end())
    start = head.end() + len(rest_of_line) - len(rest_of_line.lstrip(" \t"))
    quote = text[start : start + 1]
    if quote in _QUOTED:
        value, end = _quoted(text, start, name, place)
    else:
        value = _COMMENT.sub("", rest_of_line).strip()
        end = head.end() + len(rest_of_line) + 1
    return (name, place, value), end


def _quoted(text: str, start: int, name: str, place: Place) -> tuple[str, int]:
    quote = text[start]
    matched = _QUOTED[quote].match(text, start)
    if matched is None:
        raise ComposeError(place, name, f"the quote {quote} is never closed, write {quote} at the end of the value")
    rest = _BLANK.match(text, matched.end())
    if rest is None:
        extra = _line(text, matched.end()).strip()
        raise ComposeError(
            place, name, f"{shown(extra)} stands after the closing quote, remove it or quote all of the value"
        )
    content = matched.group(1)
    if quote == "'":
        return content.replace("\\'", "'").replace("$", "$$"), rest.end()
    return _ESCAPE.sub(lambda escape: _ESCAPES.get(escape.group(1), escape.group()), content), rest.end()


def _line(text: str, at: int) -> str:
    matched = _LINE.match(text, at)
    return matched.group() if matched else ""
