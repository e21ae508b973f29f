"""The interface through which the agent runs its components."""

from collections.abc import Callable, Mapping, Sequence
from contextlib import AsyncExitStack
from typing import NamedTuple

from swarmlet._util.supervision import Loop
from swarmlet.api.agent_context import AgentContext
from swarmlet.api.route_modules import RouteModule
from swarmlet.api.routes import Routes
from swarmlet.cluster.duty import LeaderDuty
from swarmlet.node.config import Config

CounterGroups = dict[str, Mapping[str, int]]
"""Counters for `/metrics`, by group and name."""


class AgentComponent:
    """One capability of the agent. Subclasses override the methods they need.

    Components start in the order of the list of features, and stop in reverse order.
    """

    async def start(self, resources: AsyncExitStack) -> None:
        """Acquire sockets and other resources before any loop runs; `resources` releases them after all have ended."""

    def configure(self, config: Config) -> None:
        """Apply the cluster's settings. Called before any loop runs, and whenever they change."""

    def loops(self) -> list[Loop]:
        """Return the background loops. The agent restarts one that fails, and cancels all once it has stopped."""
        return []

    def duties(self) -> list[LeaderDuty]:
        """Return the work that only the leader does. The agent runs it, and reports its problems and counters."""
        return []

    def critical_loops(self) -> list[Loop]:
        """Return the loops whose failure ends the agent, because carrying on without them would be unsafe."""
        return []

    def open(self) -> None:
        """Begin to accept requests. Called once the background tasks of all agent components are running."""

    async def stop(self) -> None:
        """Hand this node's roles over to other nodes at shutdown, while the background tasks still run."""

    def problems(self) -> list[str]:
        """Return one line for each current problem, for `swarmlet status`."""
        return []

    def gossiped_problems(self) -> list[str]:
        """Return the part of `problems` that `swarmlet status` must show on other nodes too."""
        return []

    def counters(self) -> CounterGroups:
        """Return the current values of this component's counters."""
        return {}


class AgentParts(NamedTuple):
    """The parts of a feature that run in the agent."""

    routes: Sequence[Routes | RouteModule] = ()
    """A `RouteModule` loads at its first request. Only routes with a `setup` must be imported here."""
    components: Sequence[Callable[[AgentContext], AgentComponent]] = ()
    """Constructors. Each registers its RPCs, and can `get` earlier components and their services."""
