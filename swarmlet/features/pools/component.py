"""Node pools. The autoscaler's code is loaded only once this node leads a cluster with pools."""

from collections import Counter

from typing_extensions import override

from swarmlet._util.backoff import Backoff
from swarmlet.agent.component import AgentComponent, CounterGroups
from swarmlet.agent.components.cluster import ClusterComponent
from swarmlet.api.agent_context import AgentContext
from swarmlet.cluster.duty import LeaderDuty, Step, Term

PAUSE_S = 0.5
"""The shortest pause between two passes of the autoscaler."""
RESYNC_S = 10.0
"""The longest pause between two passes. It is needed because a change of resource usage triggers no pass."""
RETRY = Backoff(initial_s=30.0, max_s=30.0)
"""The delay after a failed pass. It is long because a restarted autoscaler calls every rate-limited provider."""


class PoolsComponent(AgentComponent):
    """Creates and deletes the servers of node pools while this node leads."""

    def __init__(self, agent: AgentContext) -> None:
        self._cluster = agent.get(ClusterComponent)
        self._counters = Counter[str]()

    @override
    def duties(self) -> list[LeaderDuty]:
        duty = LeaderDuty(
            name="autoscaler",
            purpose="scale the node pools",
            begin=self._begin,
            has_work=lambda state: state.node_pools,
            modules=("swarmlet.features.pools.controller",),
            signals=(self._cluster.membership.changed,),
            pause_s=PAUSE_S,
            interval_s=RESYNC_S,
            retry=RETRY,
        )
        return [duty]

    @override
    def counters(self) -> CounterGroups:
        return {"node_pools": self._counters}

    def _begin(self, term: Term) -> Step:
        from swarmlet.features.pools.controller import PoolController

        cluster = self._cluster
        return PoolController(term, cluster.consensus, cluster.membership, cluster.vault, self._counters).step
