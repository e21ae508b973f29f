"""Tests for mounting volumes on a node: real consensus, a real volume store and node loop, and the fake runtime."""

import asyncio
import shutil
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, cast

import pytest

from swarmlet._util.backoff import Backoff
from swarmlet._util.waiting import subscribe_to_signals
from swarmlet.errors import SwarmletError
from swarmlet.features.volumes.confinement.containers import CopyContainers
from swarmlet.features.volumes.confinement.reports import LimitReports
from swarmlet.features.volumes.confinement.space import CopySpace
from swarmlet.features.volumes.mounts.mounter import VolumeMounter
from swarmlet.features.volumes.mounts.provisioning import ProvisioningRpc
from swarmlet.features.volumes.mounts.seeds import SeedMerger
from swarmlet.features.volumes.mounts.staging import HostPathStager
from swarmlet.features.volumes.storage.store import VolumeStore
from swarmlet.model.frozen import StoredModel
from swarmlet.model.ids import ServiceId, StackName, TaskId
from swarmlet.model.objects import Service, Task
from swarmlet.model.observed import Phase, TaskStatus
from swarmlet.model.policy import SecurityPolicy
from swarmlet.model.releases.features import FEATURE_LEVEL, FeatureLevel
from swarmlet.model.releases.versions import SUPPORTED_LEVEL
from swarmlet.model.spec import Mount, MountKind, ServiceSpec, TaskTemplate
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Delete, Transaction, put
from swarmlet.model.volume_claims import claims_of
from swarmlet.model.volumes import OperationKind, OperationStep, Volume, VolumeOperation
from swarmlet.node.local_tasks import LocalTaskTable
from swarmlet.node.loop import NodeReconciler
from swarmlet.node.runtime.interface import ContainerSpec
from swarmlet.node.settings import NodeSettings
from swarmlet.workloads.controllers.volumes.provisioning import build_volume
from tests.cluster.in_process_nodes import Node, running_nodes, until
from tests.node.node_builders import a_reconciler, stopped
from tests.node.runtime.fake_runtime import FakeRuntime

DATA = Mount(kind=MountKind.VOLUME, source="shop_data", target="/data")
SETTINGS = NodeSettings(restart=Backoff(0.01, 0.01), volume=Backoff(600, 600), exit_doubt_s=0, steady_s=0, drain_s=0)
"""A task that waits for a volume is retried only because something has changed."""


@dataclass
class Host:
    """A follower that runs tasks."""

    node: Node
    runtime: FakeRuntime
    loop: NodeReconciler
    store: VolumeStore
    rpc: ProvisioningRpc
    leader_rpc: ProvisioningRpc

    @property
    def state(self) -> ClusterState:
        return self.node.consensus.replica.state

    def volume(self, name: str = "shop_data") -> Volume:
        return self.state.volumes[name].value

    async def write(self, *objects: StoredModel) -> None:
        await self.node.consensus.submit(Transaction((), tuple(put(stored.key, stored) for stored in objects)))

    def plan(self, id_: str, *mounts: Mount, **spec: Any) -> tuple[Service, Task, list[Volume]]:
        """Return a service with one task and its volumes, as the leader would write them."""
        template = TaskTemplate(image="db:1", mounts=mounts, stop_grace_period_s=600)
        service = Service(
            id=ServiceId("shop.db"),
            stack=StackName("shop"),
            spec=ServiceSpec(name="db", template=template, **spec),
            revision=template.revision(),
        )
        volumes = {
            claim.mount.target: self.volume(claim.name)
            if claim.name in self.state.volumes
            else build_volume(service, claim, self.node.id, 0.0)
            for claim in claims_of(self.state, service, 1)
        }
        refs = {target: volume.ref for target, volume in volumes.items()}
        own = {"service": service.id, "revision": service.revision, "template": template, "volumes": refs}
        return service, Task(id=TaskId(id_), slot=1, node=self.node.id, created_at=0.0, **own), list(volumes.values())

    async def assign(self, id_: str, *mounts: Mount, **spec: Any) -> Task:
        service, task, volumes = self.plan(id_, *mounts, **spec)
        await self.write(service, task, *volumes)
        return task

    async def until_running(self, task: Task) -> ContainerSpec:
        await until(lambda: task.id in self.loop.statuses() and self.loop.statuses()[task.id].phase is Phase.RUNNING)
        return next(held.spec for held in self.runtime.containers.values() if held.spec.task == task.id)

    async def until_pending(self, task: Task, text: str) -> TaskStatus:
        await until(lambda: task.id in self.loop.statuses() and text in self.loop.statuses()[task.id].message)
        assert self.loop.statuses()[task.id].phase is Phase.PENDING
        return self.loop.statuses()[task.id]


