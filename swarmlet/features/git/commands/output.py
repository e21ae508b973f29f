"""The output of the program that deploys a commit. It goes to a stored log, so it is redacted as it is written."""

import io
from collections.abc import Callable, Mapping

from typing_extensions import override

from swarmlet.model.redaction import LineBuffer, Redactor, label_variables


class RunOutput(io.TextIOBase):
    """A stream that passes on whole lines, without credentials and without the values of the project's variables."""

    def __init__(self, add_line: Callable[[str], None]) -> None:
        self.redactor = Redactor()
        self._add_line = add_line
        self._lines = LineBuffer()
        self._labels: dict[str, str] = {}
        self._has_open_line = False

    def hide_variables(self, variables: Mapping[str, str], stack: str) -> None:
        """Replace the values of these variables with their names from now on."""
        for name, value in variables.items():
            # Leave `COMPOSE_*` settings, and values that are part of the stack's name: messages name the stack and its
            # files, and replacing such a word would also reveal that it is a password.
            if not name.startswith("COMPOSE_") and value not in stack:
                self._labels |= label_variables([(name, value)])
        self.redactor = Redactor(self._labels)

    def end_line(self) -> None:
        """Pass on the last line, if it is unfinished."""
        if self._has_open_line:
            self.write("\n")

    @override
    def write(self, text: str) -> int:
        if text:
            self._has_open_line = not text.endswith("\n")
        for line in self._lines.feed(text.encode(errors="replace")):
            self._add_line(self.redactor.redact(line))
        return len(text)
