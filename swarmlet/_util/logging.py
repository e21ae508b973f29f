"""Structured logging for the agent, written to standard error as text or JSON."""

import logging
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Literal

import structlog

_muted_events: list[tuple[str, ...]] = []
"""No context variable, since that would not reach the callbacks that a thread schedules."""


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


@contextmanager
def mute_events(*events: str) -> Iterator[None]:
    """Leave some events out of the whole process's log during a block."""
    _muted_events.append(events)
    try:
        yield
    finally:
        _muted_events.remove(events)


def _drop_muted_event(_logger: object, _level: str, fields: structlog.typing.EventDict) -> structlog.typing.EventDict:
    if any(fields["event"] in events for events in _muted_events):
        raise structlog.DropEvent
    return fields
