"""Tests specific to the process runtime: image directories, ports, adoption, unsupported options and log limits."""

import asyncio
import errno
import json
import os
import re
import signal
from contextlib import aclosing
from pathlib import Path
from typing import Any

import pytest

from swarmlet.model.ids import NodeId
from swarmlet.model.service.container import ContainerOptions, NetworkMode
from swarmlet.model.spec import HealthCheck, HttpProbe, Mount, MountKind
from swarmlet.node.runtime.interface import (
    ContainerFailed,
    ContainerId,
    ContainerState,
    EventKind,
    ExecTimedOut,
    HostResourcesExhausted,
    ImageUnavailable,
)
from swarmlet.node.runtime.log_files import read_lines
from swarmlet.node.runtime.process.state_dir import ContainerStateDir, ProcessIdentity, ProcessRun
from swarmlet.node.runtime.process.supervisor import RotatingLog, process_start_ticks
from tests.node.runtime.no_images import NO_IMAGES
from tests.node.runtime.runtime_builders import (
    DEADLINE_S,
    RuntimeHarness,
    a_spec,
    all_command_lines,
    all_lines,
    create_and_start,
    eventually,
    inspect_container,
    next_event,
    shell,
    texts,
)


def folder_of(tmp_path: Path, container_id: ContainerId) -> ContainerStateDir:
    return ContainerStateDir(tmp_path / "state" / "containers" / container_id)


def run_of(tmp_path: Path, container_id: ContainerId) -> ProcessRun:
    run = folder_of(tmp_path, container_id).read_run()
    assert run is not None
    return run


def ended(world: RuntimeHarness, container_id: ContainerId) -> Any:
    async def check() -> bool:
        return (await inspect_container(world.runtime, container_id)).state is ContainerState.EXITED

    return check


async def run_to_end(world: RuntimeHarness, script: str, **template: Any) -> list[str]:
    container_id = await create_and_start(world, a_spec(world, script, **template))
    await eventually(ended(world, container_id))
    return texts(await all_lines(world.runtime, container_id))


async def test_an_image_is_a_folder_with_programs(processes: RuntimeHarness, tmp_path: Path) -> None:
    program = tmp_path / "images" / "greeter" / "bin" / "greet"
    program.parent.mkdir(parents=True)
    program.write_text("#!/bin/sh\necho hello from $(pwd)\n")
    program.chmod(0o755)

    assert await run_to_end(processes, "", image="greeter", command=("greet",)) == [
        f"hello from {tmp_path / 'images' / 'greeter'}"
    ]


async def test_a_missing_image_names_the_folder_it_should_be_in(processes: RuntimeHarness, tmp_path: Path) -> None:
    with pytest.raises(ImageUnavailable, match=re.escape(str(tmp_path / "images" / "nginx" / "1"))):
        await processes.runtime.ensure_image(NO_IMAGES, "nginx:1")
    with pytest.raises(ImageUnavailable, match=r"without '\.\.'"):
        await processes.runtime.ensure_image(NO_IMAGES, "../../etc")


async def test_ports_are_given_by_the_environment(processes: RuntimeHarness) -> None:
    probed = HealthCheck(probe=HttpProbe(port=9000))
    spec = a_spec(
        processes, "echo $PORT $PORT_8080 $PORT_80 $PORT_9000; exec sleep 600", ports=(8080, 80), health_check=probed
    )
    container_id = await create_and_start(processes, spec)

    endpoints = (await inspect_container(processes.runtime, container_id)).endpoints
    async with asyncio.timeout(DEADLINE_S), aclosing(processes.runtime.logs(container_id, None, True)) as lines:
        printed = [int(word) for word in (await anext(lines)).text.split()]

    assert [endpoint.target_port for endpoint in endpoints] == [8080, 80, 9000]
    assert printed == [endpoints[0].port, *(endpoint.port for endpoint in endpoints)]
    assert {endpoint.host for endpoint in endpoints} == {"127.0.0.1"}


