"""Print errors to standard error in one format: `swarmlet: CAUSE: NEXT STEP`, one line per problem.

Most errors include their next step. Usage errors and the remaining ones get theirs here. With `-o json` or `-o yaml`
the error is one line of JSON, which is also valid YAML.
"""

import json
import re
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from http import HTTPStatus
from typing import Any

import typer

from swarmlet.cli.output import OUTPUT_FORMAT, OutputFormat, format_losses
from swarmlet.errors import ActionFailed, SwarmletError, escape_unprintable

FAILURE_STATUS = 1
USAGE_STATUS = 2
RISK_STATUS = 3
"""The exit status of a deployment that is held for approval, and of a rehearsal that has found a risk."""
NEXT_STEPS: dict[int | str, str] = {
    "BadOption": "see the command's --help",
    "CommandFailed": "try that command by itself",
    "DrainEnded": "see 'swarmlet auth audit'",
    "NotAllRead": "see 'swarmlet machine ls', and try again",
    "NotConverged": "see 'swarmlet ps' and 'swarmlet logs'",
    "NotDrained": "the drain continues: see 'swarmlet machine ls', or pass --deadline",
    "NotFollowed": "see 'swarmlet cluster voters'",
    "NoLogs": "see 'swarmlet job inspect'",
    "NotOver": "the run continues: see 'swarmlet job ls'",
    "RecordsMissing": "see 'swarmlet machine ls', and try again",
    "RunFailed": "see 'swarmlet job logs'",
    "VolumeOperationFailed": "the data is as it was before: see 'swarmlet volume ls'",
    HTTPStatus.BAD_GATEWAY: "see 'swarmlet machine ls', and try again",
    HTTPStatus.SERVICE_UNAVAILABLE: "see 'swarmlet status', and try again",
    HTTPStatus.GATEWAY_TIMEOUT: "see 'swarmlet machine ls', and try again",
}
"""Hints by error kind or HTTP status, appended to messages that suggest no command."""
DOCKER_EQUIVALENTS = {
    **dict.fromkeys(("up", "redeploy", "stack deploy", "stack up", "service create", "service update"), "deploy"),
    # Without an argument, these commands of ours would act on the directory's whole stack.
    "preview rm": "rm NAME",
    **dict.fromkeys(("remove", "stack down", "stack rm"), "rm STACK"),
    **{f"service {verb}": f"{verb} STACK.SERVICE" for verb in ("rollback", "start", "stop")},
    "service restart": "restart --rolling STACK.SERVICE",
    "down": "rm",
    **{verb: f"image {verb}" for verb in ("build", "push", "pull")},
    **{verb: f"task {verb}" for verb in ("cp", "attach")},
    **{f"stack {verb}": verb for verb in ("ls", "ps", "logs", "config")},
    **{f"service {verb}": verb for verb in ("ps", "logs", "scale", "inspect")},
    **{f"node {verb}": f"machine {verb}" for verb in ("ls", "rm", "inspect", "promote", "demote")},
    **dict.fromkeys(("node", "nodes", "server"), "machine"),
    **dict.fromkeys(("kill", "pause"), "stop"),
    **dict.fromkeys(("port", "services", "stack services"), "service ls"),
    **dict.fromkeys(("stacks", "list"), "ls"),
    "stack": "--help",
    **dict.fromkeys(("install", "templates"), "template"),
    "unpause": "start",
    "undo": "rollback",
    "clone": "preview create",
    "create": "deploy --no-start",
    "images": "image ls",
    "volumes": "volume ls",
    "stats": "top",
    "version": "--version",
    "info": "status",
    "login": "image login",
    "setup": "machine init",
    "swarm": "machine init",
}
"""The commands to suggest for likely guesses, and for those of Docker Compose, Swarm and Kamal that swarmlet lacks."""
COMPOSE_OPTIONS = {
    "deploy --build": "omit it, because images are built whenever their sources have changed",
    "deploy --wait": "omit it, because deploy waits until the services are healthy",
    "deploy --remove-orphans": "omit it, because services that have left the files are removed",
    "deploy --force-recreate": "use 'swarmlet restart' after the deploy",
    "deploy --no-deps": "omit it, because only the services that differ are changed",
    "deploy --scale": "use 'swarmlet scale SERVICE=N'",
    "deploy -c": "use --file",
    "rm -v": "use --volumes",
    "rm --remove-orphans": "omit it, because all of the stack's services are removed",
    "--env-file": "set COMPOSE_ENV_FILES, or store the values with 'swarmlet env set --file FILE'",
    "--project-name": "name the stack as an argument, or set COMPOSE_PROJECT_NAME",
}
"""The advice for options of Docker Compose that swarmlet lacks, by `COMMAND OPTION`, or by `OPTION` for any command."""


