"""The node reconciler follows `depends_on` at a boot and at a shutdown, on the fake runtime."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from swarmlet.model.exclusive import STOP_AHEAD_S
from swarmlet.model.ids import ServiceId
from swarmlet.model.objects import Task
from swarmlet.model.observed import Phase
from swarmlet.model.spec import CommandProbe, DependencyCondition, HealthCheck
from swarmlet.node.runtime.interface import ExecResult
from tests.node.node_builders import ALWAYS, NODE
from tests.node.runtime.fake_runtime import FakeRuntime
from tests.node.test_loop import Node, a_container, a_node
from tests.workloads.controllers.controllers_builders import APP, FakeCluster, a_service, a_stack, a_template


class Shop:
    """An app and its database on one node."""

    def __init__(self, *, has_leases: bool = False) -> None:
        template = a_template().model_copy(update={"restart": ALWAYS, "exclusive": has_leases})
        check = HealthCheck(probe=CommandProbe(argv=("check",)), interval_s=0.01, retries=10_000)
        database = a_service("db", template=template.model_copy(update={"health_check": check}))
        cluster = FakeCluster.of(NODE)
        cluster.deploy(a_stack(database, a_service(template=template, depends_on={"db": DependencyCondition.HEALTHY})))
        cluster.settle()
        self.state = cluster.state
        (self.app,) = cluster.running(APP)
        (self.database,) = cluster.running(ServiceId("web.db"))
        self.tasks = [self.app, self.database]
        self.renewed_tasks = list(self.tasks)
        self.is_database_healthy = True
        self.runtime = FakeRuntime(node_id=NODE)
        self.runtime.exec_handler = lambda _task, _argv: ExecResult(0 if self.is_database_healthy else 1, "")

    @asynccontextmanager
    async def running(self) -> AsyncIterator[Node]:
        """Run a node on which both tasks are ready."""
        async with a_node(self.runtime, state=lambda: self.state) as node:
            node.loop.set_desired_tasks(self.tasks)
            renewals = asyncio.create_task(self._renew_leases(node))
            try:
                await node.until(lambda: [status.ready for status in node.loop.statuses().values()] == [True, True])
                yield node
            finally:
                renewals.cancel()

    async def _renew_leases(self, node: Node) -> None:
        while True:
            for task in self.renewed_tasks:
                node.loop.extend_lease(task.id, STOP_AHEAD_S + 2.0)
            await asyncio.sleep(0.05)

    def is_running(self, task: Task) -> bool:
        return self.runtime.running(task.id) is not None


@pytest.mark.parametrize("has_leader", [True, False])
async def test_dependent_starts_after_a_boot_once_its_dependency_is_healthy(has_leader: bool) -> None:
    shop = Shop()
    for task in shop.tasks:
        await a_container(shop.runtime, task)
        shop.runtime.exit(task.id, None)
    shop.is_database_healthy = False

    async with a_node(shop.runtime, state=lambda: shop.state) as node:
        node.loop.set_desired_tasks(shop.tasks, restartable=None if has_leader else [task.id for task in shop.tasks])
        await node.until(lambda: len(node.calls("execute")) >= 10)

        assert not shop.is_running(shop.app)
        status = node.status(shop.app.id)
        assert (status.phase, status.is_blocked) == (Phase.PENDING, True)
        assert status.message == "waiting for db to come up (depends_on)"
        shop.is_database_healthy = True
        await node.until_phase(Phase.RUNNING, shop.app.id)


async def test_restart_after_a_crash_does_not_wait() -> None:
    shop = Shop()
    async with shop.running() as node:
        shop.is_database_healthy = False
        shop.runtime.exit(shop.database.id, 1)
        await node.until(lambda: not node.status(shop.database.id).ready)

        shop.runtime.exit(shop.app.id, 1)
        node.loop.set_desired_tasks(shop.tasks)

        await node.until(lambda: node.status(shop.app.id).restarts == 1 and shop.is_running(shop.app))


async def test_dependent_starts_after_its_dependency_when_their_leases_return() -> None:
    shop = Shop(has_leases=True)
    async with shop.running() as node:
        shop.renewed_tasks = []
        for task in shop.tasks:
            await node.until_phase(Phase.PENDING, task.id)
        shop.is_database_healthy = False
        probe_count = len(node.calls("execute"))

        shop.renewed_tasks = shop.tasks
        await node.until(lambda: len(node.calls("execute")) >= probe_count + 10)

        assert not shop.is_running(shop.app)
        shop.is_database_healthy = True
        await node.until_phase(Phase.RUNNING, shop.app.id)


async def test_dependency_serves_at_a_shutdown_until_its_dependent_has_stopped() -> None:
    shop = Shop()
    shop.runtime.ignores_sigterm.add(shop.app.id)
    async with shop.running() as node:
        shutdown = asyncio.create_task(node.loop.stop_tasks_for_shutdown())
        await node.until(lambda: bool(node.calls("stop")))

        assert node.status(shop.database.id).ready and shop.is_running(shop.database)
        shop.runtime.end_grace(shop.app.id)
        await shutdown
        assert not any(map(shop.is_running, shop.tasks))


async def test_expiring_lease_stops_a_dependency_that_waits_at_a_shutdown() -> None:
    shop = Shop(has_leases=True)
    shop.runtime.ignores_sigterm.add(shop.app.id)
    async with shop.running() as node:
        shutdown = asyncio.create_task(node.loop.stop_tasks_for_shutdown())
        await node.until(lambda: bool(node.calls("stop")))
        assert shop.is_running(shop.database)

        shop.renewed_tasks = [shop.app]

        await node.until_phase(Phase.PENDING, shop.database.id)
        assert shop.is_running(shop.app)
        shop.runtime.end_grace(shop.app.id)
        await shutdown
