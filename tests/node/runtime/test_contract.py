"""Contract tests that run on the fake, process and Podman runtimes."""

import asyncio
from contextlib import aclosing

import pytest
from msgspec.structs import replace

from swarmlet.model.image_cache import image_name_hash
from swarmlet.node.runtime.interface import (
    ContainerFailed,
    ContainerId,
    ContainerState,
    ContainerUsage,
    EventKind,
    ImageUnavailable,
    LogLine,
    NoSuchContainer,
)
from tests.node.runtime.fake_runtime import FakeRuntime
from tests.node.runtime.no_images import NO_IMAGES
from tests.node.runtime.runtime_builders import (
    DEADLINE_S,
    RuntimeHarness,
    a_spec,
    all_lines,
    create_and_start,
    eventually,
    inspect_container,
    next_event,
    texts,
)

STUBBORN = "trap '' TERM; echo ready; while true; do sleep 0.05; done"
NOWHERE = ContainerId("0123456789abcdef")


async def test_a_created_container_is_listed_and_does_not_run(world: RuntimeHarness) -> None:
    spec = a_spec(world)

    container_id = await world.runtime.create(spec)

    container = await inspect_container(world.runtime, container_id)
    assert (container.task, container.state, container.exit_code) == (spec.task, ContainerState.CREATED, None)
    assert container.started_at is None
    assert container.image == world.image


async def test_a_started_container_runs_and_starting_it_twice_changes_nothing(world: RuntimeHarness) -> None:
    container_id = await create_and_start(world, a_spec(world))
    first = await inspect_container(world.runtime, container_id)

    await world.runtime.start(container_id)

    assert first.state is ContainerState.RUNNING
    assert await inspect_container(world.runtime, container_id) == first


async def test_endpoints_follow_port_order_and_exist_only_while_running(world: RuntimeHarness) -> None:
    container_id = await create_and_start(world, a_spec(world, ports=(8080, 80)))

    running = await inspect_container(world.runtime, container_id)
    await world.runtime.stop(container_id, 0)

    assert [endpoint.target_port for endpoint in running.endpoints] == [8080, 80]
    assert all(endpoint.host and endpoint.port for endpoint in running.endpoints)
    assert (await inspect_container(world.runtime, container_id)).endpoints == ()


async def test_a_name_that_is_taken_is_refused(world: RuntimeHarness) -> None:
    spec = a_spec(world)
    await world.runtime.create(spec)

    with pytest.raises(ContainerFailed, match=r"already in use"):
        await world.runtime.create(spec)


async def test_missing_image_raises_with_the_engine_message(world: RuntimeHarness) -> None:
    with pytest.raises(ImageUnavailable) as raised:
        await world.runtime.ensure_image(NO_IMAGES, "no-such-image")

    assert raised.value.image == "no-such-image"
    assert raised.value.message


async def test_events_begin_with_a_resync_then_report_starts_and_exits_in_order(world: RuntimeHarness) -> None:
    async with aclosing(world.runtime.events()) as events:
        assert (await anext(events)).kind is EventKind.RESYNC
        spec = a_spec(world, script="trap 'exit 7' TERM; while true; do sleep 0.02; done")
        container_id = await create_and_start(world, spec)

        began = await next_event(events, EventKind.STARTED, container_id)
        await world.runtime.stop(container_id, 0)
        ended = await next_event(events, EventKind.EXITED, container_id)

    assert began.task == ended.task == spec.task
    assert ended.exit_code == 137


async def test_exit_event_carries_the_exit_code(world: RuntimeHarness) -> None:
    async with aclosing(world.runtime.events()) as events:
        await anext(events)
        spec = a_spec(world, script="sleep 0.2; exit 3")
        container_id = await create_and_start(world, spec)
        world.ends(spec.task, 3)

        event = await next_event(events, EventKind.EXITED, container_id)

    assert event.exit_code == 3
    container = await inspect_container(world.runtime, container_id)
    assert (container.state, container.exit_code) == (ContainerState.EXITED, 3)


async def test_restarted_container_reports_each_run_once(world: RuntimeHarness) -> None:
    messages: list[tuple[EventKind, int | None]] = []
    async with aclosing(world.runtime.events()) as events:
        await anext(events)
        spec = a_spec(world)
        container_id = await create_and_start(world, spec)
        for _ in range(2):
            await world.runtime.stop(container_id, 0)
            await world.runtime.start(container_id)
        await world.runtime.stop(container_id, 0)
        async with asyncio.timeout(DEADLINE_S):
            while len(messages) < 6:
                event = await anext(events)
                if event.container_id == container_id:
                    messages.append((event.kind, event.exit_code))

    assert messages == [(EventKind.STARTED, None), (EventKind.EXITED, 137)] * 3


