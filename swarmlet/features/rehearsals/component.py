"""The wiring of the measurements of clones."""

from functools import partial

from swarmlet.agent.component import AgentComponent
from swarmlet.agent.components.cluster import ClusterComponent
from swarmlet.api.agent_context import AgentContext
from swarmlet.features.images.inspection import fetch_layers
from swarmlet.features.images.services import ImageServices
from swarmlet.features.rehearsals.activity import ActivityMeter
from swarmlet.features.rehearsals.node.access import VolumeAccess
from swarmlet.features.rehearsals.node.server import MeasurementServer
from swarmlet.features.rehearsals.profiler import Profiler
from swarmlet.features.rehearsals.release_files import ReleaseFileFinder
from swarmlet.features.sessions.node_sessions import NodeSessions
from swarmlet.features.volumes.interfaces import VolumeFiles
from swarmlet.node.local_tasks import LocalTaskTable
from swarmlet.node.runtime.interface import Runtime


class RehearsalsComponent(AgentComponent):
    """Measures this node's volumes of clones for voters, and provides the `Profiler`."""

    def __init__(self, agent: AgentContext) -> None:
        cluster = agent.get(ClusterComponent)
        access = VolumeAccess(agent.get(VolumeFiles), agent.get(LocalTaskTable), agent.get(NodeSessions))
        MeasurementServer(cluster.consensus, cluster.network, access)  # registers its RPC handlers
        images = agent.get(ImageServices)
        profiler = Profiler(cluster.consensus, cluster.network, agent.vault, images.bundles)
        agent.provide(profiler)
        agent.provide(ReleaseFileFinder(cluster.consensus, partial(fetch_layers, images), profiler.find_copies))
        agent.provide(ActivityMeter(cluster.consensus, cluster.network, agent.get(Runtime)))
