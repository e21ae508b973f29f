"""Tell the values that are written in a stack's Compose files from those that came from anywhere else. Pure.

A value from `.env`, an env file, the environment or a stored variable may be a credential, whatever its name. Those
sources are not all recorded, and a stored variable is overwritten. So the test is the other way round: a value may be
shown only if a Compose file spells it out. A value that is spelled differently there, or whose file is no longer
stored, is hidden.
"""

import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from functools import cached_property
from urllib.parse import unquote

from typing_extensions import override

_YAML_SUFFIXES = (".yaml", ".yml", ".json")
_SERVICES_KEY = re.compile(r"""(?m)(^|[{,]) *["']?services["']? *:""")
_WORD_CHARACTER = re.compile(r"\w")
_BREAKS = r"""\s"'{\[,:="""
_NAME_BREAK = re.compile(f"[{_BREAKS}]")
_ASSIGNMENT = re.compile(
    rf"""(?<![^{_BREAKS}])(?P<word>[^{_BREAKS}]++)["']?[ \t]*+[:=](?=(?P<spaces>[ \t]*+)(?P<quote>["']?))"""
)
_VALUE_END = re.compile(r"""["']?[ \t]*+(?:[\r\n,}\]#]|$)""")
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
        last_word = _NAME_BREAK.split(name)[-1]
        written_value = _double_dollars(value)
        for assignment in self._assignments.get(last_word, [])[:OCCURRENCES_MAX]:
            name_start = assignment.end("word") - len(name)
            if name_start < 0 or not self._text.startswith(name, name_start) or self._is_within_word(name_start):
                continue
            # The value may itself begin with the spaces or the quote.
            for value_start in (assignment.end(), assignment.end("spaces"), assignment.end("quote")):
                value_end = value_start + len(written_value)
                if self._text.startswith(written_value, value_start) and _VALUE_END.match(self._text, value_end):
                    return True
        return False

    @cached_property
    def _assignments(self) -> dict[str, list[re.Match[str]]]:
        """The places where a value follows a name, by the name's last word. A service may have thousands."""
        assignments = defaultdict(list)
        for assignment in _ASSIGNMENT.finditer(self._text):
            assignments[assignment["word"]].append(assignment)
        return assignments

    def has_text(self, value: str) -> bool:
        """Return whether a file has each line of a value, and not merely as a part of a longer word."""
        lines = filter(None, map(str.strip, value.splitlines()))
        return all(map(self._has_line, lines))

    def has_path(self, path: str) -> bool:
        """Return whether a file has each segment of a URL's path, with or without its percent-encoding."""
        return all(self.has_text(segment) or self.has_text(unquote(segment)) for segment in path.split("/"))

    @property
    def is_known(self) -> bool:
        """Whether there is any file."""
        return bool(self._text)

    def _has_line(self, line: str) -> bool:
        written_line = _double_dollars(line)
        start = -1
        for _ in range(OCCURRENCES_MAX):
            start = self._text.find(written_line, start + 1)
            if start < 0:
                return False
            if not self._is_within_word(start) and not _WORD_CHARACTER.match(self._text, start + len(written_line)):
                return True
        return False

    def _is_within_word(self, position: int) -> bool:
        return position > 0 and _WORD_CHARACTER.match(self._text, position - 1) is not None


class _AllValues(WrittenValues):
    @override
    def has_setting(self, name: str, value: str) -> bool:
        return True

    @override
    def _has_line(self, line: str) -> bool:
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


def _double_dollars(value: str) -> str:
    """Return a value as a Compose file has it written."""
    return value.replace("$", "$$")
