"""Node pools. The autoscaler's code is loaded only once this node leads a cluster with pools."""

from collections import Counter

from typing_extensions import override

from swarmlet._util.backoff import Backoff
from swarmlet.agent.component import AgentComponent, CounterGroups
from swarmlet.agent.components.cluster import ClusterComponent
from swarmlet.api.agent_context import AgentContext
from swarmlet.cluster.duty import LeaderDuty, Step, Term

# Changes of resource usage start no round.
PAUSE_S = 0.5
RESYNC_S = 10.0
RETRY = Backoff(initial_s=30.0, max_s=30.0)
"""A new autoscaler lists the servers of all pools, and providers limit the rate of requests."""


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
