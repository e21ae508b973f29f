"""Search and replace with untrusted regular expressions, in linear time.

Patterns use RE2's syntax and replacements that of Go's `Regexp.Expand` (`$1`, `${name}`), as in Traefik.
"""

import re
from collections.abc import Iterator
from itertools import islice
from typing import Any

PATTERN_BYTES_MAX = 1_000

# Limits for the compiled pattern. The cost per input byte grows with both.
INSTRUCTIONS_MAX = 500
GROUPS_MAX = 20

MEMORY_BYTES_MAX = 256 << 10
MATCHES_MAX = 32
"""Maximum number of matches per text, since the search for each match may read all the remaining text."""
RESULT_BYTES_MAX = 32 << 10
_REFERENCE = re.compile(rb"\$(?:(\$)|(\w+)|\{(\w+)\})")
"""A reference in a replacement. Group 1 matches `$$` (a literal dollar), group 2 `$name` and group 3 `${name}`."""


class Substitution:
    """A compiled regular expression and the replacement for its matches."""

    def __init__(self, pattern: str, replacement: str) -> None:
        """Compile a pattern. Raises `ValueError` if it is invalid or too large."""
        if max(len(pattern), len(replacement)) > PATTERN_BYTES_MAX:
            raise ValueError(f"it is longer than {PATTERN_BYTES_MAX} characters")
        self._regex = _compile(pattern, MEMORY_BYTES_MAX, is_by_line=False)
        self._replacement = replacement.encode()
        # A replacement may refer to a group by its number or by its name.
        self._group_numbers = {
            b"%d" % number: number for number in range(self._regex.groups + 1)
        } | self._regex.groupindex

    def apply(self, text: bytes) -> bytes | None:
        """Replace all matches, or return None if there is none. Raises `ValueError` if a limit is exceeded."""
        result = b""
        previous_end = -1  # -1 until the first match, so that even an empty match at position 0 ends after it
        for number, match in enumerate(islice(self._regex.finditer(text), MATCHES_MAX + 1)):
            # Skip an empty match that directly follows another match, as Go's regexp and therefore Traefik do.
            if match.end() > previous_end:
                unmatched_from = max(previous_end, 0)
                text_before = text[unmatched_from : match.start()]
                result += text_before + self._expand((match[0], *match.groups(b"")))
            previous_end = match.end()
            if number == MATCHES_MAX or len(result) > RESULT_BYTES_MAX:
                raise ValueError("the pattern matches too often, or the result is too long")
        has_matched = previous_end >= 0
        return result + text[previous_end:] if has_matched else None

    def _expand(self, groups: tuple[bytes, ...]) -> bytes:
        """Return the replacement for one match, with references filled in. An unknown group yields nothing."""

        def resolve(reference: re.Match[bytes]) -> bytes:
            literal_dollar, bare_name, braced_name = reference.groups()
            number = self._group_numbers.get(bare_name or braced_name)
            if literal_dollar:
                return literal_dollar
            return b"" if number is None else groups[number]

        return _REFERENCE.sub(resolve, self._replacement)


class LineFinder:
    """A compiled regular expression that selects lines, like grep."""

    def __init__(self, pattern: str) -> None:
        """Compile a pattern. Raises `ValueError` if it is invalid or too large."""
        self._regex = _compile(f"(?m){pattern}", 8 * MEMORY_BYTES_MAX, is_by_line=True)

    def find(self, text: bytes) -> Iterator[tuple[int, bytes]]:
        """Yield the index and content of each matching line."""
        # Searching the whole text is many times faster than searching each line.
        number = 0  # the index of the line that begins at `start`
        start = 0
        while start <= len(text) and (match := self._regex.search(text, start)):
            number += text.count(b"\n", start, match.start())
            end = text.find(b"\n", match.start())
            if end < 0:
                end = len(text)
            line_start = text.rfind(b"\n", 0, match.start()) + 1
            yield number, text[line_start:end]
            number += 1
            start = end + 1


def _compile(pattern: str, memory_bytes_max: int, *, is_by_line: bool) -> Any:
    """Compile a pattern with RE2. With `is_by_line`, no match may span lines. Raises `ValueError`."""
    import re2

    options = re2.Options()
    options.max_mem = memory_bytes_max
    options.log_errors = False
    options.never_nl = is_by_line
    options.never_capture = is_by_line  # selecting lines needs no groups
    try:
        regex = re2.compile(pattern.encode(), options)
    except re2.error as error:
        raise ValueError(error.args[0].decode(errors="replace")) from None
    if regex.programsize > INSTRUCTIONS_MAX or regex.groups > GROUPS_MAX:
        raise ValueError("it is too complex")
    # `\C` matches any byte, even a newline. Escaped backslashes are removed first, as `\\C` is harmless.
    if is_by_line and r"\C" in pattern.replace("\\\\", ""):
        raise ValueError(r"\C could match across lines")
    return regex
