"""Task builders, and a bench that runs one `TaskStateMachine` against a scripted engine in virtual time."""

import asyncio
import time
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import dataclass, field
from typing import Any

from msgspec import structs
from msgspec.structs import replace

from swarmlet.model.ids import NodeId, RevisionHash, ServiceId, TaskId
from swarmlet.model.objects import DesiredTaskState, Task
from swarmlet.model.observed import Endpoint, Health, ObservedState, Phase, TaskStatus
from swarmlet.model.spec import (
    HealthCheck,
    HttpProbe,
    PublishedPort,
    RestartCondition,
    RestartPolicy,
    TaskTemplate,
)
from swarmlet.model.state import ClusterState
from swarmlet.node.local_tasks import LocalTaskTable
from swarmlet.node.loop import NodeReconciler
from swarmlet.node.runtime.image_source import ImageProvider
from swarmlet.node.runtime.interface import (
    ENGINE_DEFAULT_NETWORK,
    Container,
    ContainerEvent,
    ContainerId,
    ContainerRuntimeError,
    ContainerState,
    EventKind,
    Runtime,
    target_ports,
)
from swarmlet.node.settings import NodeSettings
from swarmlet.node.tasks.events import (
    CancelOperation,
    ContainerCreated,
    ContainerInspected,
    ContainerListed,
    CreateContainer,
    Effect,
    EnsureImage,
    Event,
    ImageReady,
    InspectContainer,
    OperationEffect,
    OperationFailed,
    OperationSucceeded,
    ProbeFinished,
    PublishStatus,
    RemoveContainer,
    RunProbe,
    StartContainer,
    StopContainer,
    TaskAssigned,
    TimerFired,
)
from swarmlet.node.tasks.health import ProbeVerdict
from swarmlet.node.tasks.machine import TaskStateMachine
from swarmlet.node.tasks.private_values import redact_message
from swarmlet.node.tasks.runner import TaskHooks
from tests.node.runtime.no_images import NO_IMAGES

NODE = NodeId("node-1")
SETTINGS = NodeSettings(steady_s=0.0, restart_jitter=0.0)
"""Settings without the steady period and restart jitter, both of which have their own tests."""
ALWAYS = RestartPolicy(condition=RestartCondition.ALWAYS)
NEVER = RestartPolicy(condition=RestartCondition.NEVER)
ON_FAILURE = RestartPolicy(condition=RestartCondition.ON_FAILURE)


def an_http_check(**changes: float) -> HealthCheck:
    values: dict[str, object] = {"interval_s": 10.0, "timeout_s": 2.0, "retries": 3, **changes}
    return HealthCheck(probe=HttpProbe(port=80), **values)


def a_task(
    name: str = "t1",
    port: int | None = None,
    check: HealthCheck | None = None,
    restart: RestartPolicy = ALWAYS,
    image: str = "web:1",
    grace_s: float = 10.0,
    slot: int = 1,
) -> Task:
    template = TaskTemplate(
        image=image,
        ports=() if port is None else (PublishedPort(target=port, published=8000 + port),),
        health_check=check,
        restart=restart,
        stop_grace_period_s=grace_s,
    )
    return Task(
        id=TaskId(name),
        service=ServiceId("demo.web"),
        slot=slot,
        node=NODE,
        revision=RevisionHash("r1"),
        template=template,
        created_at=0.0,
    )


def stopped(task: Task, reason: str = "scaled down") -> Task:
    return task.model_copy(update={"desired": DesiredTaskState.STOP, "stop_reason": reason})


def endpoints_of(task: Task) -> tuple[Endpoint, ...]:
    return tuple(Endpoint(target_port=port, host="10.0.0.2", port=port) for port in target_ports(task.template))


def start_of(container: ContainerId) -> ContainerEvent:
    return ContainerEvent(container, TaskId("t1"), EventKind.STARTED)


def exit_of(container: ContainerId, exit_code: int | None) -> ContainerEvent:
    """Build an exit event. The engine may deliver one late or more than once."""
    return ContainerEvent(container, TaskId("t1"), EventKind.EXITED, exit_code)


