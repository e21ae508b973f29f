"""Coalesce concurrent container listings and image pulls into single runtime calls.

A listing serves only callers that asked before it began, since it could be stale for later ones. So at most one listing
runs and one waits. Each has a timeout, and its error goes to all waiters.

The runtime decides whether to pull. Each stack has its own pulls and its own limit on them, and a pull ends with its
last waiter. A recently ensured image is not checked again; if it vanishes meanwhile, creating the container fails and
the next attempt pulls it. With pull policy "always", each revision pulls separately and keeps its result.
"""

import asyncio
import math
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import nullcontext, suppress
from typing import Any, NamedTuple
from weakref import WeakValueDictionary

import structlog
from msgspec import Struct

from swarmlet.model.ids import RevisionHash, TaskId
from swarmlet.model.image_cache import pin_image_digest
from swarmlet.model.service.container import PullPolicy
from swarmlet.node.runtime.image_source import ImageProvider
from swarmlet.node.runtime.interface import (
    Container,
    ContainerState,
    ImageDescription,
    ImageNotInRegistry,
    ImageUnavailable,
    Runtime,
)

FRESH_S = 5.0
"""How long an image is assumed to be present: about as long as one deployment's tasks take to arrive."""
STACK_PULLS_MAX = 4
"""Concurrent pulls of one stack. Without a limit, one stack could take all of a node's transfers."""
CACHE_ENTRIES_MAX = 1_000
"""Maximum number of cached results; the oldest is evicted first."""

log = structlog.get_logger()


class _PullKey(NamedTuple):
    """The parameters of an image pull. Callers with equal keys share one pull and its cached result."""

    image: str
    policy: PullPolicy
    revision: RevisionHash | None
    """The service revision, if each revision must pull the image again. Otherwise None."""
    signed_by: str
    """The public key that must have signed the image, or "" if no signature is required."""
    stack: str


class ContainerSnapshot(Struct, frozen=True):
    """A node's containers by task, and the time at which the listing began."""

    asked_at: float
    containers: Mapping[TaskId, Container]


class SharedContainerLister:
    """Container lister that shares one runtime call among concurrent callers."""

    def __init__(self, runtime: Runtime, clock: Callable[[], float], timeout_s: float) -> None:
        self._runtime = runtime
        self._clock = clock
        self._timeout_s = timeout_s
        self._running_listing: asyncio.Task[ContainerSnapshot] | None = None
        self._next_listing: asyncio.Task[ContainerSnapshot] | None = None
        """The listing that begins when the running listing has ended. New callers wait for its result."""

    async def list_containers(self) -> ContainerSnapshot:
        """Return a listing that began after this call. Raises runtime errors and `TimeoutError`."""
        if self._next_listing is None:
            self._next_listing = asyncio.get_running_loop().create_task(self._list_after(self._running_listing))
            self._next_listing.add_done_callback(_mark_exception_retrieved)
        return await asyncio.shield(self._next_listing)

    async def close(self) -> None:
        """Cancel the listings in progress."""
        unfinished = [task for task in (self._running_listing, self._next_listing) if task is not None]
        for task in unfinished:
            task.cancel()
        await asyncio.gather(*unfinished, return_exceptions=True)

    async def _list_after(self, running: asyncio.Task[ContainerSnapshot] | None) -> ContainerSnapshot:
        """List the containers once the `running` listing has ended."""
        if running is not None:
            await asyncio.wait([running])
        # Later callers need a newer result than this listing gives, so they queue a new one.
        self._running_listing, self._next_listing = self._next_listing, None
        asked_at = self._clock()
        async with asyncio.timeout(self._timeout_s):
            containers = await self._runtime.list()
        # Sort running containers last: if a task ever has two containers, the running one ends up in the mapping.
        containers.sort(key=lambda container: container.state is ContainerState.RUNNING)
        return ContainerSnapshot(asked_at, {container.task: container for container in containers})


class LocalImage(NamedTuple):
    """An image that is present on this node."""

    name: str
    """The name to give the engine."""
    digest: str
    """The registry digest, if the image was pulled."""