async def test_exit_while_no_agent_runs_is_seen_by_the_next_agent(processes: RuntimeHarness, tmp_path: Path) -> None:
    spec = a_spec(processes, "read -r line < gate; exit 5", working_dir="")
    container_id = await processes.runtime.create(spec)
    gate = folder_of(tmp_path, container_id).ensure_working_dir(None) / "gate"
    os.mkfifo(gate)
    await processes.runtime.start(container_id)
    await processes.runtime.close()

    await asyncio.to_thread(gate.write_text, "go\n")
    returned = processes.another()
    async with aclosing(returned.events()) as events:
        await anext(events)
        processes.runtime = returned
        await eventually(ended(processes, container_id))

    assert (await inspect_container(returned, container_id)).exit_code == 5


async def test_killing_the_supervisor_kills_its_task(processes: RuntimeHarness, tmp_path: Path) -> None:
    async with aclosing(processes.runtime.events()) as events:
        await anext(events)
        container_id = await create_and_start(processes, a_spec(processes))
        run = run_of(tmp_path, container_id)

        os.kill(run.supervisor.pid, signal.SIGKILL)
        event = await next_event(events, EventKind.EXITED, container_id)

    assert event.exit_code is None

    async def gone() -> bool:
        return _is_gone(run.process.pid)

    await eventually(gone)


async def test_sigterm_to_the_supervisor_reaches_the_whole_group(processes: RuntimeHarness, tmp_path: Path) -> None:
    script = "trap 'exit 9' TERM; echo ready; while true; do sleep 0.02; done"
    container_id = await create_and_start(processes, a_spec(processes, script))
    async with asyncio.timeout(DEADLINE_S), aclosing(processes.runtime.logs(container_id, None, True)) as lines:
        await anext(lines)

    os.kill(run_of(tmp_path, container_id).supervisor.pid, signal.SIGTERM)

    await eventually(ended(processes, container_id))
    assert (await inspect_container(processes.runtime, container_id)).exit_code == 9


async def test_children_left_behind_end_with_their_task(processes: RuntimeHarness) -> None:
    printed = await run_to_end(processes, "sleep 600 & echo $!")

    async def gone() -> bool:
        return _is_gone(int(printed[0]))

    await eventually(gone)


async def test_start_fails_for_a_missing_command(processes: RuntimeHarness) -> None:
    container_id = await processes.runtime.create(a_spec(processes, command=("/no/such/program",)))

    with pytest.raises(ContainerFailed, match="/no/such/program: No such file or directory"):
        await processes.runtime.start(container_id)

    assert (await inspect_container(processes.runtime, container_id)).state is ContainerState.CREATED


async def one_whose_start_is_given_up(processes: RuntimeHarness, script: str) -> ContainerId:
    """Create a container, begin to start it, and cancel the caller midway."""
    container_id = await processes.runtime.create(a_spec(processes, script))
    starting = asyncio.create_task(processes.runtime.start(container_id))
    await asyncio.sleep(0.01)
    starting.cancel()
    return container_id


async def test_cancelled_start_completes_and_is_not_repeated(processes: RuntimeHarness) -> None:
    container_id = await one_whose_start_is_given_up(processes, "exec sleep 611")

    await processes.runtime.start(container_id)

    async def sleeps() -> bool:
        """The start returns once the shell runs, which is before it execs `sleep`."""
        return any(line.startswith("sleep 611") for line in all_command_lines())

    await eventually(sleeps)
    its = [line.strip() for line in all_command_lines() if line.startswith(("sleep 611", "sh -c exec sleep 611"))]
    assert its == ["sleep 611"]


async def test_a_removal_waits_for_a_start_that_is_under_way(processes: RuntimeHarness) -> None:
    container_id = await one_whose_start_is_given_up(processes, "exec sleep 614")

    await processes.runtime.remove(container_id)

    assert not [line for line in all_command_lines() if "sleep 614" in line]


async def test_a_start_that_can_not_be_recorded_leaves_no_process(processes: RuntimeHarness, tmp_path: Path) -> None:
    """This simulates a full disk."""
    container_id = await processes.runtime.create(a_spec(processes, "exec sleep 612"))
    (folder_of(tmp_path, container_id).path / "run.new").mkdir()

    with pytest.raises(ContainerFailed, match=r"run can't be written: Is a directory"):
        await processes.runtime.start(container_id)

    async def all_are_gone() -> bool:
        """The supervisor reports the failure before it exits."""
        return not [line for line in all_command_lines() if "sleep 612" in line]

    await eventually(all_are_gone)


