"""The env file that stands in for a missing `.env`: the bare names of a stack's stored variables.

The parser looks up the value of a bare name among the variables, so no value is ever quoted or interpolated.
"""

import posixpath
from collections.abc import Iterable

SPELLINGS = (".env", "./.env")
HEADER = "# The stack's stored variables stand in for this file.\n"


def is_project_env_file(path: str) -> bool:
    """Return whether a path names the `.env` beside the first Compose file. No other env file has a stand-in."""
    return posixpath.normpath(path) == ".env"


def format_stand_in(names: Iterable[str]) -> str:
    """Return the text that passes these variables to a service."""
    return HEADER + "".join(f"{name}\n" for name in sorted(names))
