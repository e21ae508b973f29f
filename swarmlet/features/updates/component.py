"""The leader's duty for updates. Its code is loaded only once there may be an image to follow."""

from typing_extensions import override

from swarmlet.agent.component import AgentComponent
from swarmlet.api.agent_context import AgentContext
from swarmlet.cluster.duty import LeaderDuty, Step, Term
from swarmlet.model.state import ClusterState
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
            has_work=_has_work,
            modules=("swarmlet.features.updates.updater",),
            pause_s=PAUSE_S,
            interval_s=INTERVAL_S,
        )
        return [duty]

    def _begin(self, term: Term) -> Step:
        from swarmlet.features.updates.updater import Updater

        return Updater(self._agent, term).step


def _has_work(state: ClusterState) -> bool:
    if state.image_manifests or state.tables[REPOSITORY_WATCHES].objects:
        return True
    # An image's manifest may not have been recorded, and a service whose image cannot be followed is a problem.
    return any(stored.value.spec.auto_update for stored in state.services.values())
