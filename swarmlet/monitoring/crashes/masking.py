"""Takes the values of a task's secrets and environment out of what a record quotes. Pure.

Rules:
- A variable's value becomes `${NAME}`, and each line of a secret `${secret}`.
- A short value, a number or one plain word stays unless its name suggests a secret: `HOST=database` must not turn
  'database is full' into a riddle.
- Only literal copies are found. A program that prints a secret in another encoding has put it into its log.
"""

import re
from collections.abc import Iterable, Mapping

from swarmlet.model.evidence import TEXT_CHARS_MAX, printable

SECRET_CHARS_MIN, NAME_CHARS_MAX = 4, 64
VALUES_MAX = 500
"""A task with more has no lines quoted."""

_SENSITIVE = re.compile(r"PASS|PWD|SECRET|TOKEN|KEY|CREDENTIAL|AUTH|PRIVATE|SALT|PIN\b", re.IGNORECASE)
_ORDINARY = re.compile(r".{0,7}|[a-z]{,12}|[\d.]{,15}")
_PASSWORD_IN_URL = re.compile(r"://[^/:@\s]{0,200}:([^/@\s]{1,200})@")


class Mask:
    def __init__(self, environment: Mapping[str, str], secrets: Iterable[bytes] | None) -> None:
        """`secrets`: their contents; None where the task has some that the node can no longer read."""
        named = [*environment.items(), *(("secret", each.decode(errors="replace")) for each in secrets or ())]
        found: dict[str, str] = {}
        for name, value in named:
            lines = [printable(line).strip() for line in value.splitlines()]
            hidden = lines if _SENSITIVE.search(name) else [line for line in lines if not _ORDINARY.fullmatch(line)]
            for each in (*hidden, *_PASSWORD_IN_URL.findall(value)):
                if len(each) >= SECRET_CHARS_MIN:
                    found[each] = f"${{{name[:NAME_CHARS_MAX]}}}"
        self.is_complete = secrets is not None and len(found) <= VALUES_MAX
        self._values = list(found.items())[:VALUES_MAX]
        self._longest = max((len(value) for value, _ in self._values), default=0)

    def __call__(self, text: str, *, is_lower_case: bool = False) -> str:
        """Also cuts the text to its size: a cut beforehand would leave a part of a value."""
        text, spans = printable(text[: 4 * TEXT_CHARS_MAX + self._longest]), []
        for written, name in self._values:
            value, end = written.lower() if is_lower_case else written, 0
            while (start := text.find(value, end, TEXT_CHARS_MAX + len(value))) >= 0:
                end = start + len(value)
                spans.append((start, end, name))
        parts, done = [], 0
        for start, end, name in sorted(spans, key=lambda span: (span[0], -span[1])):
            if start >= done:
                parts += [text[done:start], name]
            done = max(done, end)
        return "".join((*parts, text[done:TEXT_CHARS_MAX]))[:TEXT_CHARS_MAX]
