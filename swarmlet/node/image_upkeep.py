"""Pull a service's new image while its old tasks still run on this node, and remove images that nothing needs.

A stop-first rollout waits for the pull's result before it stops a task on this node. Other rollouts do not wait, but
their new tasks start sooner.
"""

import asyncio
import itertools
import time
from collections.abc import Callable

import structlog

from swarmlet._util.waiting import ChangeSignal, subscribe_to_signals
from swarmlet.model.ids import NodeId, stack_of
from swarmlet.model.image_cache import digest_tag_name, image_name_hash, pin_image_digest
from swarmlet.model.images import is_pushed
from swarmlet.model.spec import TaskTemplate
from swarmlet.model.state import ClusterState
from swarmlet.node.coalesced_calls import SharedImagePuller
from swarmlet.node.engine_damage import EngineDamageMonitor
from swarmlet.node.runtime.interface import (
    ContainerRuntimeError,
    EngineDamaged,
    ImageCleanup,
    Runtime,
    log_and_suppress_errors,
)
from swarmlet.node.settings import NodeSettings

ERROR_CHARS_MAX = 300
IMAGE_CLEANUP_INTERVAL_S = 300.0
REGISTRY_CHECK_INTERVAL_S = 30.0

log = structlog.get_logger()


class ImagePrepuller:
    """Background loop that pulls the images of upcoming revisions and publishes the results."""

    def __init__(
        self,
        images: SharedImagePuller,
        damage: EngineDamageMonitor,
        settings: NodeSettings,
        publish: Callable[[dict[str, str]], None],
    ) -> None:
        """`publish` receives the value of `NodeFacts.prepulls` whenever it changes."""
        self._images = images
        self._damage = damage
        self._settings = settings
        self._publish = publish
        self._error_by_image: dict[str, str] = {}
        """The result of each pull by the hash of the image name: an error message, or "" if the image is present."""

    async def run(self, node: NodeId, state: Callable[[], ClusterState], state_changed: ChangeSignal) -> None:
        """Start and cancel pulls as the cluster state changes, until cancelled."""
        pulls: dict[str, asyncio.Task[None]] = {}
        async with asyncio.TaskGroup() as group:
            with subscribe_to_signals(state_changed) as changed:
                while True:
                    changed.clear()
                    desired = upcoming_images(state(), node)
                    # Cancel the pulls that are no longer needed, and withdraw their results.
                    for image_hash in pulls.keys() - desired.keys():
                        pulls.pop(image_hash).cancel()
                        if self._error_by_image.pop(image_hash, None) is not None:
                            self._publish(dict(self._error_by_image))
                    for image_hash in desired.keys() - pulls.keys():
                        stack, template = desired[image_hash]
                        pulls[image_hash] = group.create_task(self._pull_until_present(image_hash, stack, template))
                    await changed.wait()

    async def _pull_until_present(self, image_hash: str, stack: str, template: TaskTemplate) -> None:
        """Retry a pull until it succeeds. An error is published only after several failures in a row."""
        failures = 0
        while error := await self._try_pull(stack, template):
            failures += 1
            if failures >= self._settings.image_lacking_after:
                self._publish_result(image_hash, error[:ERROR_CHARS_MAX])
            await asyncio.sleep(self._settings.image.delay_s(failures))
        self._publish_result(image_hash, "")

    async def _try_pull(self, stack: str, template: TaskTemplate) -> str:
        """Pull a template's image once, and return the error message, or "" on success."""
        try:
            await self._pull_despite_damage(stack, template)
        except (ContainerRuntimeError, TimeoutError) as error:
            return getattr(error, "message", str(error)) or "the pull timed out"
        except Exception as error:  # a bug in the runtime must not stop the agent
            log.exception("prepull_failed", image=template.image)
            return f"{type(error).__name__}: {error}"
        return ""

    async def _pull_despite_damage(self, stack: str, template: TaskTemplate) -> None:
        """Pull an image, and retry for as long as the engine is at fault. A published error would fail the rollout."""
        for attempt in itertools.count(1):
            try:
                await self._images.ensure_present(
                    template.image, template.pull_policy, signed_by=template.signed_by, stack=stack
                )
                return
            except EngineDamaged as damage:
                if attempt >= self._settings.damage_reported_after:
                    self._damage.report(template.image, str(damage))
            await asyncio.sleep(self._settings.engine.delay_s(attempt))

    def _publish_result(self, image_hash: str, error: str) -> None:
        if self._error_by_image.get(image_hash) != error:
            self._error_by_image[image_hash] = error
            self._publish(dict(self._error_by_image))


def upcoming_images(state: ClusterState, node: NodeId) -> dict[str, tuple[str, TaskTemplate]]:
    """Return the images that a node's tasks will need for their service's new revision.

    The result maps the hash of each image name to the service's stack and new template.
    """
    images: dict[str, tuple[str, TaskTemplate]] = {}
    for task in state.tasks_on(node):
        if task.service not in state.services:
            continue
        template = state.services[task.service].value.spec.template
        if task.needs_prepull(template):
            images[image_name_hash(template.image)] = (stack_of(task.service), template)
    return images


def needed_images(state: ClusterState, node: NodeId) -> set[str]:
    """Return the image names of the node's tasks, of all services and of all retained revisions."""
    names = {service.value.spec.template.image for service in state.services.values()}
    names.update(pin_image_digest(task.template.image, task.image_digest) for task in state.tasks_on(node))
    for history in state.history.values():
        for entry in history.values():
            revision = entry.value
            # A revision may use the image by its tag (the empty digest) or by any digest that it has recorded.
            for digest in ("", *revision.image_digests.values()):
                names.add(pin_image_digest(revision.spec.template.image, digest))
    return names


def list_stored_images(state: ClusterState) -> frozenset[str]:
    """Return the images that were pushed to the cluster's registry and are still there, by `digest_tag_name`."""
    names: set[str] = set()
    for repository, manifests in state.image_manifests.items():
        if is_pushed(repository):
            names.update(digest_tag_name(repository, digest) for digest in manifests)
    return frozenset(names)


async def remove_unused_images(runtime: Runtime, node: NodeId, state: Callable[[], ClusterState]) -> None:
    """Remove the pulled images that nothing needs: periodically, and after the registry has deleted any image."""
    due_at = time.monotonic() + IMAGE_CLEANUP_INTERVAL_S
    stored_names = list_stored_images(state())
    while True:
        await asyncio.sleep(REGISTRY_CHECK_INTERVAL_S)
        earlier_names = stored_names
        stored_names = list_stored_images(state())
        if time.monotonic() >= due_at or earlier_names - stored_names:
            due_at = time.monotonic() + IMAGE_CLEANUP_INTERVAL_S
            with log_and_suppress_errors("image_collection_failed"):
                await runtime.remove_unused_images(lambda: needed_images(state(), node), ImageCleanup(stored_names))
