"""Tests that the kernel cuts off a task whose lease has ended, even if its guard does not get to run."""

import os
import signal
import socket
from asyncio import to_thread
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

import pytest
from msgspec.structs import replace

from swarmlet.model.ids import TaskId
from swarmlet.node.runtime.interface import ContainerId, Runtime
from swarmlet.node.runtime.lease_files import LEASES_DIR, LeaseFiles, boot_clock_s
from swarmlet.node.runtime.podman.runtime import PodmanRuntime
from tests.node.runtime.conftest import NODE
from tests.node.runtime.podman_service import PodmanService
from tests.node.runtime.runtime_builders import RuntimeHarness, a_spec, create_and_start, eventually, inspect_container
from tests.node.runtime.test_guard import list_guards

pytestmark = pytest.mark.engine

POD = "swarmlet-pod-demo.front-1"
LONG_S, EXPIRED_S = 600.0, -5.0


@dataclass
class Server:
    """A container that listens on a port."""

    id: ContainerId
    task: TaskId
    address: tuple[str, int]

    def accepts(self) -> bool:
        try:
            socket.create_connection(self.address, 1.0).close()
        except OSError:
            return False
        return True

    async def wait_until(self, runtime: Runtime, *, accepts: bool) -> None:
        async def is_so() -> bool:
            runtime.move_fences()
            return await to_thread(self.accepts) == accepts

        await eventually(is_so)


@dataclass
class Host:
    world: RuntimeHarness
    engine: PodmanService
    state_dir: Path
    cleanup: ExitStack

    def lease(self, task: TaskId, seconds: float) -> None:
        LeaseFiles(self.state_dir / LEASES_DIR).write(task, boot_clock_s() + seconds)

    async def serve(self, port: int, *, is_leased: bool, pod: str = "") -> Server:
        """Start a server. Its guard, if any, is stopped, like one that is still waiting for a CPU."""
        spec = replace(a_spec(self.world, f"exec busybox httpd -f -p {port}", exclusive=is_leased), pod=pod)
        if is_leased:
            self.lease(spec.task, LONG_S)
        id_ = await create_and_start(self.world, spec)
        server = Server(id_, spec.task, ((await inspect_container(self.world.runtime, id_)).address, port))
        await server.wait_until(self.world.runtime, accepts=True)
        if is_leased:
            for pid in list_guards(id_):
                os.kill(pid, signal.SIGSTOP)
                self.cleanup.callback(os.kill, pid, signal.SIGCONT)
        return server


@pytest.fixture
def host(podman: RuntimeHarness, podman_engine: PodmanService, tmp_path: Path) -> Iterator[Host]:
    with ExitStack() as cleanup:
        yield Host(podman, podman_engine, tmp_path / "state-test", cleanup)


async def test_a_task_is_cut_off_when_its_lease_ends_without_its_guard_or_agent(host: Host) -> None:
    runtime = host.world.runtime
    leased, neighbor = await host.serve(80, is_leased=True), await host.serve(80, is_leased=False)
    # Closing and reopening the fence shows when the short lease has reached the kernel.
    host.lease(leased.task, EXPIRED_S)
    await leased.wait_until(runtime, accepts=False)
    host.lease(leased.task, 10)
    until_s = boot_clock_s() + 9
    await leased.wait_until(runtime, accepts=True)

    async def is_cut_off() -> bool:
        return not await to_thread(leased.accepts)

    await eventually(is_cut_off)

    assert boot_clock_s() > until_s
    assert await to_thread(neighbor.accepts)


async def test_the_next_agent_moves_the_fence_while_podman_is_down(host: Host) -> None:
    leased = await host.serve(80, is_leased=True)
    host.lease(leased.task, EXPIRED_S)
    await leased.wait_until(host.world.runtime, accepts=False)

    host.lease(leased.task, LONG_S)
    successor = PodmanRuntime(f"unix://{host.state_dir}/absent.sock", "test", NODE, host.state_dir)
    try:
        await leased.wait_until(successor, accepts=True)
    finally:
        await successor.close()


async def test_a_pod_is_reachable_again_once_its_leased_member_is_gone(host: Host) -> None:
    runtime = host.world.runtime
    sidecar, leased = await host.serve(81, is_leased=False, pod=POD), await host.serve(80, is_leased=True, pod=POD)
    host.lease(leased.task, EXPIRED_S)
    await sidecar.wait_until(runtime, accepts=False)

    await runtime.remove(leased.id)

    await sidecar.wait_until(runtime, accepts=True)
