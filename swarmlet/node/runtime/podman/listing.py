"""List a node's containers even when one broken container makes Podman's list call fail.

Podman gives up at the first container that it cannot read, such as one whose network namespace is gone. The list is
then requested in parts by id prefix until the broken container is isolated, and that one is inspected instead.

The list also waits for each container's lock, which a task can hold forever (`client_pool`). The caller then uses
`known`.
"""

import asyncio

import structlog

from swarmlet._util.task_scope import TaskScope
from swarmlet.node.runtime.interface import NoSuchContainer, RuntimeUnavailable
from swarmlet.node.runtime.podman.engine import PodmanEngine
from swarmlet.node.runtime.podman.errors import RUNTIME_NAME, EngineRefused
from swarmlet.node.runtime.podman.responses import ContainerSummary

DIGITS = "0123456789abcdef"
DIGITS_MAX = 4
FAILED_PARTS_MAX = 8
"""If more parts than this fail, the cause is not a few broken containers."""
PATIENCE_S = 5.0

log = structlog.get_logger()


class ContainerLister:
    """Container lister that works around individual unreadable containers."""

    def __init__(self, engine: PodmanEngine, labels: list[str]) -> None:
        self._engine = engine
        self._labels = labels
        self._refusal = ""
        """The last error logged, to avoid repeating it."""
        self.known: dict[str, ContainerSummary] = {}
        """The containers of the last listing and those created since, by id."""
        self._scope = TaskScope("podman listing")
        self._has_listed = False
        self._hanging: asyncio.Task[list[ContainerSummary]] | None = None

    async def list_containers(self) -> list[ContainerSummary] | None:
        """List this node's containers, or return None if the list hangs and `known` is complete.

        Raises `RuntimeUnavailable`.
        """
        if self._hanging is not None and not self._hanging.done():
            return None
        previous_ids = set(self.known)
        listing = self._scope.spawn(self._list_all(), is_error_handled=True)
        listing.add_done_callback(lambda done: done.cancelled() or done.exception())  # it may end unobserved
        finished, _ = await asyncio.wait([listing], timeout=PATIENCE_S if self._has_listed else None)
        if not finished:
            self._hanging = listing
            return None
        rows = listing.result()
        self._has_listed = True
        # Containers that were created during the call may be missing from its result.
        new_rows = {id_: row for id_, row in self.known.items() if id_ not in previous_ids}
        self.known = new_rows | {row.id: row for row in rows}
        return rows

    async def close(self) -> None:
        """Stop waiting for a list that hangs."""
        await self._scope.close()

    async def _list_all(self) -> list[ContainerSummary]:
        try:
            rows = await self._list_prefix("")
        except EngineRefused as refused:
            if str(refused) != self._refusal:
                log.warning("podman.list_refused", reason=str(refused))
            self._refusal = str(refused)
            return await self._list_in_parts("", refused)
        self._refusal = ""
        return rows

    async def _list_prefix(self, digits: str) -> list[ContainerSummary]:
        """List the containers whose ids start with `digits`."""
        return await self._engine.list_containers(self._labels, digits)

    async def _list_in_parts(self, digits: str, refused: EngineRefused) -> list[ContainerSummary]:
        parts = [digits + digit for digit in DIGITS]
        results = await asyncio.gather(*map(self._list_prefix, parts), return_exceptions=True)
        refusal_count = sum(isinstance(result, EngineRefused) for result in results)
        if refusal_count > FAILED_PARTS_MAX or len(digits) == DIGITS_MAX:
            raise RuntimeUnavailable(RUNTIME_NAME, str(refused))
        rows: list[ContainerSummary] = []
        for part, result in zip(parts, results, strict=True):
            match result:
                case EngineRefused():
                    rows += await self._inspect_or_split(part, result)
                case BaseException():
                    raise result
                case _:
                    rows += result
        return rows

    async def _inspect_or_split(self, digits: str, refused: EngineRefused) -> list[ContainerSummary]:
        try:
            inspected = await self._engine.inspect_container(digits)
        except (EngineRefused, NoSuchContainer):  # the prefix is ambiguous, or the container was just removed
            return await self._list_in_parts(digits, refused)
        return [inspected.to_summary()]
