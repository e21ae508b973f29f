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

from swarmlet.cli.output import OUTPUT_FORMAT, OutputFormat
from swarmlet.errors import ActionFailed, SwarmletError, escape_unprintable

FAILURE_STATUS = 1
USAGE_STATUS = 2
RISK_STATUS = 3
"""The exit status of a deployment that is held for approval, and of a rehearsal that has found a risk."""
NEXT_STEPS: dict[int | str, str] = {
    "BadOption": "see the command's --help",
    "CommandFailed": "try that command by itself",
    "DrainEnded": "see 'swarmlet auth audit'",
    "NotAllRead": "see 'swarmlet node ls', and try again",
    "NotConverged": "see 'swarmlet ps' and 'swarmlet logs'",
    "NotDrained": "the drain continues: see 'swarmlet node ls', or pass --deadline",
    "NotFollowed": "see 'swarmlet cluster voters'",
    "NoLogs": "see 'swarmlet job inspect'",
    "NotOver": "the run continues: see 'swarmlet job ls'",
    "RecordsMissing": "see 'swarmlet node ls', and try again",
    "RunFailed": "see 'swarmlet job logs'",
    "VolumeOperationFailed": "the data is as it was before: see 'swarmlet volume ls'",
    HTTPStatus.BAD_GATEWAY: "see 'swarmlet node ls', and try again",
    HTTPStatus.SERVICE_UNAVAILABLE: "see 'swarmlet status', and try again",
    HTTPStatus.GATEWAY_TIMEOUT: "see 'swarmlet node ls', and try again",
}
"""Hints by error kind or HTTP status, appended to messages that suggest no command."""
DOCKER_EQUIVALENTS = {
    "up": "swarmlet deploy",
    "down": "swarmlet stack rm STACK",
    "scale": "swarmlet service scale",
    **{verb: f"swarmlet stack {verb}" for verb in ("stop", "start", "restart", "ls", "rm", "inspect")},
    **{verb: f"swarmlet image {verb}" for verb in ("build", "push", "pull")},
    **{verb: f"swarmlet task {verb}" for verb in ("cp", "attach")},
    **dict.fromkeys(("kill", "pause", "service stop"), "swarmlet stack stop"),
    **dict.fromkeys(("unpause", "service start"), "swarmlet stack start"),
    **dict.fromkeys(("redeploy", "stack up", "service create", "service update"), "swarmlet deploy"),
    **dict.fromkeys(("undo", "stack rollback"), "swarmlet rollback"),
    **dict.fromkeys(("service rollback", "service rollout abort"), "swarmlet rollback STACK.SERVICE"),
    **dict.fromkeys(("stack backup", "volume backup"), "swarmlet backup"),
    "stack restore": "swarmlet restore",
    "volume restore": "swarmlet restore --volume VOLUME",
    **dict.fromkeys(("remove", "stack down"), "swarmlet stack rm STACK"),
    "create": "swarmlet deploy --no-start",
    "images": "swarmlet image ls",
    "volumes": "swarmlet volume ls",
    "port": "swarmlet service ls",
    "stats": "swarmlet top",
    "version": "swarmlet --version",
    "setup": "swarmlet machine init",
    "stack logs": "swarmlet logs STACK",
    "stack deploy": "swarmlet deploy",
    "stack ps": "swarmlet ps STACK",
    "stack services": "swarmlet service ls STACK",
    "service logs": "swarmlet logs STACK.SERVICE",
    "service ps": "swarmlet ps STACK.SERVICE",
}
"""The commands to suggest for likely guesses, and for those of Docker Compose, Swarm and Kamal that swarmlet lacks."""


def print_error(error: SwarmletError) -> None:
    """Print an error and its suggested next step to standard error, in the selected output format."""
    # The API client is slow to import, and is already loaded if the error came from it.
    client_errors = sys.modules.get("swarmlet.client.errors")
    problem = error.problem if client_errors and isinstance(error, client_errors.ApiError) else None
    refusals = (problem.refusals or []) if problem else []
    # A `ComposeError` lists further errors in `others`. The class is too slow to import for an `isinstance` check.
    message = "\n".join(map(str, (error, *getattr(error, "others", ()))))
    kind = error.kind if isinstance(error, ActionFailed) else type(error).__name__

    # Append a generic hint, unless the message already suggests a swarmlet command.
    status_or_kind = problem.status if problem else kind  # an API error's hint is listed under its HTTP status
    next_step = NEXT_STEPS.get(status_or_kind)
    if problem and problem.is_unknown_route:
        message = "the agent does not support this request: check the names, and its version in 'swarmlet status'"
    elif next_step and "swarmlet " not in message:
        message = f"{message}; {next_step}"

    if OUTPUT_FORMAT.get() in (OutputFormat.JSON, OutputFormat.YAML):
        data = [refusal.model_dump(exclude_none=True) for refusal in refusals]
        print(json.dumps({"error": message, "kind": kind, "refusals": data}), file=sys.stderr)
        return
    lines = [refusal.detail for refusal in refusals] or message.split("\n")
    for line in lines:
        print(f"swarmlet: {escape_unprintable(line)}", file=sys.stderr)


@contextmanager
def usage_errors_in_one_line(root: Any) -> Iterator[None]:
    """Print usage errors as one line instead of Typer's box, and exit with status 2."""
    try:
        yield
    except typer.TyperException as error:
        if type(error).__name__ == "NoArgsIsHelpError":  # typer does not export it
            raise
        context = getattr(error, "ctx", None)
        if context:
            command_path = context.command_path.removeprefix(root.command_path)
        else:
            command_path = root.invoked_subcommand or ""
        command = " ".join(["swarmlet", *command_path.split()])

        # Reduce the wording of Typer and pydantic to one plain clause.
        cause = " ".join(error.format_message().split()).replace("Value error, ", "").removesuffix(".")
        # Typer adds this prefix to errors about no particular parameter, whose text is complete without it.
        cause = cause.removeprefix("Invalid value: ")
        cause = re.sub(r"Input should be (?:a valid (integer|number),.*)?", _format_expected_type, cause)
        separator = " See" if cause.endswith("?") else ": see"
        message = f"{cause[:1].lower()}{cause[1:]}{separator} '{command} --help'"

        # For a Docker command that swarmlet lacks, suggest the equivalent command instead.
        unknown_command = re.match(r"No such command '(.+?)'", cause)
        if (
            unknown_command
            and (typed_command := " ".join([*command_path.split(), unknown_command[1]])) in DOCKER_EQUIVALENTS
        ):
            message = f"no such command '{typed_command}': use '{DOCKER_EQUIVALENTS[typed_command]}'"
        print_error(ActionFailed("Usage", message))
        raise typer.Exit(USAGE_STATUS) from error


def _format_expected_type(pydantic_message: re.Match[str]) -> str:
    """Return the replacement for a match of pydantic's "Input should be …" message."""
    return {"integer": "expected an integer", "number": "expected a number"}.get(pydantic_message[1], "it must be ")
