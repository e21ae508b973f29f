"""Tests that exclusive tasks run only while they hold a lease, even without the agent."""

import asyncio
import fcntl
import os
import signal
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from swarmlet.model.exclusive import KILL_S
from swarmlet.model.ids import TaskId
from swarmlet.node.runtime.interface import LEASE_EXPIRED_EXIT_CODE, ContainerFailed, ContainerId, ContainerState
from swarmlet.node.runtime.lease_files import LEASES_DIR, LeaseFiles, boot_clock_s
from swarmlet.node.runtime.process import supervisor
from tests.node.runtime.podman_service import PodmanService
from tests.node.runtime.runtime_builders import (
    RuntimeHarness,
    a_spec,
    all_lines,
    create_and_start,
    eventually,
    inspect_container,
    texts,
)

STUBBORN = "trap '' TERM INT HUP; (trap '' TERM; while :; do sleep 1; done) & while :; do sleep 1; done"


@pytest.fixture(params=[pytest.param("podman", marks=pytest.mark.engine), "process"])
def guarded(request: pytest.FixtureRequest) -> RuntimeHarness:
    world: RuntimeHarness = request.getfixturevalue("podman" if request.param == "podman" else "processes")
    return world


def leases_of(world: RuntimeHarness, tmp_path: Path) -> LeaseFiles:
    return LeaseFiles(tmp_path / ("state-test" if world.kind == "podman" else "state") / LEASES_DIR)


async def leased(world: RuntimeHarness, tmp_path: Path, seconds: float, script: str, **template: Any) -> ContainerId:
    spec = a_spec(world, script, exclusive=True, **template)
    leases_of(world, tmp_path).write(spec.task, boot_clock_s() + seconds)
    return await create_and_start(world, spec)


async def lease_ends_in(world: RuntimeHarness, tmp_path: Path, container_id: ContainerId, seconds: float) -> float:
    """Set the lease to expire in `seconds`, and return the expiry as a guard reads it.

    Short leases are written after the start, because starting may take longer than the lease.
    """
    leases, task = leases_of(world, tmp_path), (await inspect_container(world.runtime, container_id)).task
    leases.write(task, boot_clock_s() + seconds)
    return leases.read(task)


async def ended(world: RuntimeHarness, container_id: ContainerId) -> int | None:
    async def is_so() -> bool:
        return (await inspect_container(world.runtime, container_id)).state is ContainerState.EXITED

    await eventually(is_so)
    return (await inspect_container(world.runtime, container_id)).exit_code


async def test_leased_task_runs_normally_and_keeps_its_exit_code(guarded: RuntimeHarness, tmp_path: Path) -> None:
    container_id = await leased(guarded, tmp_path, 60, "echo ready; exit 3")

    assert await ended(guarded, container_id) == 3
    assert texts(await all_lines(guarded.runtime, container_id)) == ["ready"]


async def test_stop_signal_reaches_the_guarded_task(guarded: RuntimeHarness, tmp_path: Path) -> None:
    script = "trap 'echo bye; exit 4' TERM; echo ready; while :; do sleep 0.1; done"
    container_id = await leased(guarded, tmp_path, 60, script)

    async def is_ready() -> bool:
        return texts(await all_lines(guarded.runtime, container_id)) == ["ready"]

    await eventually(is_ready)
    await guarded.runtime.stop(container_id, 10)

    assert await ended(guarded, container_id) == 4
    assert "bye" in texts(await all_lines(guarded.runtime, container_id))


async def test_task_ignoring_signals_is_killed_promptly_when_its_lease_expires(
    guarded: RuntimeHarness, tmp_path: Path
) -> None:
    container_id = await leased(guarded, tmp_path, 60, STUBBORN)
    until = await lease_ends_in(guarded, tmp_path, container_id, 2)

    assert await ended(guarded, container_id) == LEASE_EXPIRED_EXIT_CODE

    assert until <= boot_clock_s() <= until + KILL_S + 1, "with a second for the test to see it"


async def test_renewed_lease_keeps_the_task_running(guarded: RuntimeHarness, tmp_path: Path) -> None:
    container_id = await leased(guarded, tmp_path, 60, "sleep 600")
    await lease_ends_in(guarded, tmp_path, container_id, 2.5)
    await asyncio.sleep(0.5)  # the guard checks the old lease twice before it is renewed
    until = await lease_ends_in(guarded, tmp_path, container_id, 4)

    assert await ended(guarded, container_id) == LEASE_EXPIRED_EXIT_CODE

    assert boot_clock_s() >= until


async def test_lease_expiry_is_enforced_without_the_agent(guarded: RuntimeHarness, tmp_path: Path) -> None:
    """This simulates a killed agent, which can no longer stop the task."""
    world = replace(guarded, runtime=guarded.another())
    container_id = await leased(world, tmp_path, 60, "sleep 600")
    await lease_ends_in(world, tmp_path, container_id, 2)
    await world.runtime.close()

    assert await ended(guarded, container_id) == LEASE_EXPIRED_EXIT_CODE


async def test_a_container_without_a_lease_runs_nothing(podman: RuntimeHarness, tmp_path: Path) -> None:
    container_id = await leased(podman, tmp_path, -1, "echo ran")

    assert await ended(podman, container_id) == LEASE_EXPIRED_EXIT_CODE
    assert texts(await all_lines(podman.runtime, container_id)) == []


