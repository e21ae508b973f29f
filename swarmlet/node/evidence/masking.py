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

SECRET_CHARS_MIN = 4
VALUES_MAX = 2_000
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
            lines = [printable(line).strip() for line in value.splitlines()[: VALUES_MAX + 1]]
            hidden = [line for line in lines if _SENSITIVE.search(name) or not _ORDINARY.fullmatch(line)]
            for each in (*hidden, *_PASSWORD_IN_URL.findall(value)):
                if len(each) >= SECRET_CHARS_MIN:
                    found[each] = f"${{{name}}}"
        self.is_complete = secrets is not None and len(found) <= VALUES_MAX
        self._values = sorted(found.items(), key=lambda each: -len(each[0]))[:VALUES_MAX]

    def __call__(self, text: str) -> str:
        """Before the text is cut to its size: a cut would leave a part of a value."""
        longest = len(self._values[0][0]) if self._values else 0
        text = printable(text[: 4 * TEXT_CHARS_MAX + longest])
        for value, name in self._values:
            text = text.replace(value, name)
        return text
