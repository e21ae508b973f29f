"""Tests for requesting, renewing and removing the leases of exclusive tasks on a real node."""

import asyncio
from pathlib import Path

import pytest

from swarmlet.model.ids import NodeId, ServiceId, StackName, TaskId
from swarmlet.model.objects import Service, Task
from swarmlet.model.spec import ServiceSpec, TaskTemplate
from swarmlet.model.transaction import Delete, Transaction, put
from swarmlet.node import exclusive_leases
from swarmlet.node.exclusive_leases import ExclusiveLeases
from swarmlet.node.runtime.lease_files import LeaseFiles, boot_clock_s
from tests.cluster.in_process_nodes import Node, running_nodes, until
from tests.node.node_builders import a_reconciler
from tests.node.runtime.fake_runtime import FakeRuntime

SPEC = ServiceSpec(name="only", template=TaskTemplate(image="x", exclusive=True))
SERVICE = Service(id=ServiceId("s.only"), stack=StackName("s"), spec=SPEC, revision=SPEC.template.revision())


def a_task(node: NodeId) -> Task:
    return Task(
        id=TaskId("t1"), service=SERVICE.id, slot=1, node=node, revision=SERVICE.revision, template=SPEC.template,
        created_at=0.0,
    )  # fmt: skip


def leases_of(node: Node, files: LeaseFiles, runtime: FakeRuntime | None = None) -> ExclusiveLeases:
    runtime = runtime or FakeRuntime(node_id=node.id)
    loop = a_reconciler(node.id, "a", runtime, lambda _task, _status: None)
    return ExclusiveLeases(node.consensus, node.network, loop, runtime, files)


async def test_a_lease_is_granted_renewed_and_forgotten_with_its_task(tmp_path: Path) -> None:
    files = LeaseFiles(tmp_path / "leases")
    async with running_nodes(tmp_path, 1) as nodes:
        node = await nodes.led()
        runtime = FakeRuntime(node_id=node.id)
        task, leases = a_task(node.id), leases_of(node, files, runtime)
        running = asyncio.create_task(leases.run())
        await node.consensus.submit(Transaction((), (put(SERVICE.key, SERVICE), put(task.key, task))))

        await until(lambda: files.read(task.id) > boot_clock_s())
        first, fence_moves = files.read(task.id), runtime.fence_moves
        await until(lambda: files.read(task.id) > first and runtime.fence_moves > fence_moves)

        await node.consensus.submit(Transaction((), (Delete(SERVICE.key), Delete(task.key))))
        await until(lambda: not files.directory_for(task.id).exists())
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)


async def test_a_failed_renewal_is_retried_before_the_next_one_is_due(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(exclusive_leases, "RENEWALS_PER_LEASE", 0.001)
    files, obstacle = LeaseFiles(tmp_path / "leases"), tmp_path / "leases"
    obstacle.touch()
    async with running_nodes(tmp_path, 1) as nodes:
        node = await nodes.led()
        task, leases = a_task(node.id), leases_of(node, files)
        await node.consensus.submit(Transaction((), (put(SERVICE.key, SERVICE), put(task.key, task))))
        running = asyncio.create_task(leases.run())
        await until(lambda: leases.counters["renewals_failed"] > 0)

        obstacle.unlink()

        await until(lambda: files.read(task.id) > boot_clock_s())
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)


async def test_stale_lease_files_from_a_previous_agent_are_removed(tmp_path: Path) -> None:
    files = LeaseFiles(tmp_path / "leases")
    async with running_nodes(tmp_path, 1) as nodes:
        node = await nodes.led()
        task = a_task(node.id)
        await node.consensus.submit(Transaction((), (put(SERVICE.key, SERVICE), put(task.key, task))))
        for name in ("t1", "gone"):
            files.write(TaskId(name), boot_clock_s() + 100)

        running = asyncio.create_task(leases_of(node, files).run())
        await until(lambda: not files.directory_for(TaskId("gone")).exists())

        assert files.read(task.id) > boot_clock_s()
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)
