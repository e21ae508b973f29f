"""Text from tasks and other tenants cannot control the user's terminal."""

import pytest

from swarmlet.cli.output import ProgressPrinter, print_result


def test_results_and_progress_escape_control_codes(capsys: pytest.CaptureFixture[str]) -> None:
    print_result([], ["task \x1b]0;title\x07", "second"])
    ProgressPrinter().update("task \x1b[2K")

    printed = capsys.readouterr().out
    assert printed.startswith("task \\x1b]0;title\\x07\nsecond\n") and "\x1b" not in printed
