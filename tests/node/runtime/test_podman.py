"""Podman-specific tests: template fields, image pulls and engine outages."""

import asyncio
import json
import os
import signal
from collections.abc import AsyncGenerator, Callable, Coroutine
from contextlib import aclosing
from pathlib import Path
from typing import Any, TypeVar

import pytest
from msgspec.structs import replace

from swarmlet.model.ids import NodeId
from swarmlet.model.spec import CommandProbe, HealthCheck, Mount, MountKind, Resources
from swarmlet.node.exec.frames import FrameType, SessionFailed, SessionFrame
from swarmlet.node.exec.requests import AttachRequest, ExecRequest
from swarmlet.node.runtime.interface import (
    ContainerEvent,
    ContainerFailed,
    ContainerId,
    ContainerState,
    EventKind,
    ExecTimedOut,
    ProgramUnrunnable,
    RuntimeUnavailable,
)
from swarmlet.node.runtime.podman.container_spec import container_payload
from swarmlet.node.runtime.podman.engine import PodmanEngine
from swarmlet.node.runtime.podman.responses import ContainerInspection
from swarmlet.node.runtime.podman.runtime import PodmanRuntime
from swarmlet.node.runtime.podman.sessions.interactive import InteractiveSessions
from tests.node.runtime.no_images import NO_IMAGES
from tests.node.runtime.podman_service import PodmanService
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

T = TypeVar("T")
NODE = NodeId("00000000000000aa")


async def run_to_end(world: RuntimeHarness, script: str, **template: Any) -> list[str]:
    """Run a container with this template and return its output lines."""
    container_id = await create_and_start(world, a_spec(world, script, **template))

    async def ended() -> bool:
        return (await inspect_container(world.runtime, container_id)).state is ContainerState.EXITED

    await eventually(ended)
    return texts(await all_lines(world.runtime, container_id))


def inspect(engine: PodmanService, container_id: ContainerId) -> dict[str, Any]:
    with engine.client() as client:
        found: dict[str, Any] = client.api.get(f"/containers/{container_id}/json").json()
        return found


async def test_environment_user_and_working_dir_reach_the_process(podman: RuntimeHarness) -> None:
    printed = await run_to_end(
        podman, 'echo "$GREETING $(id -u) $(pwd)"', environment={"GREETING": "hi"}, user="nobody", working_dir="/tmp"
    )

    assert printed == ["hi 65534 /tmp"]


async def test_entrypoint_overrides_the_image_and_precedes_the_command(podman: RuntimeHarness) -> None:
    assert await run_to_end(podman, "", entrypoint=("echo", "first"), command=("second",)) == ["first second"]
    assert await run_to_end(podman, "", entrypoint=(), command=("echo", "alone")) == ["alone"]


async def test_started_container_is_listed_while_other_starts_are_queued(
    podman: RuntimeHarness, podman_engine: PodmanService, tmp_path: Path
) -> None:
    runtime = PodmanRuntime(podman_engine.url, "test", NODE, tmp_path / "of-one-worker", workers=1)
    await runtime.ensure_image(NO_IMAGES, podman.image)
    containers = [await runtime.create(a_spec(podman)) for _ in range(10)]

    starts = [asyncio.create_task(runtime.start(container)) for container in containers]
    done, _ = await asyncio.wait(starts, return_when=asyncio.FIRST_COMPLETED)

    started = containers[starts.index(done.pop())]  # their checks may finish in any order
    assert (await inspect_container(podman.runtime, started)).state is ContainerState.RUNNING
    assert not all(start.done() for start in starts)
    await asyncio.gather(*starts)
    await runtime.close()


