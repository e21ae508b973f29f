"""What a node tells its peers of its host, when it has changed: images and volumes that are here, ports that are taken.

Images and volumes only break ties between nodes, and an agent at rest has to stay below a hundredth of a processor:
they are looked up seldom, and soon after something happened to the node's tasks, which is when they change.

Of the ports those are told that belong to none of the cluster's programs, and peers plan by them. What the cluster
knows of anyway is left out (published ports, those of tasks on the host's network), and so are the ports that Linux
gives to outgoing connections: programs take them at random. A port counts when it was seen twice in a row: what has
just been let go is nobody's.
"""

import asyncio
import time
from collections.abc import Callable, Iterable

from swarmlet.model.ids import NodeId
from swarmlet.model.image_cache import bounded, image_key, volume_key
from swarmlet.model.observed import HostPorts
from swarmlet.model.state import ClusterState
from swarmlet.node.runtime.interface import Runtime, faults_logged
from swarmlet.node.runtime.listeners import listening_sockets

CACHE_INTERVAL_S = 10.0
CACHE_SLOW_S = 300.0

CacheKeys = tuple[tuple[str, ...], tuple[str, ...]]
"""Keys of images, and of volumes."""

RANDOM_FROM = 32_768
PORTS_INTERVAL_S = 5.0
PORTS_MAX = 256
"""Of a host: every peer holds them."""


class ImageCacheLoop:
    def __init__(
        self,
        runtime: Runtime,
        changes: Callable[[], int],
        publish: Callable[[CacheKeys], None],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        """`changes`: how often anything has happened to a task here."""
        self._runtime, self._changes, self._publish, self._clock = runtime, changes, publish, clock
        self._told: CacheKeys = ((), ())
        self._seen: int | None = None
        self._looked_at = 0.0

    async def run(self) -> None:
        while True:
            await self.refresh()
            await asyncio.sleep(CACHE_INTERVAL_S)

    async def refresh(self) -> None:
        """Nothing is asked where nothing happened since the last time, unless that is long ago."""
        changes, now = self._changes(), self._clock()
        if changes == self._seen and now < self._looked_at + CACHE_SLOW_S:
            return
        with faults_logged("stock_not_known"):
            cache = await self._runtime.image_cache()
            self._seen, self._looked_at = changes, now
            found = bounded(map(image_key, cache.images)), bounded(map(volume_key, cache.volumes))
            if found != self._told:
                self._told = found
                self._publish(found)


class HostPortsLoop:
    def __init__(
        self, agent: Iterable[int], known: Callable[[], set[int]], publish: Callable[[HostPorts], None]
    ) -> None:
        """`agent`: its own ports. `known`: those that the cluster has given to services, as of now."""
        self._agent, self._known, self._publish = tuple(sorted(set(agent))), known, publish

    async def run(self) -> None:
        told: HostPorts | None = None
        before: set[int] = set()
        while True:
            with faults_logged("host_ports_not_known"):
                known = self._known()
                listening = await asyncio.to_thread(listening_ports)
                foreign = listening - known - self._known() - set(self._agent)
                found = HostPorts(agent=self._agent, others=tuple(sorted(foreign & before)[:PORTS_MAX]))
                if found != told:
                    self._publish(found)
                    told = found
                before = foreign
            await asyncio.sleep(PORTS_INTERVAL_S)


def given_ports(state: ClusterState, node: NodeId, http_ports: Iterable[int] = ()) -> set[int]:
    """What services have of a node's TCP ports. Programs on its own network may have one for each UDP port, too.

    `http_ports`: where the node answers for services that have an ingress."""
    answered = http_ports if any(each.value.spec.answered for each in state.services.values()) else ()
    published = (port for each in state.services.values() for port in each.value.spec.template.published_ports)
    on_host = (port for task in state.tasks_on(node) for port in task.template.host_ports)
    return {*(port.published for port in published if port.published and port.protocol == "tcp"), *on_host, *answered}


def listening_ports() -> set[int]:
    """Of this host, below those that are given at random."""
    return {port for port, _ in listening_sockets() if port < RANDOM_FROM}