@dataclass(slots=True)
class TaskHarness:
    """Drives a state machine: `answer` completes the pending operation, and `settle` lets everything succeed."""

    task: Task
    machine: TaskStateMachine
    now: float = 1000.0
    drain_s: float = 1.0
    held: Container | None = None
    """The container's actual state in the engine."""
    operation: OperationEffect | None = None
    probe: RunProbe | None = None
    readiness_probe: RunProbe | None = None
    statuses: list[TaskStatus | None] = field(default_factory=list)
    effects: list[Effect] = field(default_factory=list)
    effects_at: list[float] = field(default_factory=list)
    """The time of each entry in `effects`."""
    verdict: ProbeVerdict = ProbeVerdict.PASSED
    """The probe result used by `settle`."""
    made: int = 0

    @classmethod
    def of(
        cls, task: Task, drain_s: float = 1.0, absent: bool = True, settings: NodeSettings = SETTINGS
    ) -> "TaskHarness":
        return cls(task, TaskStateMachine(task.id, replace(settings, drain_s=drain_s), absent), drain_s=drain_s)

    @property
    def finished(self) -> bool:
        return self.machine.finished

    @property
    def status(self) -> TaskStatus:
        assert self.statuses and self.statuses[-1] is not None
        return self.statuses[-1]

    @property
    def phases(self) -> list[Phase]:
        """The published phases, without consecutive duplicates."""
        phases: list[Phase] = []
        for status in self.statuses:
            if status is not None and phases[-1:] != [status.phase]:
                phases.append(status.phase)
        return phases

    # events

    def feed(self, event: Event) -> None:
        if self.finished:
            return
        for effect in self.machine.step(event, self.now):
            self._take(effect)

    def assign(self, task: Task | None, *, is_proven: bool = False) -> None:
        self.feed(TaskAssigned(task, is_proven))

    def run(self) -> "TaskHarness":
        self.assign(self.task)
        self.settle()
        return self

    def die(self, exit_code: int | None, reported: bool = True) -> None:
        assert self.held is not None
        self.held = replace(self.held, state=ContainerState.EXITED, exit_code=exit_code, endpoints=())
        if reported:
            self.feed(exit_of(self.held.id, exit_code))

    def resync(self) -> None:
        self.now += 0.001
        self.feed(ContainerListed(self.held, self.now))

    def pass_time(self, seconds: float) -> None:
        """Advance the clock and fire timers, without completing pending operations or probes."""
        end = self.now + seconds
        while not self.finished and self.machine.wake_at is not None and self.machine.wake_at <= end:
            self.now = max(self.now, self.machine.wake_at)
            self.feed(TimerFired())
        self.now = end

    def answer(self) -> None:
        """Perform the pending operation and report its result."""
        operation = self.operation
        assert operation is not None
        event = self.carry_out(operation)
        self.operation = None
        self.feed(event)

    def refuse(self, failure: type[ContainerRuntimeError], message: str = "no", done: bool = False) -> None:
        """Fail the pending operation. With `done`, the engine performs it anyway."""
        assert self.operation is not None
        if done:
            self.carry_out(self.operation)
        self.operation = None
        self.feed(OperationFailed(failure, message))

    def answer_probe(self, verdict: ProbeVerdict | None = None, message: str = "no answer") -> None:
        assert self.probe is not None
        run, self.probe = self.probe.run, None
        self.feed(ProbeFinished(run, verdict or self.verdict, message))

    def answer_readiness(self, verdict: ProbeVerdict, message: str = "not yet") -> None:
        assert self.readiness_probe is not None
        run, self.readiness_probe = self.readiness_probe.run, None
        self.feed(ProbeFinished(run, verdict, message, readiness=True))

    def settle_until(self, kind: type[OperationEffect]) -> None:
        """Advance the clock and complete operations until one of this kind is pending."""
        while not isinstance(self.operation, kind):
            if self.operation is not None:
                self.answer()
            else:
                assert self.machine.wake_at is not None
                self.pass_time(self.machine.wake_at - self.now)

    def settle(self, seconds: float = 0.0) -> None:
        """Complete all operations and probes immediately for the given duration."""
        end = self.now + seconds
        while True:
            if self.operation is not None:
                self.answer()
            elif self.probe is not None:
                self.answer_probe()
            elif not self.finished and self.machine.wake_at is not None and self.machine.wake_at <= end:
                self.now = max(self.now, self.machine.wake_at)
                self.feed(TimerFired())
            else:
                break
        self.now = end

    # the engine

    def carry_out(self, operation: OperationEffect) -> Event:
        match operation:
            case EnsureImage():
                return ImageReady()
            case CreateContainer():
                if self.held is None:
                    self.made += 1
                    held_id = ContainerId(f"c{self.made}")
                    self.held = Container(held_id, self.task.id, ContainerState.CREATED, None, None, (), "web:1")
                return ContainerCreated(self.held.id)
            case InspectContainer():
                return ContainerInspected(self.held)
            case RemoveContainer():
                self.held = None
                return OperationSucceeded()
        if self.held is None:
            return OperationFailed(ContainerRuntimeError, "there is no container")
        if isinstance(operation, StartContainer):
            self.held = replace(
                self.held, state=ContainerState.RUNNING, exit_code=None, endpoints=endpoints_of(self.task)
            )
            return OperationSucceeded()
        assert isinstance(operation, StopContainer)
        if self.held.state is ContainerState.RUNNING:
            self.held = replace(self.held, state=ContainerState.EXITED, exit_code=143, endpoints=())
        return OperationSucceeded()

    def _take(self, effect: Effect) -> None:
        self.effects.append(effect)
        self.effects_at.append(self.now)
        match effect:
            case PublishStatus():
                self.statuses.append(effect.status)
            case RunProbe():
                if effect.readiness:
                    self.readiness_probe = effect
                else:
                    self.probe = effect
            case CancelOperation():
                assert isinstance(self.operation, EnsureImage)
                self.operation = None
            case _:
                assert self.operation is None, f"{effect} beside {self.operation}"
                self.operation = effect

    @property
    def engine_runs(self) -> bool:
        return self.held is not None and self.held.state is ContainerState.RUNNING


