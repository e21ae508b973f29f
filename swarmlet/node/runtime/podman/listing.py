"""List a node's containers even when one broken container makes Podman's list call fail.

Podman gives up at the first container that it cannot read, such as one whose network namespace is gone. The list is
then requested in parts by id prefix until the broken container is isolated, and that one is inspected instead.

Podman's list call also waits for each container's lock, which a task can make it hold forever (see `client_pool`). If
the call hangs, the caller falls back to `known_containers`.
"""

import asyncio

import structlog

from swarmlet._util.task_scope import TaskScope
from swarmlet.node.runtime.interface import NoSuchContainer, RuntimeUnavailable
from swarmlet.node.runtime.podman.engine import PodmanEngine
from swarmlet.node.runtime.podman.errors import RUNTIME_NAME, EngineRefused
from swarmlet.node.runtime.podman.responses import ContainerSummary

HEX_DIGITS = "0123456789abcdef"
PREFIX_LENGTH_MAX = 4
"""A refused listing is split into parts, one for each id prefix. This is the longest prefix that is tried."""
FAILED_PARTS_MAX = 8
"""If more parts than this fail, the cause is not a few broken containers."""
LIST_TIMEOUT_S = 5.0
"""A list call that takes longer than this is considered to hang."""

log = structlog.get_logger()


class ContainerLister:
    """Container lister that works around individual unreadable containers."""

    def __init__(self, engine: PodmanEngine, labels: list[str]) -> None:
        self._engine = engine
        self._labels = labels
        self._last_logged_refusal = ""
        """The last error logged, to avoid repeating it."""
        self.known_containers: dict[str, ContainerSummary] = {}
        """The containers of the last listing and those created since, by id."""
        self._scope = TaskScope("podman listing")
        self._has_listed = False
        self._hanging_listing: asyncio.Task[list[ContainerSummary]] | None = None

    async def list_containers(self) -> list[ContainerSummary] | None:
        """List this node's containers. Raises `RuntimeUnavailable`.

        Returns None if Podman's list call hangs. The caller can then use `known_containers` instead.
        """
        # While an earlier call still hangs, another would only hang too.
        if self._hanging_listing is not None and not self._hanging_listing.done():
            return None
        previous_ids = set(self.known_containers)
        listing = self._scope.spawn(self._list_all(), is_error_handled=True)
        # Retrieve any exception, because nobody awaits a listing that ends after the timeout.
        listing.add_done_callback(lambda done: done.cancelled() or done.exception())
        # The first listing has no timeout, because there is no earlier result to fall back to.
        finished, _ = await asyncio.wait([listing], timeout=LIST_TIMEOUT_S if self._has_listed else None)
        if not finished:
            self._hanging_listing = listing
            return None
        rows = listing.result()
        self._has_listed = True
        # Containers that were created during the call may be missing from its result.
        new_rows = {id_: row for id_, row in self.known_containers.items() if id_ not in previous_ids}
        self.known_containers = new_rows | {row.id: row for row in rows}
        return rows

    async def close(self) -> None:
        """Stop waiting for a list that hangs."""
        await self._scope.close()

    async def _list_all(self) -> list[ContainerSummary]:
        """List the containers in one call or, if Podman refuses that, in parts."""
        try:
            rows = await self._list_prefix("")
        except EngineRefused as refused:
            if str(refused) != self._last_logged_refusal:
                log.warning("podman.list_refused", reason=str(refused))
            self._last_logged_refusal = str(refused)
            return await self._list_in_parts("", refused)
        self._last_logged_refusal = ""
        return rows

    async def _list_prefix(self, id_prefix: str) -> list[ContainerSummary]:
        """List the containers whose ids start with `id_prefix`."""
        return await self._engine.list_containers(self._labels, id_prefix)

    async def _list_in_parts(self, id_prefix: str, refused: EngineRefused) -> list[ContainerSummary]:
        """List the containers under an id prefix with one call for each next hex digit, to isolate a broken one."""
        longer_prefixes = [id_prefix + digit for digit in HEX_DIGITS]
        results = await asyncio.gather(*map(self._list_prefix, longer_prefixes), return_exceptions=True)
        refusal_count = sum(isinstance(result, EngineRefused) for result in results)
        # Give up if too many parts fail for a few broken containers to be the cause, or at the longest prefix.
        if refusal_count > FAILED_PARTS_MAX or len(id_prefix) == PREFIX_LENGTH_MAX:
            raise RuntimeUnavailable(RUNTIME_NAME, str(refused))
        rows: list[ContainerSummary] = []
        for prefix, result in zip(longer_prefixes, results, strict=True):
            match result:
                case EngineRefused():
                    rows += await self._inspect_or_split(prefix, result)
                case BaseException():
                    raise result
                case _:
                    rows += result
        return rows

    async def _inspect_or_split(self, id_prefix: str, refused: EngineRefused) -> list[ContainerSummary]:
        """Inspect the only container under a prefix that cannot be listed, or split the prefix further."""
        try:
            inspected = await self._engine.inspect_container(id_prefix)
        except (EngineRefused, NoSuchContainer):  # the prefix is ambiguous, or the container was just removed
            # This recurses with a prefix that is one digit longer each time, up to `PREFIX_LENGTH_MAX`.
            return await self._list_in_parts(id_prefix, refused)
        return [inspected.to_summary()]
