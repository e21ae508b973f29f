"""The engine's list of a node's containers, also where one of them makes the engine refuse the list.

Podman gathers figures of all containers for it, and gives up at the first that it can't read, as one whose network
namespace is gone. The others would be unknown then, to a node that can do nothing without knowing them. So the list is
asked for in parts, by the first digits of ids, until the odd one is alone: that one is inspected, which works.
"""

import asyncio

import structlog

from swarmlet.node.runtime.interface import NoSuchContainer, RuntimeUnavailable
from swarmlet.node.runtime.podman.answers import Row
from swarmlet.node.runtime.podman.engine import Engine
from swarmlet.node.runtime.podman.errors import RUNTIME_NAME, EngineRefused

DIGITS = "0123456789abcdef"
DIGITS_MAX = 4
ODD_MAX = 8
"""Where more parts than these are refused, it is not for single containers."""

log = structlog.get_logger()


class ContainerListing:
    def __init__(self, engine: Engine, labels: list[str]) -> None:
        self._engine, self._labels = engine, labels
        self._refusal = ""
        """Told already."""

    async def rows(self) -> list[Row]:
        """Raises `RuntimeUnavailable`."""
        try:
            rows = await self._part("")
        except EngineRefused as refused:
            if str(refused) != self._refusal:
                log.warning("podman.list_refused", reason=str(refused))
            self._refusal = str(refused)
            return await self._parts("", refused)
        self._refusal = ""
        return rows

    async def _part(self, digits: str) -> list[Row]:
        """Of those whose ids begin so."""
        return await self._engine.list_containers(self._labels, digits)

    async def _parts(self, digits: str, refused: EngineRefused) -> list[Row]:
        parts = [digits + digit for digit in DIGITS]
        answers = await asyncio.gather(*map(self._part, parts), return_exceptions=True)
        if sum(isinstance(answer, EngineRefused) for answer in answers) > ODD_MAX or len(digits) == DIGITS_MAX:
            raise RuntimeUnavailable(RUNTIME_NAME, str(refused))
        rows: list[Row] = []
        for part, answer in zip(parts, answers, strict=True):
            match answer:
                case EngineRefused():
                    rows += await self._odd(part, answer)
                case BaseException():
                    raise answer
                case _:
                    rows += answer
        return rows

    async def _odd(self, digits: str, refused: EngineRefused) -> list[Row]:
        try:
            inspected = await self._engine.inspect_container(digits)
        except (EngineRefused, NoSuchContainer):  # several begin so, or it has just gone
            return await self._parts(digits, refused)
        return [inspected.row()]
