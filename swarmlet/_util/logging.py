"""Structured logging for the agent, written to standard error as text or JSON."""

import logging
import sys
from contextlib import AbstractContextManager
from typing import Literal

import structlog


def configure_logging(level: str, form: Literal["text", "json"]) -> None:
    """Configure structlog with a minimum level and an output format."""
    renderer: structlog.typing.Processor = (
        structlog.processors.JSONRenderer()
        if form == "json"
        else structlog.dev.ConsoleRenderer(colors=sys.stderr.isatty(), sort_keys=False)
    )
    structlog.configure(
        processors=[
            structlog.contextvars.merge_contextvars,
            _drop_muted_event,
            structlog.processors.add_log_level,
            structlog.processors.TimeStamper(fmt="iso"),
            structlog.processors.format_exc_info,
            renderer,
        ],
        wrapper_class=structlog.make_filtering_bound_logger(logging.getLevelNamesMapping()[level.upper()]),
        logger_factory=structlog.PrintLoggerFactory(sys.stderr),
        cache_logger_on_first_use=True,
    )


def mute_events(*events: str) -> AbstractContextManager[None]:
    """Leave some events out of the log during a block, also in the tasks that it starts."""
    return structlog.contextvars.bound_contextvars(muted_events=events)


def _drop_muted_event(_logger: object, _level: str, fields: structlog.typing.EventDict) -> structlog.typing.EventDict:
    if fields["event"] in fields.pop("muted_events", ()):
        raise structlog.DropEvent
    return fields
