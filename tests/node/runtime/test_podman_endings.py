"""Tests for determining a container's exit reason, without an engine."""

import asyncio
import os
from pathlib import Path

import pytest

from swarmlet.model.ids import TaskId
from swarmlet.node.runtime.cgroups import CgroupReader
from swarmlet.node.runtime.interface import ContainerId, ContainerState
from swarmlet.node.runtime.podman import observer
from swarmlet.node.runtime.podman.engine import PodmanEngine
from swarmlet.node.runtime.podman.exit_reasons import ExitReasonTracker, parse_exec_failure
from swarmlet.node.runtime.podman.state_cache import ContainerObservation
from tests.node.runtime.runtime_builders import RuntimeHarness, a_spec, all_lines, create_and_start, eventually

ID = ContainerId("7d1f" * 16)


def an_observation(state: ContainerState, exit_code: int | None = None) -> ContainerObservation:
    return ContainerObservation(ID, TaskId("t"), state, exit_code, started_at=100.0, pid=42, address="", stop_signal=15)


async def test_opening_a_cgroup_file_does_not_block_the_event_loop(tmp_path: Path) -> None:
    group = tmp_path / "sys" / f"libpod-{ID}"
    group.mkdir(parents=True)
    os.mkfifo(group / "memory.events")  # opening it waits for a writer
    (tmp_path / "proc/self").mkdir(parents=True)
    (tmp_path / "proc/self/mountinfo").write_text(f"30 1 0:30 / {tmp_path / 'sys'} rw - cgroup2 cgroup2 rw\n")
    (tmp_path / "proc/42").mkdir()
    (tmp_path / "proc/42/cgroup").write_text(f"0::/libpod-{ID}\n")
    endings = ExitReasonTracker(PodmanEngine("unix:///nobody", 1), CgroupReader(tmp_path / "proc"))
    await endings.on_container_started(an_observation(ContainerState.RUNNING))

    endings.on_process_exited(ID)
    explained = asyncio.create_task(endings.add_exit_reason(an_observation(ContainerState.EXITED, 137), None))
    await asyncio.to_thread((group / "memory.events").write_text, "oom 1\noom_kill 1\n")

    assert (await explained).exit_reason == "ran out of memory"


async def test_after_a_reboot_only_a_program_that_exited_by_itself_has_an_exit_code(
    podman: RuntimeHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    finished = await create_and_start(podman, a_spec(podman, "exit 0"))
    interrupted = await create_and_start(podman, a_spec(podman, "trap 'exit 0' TERM; echo up; sleep 600 & wait"))
    await eventually(lambda: all_lines(podman.runtime, interrupted))
    await podman.runtime.stop(interrupted, grace_s=30)
    assert {container.exit_code for container in await podman.runtime.list()} == {0}

    monkeypatch.setattr(observer, "boot_clock_s", lambda: 0.0)
    after_reboot = podman.another()
    exit_codes = {container.id: container.exit_code for container in await after_reboot.list()}
    await after_reboot.close()

    assert exit_codes == {finished: 0, interrupted: None}


@pytest.mark.parametrize(
    ("message", "exit_code"),
    [
        ('runc create failed: exec: "serve": executable file not found in $PATH', 127),
        ('runc create failed: exec: "/etc": is a directory', 126),
        ("crun: executable file `serve` not found in $PATH: No such file or directory: OCI runtime attempted", 127),
        ("crun: open executable: Permission denied: OCI permission denied", 126),
        ("crun: open executable: Operation not permitted: OCI permission denied", 126),
        ("exec container process `/serve`: Exec format error", 126),
        ("exec container process (missing dynamic library?) `/serve`: No such file or directory", 127),
        ("crun: mount `/srv` to `/srv`: Permission denied", None),
    ],
)
def test_program_that_runc_or_crun_cannot_execute_gets_the_status_of_a_shell(
    message: str, exit_code: int | None
) -> None:
    failure = parse_exec_failure(message)

    assert (failure[0] if failure else None) == exit_code
