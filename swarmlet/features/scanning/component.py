"""Vulnerability scanning. Its code is loaded, and its loop starts, only once the registry has images."""

from functools import partial
from typing import TYPE_CHECKING

from typing_extensions import override

from swarmlet._util.loading import load_module
from swarmlet._util.supervision import Loop
from swarmlet._util.waiting import wait_until
from swarmlet.agent.component import AgentComponent, CounterGroups
from swarmlet.agent.components.cluster import ClusterComponent
from swarmlet.agent.from_config import read_memory_bytes
from swarmlet.api.agent_context import AgentContext
from swarmlet.features.images.services import ImageServices
from swarmlet.features.scanning.planning import count_unused_reservations
from swarmlet.features.scanning.problems import list_scanner_problems
from swarmlet.model.identity import NodeRole
from swarmlet.node.config import Config
from swarmlet.node.runtime.image_source import ImageProvider
from swarmlet.node.runtime.interface import Runtime

if TYPE_CHECKING:
    from swarmlet.features.scanning.scanner import Scanner


class ScanningComponent(AgentComponent):
    """Runs the scanner on a voter with Podman."""

    def __init__(self, agent: AgentContext) -> None:

        self._agent = agent
        self._cluster = agent.get(ClusterComponent)
        self._config = self._cluster.config
        self._scanner: Scanner | None = None

    @override
    def configure(self, config: Config) -> None:
        self._config = config
        settings = config.scanning
        if self._scanner is not None:
            self._scanner.url = settings.database_url
            self._scanner.tools.syft_image = settings.syft_image
            self._scanner.tools.grype_image = settings.grype_image

    @override
    def loops(self) -> list[Loop]:
        return [self._run] if self._config.runtime.kind == "podman" else []

    @override
    def problems(self) -> list[str]:
        return list_scanner_problems(self._agent.take_snapshot())

    @override
    def counters(self) -> CounterGroups:
        return {"scanning": self._scanner.counters} if self._scanner else {}

    async def _run(self) -> None:
        cluster = self._cluster
        await wait_until(
            lambda: cluster.state.image_manifests and cluster.state.role_of(cluster.node_id) is NodeRole.VOTER,
            cluster.consensus.replica.changed,
        )
        await load_module("swarmlet.features.scanning.scanner")
        self._scanner = self._build_scanner()
        await self._scanner.run()

    def _measure_free_memory(self) -> int:
        cluster = self._cluster
        promised_bytes = count_unused_reservations(cluster.state, cluster.membership.observed(), cluster.node_id)
        return read_memory_bytes("MemAvailable") - promised_bytes

    def _build_scanner(self) -> "Scanner":
        from swarmlet.features.scanning.containers import run_tool
        from swarmlet.features.scanning.scanner import Scanner
        from swarmlet.features.scanning.tools import ScanTools
        from swarmlet.node.runtime.podman.runtime import PodmanRuntime

        cluster = self._cluster
        runtime = self._agent.get(Runtime)
        settings = self._config.scanning
        assert isinstance(runtime, PodmanRuntime)
        run_in_container = partial(run_tool, runtime, self._agent.get(ImageProvider), cluster.node_id)
        tools = ScanTools(
            self._config.images.dir / "scanning",
            # Run each tool with the memory that it asks for, but at most the configured limit.
            lambda run: run_in_container(run, min(run.memory_bytes, self._config.scanning.memory)),
            settings.syft_image,
            settings.grype_image,
            self._measure_free_memory,
        )
        distributor = self._agent.get(ImageServices).distributor
        outbound = self._agent.outbound
        return Scanner(
            cluster.consensus, cluster.membership, cluster.clocks, distributor, tools, outbound, settings.database_url
        )