@pytest.fixture
async def host(tmp_path: Path) -> AsyncIterator[Host]:
    async with running_nodes(tmp_path, 2) as cluster:
        leader = await cluster.led()
        leader.controllers_stopped.set()
        await leader.consensus.submit(Transaction((), (put(FEATURE_LEVEL, FeatureLevel(level=SUPPORTED_LEVEL)),)))
        node = cluster.follower()
        # Until then, it would write without the fields of the later levels.
        await until(lambda: node.consensus.replica.state.active_feature_level == SUPPORTED_LEVEL)
        rpc = ProvisioningRpc(node.consensus, node.network, node.clocks)
        leader_rpc = ProvisioningRpc(leader.consensus, leader.network, leader.clocks)
        runtime, store, replica = (
            FakeRuntime(node_id=node.id),
            VolumeStore(tmp_path / "volumes"),
            node.consensus.replica,
        )
        seeds = cast("SeedMerger", None)  # tests/features/deployments/plan/test_project_paths.py sends files
        stager = HostPathStager(lambda: replica.state, store, has_containers=False)
        table = LocalTaskTable()
        reports = LimitReports(lambda _limits: None)
        space = CopySpace(node.consensus, store, runtime, table, reports)
        copies = CopyContainers(node.consensus, store.disk, runtime, table, space, reports, lambda: 1 << 30)
        mounter = VolumeMounter("alpha", lambda: replica.state, table, store, runtime, rpc, seeds, stager, copies)
        loop = a_reconciler(node.id, "alpha", runtime, lambda *_: None, settings=SETTINGS, table=table, volumes=mounter)

        async def follow_assignments() -> None:
            with subscribe_to_signals(replica.changed) as changed:
                while True:
                    changed.clear()
                    loop.set_desired_tasks(replica.state.tasks_on(node.id))
                    await changed.wait()

        running = asyncio.gather(loop.run(), follow_assignments(), mounter.remove_disposable_volumes(replica.changed))
        yield Host(node, runtime, loop, store, rpc, leader_rpc)
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)
        await store.close()


async def test_first_mount_provisions_named_volumes_and_those_of_the_image(host: Host) -> None:
    host.runtime.image_volumes["db:1"] = ("/data/", "/data/nested")

    spec = await host.until_running(await host.assign("t1", DATA))

    refs = host.state.tasks[TaskId("t1")].value.volumes
    assert [mount.target for mount in spec.template.mounts] == list(refs) == ["/data", "/data/nested"]
    assert spec.volume_dirs == {target: str(await host.store.mount_path(ref)) for target, ref in refs.items()}
    assert [stored.value.is_provisioned for stored in host.state.volumes.values()] == [True, True]


async def test_volume_of_a_missing_directory_goes_to_its_first_user(host: Host) -> None:
    seeded = DATA.model_copy(update={"seed": "shop:path~data"})
    first = await host.assign("t1", seeded)
    directory = (await host.until_running(first)).volume_dirs["/data"]
    await host.write(stopped(first))

    await host.until_running(await host.assign("t2", seeded))

    assert host.runtime.calls.count(("chown_to_user", directory)) == 1


async def test_copy_from_an_interrupted_first_mount_is_used(host: Host) -> None:
    service, task, (volume,) = host.plan("t1", DATA)
    await host.store.create(volume.ref, volume.volume_class)
    await host.write(service, task, volume)

    assert (await host.until_running(task)).volume_dirs == {"/data": str(await host.store.mount_path(volume.ref))}


async def test_repeated_request_provisions_nothing_that_the_node_has_not_created(host: Host) -> None:
    service, task, _ = host.plan("t1")
    leader = host.node.consensus.leader_id
    await host.write(service, task.model_copy(update={"node": leader}))

    for _ in range(2):
        await host.leader_rpc.report(task.id, ["/data"], [])
    with pytest.raises(SwarmletError, match="not assigned to this node"):
        await host.rpc.report(task.id, [], [stored.value.id for stored in host.state.volumes.values()])

    await host.node.consensus.read_barrier()
    assert [stored.value.is_provisioned for stored in host.state.volumes.values()] == [False]


