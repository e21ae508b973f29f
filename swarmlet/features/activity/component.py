"""The leader duty that keeps the activity feed."""

from functools import partial

from typing_extensions import override

from swarmlet.agent.component import AgentComponent
from swarmlet.agent.components.cluster import ClusterComponent
from swarmlet.api.agent_context import AgentContext
from swarmlet.cluster.duty import LeaderDuty, StepResult, Term
from swarmlet.features.activity.core import plan_feed
from swarmlet.features.activity.unstored import UnstoredEvents


class ActivityComponent(AgentComponent):
    """Updates the feed on the leader."""

    def __init__(self, agent: AgentContext) -> None:
        self._membership = agent.get(ClusterComponent).membership
        agent.provide(UnstoredEvents())

    @override
    def duties(self) -> list[LeaderDuty]:
        feed = LeaderDuty(
            name="activity",
            purpose="update the activity feed",
            begin=lambda term: partial(self._update_feed, term),
            pause_s=1.0,
            interval_s=10.0,  # for crashes, which commit nothing
        )
        return [feed]

    async def _update_feed(self, term: Term) -> StepResult:
        return StepResult(plan_feed(term.state, self._membership.observed(), term.now()))
