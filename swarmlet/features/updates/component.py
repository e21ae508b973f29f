"""The settings for updates, and the leader's duty. Its code is loaded only once the cluster has cached an image."""

from typing_extensions import override

from swarmlet.agent.component import AgentComponent
from swarmlet.agent.components.cluster import ClusterComponent
from swarmlet.api.agent_context import AgentContext
from swarmlet.cluster.duty import LeaderDuty, Step, Term
from swarmlet.model.updates import REPOSITORY_WATCHES
from swarmlet.node.config import Config

PAUSE_S = 2.0
"""This also spaces the checks of repositories that are due together."""
INTERVAL_S = 60.0


class UpdatesComponent(AgentComponent):
    """Runs an `Updater` while this node leads."""

    def __init__(self, agent: AgentContext) -> None:
        self._agent = agent
        self.settings = agent.get(ClusterComponent).config.updates

    @override
    def configure(self, config: Config) -> None:
        self.settings = config.updates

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

        return Updater(self._agent, term, lambda: self.settings).step
