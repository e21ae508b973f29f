"""Keeps the kernel path as the routes are: writes its sets, then deletes what has become stale of its connections.

It runs beside the host's other rules, so a task's end never waits for them. Where the kernel refuses anything the path
is emptied, since the traffic process is always right and an old map is not.
"""

import asyncio
import time
from contextlib import suppress

import structlog

from swarmlet._util.nftables import CannotProgram
from swarmlet.network.host.conntrack import KERNEL_PATH, Conntrack
from swarmlet.network.kernel_path import rules
from swarmlet.network.kernel_path.plan import ElementGroup, KernelPlanner
from swarmlet.network.kernel_path.stale import DATAGRAMS_WAIT_S, STREAMS_WAIT_S, LinkHistory, Ways
from swarmlet.network.protocol.directory import Directory
from swarmlet.network.protocol.shown import ShownEndpoint, ShownPort
from swarmlet.network.protocol.table import ANY_PORT, NO_ROUTE, TCP, UDP, PublishedAddress, ReceivedTable
from swarmlet.network.service_ips.host_rules import INBOUND, OUTBOUND, READ_BACK_EVERY_S, HostRules
from swarmlet.network.service_ips.kernel import generation

COUNTS_EVERY_S = 2.0
RETRY_AFTER_S = 5.0
SWEEP_EVERY_S = 30.0
"""Also without a change: a first packet may have been on its way through the old map during the last sweep."""
NOT_DIRECT = "connections between tasks pass the traffic process, though proxy.direct is set"

log = structlog.get_logger()


class KernelPath:
    def __init__(self, host: HostRules, table: ReceivedTable, containers: str) -> None:
        """`containers`: the range of all tasks' addresses."""
        self._containers = containers
        self._outbound, self._inbound, self._table = host.table(*OUTBOUND), host.table(*INBOUND), table
        self._planner = KernelPlanner()
        self._directory: Directory | None = None
        self._subnet, self._is_on = "", False
        self._links = LinkHistory(time.monotonic())
        self._agreed: frozenset[str] | None = None
        self._changed = asyncio.Event()
        self._written: tuple[object, ...] = ()
        """What the tables follow from."""
        self._generation = b""
        self._swept: Ways | None = None
        self._swept_at = self._counted_at = 0.0
        self._counts: list[rules.KernelCount] = []
        self.problem = ""
        self.mended = self.flushed = 0
        """Tables that somebody had changed; entries of stale connections."""

    def learn_tasks(self, directory: Directory | None, subnet: str, *, is_on: bool) -> None:
        """`directory`: None while this node's tasks are not all known. `is_on`: the kernel may take new connections."""
        if (directory, subnet, is_on) != (self._directory, self._subnet, self._is_on):
            self._directory, self._subnet, self._is_on = directory, subnet, is_on
            self._changed.set()

    def learn_links(self, agreed: frozenset[str], open_: frozenset[str]) -> None:
        """Subnets of other nodes. `agreed`: their packets are let in. `open_`: new connections may go there."""
        self._agreed, self._links = agreed, self._links.with_open(open_, time.monotonic())
        self._changed.set()

    def table_changed(self) -> None:
        self._changed.set()

    async def keep(self) -> None:
        """Until cancelled."""
        while True:
            self._changed.clear()
            try:
                ways = await self.write()
                await asyncio.to_thread(self._look_after, ways, time.monotonic())
                self.problem = ""
            except Exception as error:  # noqa: BLE001 - whatever it is, no old map may stay
                await self._fail(error)
                await asyncio.sleep(RETRY_AFTER_S)
            with suppress(TimeoutError):
                async with asyncio.timeout(READ_BACK_EVERY_S):
                    await self._changed.wait()

    async def write(self) -> Ways | None:
        """Tells the kernel the present ways; None where they are not known yet. Raises `CannotProgram`, `OSError`."""
        ways = None
        if self._directory is not None and self._subnet and self._table.stamp is not None:
            ways = Ways(self._table.routes, self._table.owners, self._directory, self._subnet, self._links)
        await asyncio.to_thread(self._write, self._subnet, ways if self._is_on else None, self._agreed)
        return ways

    def show(self) -> list[ShownPort]:
        """What the kernel has taken to tasks that still serve; one entry for each."""
        found = []
        for asked, port, protocol, task, connections in self._counts:
            route = self._table.routes.get(self._table.owners.get(asked) or PublishedAddress(asked, ANY_PORT), NO_ROUTE)
            for each in (each for each in route.endpoints if each.own_address == task):
                endpoint = ShownEndpoint(each.task, each.node, port, 0, connections, 0, 0.0, "direct")
                found.append(ShownPort(asked, port, protocol, route.service, 0, (endpoint,)))
        return found

    async def _fail(self, error: Exception) -> None:
        before, self.problem, self._written = self.problem, f"{NOT_DIRECT}: {error}", ()
        if before != self.problem:
            log.error("kernel_path_failed", exc_info=error)
        with suppress(CannotProgram):  # it is told already, and the next pass tries again
            await asyncio.to_thread(self._outbound.hold, "")

    # In a thread

    def _write(self, subnet: str, ways: Ways | None, agreed: frozenset[str] | None) -> None:
        before, self._written = self._written, (subnet, agreed, ways)
        is_read_back = before == self._written
        if is_read_back:
            seen, self._generation = self._generation, generation()
            if seen == self._generation:
                return
        parts = frozenset[ElementGroup]()
        if ways is not None:
            parts = self._planner.plan(ways.routes, ways.directory, subnet, ways.links.open)
        was_changed = self._outbound.hold(subnet and rules.outbound(subnet, self._containers), parts)
        # Until the links are known, the rule of the process before this one stays.
        if subnet and agreed is not None and (is_read_back or was_changed or before[:2] != (subnet, agreed)):
            was_changed |= self._inbound.hold(rules.inbound(subnet, agreed))
        self.mended += was_changed

    def _look_after(self, ways: Ways | None, now: float) -> None:
        if ways is None:
            return
        with_streams = ways.links.has_wait_ended(STREAMS_WAIT_S, self._swept_at, now)
        is_due = ways != self._swept or now >= self._swept_at + SWEEP_EVERY_S
        if is_due or with_streams or ways.links.has_wait_ended(DATAGRAMS_WAIT_S, self._swept_at, now):
            with Conntrack() as conntrack:
                flows = conntrack.tracked(UDP, mark=KERNEL_PATH)
                flows += conntrack.tracked(TCP, mark=KERNEL_PATH, with_answered=with_streams)
                self.flushed += sum(conntrack.delete(each) for each in flows if ways.is_stale(each, now))
            self._swept, self._swept_at = ways, now
        if now >= self._counted_at + COUNTS_EVERY_S:
            self._counted_at, self._counts = now, list(rules.counts_in(self._outbound.listed("counts")))
