"""Tell the values that are written in a stack's Compose files from those that came from anywhere else. Pure.

A value from `.env`, an env file, the environment or a stored variable may be a credential, whatever its name. Those
sources are not all recorded, and a stored variable is overwritten. So the test is the other way round: a value may be
shown only if a Compose file spells it out. A value that is spelled differently there, or whose file is no longer
stored, is hidden.
"""

import re
from collections.abc import Collection, Iterable, Mapping
from urllib.parse import unquote

from typing_extensions import override

_YAML_SUFFIXES = (".yaml", ".yml", ".json")
_SERVICES_KEY = re.compile(r"""(?m)(^|[{,]) *["']?services["']? *:""")
_WORD_CHARACTER = re.compile(r"\w")
OCCURRENCES_MAX = 1_000
"""How many places of a text are examined. A value that is not found in these is hidden."""


class WrittenValues:
    """The text of some Compose files, before interpolation."""

    def __init__(self, texts: Iterable[str] = ()) -> None:
        self._text = "\n".join(dict.fromkeys(texts))

    def has_setting(self, name: str, value: str) -> bool:
        """Return whether a file gives this value to the variable or label with this name."""
        if "\n" in value:
            return self.has_text(value)
        assignment = re.compile(
            rf"""{re.escape(name)}["']?[ \t]*[:=][ \t]*["']?(?:{_match_escaped(value)})["']?[ \t]*(?:[\r\n,}}\]#]|$)"""
        )
        return self._has_match(assignment)

    def has_text(self, value: str) -> bool:
        """Return whether a file has each line of a value, and not merely as a part of a longer word."""
        lines = filter(None, map(str.strip, value.splitlines()))
        return all(self._has_match(re.compile(rf"(?:{_match_escaped(line)})(?!\w)")) for line in lines)

    def has_path(self, path: str) -> bool:
        """Return whether a file has each segment of a URL's path, with or without its percent-encoding."""
        return all(self.has_text(segment) or self.has_text(unquote(segment)) for segment in path.split("/"))

    @property
    def is_known(self) -> bool:
        """Whether there is any file."""
        return bool(self._text)

    def _has_match(self, pattern: re.Pattern[str]) -> bool:
        # The start of a word is checked here, because a lookbehind would disable the fast search for a literal prefix.
        for _, match in zip(range(OCCURRENCES_MAX), pattern.finditer(self._text), strict=False):
            if match.start() == 0 or not _WORD_CHARACTER.match(self._text, match.start() - 1):
                return True
        return False


class _AllValues(WrittenValues):
    @override
    def _has_match(self, pattern: re.Pattern[str]) -> bool:
        return True


NOTHING_WRITTEN = WrittenValues()
ALL_VALUES = _AllValues()
"""For a caller that has asked to reveal values whatever their origin."""


def select_compose_files(files: Mapping[str, str], top_level_names: Collection[str]) -> dict[str, str]:
    """Return the Compose files among a deploy's text files, which also include env files and label files."""
    compose_files = {}
    for name, text in files.items():
        is_included = name.lower().endswith(_YAML_SUFFIXES) and _SERVICES_KEY.search(text)
        if name in top_level_names or is_included:
            compose_files[name] = text
    return compose_files


def _match_escaped(value: str) -> str:
    """Return a pattern for a value as Compose has it written: with each `$` doubled."""
    return re.escape(value.replace("$", "$$"))
