"""Print errors to standard error in one format: `swarmlet: CAUSE: NEXT STEP`, one line per problem.

Most errors include their next step. Usage errors and the remaining ones get theirs here. With `-o json` or `-o yaml`
the error is one line of JSON, which is also valid YAML.
"""

import json
import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from http import HTTPStatus
from typing import Any

import typer

from swarmlet.cli.output import CHOSEN, Output
from swarmlet.errors import Failed, SwarmletError, one_line

FAILURE_STATUS, USAGE_STATUS = 1, 2
NEXT_STEPS: dict[int | str, str] = {
    "BadOption": "see the command's --help",
    "CommandFailed": "try that command by itself",
    "DrainEnded": "'swarmlet auth audit' shows who",
    "NotAllRead": "see 'swarmlet node ls', and try again",
    "NotConverged": "see 'swarmlet ps' and 'swarmlet logs'",
    "NotDrained": "the drain goes on: see 'swarmlet node ls', or give --deadline",
    "NotFollowed": "see 'swarmlet cluster voters'",
    "NothingKept": "see 'swarmlet job inspect'",
    "NotOver": "it goes on: see 'swarmlet job ls'",
    "RecordsMissing": "see 'swarmlet node ls', and try again",
    "RunFailed": "see 'swarmlet job logs'",
    HTTPStatus.BAD_GATEWAY: "see 'swarmlet node ls', and try again",
    HTTPStatus.SERVICE_UNAVAILABLE: "see 'swarmlet status', and try again",
    HTTPStatus.GATEWAY_TIMEOUT: "see 'swarmlet node ls', and try again",
}
"""Hints by error kind or HTTP status, appended to messages that suggest no command."""
UNKNOWN_ROUTES = ("404: Not Found", "405: Method Not Allowed")
"""The messages with which the agent's HTTP library rejects an unknown route."""


def say_failure(error: SwarmletError) -> None:
    """Print an error and its suggested next step to standard error, in the selected output format."""
    errors = sys.modules.get("swarmlet.api.client.errors")  # already imported if the error came from the API client
    problem = error.problem if errors and isinstance(error, errors.ApiError) else None
    refusals, message = (problem.refusals or []) if problem else [], str(error)
    kind = error.kind if isinstance(error, Failed) else type(error).__name__
    next_step = NEXT_STEPS.get(problem.status if problem else kind)
    if message in UNKNOWN_ROUTES:
        message = "the agent does not know this request: check the names, and its version in 'swarmlet status'"
    elif next_step and "swarmlet " not in message:
        message = f"{message}; {next_step}"
    if CHOSEN.get() in (Output.JSON, Output.YAML):
        data = [refusal.model_dump(exclude_none=True) for refusal in refusals]
        print(json.dumps({"error": message, "kind": kind, "refusals": data}), file=sys.stderr)
        return
    for line in [refusal.detail for refusal in refusals] or message.split("\n"):
        print(f"swarmlet: {one_line(line)}", file=sys.stderr)


@contextmanager
def usage_errors_in_one_line(root: Any) -> Iterator[None]:
    """Print usage errors as one line instead of Typer's box, and exit with status 2."""
    try:
        yield
    except typer.TyperException as error:
        if type(error).__name__ == "NoArgsIsHelpError":  # typer does not export it
            raise
        context = getattr(error, "ctx", None)
        words = context.command_path.removeprefix(root.command_path) if context else root.invoked_subcommand or ""
        command = " ".join(["swarmlet", *words.split()])
        cause = " ".join(error.format_message().split()).replace("Value error, ", "").removesuffix(".")
        # the error concerns no single parameter, and its text is complete
        cause = cause.removeprefix("Invalid value: ")
        cause = re.sub(r"Input should be (?:a valid (integer|number),.*)?", _expected, cause)
        joint = " See" if cause.endswith("?") else ": see"
        say_failure(Failed("Usage", f"{cause[:1].lower()}{cause[1:]}{joint} '{command} --help'"))
        raise typer.Exit(USAGE_STATUS) from error


def _expected(of_pydantic: re.Match[str]) -> str:
    return {"integer": "write a whole number", "number": "write a number"}.get(of_pydantic[1], "it must be ")
