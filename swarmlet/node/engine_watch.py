"""Does the container engine answer? Asked every few seconds, so that people are told at once when it does not.

What runs goes on without it, so nothing else would show for a while: an engine that hangs keeps its socket open, and
calls to it have patient deadlines.

Now and then it also has the engine's firewall rules put back, without which containers reach nobody.
"""

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress

import structlog

from swarmlet.node.runtime.interface import ContainerRuntimeError, NetworkCut, Runtime, faults_logged

INTERVAL_S = 3.0
ANSWER_WITHIN_S = 5.0
"""An engine does nothing for a ping: even a busy one on a busy host answers in milliseconds, or hardly later."""
NETWORK_INTERVAL_S = 15.0

log = structlog.get_logger()


class EngineWatch:
    def __init__(
        self,
        runtime: Runtime,
        has_tasks: Callable[[], bool],
        is_back: Callable[[], None],
        wall: Callable[[], float] = time.time,
    ) -> None:
        """`is_back` is called when the engine answers again."""
        self._runtime, self._has_tasks, self._is_back, self._wall = runtime, has_tasks, is_back, wall
        self._silent_since: float | None = None
        self._engine_problem = ""
        """Words that stay the same while it lasts; empty while the engine answers."""
        self._network_problem = ""
        self.network_suspected = asyncio.Event()
        """Set it to have the engine's rules checked at once."""
        self.networks_mended = 0
        """How often somebody had removed the rules by which containers reach others."""

    def problems(self) -> tuple[str, ...]:
        return tuple(filter(None, (self._engine_problem, self._network_problem)))

    async def keep_asking(self) -> None:
        while True:
            await self.ask()
            await asyncio.sleep(INTERVAL_S)

    async def keep_network(self) -> None:
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(NETWORK_INTERVAL_S):
                    await self.network_suspected.wait()
            self.network_suspected.clear()
            if self._has_tasks() and not self._engine_problem:
                await self.mend_network()

    async def mend_network(self) -> None:
        with faults_logged("network_not_looked_after"):
            try:
                was_cut = await self._runtime.mend_network()
            except NetworkCut as cut:
                self._network_problem = str(cut)
                return
            self._network_problem = ""
            if was_cut:
                self.networks_mended += 1
                hint = "somebody had removed them: do firewall changes without a flush"
                log.warning("network_rules_put_back", hint=hint)

    async def ask(self) -> None:
        try:
            async with asyncio.timeout(ANSWER_WITHIN_S):
                await self._runtime.ping()
        except TimeoutError:
            self._failed("does not answer")
        except ContainerRuntimeError as error:
            self._failed("can't be reached")
            log.debug("engine_not_reached", reason=str(error))
        else:
            if self._engine_problem:
                self._silent_since, self._engine_problem = None, ""
                log.info("engine_back", engine=self._runtime.name)
                self._is_back()

    def _failed(self, why: str) -> None:
        is_news = self._silent_since is None
        self._silent_since = self._wall() if self._silent_since is None else self._silent_since
        since = time.strftime("%H:%M:%S UTC", time.gmtime(self._silent_since))
        self._engine_problem = (
            f"{self._runtime.name} {why}, since {since}: what runs here goes on, but nothing can be started, stopped, "
            "or checked by a command"
        )
        if is_news:
            log.warning("engine_away", problem=self._engine_problem)
