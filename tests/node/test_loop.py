"""Tests for the node reconciler on the fake runtime: assignments in, containers and statuses out."""

import asyncio
import re
import time
from collections.abc import AsyncIterator, Callable, Collection
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from swarmlet.model.ids import NodeId, RevisionHash, TaskId
from swarmlet.model.objects import Task
from swarmlet.model.observed import Endpoint, Health, Phase, TaskStatus
from swarmlet.model.service.container import ContainerOptions, NetworkMode, PullPolicy
from swarmlet.model.spec import CommandProbe, HealthCheck, ImageHealthCheck, Mount, MountKind, PublishedPort
from swarmlet.node.coalesced_calls import FRESH_S, SharedImagePuller
from swarmlet.node.loop import NoContainerYet, NodeReconciler, NothingToRetry, UnknownTask
from swarmlet.node.runtime.image_source import ImageProvider
from swarmlet.node.runtime.interface import (
    ContainerId,
    ContainerSpec,
    ContainerState,
    ExecResult,
    ImageUnavailable,
    OnAddress,
)
from swarmlet.node.settings import Backoff, NodeSettings
from swarmlet.node.tasks.events import ContainerCreated, Effect, Event
from swarmlet.node.tasks.machine import TaskStateMachine
from tests.network.network_builders import until
from tests.node.node_builders import NODE, a_reconciler, a_task, stopped
from tests.node.runtime.fake_runtime import FakeRuntime
from tests.node.runtime.no_images import NO_IMAGES

DEADLINE_S = 30.0
QUICK = NodeSettings(
    restart=Backoff(0.01, 0.1),
    image=Backoff(0.01, 0.05),
    engine=Backoff(0.01, 0.05),
    exit_doubt_s=0.0,
    steady_s=0.0,
)
T1 = TaskId("t1")


@dataclass(slots=True)
class Node:
    """A running node reconciler, its runtime, and all statuses it has published."""

    runtime: FakeRuntime
    loop: NodeReconciler
    published: list[tuple[TaskId, TaskStatus | None]]
    changed: asyncio.Event = field(default_factory=asyncio.Event)

    def status(self, task: TaskId = T1) -> TaskStatus:
        return self.loop.statuses()[task]

    def calls(self, *names: str) -> list[str]:
        return [call for call, _ in self.runtime.calls if call in names]

    async def until(self, condition: Callable[[], bool]) -> None:
        """Wait for the condition, rechecking after each published status or runtime call."""
        async with asyncio.timeout(DEADLINE_S):
            while not condition():
                self.changed.clear()
                published = asyncio.ensure_future(self.changed.wait())
                called = asyncio.ensure_future(self._next_call(len(self.runtime.calls)))
                await asyncio.wait([published, called], return_when=asyncio.FIRST_COMPLETED)
                for waiting in (published, called):
                    waiting.cancel()
                    with suppress(asyncio.CancelledError):
                        await waiting

    async def _next_call(self, seen: int) -> None:
        await self.runtime.until(lambda: len(self.runtime.calls) > seen, DEADLINE_S)

    async def until_phase(self, phase: Phase, task: TaskId = T1) -> TaskStatus:
        await self.until(lambda: task in self.loop.statuses() and self.status(task).phase is phase)
        return self.status(task)


def in_host_network(task: Task) -> Task:
    template = task.template.model_copy(
        update={
            "ports": (PublishedPort(target=8080, published=8080),),
            "options": ContainerOptions(network=NetworkMode.HOST),
        }
    )
    return task.model_copy(update={"template": template})


@asynccontextmanager
async def a_node(
    runtime: FakeRuntime | None = None, drain_s: float = 0.0, settings: NodeSettings = QUICK, **hooks: Any
) -> AsyncIterator[Node]:
    """Run a node reconciler and cancel it at the end, like a stopping agent."""
    engine = runtime or FakeRuntime(node_id=NODE)
    changed = asyncio.Event()
    published: list[tuple[TaskId, TaskStatus | None]] = []

    def publish(task: TaskId, status: TaskStatus | None) -> None:
        published.append((task, status))
        changed.set()

    loop = a_reconciler(NODE, "alpha", engine, publish, settings=replace(settings, drain_s=drain_s), **hooks)
    running = asyncio.create_task(loop.run())
    try:
        yield Node(engine, loop, published, changed)
    finally:
        running.cancel()
        with suppress(asyncio.CancelledError):
            await running


