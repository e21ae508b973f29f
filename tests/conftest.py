"""For all tests."""

import sys

import pytest
import structlog

from swarmlet.cli.options import CONTEXT, DRY_RUN
from swarmlet.cli.output import OutputFormat, set_output_format

# Left alone, structlog prints to whatever `sys.stdout` is at the moment. While a command runs, that is the command's
# output, and a peer in the same process would write its events into it. pytest captures the descriptor all the same.
structlog.configure(logger_factory=structlog.PrintLoggerFactory(sys.__stderr__))


@pytest.fixture(autouse=True)
def for_people() -> None:
    """As each command begins; the one before may have been told otherwise."""
    set_output_format(OutputFormat.TABLE)
    DRY_RUN.set(False)
    CONTEXT.set(None)
