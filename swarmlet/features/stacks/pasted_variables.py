"""Read the variables of an env file that a request carries as text, such as a `.env` pasted into the dashboard."""

from typing import NamedTuple

from aiohttp import web

from swarmlet.compose import ComposeError, locate_variables, parse_env_file
from swarmlet.compose.yaml_nodes import SourceLocation

FILENAME = ".env"


class PastedVariables(NamedTuple):
    """The variables of an env file."""

    values: dict[str, str]
    lines: dict[str, int]
    """The line that sets each variable."""


def parse_pasted_variables(text: str) -> PastedVariables:
    """Parse an env file as Compose does in an empty environment. Raises `HTTPBadRequest`, which names the line."""
    try:
        values = parse_env_file(text, FILENAME, {}, _refuse_unset)
        lines = locate_variables(text, FILENAME)
    except ComposeError as error:
        cause = f"{error.key_path}: {error.message}" if error.key_path else error.message
        raise web.HTTPBadRequest(text=f"line {error.place.line}: {cause}") from None
    return PastedVariables(values, lines)


def _refuse_unset(place: SourceLocation, name: str) -> None:
    # Compose only warns, and inserts nothing. That would store the password `pa$word` as `pa`.
    raise ComposeError(place, "", f"${name} is not set above: set it, or put the value in single quotes to keep the $")