async def test_missing_copy_is_not_recreated_and_blocks_a_restart(host: Host) -> None:
    task = await host.assign("t1", DATA)
    await host.until_running(task)
    await asyncio.to_thread(shutil.move, host.store.directory, away := host.store.directory.with_name("away"))

    host.runtime.exit(task.id, 1)
    status = await host.until_pending(task, "volume shop_data is not usable on alpha")

    assert "swarmlet volume inspect shop_data" in status.message and not status.crash_looping
    assert await host.store.list_copies() == {}
    await asyncio.to_thread(shutil.move, away, host.store.directory)
    host.loop.recheck_volumes()
    await host.until_running(task)


async def test_task_waits_for_an_operation_and_then_for_its_copy_to_be_unsealed(host: Host) -> None:
    task = await host.assign("t1", DATA)
    await host.until_running(task)
    volume, times = host.volume(), {"started_at": 0.0, "step_since": 0.0}
    move = VolumeOperation(
        id="m", kind=OperationKind.MOVE, stack=volume.stack, volumes=(volume.ref,), step=OperationStep.STOPPING, **times
    )
    await host.write(move, volume.model_copy(update={"operation": move.id}))

    host.runtime.exit(task.id, 1)
    await host.until_pending(task, "has a move in progress")
    await host.store.seal(volume.ref)
    await host.write(volume)
    await host.until_pending(task, "is not usable on alpha")
    await host.store.unseal(volume.ref)
    host.loop.recheck_volumes()

    await host.until_running(task)


async def test_task_of_an_earlier_epoch_is_not_restarted(host: Host) -> None:
    task = await host.assign("t1", DATA)
    await host.until_running(task)
    await host.write(host.volume().model_copy(update={"epoch": 2}))

    host.runtime.exit(task.id, 1)

    await host.until_pending(task, "volume shop_data was moved or restored")


async def test_writer_waits_for_the_container_of_a_deleted_task(host: Host) -> None:
    old = await host.assign("old", DATA)
    host.runtime.ignores_sigterm.add(old.id)
    await host.until_running(old)
    await host.node.consensus.submit(Transaction((), (Delete(old.key),)))

    reader = await host.assign("reader", DATA.model_copy(update={"read_only": True}))
    new = await host.assign("new", DATA)

    await host.until_running(reader)
    await host.until_pending(new, "waiting for task old to stop, which may still write to volume shop_data")
    host.runtime.exit(old.id, 0)
    await host.until_running(new)


async def test_host_path_is_created_only_for_its_first_mount(host: Host, tmp_path: Path) -> None:
    path = tmp_path / "srv/db-1"
    task = await host.assign(
        "t1", Mount(kind=MountKind.BIND, source=f"{tmp_path}/srv/db-{{{{.Task.Slot}}}}", target="/d")
    )

    (mount,) = (await host.until_running(task)).template.mounts
    assert mount.source == str(path) and not mount.may_create_source_directory
    path.rmdir()
    host.runtime.exit(task.id, 1)

    await host.until_pending(task, f"{path} is missing on alpha")
    assert not path.exists()


async def test_disposable_volume_is_removed_with_its_service(host: Host) -> None:
    host.runtime.image_volumes["db:1"] = ("/cache",)
    task = await host.assign("t1", DATA, pin_to_data=False)
    assert (await host.until_running(task)).volume_dirs == host.state.volumes == {}
    host.runtime.calls.clear()

    await host.node.consensus.submit(Transaction((), (Delete(task.key), Delete(host.state.services[task.service].key))))

    await until(lambda: ("remove_disposable_volumes", "") in host.runtime.calls)
    assert host.runtime.containers == {}


async def test_link_below_an_allowed_prefix_is_not_followed(host: Host, tmp_path: Path) -> None:
    allowed, outside = tmp_path / "allowed", tmp_path / "outside"
    allowed.mkdir()
    outside.mkdir()
    (allowed / "link").symlink_to(outside)
    await host.write(SecurityPolicy(scope="shop", host_paths=(str(allowed),)))

    task = await host.assign("t1", Mount(kind=MountKind.BIND, source=f"{allowed}/link/data", target="/data"))

    await host.until_pending(task, f"{allowed}/link is a symbolic link")
    assert list(outside.iterdir()) == []


@pytest.mark.parametrize(("host_names", "expected"), [({"db-1": "0f82"}, "0f82"), ({"web-1": "0f82"}, "db-1")])
async def test_replica_keeps_its_host_name_from_before_an_adoption(
    host: Host, host_names: dict[str, str], expected: str
) -> None:
    service, task, (volume,) = host.plan("t1", Mount(kind=MountKind.VOLUME, source="shop_data", target="/data"))
    await host.write(service, task, volume.model_copy(update={"host_names": host_names}))

    assert (await host.until_running(task)).replica_host_name == expected
