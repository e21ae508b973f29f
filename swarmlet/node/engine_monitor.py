"""Monitor the container engine by pinging it every few seconds.

Without pings an outage would go unnoticed for a while: containers keep running, a hung engine keeps its socket open,
and engine calls have long timeouts.

The monitor also periodically restores the engine's firewall rules, which containers need for outbound traffic.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress

import structlog

from swarmlet.model.quantities import format_time
from swarmlet.node.runtime.interface import (
    ContainerRuntimeError,
    FirewallRulesLost,
    Ipv6SetupFailed,
    Runtime,
    log_and_suppress_errors,
)

PING_INTERVAL_S = 3.0
PING_TIMEOUT_S = 5.0
"""Ping timeout. Even a busy engine responds to a ping within milliseconds."""
FIREWALL_CHECK_INTERVAL_S = 15.0

log = structlog.get_logger()


class EngineMonitor:
    """Health monitor for the container engine and its firewall rules."""

    def __init__(
        self,
        runtime: Runtime,
        has_tasks: Callable[[], bool],
        on_recovered: Callable[[], None],
        wall: Callable[[], float],
    ) -> None:
        """`on_recovered` is called when the engine recovers."""
        self._runtime = runtime
        self._has_tasks = has_tasks
        self._on_recovered = on_recovered
        self._wall_clock = wall
        self._down_since: float | None = None
        self.engine_problem = ""
        """Description of the current outage, stable while it lasts. Empty while the engine responds."""
        self._network_problem = ""
        self.firewall_check_requested = asyncio.Event()
        """Set this event to check the engine's firewall rules immediately."""
        self.networks_repaired = 0
        """Number of times the engine's firewall rules had to be restored."""

    def problems(self) -> tuple[str, ...]:
        """Return descriptions of current engine and network problems."""
        return tuple(filter(None, (self.engine_problem, self._network_problem)))

    async def run_ping_loop(self) -> None:
        """Ping the engine periodically until cancelled."""
        while True:
            await self.ping_engine()
            await asyncio.sleep(PING_INTERVAL_S)

    async def run_firewall_repair_loop(self) -> None:
        """Check the engine's firewall rules periodically and on request, until cancelled."""
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(FIREWALL_CHECK_INTERVAL_S):
                    await self.firewall_check_requested.wait()
            self.firewall_check_requested.clear()
            if self._has_tasks() and not self.engine_problem:
                await self.repair_firewall_rules()

    async def repair_firewall_rules(self) -> None:
        """Restore the engine's firewall rules if they are missing, and record any failure."""
        with log_and_suppress_errors("network_rules_check_failed"):
            try:
                was_restored = await self._runtime.repair_firewall_rules()
            except (FirewallRulesLost, Ipv6SetupFailed) as error:
                self._network_problem = str(error)
                return
            self._network_problem = ""
            if was_restored:
                self.networks_repaired += 1
                hint = "another program removed the rules: change the firewall without flushing the ruleset"
                log.warning("network_rules_restored", hint=hint)

    async def ping_engine(self) -> None:
        """Ping the engine once and record the result."""
        try:
            async with asyncio.timeout(PING_TIMEOUT_S):
                await self._runtime.ping()
        except TimeoutError:
            self._record_failure("is not responding")
        except ContainerRuntimeError as error:
            self._record_failure("can't be reached")
            log.debug("engine_ping_failed", reason=str(error))
        else:
            if self.engine_problem:
                self._down_since = None
                self.engine_problem = ""
                log.info("engine_recovered", engine=self._runtime.name)
                self._on_recovered()

    def _record_failure(self, reason: str) -> None:
        """Update `engine_problem` after a failed ping. Only the first failure of an outage is logged."""
        is_first_failure = self._down_since is None
        if self._down_since is None:
            self._down_since = self._wall_clock()
        since = format_time(self._down_since, "second")
        self.engine_problem = (
            f"{self._runtime.name} {reason}, since {since}: running tasks continue, but tasks can't be started or "
            "stopped, and exec health checks can't run"
        )
        if is_first_failure:
            log.warning("engine_unavailable", problem=self.engine_problem)
