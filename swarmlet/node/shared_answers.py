"""What many tasks ask the engine for at once, asked once for all of them: listings, and images.

One listing runs at a time. It answers only those who asked before it began, since it may be older than what a later
asker did; so at most one runs and one waits. Each has a deadline; its error goes to all who wait for it.

Whether an image is fetched at all is the runtime's matter. A fetch goes on when those who waited are cancelled: it is
bounded, and the image is likely wanted again. An image that was had a moment ago is not asked for again, so that many
tasks of one service cost one question; should it vanish in between, creating the container says so and the next attempt
fetches it. Where the registry is always to be asked, each revision asks for itself: it keeps what it gets.
"""

import asyncio
import math
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import structlog
from msgspec import Struct

from swarmlet.model.ids import RevisionHash, TaskId
from swarmlet.model.image_cache import pinned
from swarmlet.model.service.container import PullPolicy
from swarmlet.model.spec import HealthCheck
from swarmlet.node.runtime.interface import Container, ContainerState, ImageUnknown, Runtime

FRESH_S = 5.0
"""How long 'it is here' is believed: about as long as one deployment's tasks take to arrive."""
REMEMBERED_MAX = 1_000
"""Images remembered as fresh; the oldest is forgotten first."""

log = structlog.get_logger()

_Wanted = tuple[str, PullPolicy, RevisionHash | None, str]
"""And by which revision, where no other one's answer will do; and the key that must have signed it, if any."""


class SharedListing(Struct, frozen=True):
    asked_at: float
    containers: Mapping[TaskId, Container]


class Inventory:
    def __init__(self, runtime: Runtime, clock: Callable[[], float], timeout_s: float) -> None:
        self._runtime = runtime
        self._clock = clock
        self._timeout_s = timeout_s
        self._running: asyncio.Task[SharedListing] | None = None
        self._waiting: asyncio.Task[SharedListing] | None = None

    async def listing(self) -> SharedListing:
        """What there is now or later. Raises the runtime's errors and `TimeoutError`."""
        if self._waiting is None:
            self._waiting = asyncio.get_running_loop().create_task(self._list_after(self._running))
            self._waiting.add_done_callback(_retrieve)
        return await asyncio.shield(self._waiting)

    async def close(self) -> None:
        unfinished = [task for task in (self._running, self._waiting) if task is not None]
        for task in unfinished:
            task.cancel()
        await asyncio.gather(*unfinished, return_exceptions=True)

    async def _list_after(self, running: asyncio.Task[SharedListing] | None) -> SharedListing:
        if running is not None:
            await asyncio.wait([running])
        self._running, self._waiting = self._waiting, None
        asked_at = self._clock()
        async with asyncio.timeout(self._timeout_s):
            found = await self._runtime.list()
        # The running one last: should there ever be two, that one is the task's.
        found.sort(key=lambda container: container.state is ContainerState.RUNNING)
        return SharedListing(asked_at, {container.task: container for container in found})


class Had(NamedTuple):
    name: str
    """By which the engine knows it."""
    digest: str
    """If it was fetched for that."""


class Images:
    def __init__(self, runtime: Runtime, clock: Callable[[], float], timeout_s: float) -> None:
        self._runtime = runtime
        self._clock = clock
        self._timeout_s = timeout_s
        self._fetches: dict[_Wanted, asyncio.Task[str]] = {}
        self._had_at: dict[_Wanted, tuple[float, str]] = {}
        """And the digest, if it was fetched then."""
        self._checks: dict[tuple[str, RevisionHash], asyncio.Task[HealthCheck | None]] = {}

    async def ensure(
        self,
        image: str,
        policy: PullPolicy = PullPolicy.MISSING,
        digest: str = "",
        revision: RevisionHash | None = None,
        signed_by: str = "",
    ) -> Had:
        """Return when the image is here, as the policy wants it. Raises the runtime's errors and `TimeoutError`.

        `digest`: of the one that it has to be. Registries clean up: where that is gone, what the name says now will do.
        Where it only can't be had at the moment, another one won't: this node may have an old one by the same name.
        A signed image has its digest in its name, and no other one ever takes its place.
        """
        exactly = pinned(image, digest)
        if exactly != image:
            try:
                return Had(exactly, await self._ensure((exactly, policy, None, signed_by)))
            except ImageUnknown as gone:
                log.warning("pinned_image_gone", image=exactly, reason=gone.message)
        asker = revision if policy is PullPolicy.ALWAYS else None
        return Had(image, await self._ensure((image, policy, asker, signed_by)))

    async def _ensure(self, wanted: _Wanted) -> str:
        had_at, digest = self._had_at.get(wanted, (-math.inf, ""))
        if self._clock() - had_at < FRESH_S:
            return digest
        fetch = self._fetches.get(wanted)
        if fetch is None:
            fetch = asyncio.get_running_loop().create_task(self._fetch(wanted))
            self._fetches[wanted] = fetch
            fetch.add_done_callback(lambda done: self._ended(wanted, done))
        return await asyncio.shield(fetch)

    async def health_check(self, image: str, revision: RevisionHash, timeout_s: float) -> HealthCheck | None:
        """The image's own. Replicas that ask at the same time share the answer. Raises as `ensure` does."""
        key = image, revision
        if key not in self._checks:
            asked = self._checks[key] = asyncio.get_running_loop().create_task(self._ask_for_check(image, timeout_s))
            asked.add_done_callback(lambda _done: _retrieve(self._checks.pop(key)))
        return await asyncio.shield(self._checks[key])

    async def _ask_for_check(self, image: str, timeout_s: float) -> HealthCheck | None:
        async with asyncio.timeout(timeout_s):
            return await self._runtime.image_check(image)

    def doubt(self, image: str) -> None:
        """A container could not be made from it: ask again next time."""
        self._had_at = {wanted: had for wanted, had in self._had_at.items() if wanted[0] != image}

    async def close(self) -> None:
        unfinished = [*self._fetches.values(), *self._checks.values()]
        for task in unfinished:
            task.cancel()
        await asyncio.gather(*unfinished, return_exceptions=True)

    async def _fetch(self, wanted: _Wanted) -> str:
        image, policy, _, signed_by = wanted
        async with asyncio.timeout(self._timeout_s):
            if signed_by:
                await self._runtime.ensure_signed_image(image, signed_by)
                digest = image.partition("@")[2]
            else:
                digest = await self._runtime.ensure_image(image, policy)
        self._had_at.pop(wanted, None)
        self._had_at[wanted] = self._clock(), digest
        while len(self._had_at) > REMEMBERED_MAX:
            del self._had_at[next(iter(self._had_at))]
        return digest

    def _ended(self, wanted: _Wanted, fetch: asyncio.Task[str]) -> None:
        self._fetches.pop(wanted, None)
        _retrieve(fetch)


def _retrieve(task: "asyncio.Task[Any]") -> None:
    """Those who waited got the error; when all of them were cancelled nobody needs it."""
    if not task.cancelled():
        task.exception()
