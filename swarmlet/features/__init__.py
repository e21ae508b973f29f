"""The features, each in its own folder, and the declaration by which one plugs into the agent and the CLI.

`swarmlet.main.features` lists them, and docs/internals/extending.md builds one. Every command imports every
declaration, so a `feature.py` imports the rest of its feature only inside functions.
"""

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from swarmlet.agent.component import AgentParts
    from swarmlet.cli.remedies import Remedy


class Feature(NamedTuple):
    """Everything that a feature adds to swarmlet."""

    load: Callable[[], "AgentParts"]
    """Imports and returns its routes and components. Components have the RPCs, duties, loops, problems and counters."""
    commands: Mapping[str, str] = {}
    """Its top-level commands: the module whose Typer `app` is that command, by name."""
    subcommands: Mapping[str, str] = {}
    """Its additions to other features' command groups: the module with their `app`, by the group's name."""
    remedies: Mapping[str, "Remedy"] = {}
    """The actions that the CLI takes before it retries a refused change, by the refusal's rule."""
    public: tuple[str, ...] = ()
    """The modules and packages, relative to its folder, that other code may import. Without any, it can be removed."""

    @property
    def package(self) -> str:
        """The full name of its package."""
        return self.load.__module__.removesuffix(".feature")