class SharedImagePuller:
    """Image puller that shares one runtime call among concurrent callers."""

    def __init__(self, runtime: Runtime, image_source: ImageProvider, clock: Callable[[], float]) -> None:
        self._runtime = runtime
        self._image_source = image_source
        self._clock = clock
        self._pulls: dict[_PullKey, asyncio.Task[str]] = {}
        self._waiter_counts: Counter[asyncio.Task[str]] = Counter()
        """The number of callers that wait for each pull in progress."""
        # The references are weak, so a stack's semaphore disappears with the last pull that uses it.
        self._pull_slots_by_stack: WeakValueDictionary[str, asyncio.Semaphore] = WeakValueDictionary()
        self._recently_ensured: dict[_PullKey, tuple[float, str]] = {}
        """When each image was last ensured, and its digest if it was pulled."""
        self._inspections: dict[tuple[str, RevisionHash], asyncio.Task[ImageDescription]] = {}

    async def ensure_present(
        self,
        image: str,
        policy: PullPolicy = PullPolicy.MISSING,
        digest: str = "",
        revision: RevisionHash | None = None,
        signed_by: str = "",
        stack: str = "",
    ) -> LocalImage:
        """Ensure that an image is present, following the pull policy. Raises runtime errors.

        `digest` pins the image. If the registry has deleted that digest, the tag is used instead. After a temporary
        failure there is no fallback, since this node may have an older image under the tag. A signed image has its
        digest in its name and is never substituted.
        """
        pinned_name = pin_image_digest(image, digest)
        if pinned_name != image:
            try:
                pinned_key = _PullKey(pinned_name, policy, revision=None, signed_by=signed_by, stack=stack)
                return LocalImage(pinned_name, await self._ensure(pinned_key))
            except ImageNotInRegistry as error:
                log.warning("pinned_image_gone", image=pinned_name, reason=error.message)
        # With the policy "always", a new revision must not reuse the pull of an earlier revision.
        revision_key = revision if policy is PullPolicy.ALWAYS else None
        return LocalImage(image, await self._ensure(_PullKey(image, policy, revision_key, signed_by, stack)))

    async def _ensure(self, key: _PullKey) -> str:
        """Pull an image unless it was ensured recently, and return its digest ("" if no pull was needed)."""
        ensured_at, digest = self._recently_ensured.get(key, (-math.inf, ""))
        if self._clock() - ensured_at < FRESH_S:
            return digest

        # Concurrent callers share one pull. The pull is cancelled when its last caller stops waiting.
        pull = self._pulls.get(key)
        if pull is None:
            pull = asyncio.get_running_loop().create_task(self._pull(key))
            self._pulls[key] = pull
            pull.add_done_callback(_mark_exception_retrieved)

        self._waiter_counts[pull] += 1
        try:
            return await asyncio.shield(pull)
        finally:
            self._waiter_counts[pull] -= 1
            if not self._waiter_counts[pull]:
                del self._waiter_counts[pull], self._pulls[key]
                pull.cancel()

    async def describe(self, image: str, revision: RevisionHash, timeout_s: float) -> ImageDescription:
        """Return an image's HEALTHCHECK and volumes, sharing the call among replicas.

        Raises the same errors as `ensure_present`.
        """
        key = image, revision
        if key not in self._inspections:
            inspection = asyncio.get_running_loop().create_task(self._inspect_image(image, timeout_s))
            self._inspections[key] = inspection
            # The entry is removed when the call ends, so only concurrent callers share a result.
            inspection.add_done_callback(lambda _done: _mark_exception_retrieved(self._inspections.pop(key)))
        return await asyncio.shield(self._inspections[key])

    async def _inspect_image(self, image: str, timeout_s: float) -> ImageDescription:
        async with asyncio.timeout(timeout_s):
            return await self._runtime.describe_image(image)

    def invalidate(self, image: str) -> None:
        """Forget that an image is present, after creating a container from it has failed."""
        self._recently_ensured = {key: entry for key, entry in self._recently_ensured.items() if key.image != image}

    async def close(self) -> None:
        """Cancel the pulls and image inspections in progress."""
        unfinished = [*self._pulls.values(), *self._inspections.values()]
        for task in unfinished:
            task.cancel()
        await asyncio.gather(*unfinished, return_exceptions=True)

    async def _pull(self, key: _PullKey) -> str:
        """Have the runtime provide an image, within the stack's limit on concurrent pulls, and cache the digest."""
        image, policy, _, signed_by, stack = key
        pull_slots = self._pull_slots_by_stack.setdefault(stack, asyncio.Semaphore(STACK_PULLS_MAX))
        # A task whose image is already on this node must not queue behind the stack's other pulls.
        has_digest = "@" in image
        may_be_cached = policy is not PullPolicy.ALWAYS or has_digest
        skips_queue = pull_slots.locked() and may_be_cached and await self._is_present(image)
        async with nullcontext() if skips_queue else pull_slots:
            if signed_by:
                await self._runtime.ensure_signed_image(self._image_source, image, signed_by)
                digest = image.partition("@")[2]
            else:
                digest = await self._runtime.ensure_image(self._image_source, image, policy)

        # Inserting anew moves the key to the end, so that the oldest entry is evicted first.
        self._recently_ensured.pop(key, None)
        self._recently_ensured[key] = self._clock(), digest
        while len(self._recently_ensured) > CACHE_ENTRIES_MAX:
            oldest_key = next(iter(self._recently_ensured))
            del self._recently_ensured[oldest_key]
        return digest

    async def _is_present(self, image: str) -> bool:
        """Return whether the image is on this node, without pulling it."""
        with suppress(ImageUnavailable):
            await self._runtime.ensure_image(self._image_source, image, PullPolicy.NEVER)
            return True
        return False


def _mark_exception_retrieved(task: "asyncio.Task[Any]") -> None:
    """Mark a task's exception as retrieved, in case all its waiters were cancelled."""
    if not task.cancelled():
        task.exception()
