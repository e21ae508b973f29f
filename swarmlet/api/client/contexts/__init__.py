"""Which cluster a command is for. `file` has the contexts themselves, and is loaded only by those who have some.

`--context` decides; then `SWARMLET_ADDR` or `SWARMLET_CONTEXT`; then the current context; then this host's agent.
A context's credential goes to its own addresses only, and the environment's credentials never go to a context's.
"""

import os
from pathlib import Path

from swarmlet.errors import Failed

CONTEXT_VARIABLE = "SWARMLET_CONTEXT"
LOCAL = "local"
"""Stands for the agent on this host."""


def contexts_path() -> Path:
    home = os.environ.get("XDG_CONFIG_HOME") or Path(os.environ.get("HOME", "/"), ".config")
    return Path(home, "swarmlet", "contexts.json")


def chosen_context(named: str | None) -> str | None:
    """None where no context applies. Raises `Failed` where the environment says two things."""
    if named is not None:
        return named
    name = os.environ.get(CONTEXT_VARIABLE) or None
    if name is None and not os.environ.get("SWARMLET_ADDR") and os.access(contexts_path(), os.F_OK):
        from swarmlet.api.client.contexts.file import read_contexts

        name = None if (current := read_contexts().current) == LOCAL else current
    for variable in ("SWARMLET_ADDR", "SWARMLET_TOKEN", "SWARMLET_CERT_FILE"):
        if name is not None and os.environ.get(variable):
            told = f"{variable} is set, and so is the context {name!r}: unset one, or decide by --context"
            raise Failed("AmbiguousContext", told)
    return name