def print_error(error: SwarmletError) -> None:
    """Print an error and its suggested next step to standard error, in the selected output format."""
    # The API client is slow to import, and is already loaded if the error came from it.
    client_errors = sys.modules.get("swarmlet.client.errors")
    problem = error.problem if client_errors and isinstance(error, client_errors.ApiError) else None
    refusals = (problem.refusals or []) if problem else []
    # A `ComposeError` lists further errors in `others`. The class is too slow to import for an `isinstance` check.
    message = "\n".join(map(_format_message, (error, *getattr(error, "others", ()))))
    # A refused or unconfirmed destructive command says what it would have lost.
    losses = (problem.lost or []) if problem else getattr(error, "losses", [])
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
        document: dict[str, object] = {"error": message, "kind": kind, "refusals": data}
        if problem and problem.remedy:
            document["remedy"] = problem.remedy.model_dump()
        if losses:
            document["lost"] = [loss.model_dump() for loss in losses]
        print(json.dumps(document), file=sys.stderr)
        return
    if losses:
        print(*format_losses(losses), sep="\n", file=sys.stderr)
    lines = [refusal.detail for refusal in refusals] or message.split("\n")
    if problem and problem.remedy:
        lines[0] = message  # it is about the first refusal, and names the option
    for line in lines:
        print(f"swarmlet: {escape_unprintable(line)}", file=sys.stderr)


def _format_message(error: SwarmletError) -> str:
    if error.attached_remedy is None:
        return str(error)
    from swarmlet.client.remedies import format_with_option

    return format_with_option(error.bare_message, error.attached_remedy)


@contextmanager
def usage_errors_in_one_line(root: Any, arguments: Sequence[str] = ()) -> Iterator[None]:
    """Print usage errors as one line instead of Typer's box, and exit with status 2.

    `arguments` are the words after the top-level command.
    """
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
        if unknown_command:
            typed_words = [*command_path.split(), unknown_command[1]]
            message = _suggest_equivalent(typed_words, arguments) or message
        unknown_option = re.match(r"No such option: ([-\w]+)", cause)
        if unknown_option:
            message = _advise_on_option(command_path.strip(), unknown_option[1]) or message
        print_error(ActionFailed("Usage", message))
        raise typer.Exit(USAGE_STATUS) from error


def _suggest_equivalent(typed_words: list[str], arguments: Sequence[str]) -> str | None:
    """Return a message that names our command for another tool's, or None if there is no such command."""
    # The parser stops at an unknown group such as `stack`, so its verb is still among the arguments.
    for words in ([*typed_words, *arguments[:1]], typed_words):
        typed_command = " ".join(words)
        if typed_command in DOCKER_EQUIVALENTS:
            return f"no such command '{typed_command}': use 'swarmlet {DOCKER_EQUIVALENTS[typed_command]}'"
    return None


def _advise_on_option(command: str, option: str) -> str | None:
    """Return a message that says what replaces an option of Docker Compose, or None if it is not one."""
    advice = COMPOSE_OPTIONS.get(f"{command} {option}") or COMPOSE_OPTIONS.get(option)
    return f"no such option '{option}': {advice}" if advice else None


def _format_expected_type(pydantic_message: re.Match[str]) -> str:
    """Return the replacement for a match of pydantic's "Input should be …" message."""
    return {"integer": "expected an integer", "number": "expected a number"}.get(pydantic_message[1], "it must be ")
