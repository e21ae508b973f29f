"""Shell completion of resource names. Typer provides the scripts for bash, zsh and fish.

Completion must not hang or print errors, so a cluster that does not respond in time yields no names. Nodes choose their
own names and zsh evaluates the output, so only names without shell metacharacters are offered.
"""

import re
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Protocol

import typer

from swarmlet.cli.options import CONTEXT
from swarmlet.errors import SwarmletError

if TYPE_CHECKING:  # every command imports this module, and endpoints load pydantic
    from swarmlet.api.endpoint import Endpoint

COMPLETION_TIMEOUT_S = 3.0
SHELL_SAFE_NAME = re.compile(r"\w[\w.:@/~-]*", re.ASCII)


class Named(Protocol):
    """An item of a listing that commands can refer to."""

    @property
    def argument(self) -> str:
        """The name or id that commands take."""


def complete_names(*listings: "Endpoint[None, Any, Sequence[Named]]") -> Callable[[typer.Context, str], list[str]]:
    """Return an `autocompletion` callback that offers the items of these listings."""

    def complete(context: typer.Context, incomplete: str) -> list[str]:
        from swarmlet.client import ApiClient

        context_name = CONTEXT.get() or context.find_root().params.get("context")
        names: list[str] = []

        def fetch_names() -> None:
            for listing in listings:
                with suppress(SwarmletError):  # the user may have permission to list only some kinds
                    names.extend(item.argument for item in ApiClient.from_environment(context_name).call(listing))

        # A daemon thread lets completion give up on a cluster that does not respond.
        fetch_thread = threading.Thread(target=fetch_names, daemon=True)
        fetch_thread.start()
        fetch_thread.join(COMPLETION_TIMEOUT_S)
        return sorted({name for name in names if name.startswith(incomplete) and SHELL_SAFE_NAME.fullmatch(name)})

    return complete


def complete_context_names() -> list[str]:
    """Return the names of the saved CLI contexts, for shell completion."""
    from swarmlet.client.contexts import LOCAL, read_contexts

    try:
        return [LOCAL, *filter(SHELL_SAFE_NAME.fullmatch, read_contexts().contexts)]
    except SwarmletError:
        return []
