"""The output of the program that deploys a commit. The cluster stores it, so it is redacted as it is written."""

import io
from collections.abc import Mapping
from typing import TextIO

from typing_extensions import override

from swarmlet.model.redaction import LineBuffer, Redactor, label_variables


class RunOutput(io.TextIOBase):
    """A stream that passes on whole lines, without credentials and without the values of the project's variables."""

    def __init__(self, destination: TextIO) -> None:
        self.redactor = Redactor()
        self._destination = destination
        self._lines = LineBuffer()
        self._labels: dict[str, str] = {}

    def hide_variables(self, variables: Mapping[str, str], stack: str) -> None:
        """Replace the values of these variables with their names from now on."""
        for name, value in variables.items():
            # Messages name the stack and its files. Replacing such a word would also reveal that it is a password.
            if not name.startswith("COMPOSE_") and value not in stack:
                self._labels |= label_variables([(name, value)])
        self.redactor = Redactor(self._labels)

    @override
    def write(self, text: str) -> int:
        for line in self._lines.feed(text.encode(errors="replace")):
            print(self.redactor.redact(line), file=self._destination, flush=True)
        return len(text)