async def test_stop_sends_sigterm_first(world: RuntimeHarness) -> None:
    spec = a_spec(world, script="trap 'exit 143' TERM; echo ready; while true; do sleep 0.02; done")
    container_id = await create_and_start(world, spec)
    world.says(spec.task, "ready")
    await _wait_for_output(world, container_id, "ready")

    await world.runtime.stop(container_id, grace_s=DEADLINE_S)

    assert (await inspect_container(world.runtime, container_id)).exit_code == 143


async def test_exit_code_0_after_a_stop_is_no_success_for_the_next_agent(world: RuntimeHarness) -> None:
    spec = a_spec(world, script="trap 'exit 0' TERM; echo ready; while true; do sleep 0.02; done")
    container_id = await create_and_start(world, spec)
    world.says(spec.task, "ready")
    await _wait_for_output(world, container_id, "ready")

    await world.runtime.stop(container_id, grace_s=DEADLINE_S)

    assert (await inspect_container(world.another(), container_id)).exit_code != 0


async def test_container_ignoring_sigterm_is_killed_after_the_grace_period(world: RuntimeHarness) -> None:
    spec = a_spec(world, script=STUBBORN)
    world.ignores_sigterm(spec.task)
    container_id = await create_and_start(world, spec)
    world.says(spec.task, "ready")
    await _wait_for_output(world, container_id, "ready")

    stopping = asyncio.create_task(world.runtime.stop(container_id, grace_s=0.2))
    await asyncio.sleep(0)
    if world.kind == "fake":
        world.runtime.end_grace(spec.task)  # type: ignore[attr-defined]  # only the fake waits for this

    async with asyncio.timeout(DEADLINE_S):
        await stopping
    assert (await inspect_container(world.runtime, container_id)).exit_code == 137


async def test_stopping_an_exited_container_changes_nothing(world: RuntimeHarness) -> None:
    container_id = await create_and_start(world, a_spec(world))
    await world.runtime.stop(container_id, 0)
    before = await inspect_container(world.runtime, container_id)

    await world.runtime.stop(container_id, 0)
    await world.runtime.stop(container_id, 1)

    assert await inspect_container(world.runtime, container_id) == before


async def test_remove_stops_the_container_and_is_idempotent(world: RuntimeHarness) -> None:
    spec = a_spec(world)
    container_id = await create_and_start(world, spec)

    await world.runtime.remove(container_id)
    await world.runtime.remove(container_id)

    assert await world.runtime.list() == []
    with pytest.raises(NoSuchContainer):
        await world.runtime.start(container_id)
    await world.runtime.create(spec)


async def test_unknown_container_raises_no_such_container(world: RuntimeHarness) -> None:
    for call in (
        world.runtime.start(NOWHERE),
        world.runtime.stop(NOWHERE, 1),
        world.runtime.execute(NOWHERE, ("true",), 1),
        anext(world.runtime.logs(NOWHERE, None, False)),
    ):
        with pytest.raises(NoSuchContainer):
            await call


async def test_containers_of_another_cluster_are_not_seen(world: RuntimeHarness) -> None:
    other = world.stranger()
    await create_and_start(world, a_spec(world))

    assert await other.list() == []

    await other.close()


async def test_containers_outlive_their_agent_and_are_found_again(world: RuntimeHarness) -> None:
    spec = a_spec(world, ports=(80,))
    container_id = await create_and_start(world, spec)
    before = await inspect_container(world.runtime, container_id)
    if world.kind != "fake":
        await world.runtime.close()

    returned = world.another()
    async with aclosing(returned.events()) as events:
        assert (await anext(events)).kind is EventKind.RESYNC
        after = await inspect_container(returned, container_id)
        await returned.stop(container_id, 0)
        ended = await next_event(events, EventKind.EXITED, container_id)

    assert (after.id, after.state, after.endpoints) == (before.id, before.state, before.endpoints)
    assert ended.exit_code == 137
    world.runtime = returned