async def test_mounts_of_every_kind(podman: RuntimeHarness, tmp_path: Path) -> None:
    (tmp_path / "given").write_text("from the host\n")
    mounts = (
        Mount(kind=MountKind.BIND, source=str(tmp_path), target="/bound", read_only=True),
        Mount(kind=MountKind.VOLUME, source="swarmlet-test-volume", target="/named"),
        Mount(kind=MountKind.VOLUME, target="/anonymous"),
        Mount(kind=MountKind.TMPFS, target="/memory", size_bytes=1 << 20),
    )

    printed = await run_to_end(
        podman,
        "cat /bound/given; touch /bound/x 2>/dev/null || echo bound is read-only; "
        "for at in /named /anonymous /memory; do touch $at/x && echo $at; done; "
        "df -k /memory | tail -1 | awk '{print $2}'",
        mounts=mounts,
    )

    assert printed == ["from the host", "bound is read-only", "/named", "/anonymous", "/memory", "1024"]


async def test_a_read_only_container_without_capabilities(podman: RuntimeHarness) -> None:
    printed = await run_to_end(
        podman,
        "touch /x 2>/dev/null || echo read-only; grep CapEff /proc/self/status",
        read_only=True,
        cap_drop=("ALL",),
        cap_add=("NET_BIND_SERVICE",),
    )

    assert printed[0] == "read-only"
    assert int(printed[1].split()[1], 16) == 1 << 10


async def test_limits_labels_and_the_log_limit_are_given_to_the_engine(
    podman: RuntimeHarness, podman_engine: PodmanService
) -> None:
    limits = Resources(cpus=0.5, memory_bytes=64 << 20, pids=50)

    container_id = await create_and_start(podman, a_spec(podman, limits=limits, labels={"tier": "front"}))

    found = inspect(podman_engine, container_id)
    host = found["HostConfig"]
    assert (host["CpuQuota"], host["CpuPeriod"], host["Memory"], host["PidsLimit"]) == (50_000, 100_000, 64 << 20, 50)
    assert (host["LogConfig"]["Type"], host["LogConfig"]["Size"]) == ("k8s-file", "10.49MB")
    assert host["RestartPolicy"]["Name"] in ("", "no")
    assert found["Config"]["Labels"]["tier"] == "front"
    assert found["Config"]["Labels"]["io.swarmlet.service"] == "demo.web"


async def test_missing_command_fails_the_start_with_the_engine_message(podman: RuntimeHarness) -> None:
    container_id = await podman.runtime.create(a_spec(podman, command=("/no/such/program",)))

    with pytest.raises(ContainerFailed, match="/no/such/program") as refused:
        await podman.runtime.start(container_id)

    assert isinstance(refused.value, ProgramUnrunnable) and refused.value.exit_code == 127
    assert (await inspect_container(podman.runtime, container_id)).state is ContainerState.CREATED


async def test_a_task_answers_at_its_endpoint(podman: RuntimeHarness) -> None:
    container_id = await create_and_start(podman, a_spec(podman, "httpd -f -p 80 -h /www", ports=(80,)))
    (endpoint,) = (await inspect_container(podman.runtime, container_id)).endpoints

    async def answers() -> bool:
        try:
            _, writer = await asyncio.open_connection(endpoint.host, endpoint.port)
        except OSError:
            return False
        writer.close()
        return True

    await eventually(answers)


async def test_an_images_own_health_check_is_read_and_kept_with_its_containers(
    podman: RuntimeHarness, podman_engine: PodmanService
) -> None:
    declared = "HEALTHCHECK --interval=5s --retries=2 CMD test -e /tmp/well || exit 1"
    checked = await asyncio.to_thread(podman_engine.build, "checked", declared)

    check = (await podman.runtime.describe_image(checked)).health_check

    command = ("/bin/sh", "-c", "test -e /tmp/well || exit 1")
    assert check == HealthCheck(probe=CommandProbe(argv=command), interval_s=5.0, retries=2)
    assert (await podman.runtime.describe_image(podman.image)).health_check is None
    container_id = await create_and_start(podman, replace(a_spec(podman), image_check=check))
    assert (await inspect_container(podman.runtime, container_id)).image_check == check