@pytest.mark.engine
async def test_a_guarded_task_runs_the_image_s_program_and_not_busybox_s(
    podman: RuntimeHarness, podman_engine: PodmanService, tmp_path: Path
) -> None:
    program = "mkdir /own && printf '#!/bin/sh\\necho own $*\\n' >/own/sleep && chmod +x /own/sleep"
    image = await asyncio.to_thread(podman_engine.build, "own-sleep", f"RUN {program}", "ENV PATH=/own:/bin")

    container_id = await leased(podman, tmp_path, 60, "", image=image, entrypoint=("sleep",), command=("0",))

    assert await ended(podman, container_id) == 0
    assert texts(await all_lines(podman.runtime, container_id)) == ["own 0"]


async def test_a_process_without_a_lease_is_not_started(processes: RuntimeHarness, tmp_path: Path) -> None:
    with pytest.raises(ContainerFailed, match="no lease"):
        await leased(processes, tmp_path, -1, "echo ran")


async def test_a_guard_needs_no_root_and_no_process_of_its_own(podman: RuntimeHarness, tmp_path: Path) -> None:
    container_id = await leased(podman, tmp_path, 60, "id -u; exec sleep 600", user="1000", read_only=True)

    async def has_printed() -> bool:
        return bool(await all_lines(podman.runtime, container_id))

    await eventually(has_printed)
    await lease_ends_in(podman, tmp_path, container_id, 1)

    assert await ended(podman, container_id) == LEASE_EXPIRED_EXIT_CODE
    assert texts(await all_lines(podman.runtime, container_id)) == ["1000"]


async def test_killing_the_guard_kills_the_task(
    podman: RuntimeHarness, podman_engine: PodmanService, tmp_path: Path
) -> None:
    container_id = await leased(podman, tmp_path, 60, STUBBORN)

    await podman.runtime.stop(container_id, 0)

    assert await ended(podman, container_id) == 137


async def wait_for_lines(world: RuntimeHarness, container_id: ContainerId) -> list[str]:
    await ended(world, container_id)
    return texts(await all_lines(world.runtime, container_id))


async def test_a_lease_changes_nothing_that_a_program_can_see(podman: RuntimeHarness, tmp_path: Path) -> None:
    script = "echo $$; tr '\\0' '\\n' </proc/1/environ | grep -v HOSTNAME= | sort; grep ^Sig[IB] /proc/1/status"
    environment = {"discovery.type": "single-node", "my-setting": "on", "until": "mine"}

    plain = await create_and_start(podman, a_spec(podman, script, environment=environment))
    guarded = await leased(podman, tmp_path, 60, script, environment=environment)

    lines = await wait_for_lines(podman, guarded)
    assert lines[0] == "1" and "discovery.type=single-node" in lines
    assert lines == await wait_for_lines(podman, plain)


async def test_nobody_else_can_start_a_leased_container(podman: RuntimeHarness, tmp_path: Path) -> None:
    container_id = await leased(podman, tmp_path, 60, "echo ran")
    await ended(podman, container_id)
    runtime: Any = podman.runtime

    with pytest.raises(ContainerFailed):
        await runtime.engine.start_container(container_id)
    assert await wait_for_lines(podman, container_id) == ["ran"]

    await runtime.start(container_id)
    assert await wait_for_lines(podman, container_id) == ["ran", "ran"]


def list_guards(container_id: ContainerId) -> list[int]:
    commands = {int(path.parent.name): path for path in Path("/proc").glob("[0-9]*/cmdline")}
    pids = []
    for pid, path in commands.items():
        with suppress(OSError):
            command = path.read_text()
            pids += [pid] if "guard_process" in command and container_id in command else []
    return pids


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
async def test_a_guard_outlasts_a_request_to_end_and_is_replaced_after_a_kill(
    podman: RuntimeHarness, tmp_path: Path, number: int
) -> None:
    container_id = await leased(podman, tmp_path, 60, STUBBORN)
    for pid in list_guards(container_id):
        os.kill(pid, number)

    async def has_new_guard() -> bool:
        podman.runtime.move_fences()
        return bool(list_guards(container_id))

    if number == signal.SIGKILL:
        await eventually(lambda: asyncio.sleep(0, not list_guards(container_id)))
        await eventually(has_new_guard)
    await lease_ends_in(podman, tmp_path, container_id, 1)

    assert await ended(podman, container_id) == LEASE_EXPIRED_EXIT_CODE
    await eventually(lambda: asyncio.sleep(0, not list_guards(container_id)))


def test_a_task_that_locks_its_lease_file_does_not_block_the_agent(tmp_path: Path) -> None:
    leases, task = LeaseFiles(tmp_path), TaskId("one")
    leases.write(task, 1.0)
    with (tmp_path / task / "until").open() as file:
        fcntl.fcntl(file, fcntl.F_SETSIG, signal.SIGURG)  # ignored, unlike SIGIO
        fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_WRLCK)

        assert leases.read(task) == 0.0
        leases.write(task, 2.0)
        assert leases.read(task) == 2.0


def test_lease_from_another_boot_is_invalid(tmp_path: Path) -> None:
    leases, task = LeaseFiles(tmp_path), TaskId("one")
    leases.write(task, 100.0)
    assert leases.read(task) == 100.0

    (tmp_path / task / "until").write_text("another-boot 10000\n")

    assert leases.read(task) == 0.0
    assert leases.read(TaskId("none")) == 0.0


def test_leases_of_deleted_tasks_are_removed(tmp_path: Path) -> None:
    leases = LeaseFiles(tmp_path / "leases")
    leases.remove_all_except(())
    leases.write(TaskId("one"), 1.0)
    leases.write(TaskId("two"), 1.0)

    leases.remove_all_except({TaskId("two")})

    assert [path.name for path in (tmp_path / "leases").iterdir()] == ["two"]


def test_both_guards_use_the_same_exit_code_for_an_expired_lease() -> None:
    assert supervisor.LEASE_EXPIRED_EXIT_CODE == LEASE_EXPIRED_EXIT_CODE