async def test_exit_code_is_unknown_after_a_power_loss(world: RuntimeHarness) -> None:
    spec = a_spec(world, "[ -e again ] && exec sleep 600; echo > again")
    container_id = await create_and_start(world, spec)
    world.ends(spec.task, 0)
    await _ended(world, container_id)
    await world.runtime.start(container_id)

    await asyncio.to_thread(world.loses_power, container_id)
    if world.kind != "fake":
        await world.runtime.close()

    world.runtime = world.another()
    await _ended(world, container_id)
    assert (await inspect_container(world.runtime, container_id)).exit_code is None, "not the one of the run before"
    await world.runtime.start(container_id)
    assert (await inspect_container(world.runtime, container_id)).state is ContainerState.RUNNING


async def test_logs_keep_both_streams_and_their_last_lines(world: RuntimeHarness) -> None:
    waits = "after() { until [ -e $1 ]; do sleep 0.02; done; }"
    spec = a_spec(world, script=f"{waits}; echo one; after one; echo two >&2; after two; echo three; exec sleep 600")
    container_id = await create_and_start(world, spec)
    if world.kind == "fake":
        world.says(spec.task, "one")
        world.runtime.log(spec.task, "two", "stderr")  # type: ignore[attr-defined]
        world.says(spec.task, "three")
    for text in ("one", "two", "three"):  # two pipes are unordered, so each line waits until the previous one is logged
        await _wait_for_output(world, container_id, text)
        await world.runtime.execute(container_id, ("touch", text), DEADLINE_S)
    await world.runtime.stop(container_id, 0)

    lines = await all_lines(world.runtime, container_id)

    assert [(line.stream, line.text) for line in lines] == [("stdout", "one"), ("stderr", "two"), ("stdout", "three")]
    assert texts(await all_lines(world.runtime, container_id, tail=2)) == ["two", "three"]
    assert await all_lines(world.runtime, container_id, tail=0) == []


async def test_logs_of_all_runs_of_a_container_are_kept(world: RuntimeHarness) -> None:
    spec = a_spec(world, script="echo hello")
    container_id = await create_and_start(world, spec)
    world.says(spec.task, "hello")
    for _ in range(1):
        world.ends(spec.task, 0)
        await _ended(world, container_id)
        await world.runtime.start(container_id)
        world.says(spec.task, "hello")

    await _wait_for_output(world, container_id, "hello", times=2)


async def test_followed_logs_come_as_they_are_written_and_end_with_the_container(world: RuntimeHarness) -> None:
    spec = a_spec(world, script="echo one; sleep 0.5; echo two")
    container_id = await create_and_start(world, spec)
    world.says(spec.task, "one")
    lines: list[LogLine] = []

    async with asyncio.timeout(DEADLINE_S), aclosing(world.runtime.logs(container_id, None, follow=True)) as followed:
        async for line in followed:
            lines.append(line)
            if len(lines) == 1:
                world.says(spec.task, "two")
                world.ends(spec.task, 0)

    assert texts(lines) == ["one", "two"]


async def test_a_follower_of_a_silent_container_can_be_cancelled(world: RuntimeHarness) -> None:
    container_id = await create_and_start(world, a_spec(world))

    reading = asyncio.ensure_future(anext(world.runtime.logs(container_id, 0, follow=True)))
    done, _ = await asyncio.wait([reading], timeout=0.2)
    reading.cancel()

    assert not done
    async with asyncio.timeout(DEADLINE_S):
        with pytest.raises(asyncio.CancelledError):
            await reading


async def test_a_container_that_never_ran_has_no_logs(world: RuntimeHarness) -> None:
    container_id = await world.runtime.create(a_spec(world))

    assert await all_lines(world.runtime, container_id) == []


async def test_exec_in_a_container_that_is_not_running_is_refused(world: RuntimeHarness) -> None:
    container_id = await world.runtime.create(a_spec(world))

    with pytest.raises(ContainerFailed, match="running"):
        await world.runtime.execute(container_id, ("true",), 5)


async def test_the_image_of_a_task_is_in_the_image_cache(world: RuntimeHarness) -> None:
    await world.runtime.ensure_image(NO_IMAGES, world.image)
    await create_and_start(world, a_spec(world))

    assert image_name_hash(world.image) in {
        image_name_hash(name) for name in (await world.runtime.image_cache()).images
    }


async def test_close_ends_event_streams(world: RuntimeHarness) -> None:
    async with aclosing(world.runtime.events()) as events:
        await anext(events)
        reading = asyncio.create_task(_drain(events))

        for container in await world.runtime.list():
            await world.runtime.remove(container.id)
        await world.runtime.close()

        async with asyncio.timeout(DEADLINE_S):
            await reading
    if world.kind == "podman":
        world.runtime = world.another()