async def test_empty_command_clears_the_image_cmd_but_keeps_its_entrypoint(
    podman: RuntimeHarness, podman_engine: PodmanService
) -> None:
    lines = ('ENTRYPOINT ["echo", "own"]', 'CMD ["command"]')
    of_image = {"image": await asyncio.to_thread(podman_engine.build, "with-command", *lines), "entrypoint": None}

    assert await run_to_end(podman, "", **of_image, command=None) == ["own command"]
    assert await run_to_end(podman, "", **of_image, command=()) == ["own"]


async def test_swap_allowance_equals_the_memory_limit(podman: RuntimeHarness, podman_engine: PodmanService) -> None:
    spec = a_spec(podman, limits=Resources(memory_bytes=64 << 20))

    container_id = await create_and_start(podman, spec)

    requested = container_payload(spec, "swarmlet", NodeId("n1"), "swarmlet")["resource_limits"]["memory"]
    assert requested == {"limit": 64 << 20, "swap": 128 << 20}
    assert inspect(podman_engine, container_id)["HostConfig"]["MemorySwap"] in (128 << 20, 0), "0: no swap is counted"


async def test_name_conflict_with_a_foreign_container_adds_a_suffix(
    podman: RuntimeHarness, podman_engine: PodmanService
) -> None:
    spec = a_spec(podman)
    with podman_engine.client() as client:
        foreign = {"name": spec.name, "image": podman.image}
        await asyncio.to_thread(client.api.post, "/containers/create", data=json.dumps(foreign))

    container_id = await create_and_start(podman, spec)

    assert inspect(podman_engine, container_id)["Name"].startswith(f"{spec.name}-")
    assert [container.task for container in await podman.runtime.list()] == [spec.task]


async def test_commands_run_inside_with_their_exit_code(podman: RuntimeHarness) -> None:
    container_id = await create_and_start(podman, a_spec(podman))

    result = await podman.runtime.execute(container_id, shell("echo out; echo err >&2; exit 4"), 20)

    assert result.exit_code == 4
    assert sorted(result.output.split()) == ["err", "out"]
    missing = await podman.runtime.execute(container_id, ("/no/such/program",), 20)
    assert missing.exit_code == 127
    assert missing.output == 'exec: "/no/such/program": stat /no/such/program: no such file or directory'


async def test_commands_leave_no_processes_behind(podman: RuntimeHarness) -> None:
    container_id = await create_and_start(podman, a_spec(podman))
    await asyncio.gather(*(podman.runtime.execute(container_id, ("true",), 20) for _ in range(3)))
    bundle = f"/{container_id}/userdata/"

    async def gone() -> bool:
        return not any(bundle in line and "--exec-attach" in line for line in all_command_lines())

    await eventually(gone)


async def test_timed_out_exec_is_killed_with_all_its_descendants(podman: RuntimeHarness) -> None:
    container_id = await create_and_start(podman, a_spec(podman))
    hangs = "sleep 77 & (sleep 77 &); setsid sleep 77 & env -i sleep 77 & sleep 77"

    with pytest.raises(ExecTimedOut):
        await podman.runtime.execute(container_id, shell(hangs), 1)

    assert "sleep 77" not in (await podman.runtime.execute(container_id, ("ps",), 20)).output


async def start_while_frozen(podman: RuntimeHarness, start: Callable[[ContainerId], Coroutine[Any, Any, T]]) -> T:
    """Start a command in a container that is frozen for the first two seconds, and return its result."""
    container = await create_and_start(podman, a_spec(podman, "exec sleep 600"))
    cgroup = await podman.runtime.find_freezer_cgroup(container)
    assert cgroup is not None
    state, frozen, thawed = cgroup / "freezer.state", "FROZEN", "THAWED"
    if not state.exists():
        state, frozen, thawed = cgroup / "cgroup.freeze", "1", "0"

    state.write_text(frozen)
    try:
        command = asyncio.create_task(start(container))
        await asyncio.wait([command], timeout=2)
    finally:
        state.write_text(thawed)
    return await command


