"""A container's output is printed as its exact bytes, or as lines of text."""

from base64 import b64encode

import pytest

from swarmlet.api.schema.services import LogLineView
from swarmlet.features.stacks.commands.log_streams.printing import print_output_line


@pytest.mark.parametrize(("as_text", "expected"), [(False, "last"), (True, "last\n")])
def test_unended_line_is_ended_only_as_text(capfd: pytest.CaptureFixture[str], as_text: bool, expected: str) -> None:
    line = LogLineView(task="t", node="n", at=0, stream="stdout", text="last", exact_base64=b64encode(b"last").decode())

    print_output_line(line, as_text=as_text)

    assert capfd.readouterr().out == expected
