"""Read the variables of an env file that a request carries as text, such as a `.env` pasted into the dashboard."""

from typing import NamedTuple

from aiohttp import web

FILENAME = ".env"


class PastedVariables(NamedTuple):
    """The variables of an env file."""

    values: dict[str, str]
    lines: dict[str, int]
    """The line that sets each variable."""


def parse_pasted_variables(text: str) -> PastedVariables:
    """Parse an env file in an empty environment. Raises `HTTPBadRequest`, which names the line."""
    if not text:
        return PastedVariables({}, {})

    # Imported here, because an agent that never parses a Compose file need not load the parser.
    from swarmlet.compose import ComposeError, locate_variables, parse_env_file

    try:
        values = parse_env_file(text, FILENAME, {})
        lines = locate_variables(text, FILENAME)
    except ComposeError as error:
        cause = f"{error.key_path}: {error.message}" if error.key_path else error.message
        raise web.HTTPBadRequest(text=f"line {error.place.line}: {cause}") from None
    return PastedVariables(values, lines)
