"""Report the images that this node cannot run through its own fault, and keep trying to repair them.

A report outlasts the task that caused it, because that task may move away from a node that is still damaged. It ends
when the image runs or passes a check, or when nothing needs the image any more.
"""

import asyncio
from collections.abc import Callable, Iterable

import structlog

from swarmlet.model.ids import NodeId, StackName, stack_of
from swarmlet.model.image_cache import image_name_hash
from swarmlet.model.spec import TaskTemplate
from swarmlet.model.state import ClusterState
from swarmlet.node.coalesced_calls import SharedImagePuller
from swarmlet.node.runtime.interface import EngineDamaged, Runtime, log_and_suppress_errors
from swarmlet.node.settings import MESSAGE_CHARS_MAX

MAINTENANCE_INTERVAL_S = 300.0
"""A reboot costs the build cache that is newer than this."""
RECHECK_INTERVAL_S = 30.0
IMAGES_MAX = 32
"""The most images that a node reports, so that its gossip record stays small."""

log = structlog.get_logger()


class EngineDamageMonitor:
    """The lasting faults of this node's engine."""

    def __init__(self, runtime: Runtime, images: SharedImagePuller) -> None:
        self._runtime = runtime
        self._images = images
        self._error_by_image: dict[str, str] = {}
        self._storage_problems: tuple[str, ...] = ()
        self.fault_count = 0
        """The operations on tasks that have failed through the engine's fault, including those that were repaired."""

    @property
    def image_hashes(self) -> tuple[str, ...]:
        """The value of `NodeProblems.damaged_images`."""
        return tuple(sorted(map(image_name_hash, self._error_by_image)))

    def problems(self) -> tuple[str, ...]:
        """Return the problem to show in `status`, if any. One fault often affects many images, so one is named."""
        if not self._error_by_image:
            return self._storage_problems[:1]
        image, error = next(iter(self._error_by_image.items()))
        other_count = len(self._error_by_image) - 1
        others = f" and {other_count} more" if other_count else ""
        return (f"this node can't run the image {image.partition('@')[0]}{others}. {error}",)

    def report(self, image: str, error: str) -> None:
        """Record that repeated repairs have not let this node run an image."""
        if image in self._error_by_image or len(self._error_by_image) < IMAGES_MAX:
            self._error_by_image[image] = error[:MESSAGE_CHARS_MAX]

    def withdraw(self, image: str) -> None:
        """Record that this node can run an image."""
        self._error_by_image.pop(image, None)

    async def run_maintenance_loop(self) -> None:
        """Maintain the engine's storage at once, which repairs it after a power cut, and then periodically."""
        while True:
            is_sound = False
            with log_and_suppress_errors("storage_maintenance_failed"):
                self._storage_problems = tuple(await self._runtime.maintain_storage())
                is_sound = not self._storage_problems
            await asyncio.sleep(MAINTENANCE_INTERVAL_S if is_sound else RECHECK_INTERVAL_S)

    async def run_recheck_loop(self, node: NodeId, state: Callable[[], ClusterState]) -> None:
        """Periodically try the reported images again, until cancelled."""
        while True:
            await asyncio.sleep(RECHECK_INTERVAL_S)
            if self._error_by_image:
                await self.recheck(_list_templates(state(), node))

    async def recheck(self, templates: Iterable[tuple[str, TaskTemplate]]) -> None:
        """Try each reported image again. `templates` are those in use, each with its stack."""
        use_by_image = {template.image: (stack, template) for stack, template in templates}
        for image in list(self._error_by_image):
            if image not in use_by_image:
                self.withdraw(image)
                continue
            # After any other error the outcome is unknown, so the report stays.
            with log_and_suppress_errors("damage_recheck_failed"):
                await self._recheck_image(*use_by_image[image])

    async def _recheck_image(self, stack: str, template: TaskTemplate) -> None:
        try:
            local_image = await self._images.ensure_present(
                template.image, template.pull_policy, signed_by=template.signed_by, stack=stack
            )
            await self._runtime.check_engine(local_image.name)
        except EngineDamaged as damage:
            self.report(template.image, str(damage))
        else:
            log.info("engine_repaired", image=template.image)
            self.withdraw(template.image)


def _list_templates(state: ClusterState, node: NodeId) -> list[tuple[StackName, TaskTemplate]]:
    templates = [(stack_of(task.service), task.template) for task in state.tasks_on(node)]
    for service_id, stored in state.services.items():
        templates.append((stack_of(service_id), stored.value.spec.template))
    return templates