async def test_command_waits_until_its_container_is_thawed(podman: RuntimeHarness) -> None:
    result = await start_while_frozen(podman, lambda container: podman.runtime.execute(container, ("echo", "ran"), 60))

    assert result.output == "ran\n"


class ScriptedClient:
    """A session's channel that sends one line and records the output."""

    def __init__(self) -> None:
        self.output, self._input = b"", asyncio.Queue[bytes]()
        self._input.put_nowait(FrameType.INPUT.frame(b"ran\n"))

    async def accept(self) -> None:
        pass

    async def send(self, message: bytes) -> None:
        self.output += SessionFrame.parse(message)[1]

    async def receive(self) -> bytes:
        return await self._input.get()


@pytest.mark.parametrize(("stdin", "tty"), [(False, False), (True, False), (True, True)])
async def test_session_waits_until_its_container_is_thawed_and_loses_no_input(
    podman: RuntimeHarness, tmp_path: Path, stdin: bool, tty: bool
) -> None:
    assert isinstance(podman.runtime, PodmanRuntime)
    sessions, client = podman.runtime.sessions(NO_IMAGES, tmp_path), ScriptedClient()
    request = ExecRequest(command=shell('read line; echo "<$line>"'), stdin=stdin, tty=tty)

    exit_code = await start_while_frozen(podman, lambda container: sessions.execute(container, request, client))

    assert (exit_code, client.output.split()[-1]) == (0, b"<ran>" if stdin else b"<>")
    assert b"Error" not in client.output


@pytest.mark.parametrize("exits_after_check", [False, True])
async def test_attaching_to_a_program_that_has_just_exited_fails_at_once(
    podman: RuntimeHarness, podman_engine: PodmanService, tmp_path: Path, exits_after_check: bool
) -> None:
    assert isinstance(podman.runtime, PodmanRuntime)
    container_id = await create_and_start(podman, a_spec(podman))

    class RacingEngine(PodmanEngine):
        async def inspect_container(self, container: str) -> ContainerInspection:
            inspected = await super().inspect_container(container)
            await podman.runtime.stop(container_id, grace_s=0)
            return inspected

    if not exits_after_check:
        await podman.runtime.stop(container_id, grace_s=0)
    engine = RacingEngine(podman_engine.url, workers=1)
    sessions = InteractiveSessions(engine, podman.runtime.sessions(NO_IMAGES, tmp_path).cleaner)
    try:
        async with aclosing(podman.runtime.events()) as events, asyncio.timeout(DEADLINE_S):
            with pytest.raises(SessionFailed, match="has just exited"):
                await sessions.attach(container_id, AttachRequest(stdin=True), ScriptedClient(), events)
    finally:
        await engine.close()

    assert exits_after_check or inspect(podman_engine, container_id)["State"]["ExitCode"] == 128 + signal.SIGKILL
    await podman.runtime.remove(container_id)


async def test_timed_out_exec_leaves_no_zombies_without_an_init(podman: RuntimeHarness) -> None:
    container_id = await create_and_start(podman, a_spec(podman))

    with pytest.raises(ExecTimedOut):
        await podman.runtime.execute(container_id, shell("sleep 78; true"), 1)

    listed = (await podman.runtime.execute(container_id, ("ps", "-o", "stat,args"), 20)).output
    assert not [line for line in listed.splitlines() if line.startswith("Z")]