async def a_container(runtime: FakeRuntime, task: Task, started: bool = True) -> None:
    """Create a container as if a previous agent had left it."""
    container = await runtime.create(ContainerSpec(task.id, task.service, f"swarmlet-x-{task.id}", task.template))
    if started:
        await runtime.start(container)


@asynccontextmanager
async def a_listener() -> AsyncIterator[Endpoint]:
    """Run a server that accepts connections like a task's port."""

    async def accept(_reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.close()

    server = await asyncio.start_server(accept, "127.0.0.1", 0)
    async with server:
        yield Endpoint(target_port=80, host="127.0.0.1", port=server.sockets[0].getsockname()[1])


async def test_an_assigned_task_runs_with_its_environment() -> None:
    async with a_node() as node:
        task = a_task(slot=3)
        written = {"ID": "{{.Task.Slot}}@{{ .Node.Hostname }}", "FORMAT": "{{.Level}} {{.App.Name}}"}
        template = task.template.model_copy(update={"environment": written})
        node.loop.set_desired_tasks([task.model_copy(update={"template": template})])
        status = await node.until_phase(Phase.RUNNING)

        assert status.ready and status.changed_at > 0
        [container] = node.runtime.containers.values()
        assert container.spec.environment == {
            "SWARMLET_TASK": "t1",
            "SWARMLET_SERVICE": "demo.web",
            "SWARMLET_SLOT": "3",
            "SWARMLET_NODE": "node-1",
            "SWARMLET_NODE_NAME": "alpha",
        }
        assert container.spec.template.environment == written | {"ID": "3@alpha"}
        assert container.spec.name == "swarmlet-demo.web-t1"
        assert (T1, status) in node.published


async def test_task_that_is_stopped_while_it_waits_for_its_network_never_runs() -> None:
    runtime = FakeRuntime(node_id=NODE)
    runtime.start_address = "10.210.7.2"
    network_is_ready = asyncio.Event()
    async with a_node(runtime, wait_for_network=lambda _task: network_is_ready.wait()) as node:
        node.loop.set_desired_tasks([a_task()])
        await node.until(lambda: T1 in node.loop.statuses() and node.status().address != "")
        node.loop.set_desired_tasks([stopped(a_task())])
        await node.until_phase(Phase.STOPPING)

        network_is_ready.set()
        status = await node.until_phase(Phase.STOPPED)

        assert (status.exit_code, status.address) == (None, "")
        assert not runtime.containers, "it would keep its address"


DATA = Mount(kind=MountKind.VOLUME, source="demo_data", target="/data")


@pytest.mark.parametrize(
    ("mounts", "image_volumes", "changes", "host_name"),
    [
        ((DATA,), (), {}, "web-3"),
        ((Mount(kind=MountKind.VOLUME, target="/anonymous"),), (), {}, "web-3"),
        ((Mount(kind=MountKind.BIND, source="/srv/data", target="/data"),), (), {}, "web-3"),
        ((), ("/data",), {}, "web-3"),
        ((DATA,), (), {"slot": 0}, "web-alpha"),
        ((DATA,), (), {"run": "r1", "is_one_off": True}, ""),
        ((DATA.model_copy(update={"read_only": True}), Mount(kind=MountKind.TMPFS, target="/tmp")), (), {}, ""),
    ],
)
async def test_only_a_replica_with_data_gets_a_lasting_host_name(
    mounts: tuple[Mount, ...], image_volumes: tuple[str, ...], changes: dict[str, object], host_name: str
) -> None:
    async with a_node() as node:
        task = a_task(slot=3)
        node.runtime.image_volumes[task.template.image] = image_volumes
        template = task.template.model_copy(update={"mounts": mounts})
        node.loop.set_desired_tasks([task.model_copy(update={"template": template, **changes})])
        await node.until_phase(Phase.RUNNING)

        [container] = node.runtime.containers.values()
        assert container.spec.replica_host_name == host_name


async def test_task_changes_are_counted() -> None:
    async with a_node() as node:
        assert node.loop.changes == 0
        node.loop.set_desired_tasks([a_task()])
        await node.until_phase(Phase.RUNNING)
        running = node.loop.changes

        node.loop.set_desired_tasks([stopped(a_task())])
        await node.until_phase(Phase.STOPPED)

        assert 0 < running < node.loop.changes


async def test_endpoints_are_published_once_the_port_answers_and_withdrawn_before_the_stop() -> None:
    async with a_listener() as endpoint, a_node(drain_s=0.05) as node:
        node.runtime.endpoints[T1] = (endpoint,)
        node.loop.set_desired_tasks([a_task(port=80)])
        await node.until(lambda: T1 in node.loop.statuses() and node.status().ready)
        assert node.status().endpoints == (endpoint,)

        plain_stop, at_stop = node.runtime.stop, list[tuple[float, TaskStatus]]()

        async def stop(container_id: ContainerId, grace_s: float) -> None:
            """Record the status at stop time, since the drain may end before the test checks it."""
            at_stop.append((time.monotonic(), node.status()))
            await plain_stop(container_id, grace_s)

        node.runtime.stop = stop  # type: ignore[method-assign]
        asked_at = time.monotonic()
        node.loop.set_desired_tasks([stopped(a_task(port=80))])
        status = await node.until_phase(Phase.STOPPED)

        stopped_at, reported = at_stop[0]
        assert (reported.phase, reported.endpoints) == (Phase.STOPPING, ()) and stopped_at >= asked_at + 0.05
        assert (status.exit_code, status.message) == (143, "scaled down")
        assert len(node.runtime.containers) == 1, "kept for its logs"


async def test_new_drain_time_applies_to_a_task_that_already_runs() -> None:
    async with a_listener() as endpoint, a_node(drain_s=3600) as node:
        node.runtime.endpoints[T1] = (endpoint,)
        node.loop.set_desired_tasks([a_task(port=80)])
        await node.until(lambda: T1 in node.loop.statuses() and node.status().ready)

        node.loop.set_drain_time(0.0)
        node.loop.set_desired_tasks([stopped(a_task(port=80))])

        await node.until_phase(Phase.STOPPED)


async def test_concurrent_tasks_share_one_image_check_and_few_listings() -> None:
    async with a_node() as node:
        node.loop.set_desired_tasks([])
        await node.until(lambda: bool(node.calls("list")))
        template = a_task().template.model_copy(update={"image_health_check": ImageHealthCheck(enabled=True)})
        node.loop.set_desired_tasks(
            [a_task(f"t{number}").model_copy(update={"template": template}) for number in range(30)]
        )

        await node.until(
            lambda: len(node.loop.statuses()) == 30 and all(status.ready for status in node.loop.statuses().values())
        )

        assert len(node.calls("ensure_image")) == len(node.calls("describe_image")) == 1
        assert len(node.calls("create")) == len(node.calls("start")) == 30
        assert len(node.calls("list")) <= 3


async def test_concurrent_requests_share_one_pull_and_its_result() -> None:
    runtime = FakeRuntime()
    runtime.missing_images["web:1"] = "no route to host"
    images = SharedImagePuller(runtime, NO_IMAGES, lambda: 0.0)

    pulls = await asyncio.gather(*(images.ensure_present("web:1") for _ in range(5)), return_exceptions=True)

    assert runtime.calls == [("ensure_image", "web:1")]
    assert len({id(error) for error in pulls}) == 1 and isinstance(pulls[0], ImageUnavailable)


class StallingRuntime(FakeRuntime):
    """A runtime whose pulls of images named `slow…` never end."""

    def __init__(self) -> None:
        super().__init__()
        self.pulling: set[str] = set()

    async def ensure_image(self, source: ImageProvider, image: str, policy: PullPolicy = PullPolicy.MISSING) -> str:
        if not image.startswith("slow"):
            return ""
        if policy is PullPolicy.NEVER:
            raise ImageUnavailable(image, "it is not here")
        self.pulling.add(image)
        try:
            return await asyncio.Future[str]()
        finally:
            self.pulling.remove(image)


async def test_slow_pulls_are_limited_per_stack_and_end_with_their_last_waiter() -> None:
    runtime = StallingRuntime()
    images = SharedImagePuller(runtime, NO_IMAGES, lambda: 0.0)
    pulls = [asyncio.create_task(images.ensure_present(f"slow:{number}", stack="shop")) for number in range(10)]
    pulls.append(asyncio.create_task(images.ensure_present("slow:9", stack="bank")))

    await images.ensure_present("present:1", stack="shop")
    assert runtime.pulling == {"slow:0", "slow:1", "slow:2", "slow:3", "slow:9"}

    for pull in pulls:
        pull.cancel()
    await asyncio.wait(pulls)
    await asyncio.sleep(0)
    assert not runtime.pulling


async def test_recent_pull_result_is_reused() -> None:
    runtime, now = FakeRuntime(), [0.0]
    images = SharedImagePuller(runtime, NO_IMAGES, lambda: now[0])

    for now[0] in (0.0, 1.0, FRESH_S - 0.1):
        await images.ensure_present("web:1", PullPolicy.ALWAYS)
    assert runtime.calls == [("ensure_image", "web:1")]

    now[0] = FRESH_S
    await images.ensure_present("web:1", PullPolicy.ALWAYS)
    assert len(runtime.calls) == 2


@pytest.mark.parametrize(("policy", "questions"), [(PullPolicy.ALWAYS, 2), (PullPolicy.MISSING, 1)])
async def test_new_revision_with_pull_always_queries_the_registry_again(policy: PullPolicy, questions: int) -> None:
    runtime = FakeRuntime()
    images = SharedImagePuller(runtime, NO_IMAGES, lambda: 0.0)

    for revision in ("before", "before", "restarted", "restarted"):
        await images.ensure_present("web:1", policy, revision=RevisionHash(revision))

    assert runtime.calls == [("ensure_image", "web:1")] * questions


async def test_pinned_digest_is_used_and_falls_back_to_the_tag_if_deleted() -> None:
    async with a_node() as node:
        node.runtime.unknown_images.add("old:1@sha256:gone")
        node.runtime.images.add("old:1")
        pinned, gone = a_task("t1"), a_task("t2", image="old:1")
        node.loop.set_desired_tasks(
            [
                pinned.model_copy(update={"image_digest": "sha256:aa"}),
                gone.model_copy(update={"image_digest": "sha256:gone"}),
            ]
        )

        await node.until_phase(Phase.RUNNING)
        await node.until_phase(Phase.RUNNING, TaskId("t2"))

        created = {container.spec.task: container.spec.template.image for container in node.runtime.containers.values()}
        assert created == {"t1": "web:1@sha256:aa", "t2": "old:1"}


async def test_unavailable_pinned_image_does_not_fall_back_to_the_tag() -> None:
    async with a_node() as node:
        node.runtime.images.add("web:1")
        node.runtime.missing_images["web:1@sha256:aa"] = "503 Service Unavailable"
        node.loop.set_desired_tasks([a_task().model_copy(update={"image_digest": "sha256:aa"})])
        await node.until(lambda: T1 in node.loop.statuses() and "503" in node.status().message)

        node.runtime.missing_images.clear()
        await node.until_phase(Phase.RUNNING)

        assert [container.spec.template.image for container in node.runtime.containers.values()] == ["web:1@sha256:aa"]


async def test_a_slow_pull_holds_up_no_other_task() -> None:
    async with a_node() as node:
        node.runtime.hold_pull("slow:1")
        node.loop.set_desired_tasks([a_task("t1", image="slow:1"), a_task("t2")])

        await node.until_phase(Phase.RUNNING, TaskId("t2"))
        assert node.status().phase is Phase.PULLING
        node.runtime.release_pull("slow:1")

        await node.until_phase(Phase.RUNNING)


async def test_missing_image_is_reported_and_pulled_once_available() -> None:
    async with a_node() as node:
        node.runtime.missing_images["web:1"] = "manifest unknown"
        node.loop.set_desired_tasks([a_task()])
        await node.until(lambda: T1 in node.loop.statuses() and "manifest unknown" in node.status().message)

        node.runtime.missing_images.clear()

        assert (await node.until_phase(Phase.RUNNING)).message == ""


async def test_a_killed_container_is_started_again_in_place() -> None:
    async with a_node() as node:
        node.loop.set_desired_tasks([a_task()])
        await node.until_phase(Phase.RUNNING)

        node.runtime.exit(T1, 137)
        await node.until(lambda: node.status().restarts == 1 and node.status().ready)

        assert node.status().exit_code == 137
        assert node.calls("create", "start") == ["create", "start", "start"]
        assert len(node.calls("list")) <= 2, "the way back asks nothing that it need not know"


async def test_deleted_task_is_removed_and_its_status_withdrawn() -> None:
    async with a_node() as node:
        node.loop.set_desired_tasks([a_task()])
        await node.until_phase(Phase.RUNNING)

        node.loop.set_desired_tasks([])
        await node.until(lambda: T1 not in node.loop.statuses())

        assert node.runtime.containers == {}
        assert node.published[-1] == (T1, None)


async def test_nothing_is_removed_before_the_assignments_are_known() -> None:
    runtime = FakeRuntime(node_id=NODE)
    await a_container(runtime, a_task("orphan"))
    await a_container(runtime, a_task("t1"))
    async with a_node(runtime) as node:
        runtime.resync()
        await asyncio.sleep(0)
        assert node.calls("list", "stop", "remove") == []

        node.loop.set_desired_tasks([a_task("t1")])
        await node.until(lambda: len(runtime.containers) == 1 and T1 in node.loop.statuses() and node.status().ready)

        assert {container.spec.task for container in runtime.containers.values()} == {T1}
        assert {task for task, _ in node.published} == {T1}, "nothing is said of an orphan"
        assert node.calls("start", "stop") == ["start", "start", "stop"], "the task's own was adopted as it ran"
        assert node.status().restarts == 0


async def test_a_task_that_arrives_while_the_engine_is_listed_is_no_orphan() -> None:
    runtime = FakeRuntime(node_id=NODE)
    await a_container(runtime, a_task("t1"))
    async with a_node(runtime) as node:
        node.loop.set_desired_tasks([])
        node.loop.set_desired_tasks([a_task("t1")])

        await node.until_phase(Phase.RUNNING)

        assert node.calls("stop") == []


async def test_a_cancelled_node_loop_leaves_containers_running_and_the_next_adopts_them() -> None:
    runtime = FakeRuntime(node_id=NODE)
    async with a_node(runtime) as node:
        node.loop.set_desired_tasks([a_task()])
        await node.until_phase(Phase.RUNNING)
    assert runtime.running(T1)

    async with a_node(runtime) as node:
        node.loop.set_desired_tasks([a_task()])
        status = await node.until_phase(Phase.RUNNING)

        assert status.ready and status.restarts == 0
        assert node.calls("create", "start", "stop", "remove") == ["create", "start"]


async def test_resync_detects_a_missed_exit() -> None:
    async with a_node() as node:
        node.loop.set_desired_tasks([a_task()])
        await node.until_phase(Phase.RUNNING)
        readers, node.runtime._readers = node.runtime._readers, set()
        node.runtime.exit(T1, 1)
        node.runtime._readers = readers

        node.runtime.resync()
        await node.until(lambda: node.status().restarts == 1 and node.status().ready)


async def test_engine_that_is_down_at_startup_is_waited_for() -> None:
    runtime = FakeRuntime(node_id=NODE)
    runtime.unavailable = "connection refused"
    async with a_node(runtime) as node:
        node.loop.set_desired_tasks([a_task()])
        await node.until(lambda: T1 in node.loop.statuses() and "connection refused" in node.status().message)
        assert node.status().phase is Phase.PENDING

        runtime.unavailable = ""
        assert (await node.until_phase(Phase.RUNNING)).message == ""


async def test_timed_out_engine_call_is_reported_and_recovered_from() -> None:
    runtime = FakeRuntime(node_id=NODE)
    first = asyncio.Event()

    plain_start = runtime.start

    async def hang_once(container_id: ContainerId, staged_targets: Collection[str], on_address: OnAddress) -> None:
        if not first.is_set():
            first.set()
            await asyncio.Event().wait()
        await plain_start(container_id, staged_targets, on_address)

    runtime.start = hang_once  # type: ignore[method-assign]
    settings = NodeSettings(engine=Backoff(0.01, 0.05), call_timeout_s=0.05)
    async with a_node(runtime, settings=settings) as node:
        node.loop.set_desired_tasks([a_task()])

        await node.until_phase(Phase.RUNNING)

        messages = [status.message for _, status in node.published if status]
        assert "fake did not respond within 0.05 s (Start)" in messages
        assert len(runtime.containers) == 1


async def test_a_failing_command_probe_restarts_the_task() -> None:
    healthy = True
    check = HealthCheck(
        probe=CommandProbe(argv=("check",)), interval_s=0.02, timeout_s=1.0, retries=2, start_interval_s=0.01
    )
    runtime = FakeRuntime(node_id=NODE)
    runtime.exec_handler = lambda _task, _argv: ExecResult(0 if healthy else 1, "disk full\n")
    async with a_node(runtime) as node:
        node.loop.set_desired_tasks([a_task(check=check)])
        await node.until(lambda: T1 in node.loop.statuses() and node.status().ready)
        healthy = False
        await node.until(lambda: node.status().restarts == 1)
        messages = [status.message for _, status in node.published if status and status.health is Health.UNHEALTHY]
        assert "health check failed 2 times in a row: check exited with status 1" in messages

        healthy = True
        await node.until(lambda: node.status().ready)


async def test_probes_that_fail_during_a_freeze_do_not_restart_the_task() -> None:
    probes, exit_code = 0, 0

    def execute(_task: object, _argv: object) -> ExecResult:
        nonlocal probes
        probes += 1
        return ExecResult(exit_code, "")

    check = HealthCheck(probe=CommandProbe(argv=("check",)), interval_s=0.02, retries=2, start_interval_s=0.01)
    runtime = FakeRuntime(node_id=NODE)
    runtime.exec_handler = execute
    async with a_node(runtime) as node:
        node.loop.set_desired_tasks([a_task(check=check)])
        await node.until(lambda: T1 in node.loop.statuses() and node.status().ready)

        with node.loop._runners[T1].frozen_time.running():
            probes, exit_code = 0, 1
            while probes < 5:  # noqa: ASYNC110 - an inconclusive probe publishes no status
                await asyncio.sleep(0.01)
            assert (node.status().ready, node.status().restarts) == (True, 0)

        await node.until(lambda: node.status().restarts == 1)


async def test_image_health_check_is_the_default_and_survives_adoption() -> None:
    requests: list[tuple[str, ...]] = []

    def answer(_task: TaskId, argv: tuple[str, ...]) -> ExecResult:
        requests.append(argv)
        return ExecResult(0, "")

    runtime = FakeRuntime(node_id=NODE)
    runtime.exec_handler = answer
    runtime.image_checks["web:1"] = HealthCheck(probe=CommandProbe(argv=("own",)))
    template = a_task().template.model_copy(update={"image_health_check": ImageHealthCheck(enabled=True)})
    task = a_task().model_copy(update={"template": template})
    async with a_node(runtime) as node:
        node.loop.set_desired_tasks([task])
        await node.until(lambda: T1 in node.loop.statuses() and node.status().ready)
    async with a_node(runtime) as node:
        node.loop.set_desired_tasks([task])
        await node.until(lambda: T1 in node.loop.statuses() and node.status().ready)

    assert requests == [("own",), ("own",)]


async def test_internal_error_in_one_task_is_reported_and_spares_the_others(monkeypatch: pytest.MonkeyPatch) -> None:
    plain_step, faults = TaskStateMachine.step, 2

    def step(machine: TaskStateMachine, event: Event, now: float) -> list[Effect]:
        nonlocal faults
        if machine.task_id == T1 and isinstance(event, ContainerCreated) and faults:
            faults -= 1
            raise KeyError("odd")
        return plain_step(machine, event, now)

    monkeypatch.setattr(TaskStateMachine, "step", step)
    async with a_node() as node:
        node.loop.set_desired_tasks([a_task(), a_task("t2")])

        await node.until(lambda: len(node.loop.statuses()) == 2 and all(s.ready for s in node.loop.statuses().values()))

        messages = [status.message for task, status in node.published if status and task == T1]
        assert "internal error in this node's agent, KeyError: 'odd'; retrying in 0.01 s" in messages
        assert node.status().message == "" and node.calls("create") == ["create", "create"]


async def test_task_deleted_after_an_internal_error_is_cleaned_up(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    plain_step = TaskStateMachine.step

    def step(machine: TaskStateMachine, event: Event, now: float) -> list[Effect]:
        if isinstance(event, ContainerCreated):
            raise KeyError("odd")
        return plain_step(machine, event, now)

    monkeypatch.setattr(TaskStateMachine, "step", step)
    async with a_node(settings=replace(QUICK, engine=Backoff(0.2, 0.2))) as node:
        node.loop.set_desired_tasks([a_task()])
        await node.until(
            lambda: any(
                reported and "internal error in this node" in reported.message for _, reported in node.published
            )
        )

        node.loop.set_desired_tasks([])
        await node.until(lambda: T1 not in node.loop.statuses() and node.runtime.containers == {})

        assert node.published[-1] == (T1, None)


async def test_a_successor_in_the_hosts_network_starts_when_its_predecessor_has_ended() -> None:
    runtime = FakeRuntime(node_id=NODE)
    runtime.ignores_sigterm.add(T1)
    async with a_node(runtime) as node:
        old, new = (in_host_network(a_task(name)) for name in ("t1", "t2"))
        node.loop.set_desired_tasks([old])
        await node.until(lambda: T1 in node.loop.statuses() and node.status().phase is Phase.RUNNING)

        node.loop.set_desired_tasks([stopped(old), new])
        t2 = TaskId("t2")
        await node.until(lambda: t2 in node.loop.statuses() and "waiting for task t1" in node.status(t2).message)
        assert runtime.running(t2) is None

        await node.until(lambda: bool(node.calls("stop")))
        runtime.end_grace(T1)
        await node.until_phase(Phase.RUNNING, t2)
        assert runtime.running(T1) is None


async def test_engine_outage_is_reported_and_tasks_resume_on_recovery() -> None:
    runtime = FakeRuntime(node_id=NODE)
    runtime.unavailable = "connection refused"
    settings = NodeSettings(steady_s=0.0, engine=Backoff(600.0, 600.0))
    async with a_node(runtime, settings=settings) as node:
        node.loop.set_desired_tasks([a_task()])
        await node.until(lambda: T1 in node.loop.statuses() and "connection refused" in node.status().message)
        (problem,) = node.loop.problems()
        assert re.match(r"fake can't be reached, since [\d-]+ [\d:]+ UTC: running tasks continue, but", problem)

        runtime.unavailable = ""

        await node.until_phase(Phase.RUNNING)
        assert node.status().message == "" and node.loop.problems() == ()


async def test_task_that_blocks_the_engine_is_named() -> None:
    runtime = FakeRuntime(node_id=NODE)
    async with a_node(runtime, settings=NodeSettings(steady_s=0.0, resync_s=0.01)) as node:
        node.loop.set_desired_tasks([a_task()])
        await node.until_phase(Phase.RUNNING)
        (container,) = runtime.containers.values()

        container.seen = msgspec.structs.replace(container.seen, blocks_engine=True)

        await until(lambda: bool(node.loop.problems()))
        assert f"hangs on task {T1} of {node.status().service}" in node.loop.problems()[0]


async def test_manual_retry_starts_a_parked_task_immediately() -> None:
    runtime = FakeRuntime(node_id=NODE)
    runtime.start_failures[T1] = "no space left on device"
    async with a_node(runtime) as node:
        node.loop.set_desired_tasks([a_task()])
        await node.until(lambda: T1 in node.loop.statuses() and node.status().parked)

        runtime.start_failures.clear()
        node.loop.retry(T1)

        assert (await node.until_phase(Phase.RUNNING)).restarts == 0
        with pytest.raises(NothingToRetry, match="task t1 is not waiting for a retry: it is running"):
            node.loop.retry(T1)


async def test_logs_of_running_and_stopped_tasks_are_read_until_they_are_gone() -> None:
    async with a_node() as node:
        with pytest.raises(UnknownTask):
            node.loop.task_logs(T1, None, False)
        node.runtime.hold_pull("web:1")
        node.loop.set_desired_tasks([a_task()])
        await node.until_phase(Phase.PULLING)
        with pytest.raises(NoContainerYet):
            node.loop.task_logs(T1, None, False)
        node.runtime.release_pull("web:1")
        await node.until_phase(Phase.RUNNING)
        for text in ("one", "two"):
            node.runtime.log(T1, text)
        node.loop.set_desired_tasks([stopped(a_task())])
        await node.until_phase(Phase.STOPPED)

        assert [line.text async for line in node.loop.task_logs(T1, 1, False)] == ["two"]
        node.loop.set_desired_tasks([])
        await node.until(lambda: T1 not in node.loop.statuses())
        with pytest.raises(UnknownTask):
            node.loop.task_logs(T1, None, False)


async def test_changed_at_advances_only_with_phase_or_health() -> None:
    times = iter(range(1, 100))
    runtime = FakeRuntime(node_id=NODE)
    published: list[TaskStatus] = []
    done = asyncio.Event()

    def publish(_task: TaskId, status: TaskStatus | None) -> None:
        assert status is not None
        published.append(status)
        if status.ready:
            done.set()

    loop = a_reconciler(NODE, "alpha", runtime, publish, wall=lambda: float(next(times)), settings=QUICK)
    running = asyncio.create_task(loop.run())
    loop.set_desired_tasks([a_task()])
    async with asyncio.timeout(DEADLINE_S):
        await done.wait()
    running.cancel()
    with suppress(asyncio.CancelledError):
        await running

    before = (None, 0.0)
    for status in published:
        assert (status.phase is before[0]) == (status.changed_at == before[1])
        before = (status.phase, status.changed_at)


async def test_tasks_assigned_to_another_node_are_rejected() -> None:
    async with a_node() as node:
        with pytest.raises(AssertionError):
            node.loop.set_desired_tasks([a_task().model_copy(update={"node": NodeId("node-2")})])


async def test_a_container_that_was_created_and_never_started_is_started() -> None:
    runtime = FakeRuntime(node_id=NODE)
    await a_container(runtime, a_task(), started=False)
    async with a_node(runtime) as node:
        node.loop.set_desired_tasks([a_task()])
        await node.until_phase(Phase.RUNNING)

        assert node.calls("create", "start") == ["create", "start"]
        assert [container.seen.state for container in runtime.containers.values()] == [ContainerState.RUNNING]


async def test_partly_unreadable_task_keeps_its_container_but_gets_no_new_one() -> None:
    engine = FakeRuntime(node_id=NODE)
    kept, lost, unread = a_task("kept"), a_task("lost"), a_task("unread")
    await a_container(engine, kept)
    await a_container(engine, unread)
    async with a_node(engine) as node:
        problems = {task.id: "gadget: unknown" for task in (kept, lost, unread)}
        node.loop.set_desired_tasks([kept, lost], problems)
        await node.until_phase(Phase.RUNNING, kept.id)
        await node.until(lambda: "upgrade swarmlet (gadget: unknown)" in node.status(lost.id).message)

        assert {container.spec.task for container in engine.containers.values()} == {kept.id, unread.id}
        assert not node.calls("stop", "remove")


async def test_host_shutdown_stops_tasks_and_starts_no_new_ones() -> None:
    async with a_node() as node:
        node.loop.set_desired_tasks([a_task()])
        await node.until_phase(Phase.RUNNING)

        node.loop.set_desired_tasks([a_task(), a_task("t2")])
        await node.loop.stop_tasks_for_shutdown()

        assert [container.state for container in await node.runtime.list()] == [ContainerState.EXITED]
        assert node.status().phase is Phase.PENDING


async def test_task_whose_clean_up_always_fails_does_not_end_the_loop() -> None:
    changed, runtime = asyncio.Event(), FakeRuntime(node_id=NODE)

    def publish(task: TaskId, status: TaskStatus | None) -> None:
        changed.set()
        if task == T1 and (status is None or status.phase is Phase.STOPPED):
            raise RecursionError("its files are too deep")

    loop = a_reconciler(NODE, "alpha", runtime, publish, settings=QUICK)
    node, running = Node(runtime, loop, [], changed), asyncio.create_task(loop.run())
    loop.set_desired_tasks([stopped(a_task())])
    await node.until(lambda: T1 in loop.statuses() and "RecursionError" in node.status().message)

    loop.set_desired_tasks([a_task("t2")])
    await node.until(lambda: [status.ready for status in loop.statuses().values()] == [True])

    assert not running.done()
    running.cancel()
    await asyncio.wait([running])


async def test_an_unconfirmed_state_restarts_listed_containers_and_creates_or_removes_none() -> None:
    runtime = FakeRuntime(node_id=NODE)
    listed, unlisted, new, orphan = (a_task(name) for name in ("listed", "unlisted", "new", "orphan"))
    await a_container(runtime, listed, started=False)
    await a_container(runtime, unlisted, started=False)
    await a_container(runtime, orphan)
    runtime.calls.clear()
    async with a_node(runtime) as node:
        node.loop.set_desired_tasks([listed, unlisted, new], restartable={listed.id, new.id})
        await node.until_phase(Phase.RUNNING, listed.id)
        await node.until(lambda: len(node.loop.tasks_awaiting_quorum()) == 2)

        assert node.calls("create", "start", "stop", "remove") == ["start"]
        assert all("waiting for a quorum" in node.status(task.id).message for task in (unlisted, new))

        node.loop.set_desired_tasks([listed, unlisted, new])
        for task in (unlisted, new):
            await node.until_phase(Phase.RUNNING, task.id)
        await node.until(lambda: bool(node.calls("remove")))

        assert sorted(node.calls("create", "start", "stop")) == ["create", "start", "start", "start", "stop"]
