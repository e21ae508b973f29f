"""Measures the pulls that go through this node's agent, and publishes them coarsely enough for gossip."""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from swarmlet.model.image_cache import repository_hash
from swarmlet.model.observed import NodePulls, PullProgress

PUBLISH_INTERVAL_S = 1.0
LINGER_S = 10.0
"""How long an ended pull stays listed. Without that, its task would briefly seem to pull without any progress."""


class PullMeter:
    """The progress of this node's pulls. Pulls from the same repository are added up."""

    def __init__(self) -> None:
        self._running: list[tuple[str, Callable[[], PullProgress]]] = []
        """Each running pull, as the hash of its repository and a function that measures it."""
        self._has_started = asyncio.Event()

    @contextmanager
    def track(self, repository: str, measure: Callable[[], PullProgress]) -> Iterator[None]:
        """Include a pull in the published progress during the `with` block."""
        entry = repository_hash(repository), measure
        self._running.append(entry)
        self._has_started.set()
        try:
            yield
        finally:
            self._running.remove(entry)

    async def run(self, publish: Callable[[NodePulls | None], None]) -> None:
        """Publish the progress whenever it has changed, until cancelled. Short pulls are never published."""
        published: dict[str, PullProgress] = {}
        seen_at: dict[str, float] = {}  # by repository hash: when a pull was last seen running
        while True:
            if not (published or self._running):
                self._has_started.clear()
                await self._has_started.wait()
            await asyncio.sleep(PUBLISH_INTERVAL_S)

            # A pull that has ended stays listed for a while, marked as ended.
            now = asyncio.get_running_loop().time()
            pulls = self._measure()
            seen_at = {key: at for key, at in seen_at.items() if now - at < LINGER_S}
            seen_at |= dict.fromkeys(pulls, now)
            for key in seen_at.keys() - pulls.keys():
                pulls[key] = published[key].model_copy(update={"has_ended": True})

            if pulls != published:
                publish(NodePulls(items=pulls) if pulls else None)
                published = pulls

    def _measure(self) -> dict[str, PullProgress]:
        """Return the progress of the running pulls, summed by repository hash."""
        pulls: dict[str, PullProgress] = {}
        for key, measure in self._running:
            pull = measure()
            subtotal = pulls.get(key, PullProgress(done_bytes=0, total_bytes=0))
            pulls[key] = PullProgress(
                done_bytes=pull.done_bytes + subtotal.done_bytes, total_bytes=pull.total_bytes + subtotal.total_bytes
            )
        return pulls
