"""The RPCs that measure clones. The code that reads volumes is loaded at the first call."""

from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from typing import TYPE_CHECKING, TypeVar

from swarmlet._util.loading import load_module
from swarmlet.agent.component import AgentComponent
from swarmlet.agent.components.cluster import ClusterComponent
from swarmlet.api.agent_context import AgentContext
from swarmlet.features.rehearsals.activity import ActivityMeter
from swarmlet.features.rehearsals.calls import FIND_COPIES, PROFILE, WATCH_LOCKS
from swarmlet.node.runtime.interface import Runtime

if TYPE_CHECKING:
    from swarmlet.features.rehearsals.node.server import MeasurementServer

T = TypeVar("T")


class RehearsalsComponent(AgentComponent):
    """Measures this node's clones for voters."""

    def __init__(self, agent: AgentContext) -> None:
        cluster = agent.get(ClusterComponent)
        self._agent = agent
        serve = cluster.network.serve
        serve(PROFILE, lambda _voter, request: self._stream(lambda server: server.profile(request)))
        serve(FIND_COPIES, lambda _voter, request: self._stream(lambda server: server.find_copies(request)))
        serve(WATCH_LOCKS, lambda _voter, request: self._stream(lambda server: server.watch_locks(request)))
        agent.provide(ActivityMeter(cluster.consensus, cluster.network, agent.get(Runtime)))

    async def _stream(self, begin: Callable[["MeasurementServer"], AsyncGenerator[T, None]]) -> AsyncGenerator[T, None]:
        await load_module("swarmlet.features.rehearsals.node.server")
        from swarmlet.features.rehearsals.node.server import MeasurementServer

        async with aclosing(begin(self._agent.get_or_create(MeasurementServer))) as items:
            async for item in items:
                yield item