async def test_external_kill_and_start_produce_events(podman: RuntimeHarness, podman_engine: PodmanService) -> None:
    async with aclosing(podman.runtime.events()) as events:
        await anext(events)
        container_id = await create_and_start(podman, a_spec(podman))
        await next_event(events, EventKind.STARTED, container_id)

        os.kill(inspect(podman_engine, container_id)["State"]["Pid"], signal.SIGKILL)
        ended = await next_event(events, EventKind.EXITED, container_id)
        with podman_engine.client() as client:
            await asyncio.to_thread(client.api.post, f"/containers/{container_id}/start")
        await next_event(events, EventKind.STARTED, container_id)

    assert ended.exit_code == 137


async def test_external_removal_produces_an_exit_event(podman: RuntimeHarness, podman_engine: PodmanService) -> None:
    async with aclosing(podman.runtime.events()) as events:
        await anext(events)
        container_id = await create_and_start(podman, a_spec(podman))
        with podman_engine.client() as client:
            force = {"force": True, "timeout": 0}
            await asyncio.to_thread(client.api.delete, f"/containers/{container_id}", params=force)

        await next_event(events, EventKind.EXITED, container_id)

    assert await podman.runtime.list() == []


async def test_calls_raise_runtime_unavailable_without_an_engine(tmp_path: Path) -> None:
    runtime = PodmanRuntime(f"unix://{tmp_path}/nothing.sock", "test", NODE, tmp_path / "files")

    for call in (runtime.list(), runtime.ensure_image(NO_IMAGES, "x"), runtime.start(ContainerId("x"))):
        with pytest.raises(RuntimeUnavailable, match=r"nothing\.sock"):
            await call

    await runtime.close()


async def test_engine_restart_triggers_a_resync(podman_engine: PodmanService, tmp_path: Path) -> None:
    runtime = PodmanRuntime(podman_engine.url, "test", NODE, tmp_path / "files")
    world = RuntimeHarness("podman", runtime, "localhost/swarmlet-test:1", *[lambda *_: None] * 6)  # type: ignore[arg-type]
    container_id = await create_and_start(world, a_spec(world))
    async with aclosing(runtime.events()) as events:
        await anext(events)

        podman_engine.kill()
        with pytest.raises(RuntimeUnavailable):
            await runtime.list()
        podman_engine.start()
        await _resynced(events)

        assert (await inspect_container(runtime, container_id)).state is ContainerState.RUNNING
        await runtime.stop(container_id, 0)
        assert (await next_event(events, EventKind.EXITED, container_id)).exit_code == 137
    await runtime.remove(container_id)
    await runtime.close()


async def test_closing_does_not_wait_for_a_follower(podman: RuntimeHarness) -> None:
    container_id = await create_and_start(podman, a_spec(podman, "echo one; exec sleep 600"))
    lines = podman.runtime.logs(container_id, None, follow=True)
    async with asyncio.timeout(DEADLINE_S):
        await anext(lines)  # after the first line the reader is known to be following
    reading = asyncio.ensure_future(anext(lines))
    await asyncio.wait([reading], timeout=0.2)

    async with asyncio.timeout(DEADLINE_S):
        await podman.runtime.close()
        with pytest.raises((RuntimeUnavailable, StopAsyncIteration)):
            await reading

    podman.runtime = podman.another()


async def test_ten_containers_start_concurrently(podman: RuntimeHarness) -> None:
    ids = await asyncio.gather(*(create_and_start(podman, a_spec(podman, ports=(80,))) for _ in range(10)))

    containers = await podman.runtime.list()

    assert {container.id for container in containers} == set(ids)
    assert len({container.endpoints[0].host for container in containers}) == 10
    await asyncio.gather(*(podman.runtime.remove(one) for one in ids))


async def _resynced(events: AsyncGenerator[ContainerEvent, None]) -> None:
    async with asyncio.timeout(DEADLINE_S):
        while (await anext(events)).kind is not EventKind.RESYNC:
            pass


def test_the_test_engine_is_private(podman_engine: PodmanService) -> None:
    with podman_engine.client() as client:
        info = json.dumps(client.api.get("/info").json()["store"])

    assert str(podman_engine.folder) in info
