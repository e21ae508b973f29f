"""What is said of a container's end, without an engine."""

import asyncio
import os
from pathlib import Path

from swarmlet.model.ids import TaskId
from swarmlet.node.runtime.cgroups import Cgroups
from swarmlet.node.runtime.interface import ContainerId, ContainerState
from swarmlet.node.runtime.podman.endings import Endings
from swarmlet.node.runtime.podman.engine import Engine
from swarmlet.node.runtime.podman.ledger import Observation

ID = ContainerId("7d1f" * 16)


def an_observation(state: ContainerState, exit_code: int | None = None) -> Observation:
    return Observation(ID, TaskId("t"), state, exit_code, started_at=100.0, pid=42, address="", stop_signal=15)


async def test_the_event_loop_does_not_wait_for_the_kernel_to_open_a_control_groups_file(tmp_path: Path) -> None:
    group = tmp_path / "sys" / f"libpod-{ID}"
    group.mkdir(parents=True)
    os.mkfifo(group / "memory.events")  # opening it waits for a writer
    (tmp_path / "proc/self").mkdir(parents=True)
    (tmp_path / "proc/self/mountinfo").write_text(f"30 1 0:30 / {tmp_path / 'sys'} rw - cgroup2 cgroup2 rw\n")
    (tmp_path / "proc/42").mkdir()
    (tmp_path / "proc/42/cgroup").write_text(f"0::/libpod-{ID}\n")
    endings = Endings(Engine("unix:///nobody", 1), Cgroups(tmp_path / "proc"))
    await endings.began(an_observation(ContainerState.RUNNING))

    endings.process_ended(ID)
    explained = asyncio.create_task(endings.explained(an_observation(ContainerState.EXITED, 137), None))
    await asyncio.to_thread((group / "memory.events").write_text, "oom 1\noom_kill 1\n")

    assert (await explained).exit_reason == "ran out of memory"
