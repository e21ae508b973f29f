"""The cluster's release archives, as new hosts download them."""

from typing_extensions import override

from swarmlet.agent.component import AgentComponent, CounterGroups
from swarmlet.agent.components.identity import IdentityComponent
from swarmlet.api.agent_context import AgentContext
from swarmlet.features.images.services import ImageServices
from swarmlet.features.machines.bootstrap.downloads import REQUEST_PREFIX, ReleaseDownloads


class ReleasesComponent(AgentComponent):
    """Serves release archives to hosts that hold a join token."""

    def __init__(self, agent: AgentContext) -> None:
        self._downloads = ReleaseDownloads(agent.get(ImageServices).distributor, agent.audit)
        agent.get(IdentityComponent).joins.register(REQUEST_PREFIX, self._downloads.serve)

    @override
    def counters(self) -> CounterGroups:
        return {"release_downloads": self._downloads.counters}
