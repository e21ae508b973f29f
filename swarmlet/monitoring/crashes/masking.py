"""Redacts a task's secrets and environment values from the text in crash records. Pure.

- A variable's value becomes `${NAME}`, and each line of a secret becomes `${secret}`.
- A short value, number or plain word is kept unless its name suggests a secret: `HOST=database` must not garble
  'database is full'.
- Only literal copies are found. A secret printed in another encoding is not redacted, but is in the log anyway.
"""

import re
from collections.abc import Iterable, Mapping

from swarmlet.model.evidence import TEXT_CHARS_MAX, strip_terminal_escapes

SECRET_CHARS_MIN, NAME_CHARS_MAX = 4, 64
VALUES_MAX = 500
"""The output of a task with more values than this is not quoted at all."""

_SENSITIVE = re.compile(r"PASS|PWD|SECRET|TOKEN|KEY|CREDENTIAL|AUTH|PRIVATE|SALT|PIN\b", re.IGNORECASE)
_ORDINARY = re.compile(r".{0,7}|[a-z]{,12}|[\d.]{,15}")
_PASSWORD_IN_URL = re.compile(r"://[^/:@\s]{0,200}:([^/@\s]{1,200})@")


class SecretRedactor:
    """A callable that replaces a task's secrets and environment values in text with placeholders."""

    def __init__(self, environment: Mapping[str, str], secrets: Iterable[bytes] | None) -> None:
        """`secrets` holds their contents, or is None if the node can no longer read some of them."""
        named = [*environment.items(), *(("secret", content.decode(errors="replace")) for content in secrets or ())]
        placeholders: dict[str, str] = {}
        for name, value in named:
            lines = [strip_terminal_escapes(line).strip() for line in value.splitlines()]
            hidden = lines if _SENSITIVE.search(name) else [line for line in lines if not _ORDINARY.fullmatch(line)]
            for text in (*hidden, *_PASSWORD_IN_URL.findall(value)):
                if len(text) >= SECRET_CHARS_MIN:
                    placeholders[text] = f"${{{name[:NAME_CHARS_MAX]}}}"
        self.is_complete = secrets is not None and len(placeholders) <= VALUES_MAX
        self._values = list(placeholders.items())[:VALUES_MAX]
        self._longest = max((len(value) for value, _ in self._values), default=0)

    def __call__(self, text: str, *, is_lower_case: bool = False) -> str:
        """Redact the text, then truncate it. Truncating first could leave part of a secret."""
        text, spans = strip_terminal_escapes(text[: 4 * TEXT_CHARS_MAX + self._longest]), []
        for original, name in self._values:
            value, end = original.lower() if is_lower_case else original, 0
            while (start := text.find(value, end, TEXT_CHARS_MAX + len(value))) >= 0:
                end = start + len(value)
                spans.append((start, end, name))
        parts, done = [], 0
        for start, end, name in sorted(spans, key=lambda span: (span[0], -span[1])):
            if start >= done:
                parts += [text[done:start], name]
            done = max(done, end)
        return "".join((*parts, text[done:TEXT_CHARS_MAX]))[:TEXT_CHARS_MAX]
