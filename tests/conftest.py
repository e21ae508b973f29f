"""Setup shared by all tests."""

import gc
import sys

import pytest
import structlog

from swarmlet.cli.options import CONTEXT, DRY_RUN
from swarmlet.cli.output import OutputFormat, set_output_format

# By default, structlog prints to the current `sys.stdout`. While a command runs, that is the command's output, so an
# in-process agent would log into it. pytest still captures the real descriptor.
# Its default tracebacks take so long to render that in-process agents on a busy machine miss their heartbeats.
RENDERER = structlog.dev.ConsoleRenderer(colors=False, exception_formatter=structlog.dev.plain_traceback)
structlog.configure(
    processors=[*structlog.get_config()["processors"][:-1], RENDERER],
    logger_factory=structlog.PrintLoggerFactory(sys.__stderr__),
)


@pytest.fixture(autouse=True)
def reset_cli_options() -> None:
    """Reset the CLI's global options, which a previous test may have changed."""
    set_output_format(OutputFormat.TABLE)
    DRY_RUN.set(False)
    CONTEXT.set(None)


@pytest.fixture
def frozen_heap() -> None:
    """Keep the objects of earlier tests out of garbage collections, whose pauses a timing test would measure."""
    gc.collect()  # frozen garbage would never be freed
    gc.freeze()
