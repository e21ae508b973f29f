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

_PullKey = tuple[str, PullPolicy, RevisionHash | None, str, str]
"""Key of a pull: image, policy, revision (if results must not be shared), required signing key and stack."""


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
        self._running: asyncio.Task[ContainerSnapshot] | None = None
        self._waiting: asyncio.Task[ContainerSnapshot] | None = None

    async def list_containers(self) -> ContainerSnapshot:
        """Return a listing that began after this call. Raises runtime errors and `TimeoutError`."""
        if self._waiting is None:
            self._waiting = asyncio.get_running_loop().create_task(self._list_after(self._running))
            self._waiting.add_done_callback(_retrieve)
        return await asyncio.shield(self._waiting)

    async def close(self) -> None:
        """Cancel the listings in progress."""
        unfinished = [task for task in (self._running, self._waiting) if task is not None]
        for task in unfinished:
            task.cancel()
        await asyncio.gather(*unfinished, return_exceptions=True)

    async def _list_after(self, running: asyncio.Task[ContainerSnapshot] | None) -> ContainerSnapshot:
        if running is not None:
            await asyncio.wait([running])
        self._running, self._waiting = self._waiting, None
        asked_at = self._clock()
        async with asyncio.timeout(self._timeout_s):
            containers = await self._runtime.list()
        # Sort running containers last, so that they win if a task ever has two.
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

    def __init__(self, runtime: Runtime, clock: Callable[[], float]) -> None:
        self._runtime = runtime
        self._clock = clock
        self._fetches: dict[_PullKey, asyncio.Task[str]] = {}
        self._waiters: Counter[asyncio.Task[str]] = Counter()
        self._slots: WeakValueDictionary[str, asyncio.Semaphore] = WeakValueDictionary()
        self._ensured_at: dict[_PullKey, tuple[float, str]] = {}
        """When each image was last ensured, and its digest if it was pulled."""
        self._lookups: dict[tuple[str, RevisionHash], asyncio.Task[ImageDescription]] = {}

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
                return LocalImage(pinned_name, await self._ensure((pinned_name, policy, None, signed_by, stack)))
            except ImageNotInRegistry as gone:
                log.warning("pinned_image_gone", image=pinned_name, reason=gone.message)
        revision_key = revision if policy is PullPolicy.ALWAYS else None
        return LocalImage(image, await self._ensure((image, policy, revision_key, signed_by, stack)))

    async def _ensure(self, key: _PullKey) -> str:
        ensured_at, digest = self._ensured_at.get(key, (-math.inf, ""))
        if self._clock() - ensured_at < FRESH_S:
            return digest

        # Callers share one fetch. It is cancelled when the last of them stops waiting.
        fetch = self._fetches.get(key)
        if fetch is None:
            fetch = asyncio.get_running_loop().create_task(self._fetch(key))
            self._fetches[key] = fetch
            fetch.add_done_callback(_retrieve)

        self._waiters[fetch] += 1
        try:
            return await asyncio.shield(fetch)
        finally:
            self._waiters[fetch] -= 1
            if not self._waiters[fetch]:
                del self._waiters[fetch], self._fetches[key]
                fetch.cancel()

    async def describe(self, image: str, revision: RevisionHash, timeout_s: float) -> ImageDescription:
        """Return an image's HEALTHCHECK and volumes, sharing the call among replicas.

        Raises the same errors as `ensure_present`.
        """
        key = image, revision
        if key not in self._lookups:
            lookup = self._lookups[key] = asyncio.get_running_loop().create_task(self._look_up(image, timeout_s))
            lookup.add_done_callback(lambda _done: _retrieve(self._lookups.pop(key)))
        return await asyncio.shield(self._lookups[key])

    async def _look_up(self, image: str, timeout_s: float) -> ImageDescription:
        async with asyncio.timeout(timeout_s):
            return await self._runtime.describe_image(image)

    def invalidate(self, image: str) -> None:
        """Forget that an image is present, after creating a container from it has failed."""
        self._ensured_at = {key: entry for key, entry in self._ensured_at.items() if key[0] != image}

    async def close(self) -> None:
        """Cancel the pulls and lookups in progress."""
        unfinished = [*self._fetches.values(), *self._lookups.values()]
        for task in unfinished:
            task.cancel()
        await asyncio.gather(*unfinished, return_exceptions=True)

    async def _fetch(self, key: _PullKey) -> str:
        image, policy, _, signed_by, stack = key
        slots = self._slots.setdefault(stack, asyncio.Semaphore(STACK_PULLS_MAX))
        # A task whose image is here must not wait for the pulls of others.
        may_be_cached = policy is not PullPolicy.ALWAYS or "@" in image
        skips_queue = slots.locked() and may_be_cached and await self._is_present(image)
        async with nullcontext() if skips_queue else slots:
            if signed_by:
                await self._runtime.ensure_signed_image(image, signed_by)
                digest = image.partition("@")[2]
            else:
                digest = await self._runtime.ensure_image(image, policy)

        # Inserting anew moves the key to the end, so that the oldest entry is evicted first.
        self._ensured_at.pop(key, None)
        self._ensured_at[key] = self._clock(), digest
        while len(self._ensured_at) > CACHE_ENTRIES_MAX:
            del self._ensured_at[next(iter(self._ensured_at))]
        return digest

    async def _is_present(self, image: str) -> bool:
        with suppress(ImageUnavailable):
            await self._runtime.ensure_image(image, PullPolicy.NEVER)
            return True
        return False


def _retrieve(task: "asyncio.Task[Any]") -> None:
    """Mark a task's exception as retrieved, in case all its waiters were cancelled."""
    if not task.cancelled():
        task.exception()
