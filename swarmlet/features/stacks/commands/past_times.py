"""The option `--at`, by which commands choose a stack's data and deployment of an earlier time."""

import time
from typing import Annotated

import typer

from swarmlet.cli.arguments import parse_timestamp

AtOption = Annotated[
    str | None,
    typer.Option(
        "--at",
        metavar="TIME",
        help="Use the data and the deployment of that time, like '10 minutes ago' or 2026-01-31T12:00.",
    ),
]


def parse_past_time(argument: str | None) -> float | None:
    """Return the Unix time for an `--at` option."""
    now = time.time()
    at = None if argument is None else parse_timestamp(argument, now)
    if at is not None and at > now:
        raise typer.BadParameter(f"{argument} is in the future, in this machine's time zone", param_hint="'--at'")
    return at