def serving(status: TaskStatus) -> bool:
    return status.phase is Phase.RUNNING and status.health is Health.HEALTHY


def a_reconciler(
    node: NodeId,
    name: str,
    runtime: Runtime,
    publish: Callable[[TaskId, TaskStatus | None], None],
    *,
    settings: NodeSettings | None = None,
    table: LocalTaskTable | None = None,
    wall: Callable[[], float] = time.time,
    source: ImageProvider = NO_IMAGES,
    **hooks: Any,
) -> NodeReconciler:
    """Build a reconciler for tasks without secrets or volumes, except as far as `hooks` supply them."""
    plain = TaskHooks(
        state=ClusterState,
        observed=ObservedState,
        network=lambda _service: ENGINE_DEFAULT_NETWORK,
        wait_for_network=lambda _task: asyncio.sleep(0),
        starting=lambda _task: nullcontext(),
        before_program=lambda _task, _container, _address: asyncio.sleep(0),
        volumes=None,
        is_proven=lambda _task: False,
        observation_s=lambda _task: 0.0,
        is_on_trial=lambda _task: False,
        is_start_owed=lambda task: task.resumptions > 0,
        record_start=lambda _task: None,
        provide_template=lambda task: _return(task.template),
        build_prelude=lambda _template, _image_environment: "",
        provide_probe=lambda _task, probe: _return(probe),
        provide_files=lambda _task: _return(""),
        redact=lambda text, task: redact_message(text, task, task.template, ()),
        before_removal=lambda _container: asyncio.sleep(0),
        save_files=lambda _task, _container: asyncio.sleep(0),
        on_step=lambda _known, _event: None,
    )
    table = table or LocalTaskTable()
    settings = settings or NodeSettings()
    task_hooks = structs.replace(plain, **hooks)
    return NodeReconciler(node, name, runtime, source, publish, table, task_hooks, settings, {}, time.monotonic, wall)


async def _return(value: Any) -> Any:
    return value
