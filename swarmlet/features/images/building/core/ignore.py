"""Match paths against `.dockerignore`. Source: https://docs.docker.com/build/concepts/context/#dockerignore-files."""

import posixpath
import re
from typing import NamedTuple

from swarmlet.errors import ActionFailed, quote_for_message

_TOKEN = re.compile(r"\*\*/?|\\.|\[[^\]]+\]|.", re.DOTALL)
"""Matches one token of a glob: `**` or `**/`, an escaped character, a class such as `[a-z]`, or any one character."""
_WILDCARDS = {"**/": "(?:.*/)?", "**": ".*", "*": "[^/]*", "?": "[^/]"}


class _Rule(NamedTuple):
    pattern: re.Pattern[str]
    """Matches the paths that the rule names, and everything below them."""
    is_exception: bool
    """Whether the line starts with `!`, which includes the paths again."""
    prefix: str
    """The text before the first wildcard."""


class IgnoreRules:
    """The patterns of an ignore file. The last pattern that matches a path or one of its parents decides."""

    def __init__(self, text: str) -> None:
        lines = (line.strip() for line in text.splitlines() if not line.startswith("#"))
        self._rules = [_parse_rule(line) for line in lines if line]

    def excludes(self, path: str) -> bool:
        """Return whether a path, relative to the context, is left out."""
        for rule in reversed(self._rules):
            if rule.pattern.fullmatch(path):
                return not rule.is_exception
        return False

    def may_include_below(self, directory: str) -> bool:
        """Return whether an exception could match something inside an excluded directory."""
        inside = f"{directory}/"
        prefixes = (rule.prefix for rule in self._rules if rule.is_exception)
        return any(prefix.startswith(inside) or inside.startswith(prefix) for prefix in prefixes)


def _parse_rule(line: str) -> _Rule:
    """Translate one line of an ignore file from a glob to a regular expression. Raises `ActionFailed`."""
    text = posixpath.normpath(line.removeprefix("!").strip()).lstrip("/")
    expression = ""
    for token in _TOKEN.findall(text):
        if token in _WILDCARDS:
            expression += _WILDCARDS[token]
        elif token.startswith("[") and token.endswith("]"):
            expression += token
        else:
            expression += re.escape(token[-1])  # a literal character, possibly after a backslash
    try:
        pattern = re.compile(f"{expression}(?:/.*)?", re.DOTALL)
    except re.error as error:
        message = f"the ignore pattern {quote_for_message(line)} is invalid ({error.msg}): correct it"
        raise ActionFailed("BuildFailed", message) from None
    literal_prefix = re.split(r"[*?[\\]", text)[0]
    return _Rule(pattern, is_exception=line.startswith("!"), prefix=literal_prefix)
