"""The types by which other features use a database engine."""

from typing import NamedTuple


class Command(NamedTuple):
    """A command to run in a container."""

    argv: tuple[str, ...]
    environment: dict[str, str]
