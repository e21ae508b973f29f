"""The leader's duty for updates. Its code is loaded only once the cluster has cached an image."""

from typing_extensions import override

from swarmlet.agent.component import AgentComponent
from swarmlet.api.agent_context import AgentContext
from swarmlet.cluster.duty import LeaderDuty, Step, Term
from swarmlet.model.updates import REPOSITORY_WATCHES

PAUSE_S = 2.0
"""This also spaces the checks of repositories that are due together."""
INTERVAL_S = 60.0


class UpdatesComponent(AgentComponent):
    """Runs an `Updater` while this node leads."""

    def __init__(self, agent: AgentContext) -> None:
        self._agent = agent

    @override
    def duties(self) -> list[LeaderDuty]:
        duty = LeaderDuty(
            name="updates",
            purpose="check and apply updates",
            begin=self._begin,
            has_work=lambda state: state.image_manifests or state.tables[REPOSITORY_WATCHES].objects,
            modules=("swarmlet.features.updates.updater",),
            pause_s=PAUSE_S,
            interval_s=INTERVAL_S,
        )
        return [duty]

    def _begin(self, term: Term) -> Step:
        from swarmlet.features.updates.updater import Updater

        return Updater(self._agent, term).step