async def _drain(events: object) -> None:
    async for _ in events:  # type: ignore[attr-defined]
        pass


async def _ended(world: RuntimeHarness, container_id: ContainerId) -> None:
    async def ended() -> bool:
        return (await inspect_container(world.runtime, container_id)).state is ContainerState.EXITED

    await eventually(ended)


async def _wait_for_output(world: RuntimeHarness, container_id: ContainerId, text: str, times: int = 1) -> None:
    async def has_printed() -> bool:
        return texts(await all_lines(world.runtime, container_id)).count(text) >= times

    await eventually(has_printed)


async def test_usage_covers_all_processes_of_a_running_container(world: RuntimeHarness) -> None:
    spec = a_spec(world, script="(while :; do :; done) & while :; do sleep 1; done")
    container_id = await create_and_start(world, spec)
    if isinstance(world.runtime, FakeRuntime):
        world.runtime.used[spec.task] = ContainerUsage(1.0, 1 << 20)

    async def burnt() -> bool:
        return (await world.runtime.usage())[spec.task].cpu_s > 0.1

    await eventually(burnt)
    assert (await world.runtime.usage())[spec.task].memory_bytes > 0

    await world.runtime.stop(container_id, 0)

    assert spec.task not in await world.runtime.usage()


async def test_active_threads_are_those_of_the_named_tasks(world: RuntimeHarness) -> None:
    busy = a_spec(world, script="(while :; do :; done) & (while :; do :; done) & exec sleep 600")
    idle = a_spec(world, script="exec sleep 600")
    container_ids = [await create_and_start(world, spec) for spec in (busy, idle)]
    busy_count = 2
    if isinstance(world.runtime, FakeRuntime):
        world.runtime.used[busy.task] = ContainerUsage(1.0, 1 << 20)
        busy_count = 1

    async def has_settled() -> bool:
        counts = [await world.runtime.count_active_threads({spec.task}) for spec in (busy, idle)]
        return counts == [busy_count, 0]

    await eventually(has_settled)
    for container_id in container_ids:
        await world.runtime.stop(container_id, 0)
    assert await world.runtime.count_active_threads({busy.task}) == 0


async def test_containers_share_an_address_only_within_a_pod(world: RuntimeHarness) -> None:
    if world.kind == "process":
        pytest.skip("processes have their host's network, all of them")
    web = replace(a_spec(world, "exec httpd -f -p 8080 -h /www", ports=(8080,)), pod="swarmlet-pod-demo.front-1")
    side = replace(a_spec(world, ports=(9090,)), pod="swarmlet-pod-demo.front-1")
    alone = a_spec(world, ports=(8080,))
    ids = [await create_and_start(world, spec) for spec in (web, side, alone)]

    found = [await inspect_container(world.runtime, container_id) for container_id in ids]
    (first,), (second,), (third,) = (container.endpoints for container in found)

    assert first.host == second.host != third.host
    assert (first.port, second.port) == (8080, 9090)
    assert len(await world.runtime.list()) == 3, "nothing of the pod itself is a container of a task"


async def test_pod_member_can_be_restarted_or_removed_independently(world: RuntimeHarness) -> None:
    if world.kind == "process":
        pytest.skip("processes have their host's network, all of them")
    specs = [replace(a_spec(world, ports=(port,)), pod="swarmlet-pod-demo.front-2") for port in (8080, 9090)]
    one, other = [await create_and_start(world, spec) for spec in specs]
    address = (await inspect_container(world.runtime, other)).endpoints[0].host

    await world.runtime.stop(one, 0)
    await world.runtime.start(one)
    assert (await inspect_container(world.runtime, one)).endpoints[0].host == address

    await world.runtime.remove(one)
    assert (await inspect_container(world.runtime, other)).state is ContainerState.RUNNING
    again = await create_and_start(world, replace(a_spec(world, ports=(8081,)), pod=specs[0].pod))
    assert (await inspect_container(world.runtime, again)).endpoints[0].host == address


async def test_the_devices_that_a_container_was_given_are_listed_with_it(world: RuntimeHarness) -> None:
    spec = replace(a_spec(world), devices=("/dev/null", "/dev/zero"))

    container_id = await world.runtime.create(spec)

    assert (await inspect_container(world.runtime, container_id)).devices == ("/dev/null", "/dev/zero")
