"""Why a container ended, where its exit code does not say it.

Rules:
- Out of memory: the kernel counts what it ended for that in the container's control group, which the engine removes a
  moment after the end. So the count is read the very moment that the first process is seen to end. Not every engine
  notes it by itself (Podman 4.3 says no).
- Files of control groups are read by a worker thread: opening one waits while the kernel makes or removes groups, which
  can take a tenth of a second on a busy host.
- A program that can't be run: runc has started by then, so the engine tells of a run like any other, with exit code 1.
  The reason is the only line in the container's log. It gets the exit code that a shell would give it.
- What is said of an end is said of one run: the next one begins without it.
"""

import asyncio
import platform
import re
import time
from contextlib import aclosing, suppress
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from swarmlet.model.evidence import TaskGauges
from swarmlet.node.runtime.cgroups import Cgroups
from swarmlet.node.runtime.gauges import container_gauges, final_gauges, shortage
from swarmlet.node.runtime.interface import ContainerId, ContainerRuntimeError, ContainerState, EndedProcess, RunVitals
from swarmlet.node.runtime.podman.engine import Engine
from swarmlet.node.runtime.podman.ledger import Observation
from swarmlet.node.runtime.podman.streams import log_lines

NEVER_BEGAN_WITHIN_S = 3.0
"""A run that was longer did begin: what it wrote at last is its own."""
LOG_READ_WITHIN_S = 5.0
RUNC_FAILED = 1
CANT_BE_EXECUTED, NOT_FOUND = 126, 127

_EXEC_FAILED = re.compile(r"exec:? [\"'`]?(?P<program>[^\"'`:]+)[\"'`]?: (?P<why>.+)", re.IGNORECASE)
_REASONS = (
    ("exec format error", CANT_BE_EXECUTED, f"is made for another processor than this node's {platform.machine()}"),
    ("argument list too long", CANT_BE_EXECUTED, "is given more arguments and environment than the kernel takes"),
    ("permission denied", CANT_BE_EXECUTED, "may not be executed"),
    ("no such file or directory", NOT_FOUND, "does not exist in its image, or names an interpreter that does not"),
    ("not found", NOT_FOUND, "does not exist in its image"),
)


def why_not_run(said: str) -> tuple[int, str] | None:
    """A shell's exit code and plain words for what an OCI runtime says of a program that it can't run."""
    found = _EXEC_FAILED.search(said)
    if found is None:
        return None
    for sign, exit_code, words in _REASONS:
        if sign in found["why"].lower():
            return exit_code, f"{found['program'].strip()} {words} ({sign})"
    return None


class _LiveRun(Struct, frozen=True):
    started_at: float | None
    pid: int
    seen_at: float
    """Monotonic."""
    groups: dict[str, Path]


class Endings:
    def __init__(self, engine: Engine, cgroups: Cgroups) -> None:
        self._engine, self._cgroups = engine, cgroups
        self._live: dict[ContainerId, _LiveRun] = {}
        self._final: dict[ContainerId, tuple[float | None, asyncio.Future[TaskGauges], EndedProcess]] = {}
        """Of those that have ended: when they were started, what their control groups said last, and their process."""
        self._known: dict[ContainerId, str] = {}
        """Of runs that the engine has yet to tell the end of."""

    async def began(self, seen: Observation) -> None:
        self._known.pop(seen.id, None)
        seen_at = time.monotonic()
        if folders := await asyncio.to_thread(self._cgroups.folders, seen.pid, seen.id):
            self._live[seen.id] = _LiveRun(seen.started_at, seen.pid, seen_at, folders)

    def process_ended(self, container_id: ContainerId) -> None:
        """To be called at once; `explained` waits for what is read from now on."""
        if container_id not in self._live:
            return
        loop, run = asyncio.get_running_loop(), self._live.pop(container_id)
        ended = EndedProcess(run.pid, run.seen_at, time.monotonic())
        self._final[container_id] = run.started_at, loop.run_in_executor(None, final_gauges, run.groups), ended

    async def vitals(self, seen: Observation | None) -> RunVitals:
        if seen is None:
            return RunVitals()
        finished_at = None if seen.exit_code is None else seen.finished_at
        vitals = RunVitals(seen.started_at, finished_at, seen.command, seen.environment, paths=dict(seen.paths))
        if seen.running and seen.id in self._live:
            gauges = await asyncio.to_thread(container_gauges, self._live[seen.id].groups, seen.pid)
            return replace(vitals, gauges=gauges, pid=seen.pid)
        if seen.id in self._final and self._final[seen.id][0] == seen.started_at:
            _, final, ended = self._final[seen.id]
            return replace(vitals, gauges=await asyncio.shield(final), ended=ended)
        return vitals

    def blame(self, container_id: ContainerId, reason: str) -> None:
        """It is about to be ended, for this reason."""
        self._known[container_id] = reason

    def forget(self, container_id: ContainerId) -> None:
        self._live.pop(container_id, None)
        self._final.pop(container_id, None)
        self._known.pop(container_id, None)

    async def explained(self, seen: Observation, before: Observation | None) -> Observation:
        """With the reason of its end, if it has ended and there is one."""
        if seen.state is not ContainerState.EXITED or seen.exit_code == 0:
            return seen
        if before is not None and before.exit_reason and before.started_at == seen.started_at:
            return replace(seen, exit_code=before.exit_code, exit_reason=before.exit_reason)
        blamed = self._known.pop(seen.id, "")
        if reason := shortage((await self.vitals(seen)).gauges) or blamed:
            return replace(seen, exit_reason=reason)
        lasted_s = (seen.finished_at or 0.0) - (seen.started_at or 0.0)
        if seen.exit_code != RUNC_FAILED or lasted_s > NEVER_BEGAN_WITHIN_S:
            return seen
        failure = why_not_run(await self._last_words(seen.id))
        return replace(seen, exit_code=failure[0], exit_reason=failure[1]) if failure else seen

    async def _last_words(self, container_id: ContainerId) -> str:
        """Of its log; a container without one has none."""
        last = ""
        with suppress(ContainerRuntimeError, TimeoutError):
            async with (
                asyncio.timeout(LOG_READ_WITHIN_S),
                self._engine.streams.logs(container_id, tail=1) as reader,
                aclosing(log_lines(reader)) as lines,
            ):
                async for line in lines:
                    last = line.text
        return last
