"""Find out whether the node is to blame for a container that does not start, and remove the container if so.

A container is removed only if it is not running and Podman cannot mount it, its pod or its image. Its volumes are not
Podman's, except for disposable ones. Any other container keeps its writable layer.
"""

import signal
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping

import structlog

from swarmlet.node.runtime.interface import ContainerId, ContainerState, EngineDamaged
from swarmlet.node.runtime.podman.damage import DamageDetector
from swarmlet.node.runtime.podman.engine import PodmanEngine
from swarmlet.node.runtime.podman.image_repairs import ImageRepairer
from swarmlet.node.runtime.podman.pods import PodManager
from swarmlet.node.runtime.podman.responses import ContainerSummary
from swarmlet.node.runtime.podman.state_cache import ContainerObservation, parse_container_state

SUSPICIOUS_CRASH_COUNT = 2
"""After this many crashes in a row at the start, the image is examined. A rollout tolerates one more."""
START_PERIOD_S = 10.0
_DELIBERATE_EXIT_CODES = (None, 0, 128 + signal.SIGKILL, 128 + signal.SIGTERM)

log = structlog.get_logger()


class ContainerRepairer:
    """Repairer of this node's task containers. Its checks raise `EngineDamaged` if the node is at fault."""

    def __init__(
        self,
        engine: PodmanEngine,
        pods: PodManager,
        detector: DamageDetector,
        images: ImageRepairer,
        is_task: Callable[[Mapping[str, str]], bool],
        remove: Callable[[ContainerId], Awaitable[None]],
    ) -> None:
        self._engine = engine
        self._pods = pods
        self._detector = detector
        self._images = images
        self._is_task = is_task
        self._remove = remove
        self._crash_counts: Counter[ContainerId] = Counter()

    async def check_before_restart(self, last_run: ContainerObservation) -> None:
        """Examine the image of a container that keeps crashing at its start. Podman starts even an emptied program."""
        run_s = (last_run.finished_at or 0.0) - (last_run.started_at or 0.0)
        if last_run.exit_code in _DELIBERATE_EXIT_CODES or run_s > START_PERIOD_S:
            self.forget(last_run.id)
            return
        self._crash_counts[last_run.id] += 1
        if self._crash_counts[last_run.id] >= SUSPICIOUS_CRASH_COUNT:
            image_id = (await self._engine.inspect_container(last_run.id)).image
            # An image that stays damaged is examined at each restart, and any other only once.
            if self._crash_counts[last_run.id] == SUSPICIOUS_CRASH_COUNT:
                await self._images.check_image(image_id, accepts_recent_verdict=True)
            else:
                await self._images.check_image_briefly(image_id)

    def forget(self, container_id: ContainerId) -> None:
        """Forget a container's crashes."""
        self._crash_counts.pop(container_id, None)

    async def check_after_refusal(self, container_id: ContainerId) -> None:
        """Examine a container that Podman has refused to start, then its image, and then Podman itself."""
        containers = await self._engine.list_containers([], container_id)
        if not containers or _is_running(containers[0]):
            return
        container = containers[0]
        if container.pod:
            await self._check_pod(container.pod)
        if error := await self._detector.examine_container(container_id):
            await self._discard([container], container, error)
        await self._images.check_after_refusal(container.image_id)

    async def _check_pod(self, pod_id: str) -> None:
        members = [container for container in await self._engine.list_containers([]) if container.pod == pod_id]
        infra = next((member for member in members if member.is_infra), None)
        if infra is None or any(map(_is_running, members)):
            return
        if error := await self._detector.examine_container(infra.id):
            # A pod is made again only after its last member has gone.
            await self._discard([member for member in members if self._is_task(member.labels)], infra, error)

    async def _discard(self, containers: list[ContainerSummary], damaged: ContainerSummary, error: str) -> None:
        """Remove containers, examine the image of the one that is damaged, and raise `EngineDamaged`."""
        log.warning("podman.container_damaged", container=damaged.id, reason=error)
        for container in containers:
            await self._remove(ContainerId(container.id))
        if damaged.pod:
            await self._pods.on_container_removed(damaged.pod)
        await self._images.check_image(damaged.image_id)
        raise EngineDamaged(f"Its container was damaged, and is created again. Podman reported: {error}")


def _is_running(container: ContainerSummary) -> bool:
    return parse_container_state(container.state) is ContainerState.RUNNING
