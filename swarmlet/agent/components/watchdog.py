"""The health of the agent process itself: event loop stalls and memory."""

from contextlib import AsyncExitStack

from typing_extensions import override

from swarmlet._util import interpreter
from swarmlet._util.supervision import Loop
from swarmlet.agent.component import AgentComponent, CounterGroups
from swarmlet.agent.components.cluster import ClusterComponent
from swarmlet.node.watchdog import EventLoopWatchdog


class WatchdogComponent(AgentComponent):
    """Counts event loop stalls, and returns freed memory to the operating system."""

    def __init__(self, cluster: ClusterComponent) -> None:
        self._watchdog = EventLoopWatchdog(is_urgent=lambda: cluster.consensus.is_voter)

    @override
    async def start(self, resources: AsyncExitStack) -> None:
        resources.enter_context(self._watchdog)

    @override
    def loops(self) -> list[Loop]:
        return [interpreter.trim_heap_periodically]

    @override
    def counters(self) -> CounterGroups:
        return {"watchdog": {"event_loop_stalls": self._watchdog.stalls}}