async def test_a_container_that_can_not_be_made_leaves_no_folder(
    processes: RuntimeHarness, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(*_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(Path, "write_text", full)

    with pytest.raises(HostResourcesExhausted, match="No space left on device"):
        await processes.runtime.create(a_spec(processes))

    assert list((tmp_path / "state" / "containers").iterdir()) == []


async def test_cancelled_exec_is_killed_with_its_children(processes: RuntimeHarness) -> None:
    container_id = await create_and_start(processes, a_spec(processes))
    running = asyncio.create_task(processes.runtime.execute(container_id, shell("setsid sleep 613 & sleep 613"), 60))

    async def runs() -> bool:
        return len([line for line in all_command_lines() if line.startswith("sleep 613")]) == 2

    await eventually(runs)
    running.cancel()
    await asyncio.wait([running])

    assert not [line for line in all_command_lines() if "sleep 613" in line]


@pytest.mark.parametrize(
    ("template", "named"),
    [
        ({"mounts": (Mount(kind=MountKind.BIND, source="/", target="/x"),)}, "mounts"),
        ({"read_only": True}, "read_only"),
        ({"cap_add": ("NET_ADMIN",), "cap_drop": ("ALL",)}, "cap_add, cap_drop"),
    ],
)
async def test_unsupported_template_fields_are_refused_by_name(
    processes: RuntimeHarness, template: dict[str, Any], named: str
) -> None:
    with pytest.raises(ContainerFailed, match=f"does not support {named}"):
        await processes.runtime.create(a_spec(processes, **template))


async def test_a_task_without_a_command_is_refused(processes: RuntimeHarness) -> None:
    container_id = await processes.runtime.create(a_spec(processes, command=None))

    with pytest.raises(ContainerFailed, match="set `command`"):
        await processes.runtime.start(container_id)


async def test_an_unknown_user_is_refused(processes: RuntimeHarness) -> None:
    with pytest.raises(ContainerFailed, match="no user nobody-has-this-name"):
        await processes.runtime.create(a_spec(processes, user="nobody-has-this-name"))


@pytest.mark.root
async def test_a_process_runs_as_its_user(processes: RuntimeHarness) -> None:
    assert await run_to_end(processes, "id -u; id -g; touch mine && echo writes", user="65534:65534") == [
        "65534",
        "65534",
        "writes",
    ]


async def test_exec_uses_the_environment_of_the_task(processes: RuntimeHarness) -> None:
    container_id = await create_and_start(processes, a_spec(processes, environment={"GREETING": "hi"}, ports=(80,)))
    (endpoint,) = (await inspect_container(processes.runtime, container_id)).endpoints

    result = await processes.runtime.execute(container_id, shell("echo $GREETING $PORT; exit 4"), 20)

    assert (result.exit_code, result.output) == (4, f"hi {endpoint.port}\n")
    assert (await processes.runtime.execute(container_id, ("/no/such/program",), 20)).exit_code == 127


async def test_timed_out_exec_is_killed_with_its_children(processes: RuntimeHarness) -> None:
    container_id = await create_and_start(processes, a_spec(processes))

    with pytest.raises(ExecTimedOut, match="timed out after"):
        await processes.runtime.execute(container_id, shell("setsid sleep 607 & sleep 607"), 0.3)

    assert not [line for line in all_command_lines() if "sleep 607" in line]


async def test_log_size_is_bounded_and_the_newest_lines_are_kept(tmp_path: Path) -> None:
    log = RotatingLog(str(tmp_path), bytes_max=4_000)
    for number in range(1_000):
        log.write(b"o", b"line %d" % number)

    lines = [line.text async for line in read_lines(tmp_path / "log", None, follow=False, is_running=lambda: False)]

    assert _bytes_in(tmp_path) <= 4_000
    assert lines[-1] == "line 999"
    assert len(lines) > 50


async def test_follower_continues_across_log_rotation(tmp_path: Path) -> None:
    log = RotatingLog(str(tmp_path), bytes_max=2_000)
    log.write(b"o", b"line 0")
    running = True
    got: list[str] = []

    async with (
        asyncio.timeout(DEADLINE_S),
        aclosing(read_lines(tmp_path / "log", None, True, lambda: running)) as lines,
    ):
        async for line in lines:
            got.append(line.text)
            if len(got) < 100:
                log.write(b"e", b"line %d" % len(got))
            else:
                running = False

    assert got == [f"line {number}" for number in range(100)]
    assert (tmp_path / "log.1").exists()


def test_reused_pid_is_not_the_same_process() -> None:
    me = os.getpid()

    assert ProcessIdentity(me, process_start_ticks(me)).alive
    assert not ProcessIdentity(me, process_start_ticks(me) + 1).alive


async def test_spec_survives_a_round_trip_through_the_state_directory(
    tmp_path: Path, processes: RuntimeHarness
) -> None:
    node = NodeId("00000000000000aa")
    spec = a_spec(processes, environment={"A": "b"}, ports=(80,))
    folder = ContainerStateDir(tmp_path / "c1")

    folder.create(spec, "test", node)

    assert folder.read_spec("test", node) == spec
    assert folder.read_spec("other", node) is None


async def test_state_directory_is_compatible_across_releases(tmp_path: Path, processes: RuntimeHarness) -> None:
    node = NodeId("00000000000000aa")
    spec = a_spec(processes, environment={"A": "b"})
    folder = ContainerStateDir(tmp_path / "c1")
    folder.create(spec, "test", node)
    file = folder.path / "spec"
    written = json.loads(file.read_text())

    assert "pod" not in written["template"], "what has its default is not written: older agents may not know it"
    written["template"]["gadget"] = 1
    file.write_text(json.dumps(written))
    assert folder.read_spec("test", node) == spec, "what a newer one wrote is left out"


def _is_gone(pid: int) -> bool:
    """Treat a zombie as gone, since nothing reaps orphans in a container without an init."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "Z"
    except OSError:
        return True


def _bytes_in(folder: Path) -> int:
    return sum(file.stat().st_size for file in folder.iterdir())


@pytest.mark.parametrize(
    ("asked", "named"),
    [
        ({"options": ContainerOptions(hostname="box", dns=("192.0.2.1",))}, "hostname, dns"),
        ({"options": ContainerOptions(privileged=True)}, "privileged"),
        ({"options": ContainerOptions(network=NetworkMode.NONE)}, "network_mode: none"),
    ],
)
async def test_container_only_options_are_refused_by_name(
    processes: RuntimeHarness, asked: dict[str, Any], named: str
) -> None:
    with pytest.raises(ContainerFailed, match=f"does not support {named}:"):
        await processes.runtime.create(a_spec(processes, **asked))


async def test_options_that_are_harmless_for_a_process_are_ignored(processes: RuntimeHarness) -> None:
    options = ContainerOptions(init=True, annotations={"a": "b"}, network=NetworkMode.HOST)

    assert await run_to_end(processes, "echo ran", options=options) == ["ran"]


async def test_process_is_stopped_with_its_configured_stop_signal(processes: RuntimeHarness) -> None:
    script = "trap 'exit 7' USR1; echo up; while :; do sleep 0.02; done"
    container_id = await create_and_start(
        processes, a_spec(processes, script, options=ContainerOptions(stop_signal=10))
    )

    async def is_up() -> bool:
        return texts(await all_lines(processes.runtime, container_id)) == ["up"]

    await eventually(is_up)
    await processes.runtime.stop(container_id, grace_s=10)

    assert (await inspect_container(processes.runtime, container_id)).exit_code == 7


def test_exit_code_of_a_stopped_run_does_not_count_for_the_next_agent(tmp_path: Path) -> None:
    folder, run = ContainerStateDir(tmp_path), ProcessRun(1, ProcessIdentity(1, 1), ProcessIdentity(1, 1), 0.0, {})
    (tmp_path / "exit").write_text("1 0 5.0")
    folder.record_stop(run, "first")

    assert folder.read_exit_code(run, "first") == 0
    assert folder.read_exit_code(run, "second") is None
