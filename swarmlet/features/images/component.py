"""This node's part of the cluster's image registry."""

from collections.abc import Mapping
from contextlib import AsyncExitStack
from functools import partial

from typing_extensions import override

from swarmlet._util.supervision import Loop
from swarmlet.agent.component import AgentComponent, CounterGroups
from swarmlet.agent.components.cluster import ClusterComponent
from swarmlet.api.agent_context import AgentContext
from swarmlet.cluster.duty import LeaderDuty
from swarmlet.features.images.building.node_builder import ImageBuilder
from swarmlet.features.images.building.node_cache import NodeBuildCache
from swarmlet.features.images.collector import build_collection_duty
from swarmlet.features.images.distribution.distributor import Distributor
from swarmlet.features.images.distribution.repair import build_repair_duty
from swarmlet.features.images.pruning import NodePruner
from swarmlet.features.images.pulling.source import ImageSource
from swarmlet.features.images.routes.builds import BUILD_RPC, serve_build
from swarmlet.features.images.services import ImageServices
from swarmlet.features.images.upstream.client import UpstreamRegistries
from swarmlet.model.observed import PULLS_KEY
from swarmlet.node.config import Config
from swarmlet.node.runtime.image_source import ImageProvider
from swarmlet.node.runtime.interface import Runtime


class ImagesComponent(AgentComponent):
    """Owns the blob store and the image subsystems, and runs their loops."""

    def __init__(self, agent: AgentContext) -> None:
        cluster = agent.get(ClusterComponent)
        config = cluster.config
        runtime = agent.get(Runtime)
        registries = UpstreamRegistries(agent.outbound, partial(_read_engine_environment, runtime))
        self.services = ImageServices(
            config.images.dir,
            cluster.consensus,
            cluster.membership,
            cluster.network,
            cluster.clocks,
            cluster.vault,
            registries,
            runtime.describe_image,
            config.images.min_free,
        )
        agent.provide(self.services)
        source: ImageProvider = ImageSource(self.services)
        agent.provide(source, ImageProvider)
        distributor = self.services.distributor
        builder = _create_builder(config, runtime, distributor, source) if runtime.name == "podman" else None
        self._build_cache = builder.cache if builder else None
        agent.provide(NodePruner(cluster.consensus, cluster.network, runtime, self._build_cache))
        cluster.network.serve(BUILD_RPC, partial(serve_build, agent, builder))
        self._publish_pulls = partial(cluster.membership.publish, PULLS_KEY)
        self._membership = cluster.membership

    @override
    async def start(self, resources: AsyncExitStack) -> None:
        resources.push_async_callback(self.services.close)

    @override
    def loops(self) -> list[Loop]:
        loops: list[Loop] = [
            self.services.maintenance.run_sweeps,
            partial(self.services.pulls.run, self._publish_pulls),
        ]
        if self._build_cache is not None:
            loops.append(self._build_cache.run)
        return loops

    @override
    def duties(self) -> list[LeaderDuty]:
        collection = build_collection_duty(self._membership, self.services.maintenance.has_reported_pressure)
        return [collection, build_repair_duty(self.services.distributor)]

    @override
    def problems(self) -> list[str]:
        return self.services.maintenance.problems

    @override
    def counters(self) -> CounterGroups:
        return {"image_blobs": self.services.store.counters | self.services.distributor.counters}


def _read_engine_environment(runtime: Runtime) -> Mapping[str, str]:
    """Return the variables of Podman's service. The process runtime has none."""
    if runtime.name != "podman":
        return {}
    from swarmlet.node.runtime.podman.runtime import PodmanRuntime

    assert isinstance(runtime, PodmanRuntime)
    return runtime.puller.read_engine_environment()


def _create_builder(config: Config, runtime: Runtime, distributor: Distributor, source: ImageProvider) -> ImageBuilder:
    """Return the builder that uses this node's Podman. The process runtime does not load Podman's client."""
    from swarmlet.node.runtime.podman.build_inputs import BuildInputs
    from swarmlet.node.runtime.podman.runtime import PodmanRuntime

    assert isinstance(runtime, PodmanRuntime)
    inputs = BuildInputs(runtime.engine, runtime.puller, source)
    return ImageBuilder(config, distributor, inputs, NodeBuildCache(runtime.engine))
