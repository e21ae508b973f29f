"""Step-by-step tests of the task state machine against a scripted engine."""

import pytest
from msgspec.structs import replace

from swarmlet.model.ids import TaskId
from swarmlet.model.observed import Health, Phase
from swarmlet.model.service.container import PullPolicy
from swarmlet.model.spec import RestartPolicy
from swarmlet.node.runtime.interface import (
    Container,
    ContainerFailed,
    ContainerId,
    ContainerRuntimeError,
    ContainerState,
    HostResourcesExhausted,
    ImageUnavailable,
    NoSuchContainer,
    RuntimeUnavailable,
)
from swarmlet.node.settings import NodeSettings
from swarmlet.node.tasks.events import (
    AddressAssigned,
    ContainerListed,
    CreateContainer,
    EnsureImage,
    HostPortBlocked,
    InspectContainer,
    OperationFailed,
    OperationSucceeded,
    PublishStatus,
    RemoveContainer,
    StartContainer,
    StopContainer,
)
from swarmlet.node.tasks.health import ProbeVerdict
from tests.node.node_builders import (
    NEVER,
    ON_FAILURE,
    TaskHarness,
    a_task,
    an_http_check,
    endpoints_of,
    exit_of,
    start_of,
    stopped,
)


def test_a_new_task_is_pulled_created_started_and_serves_once_its_port_answers() -> None:
    bench = TaskHarness.of(a_task(port=80))

    bench.assign(bench.task)
    assert bench.status.phase is Phase.PULLING
    bench.answer()
    assert bench.operation == CreateContainer(bench.task) and bench.status.phase is Phase.STARTING
    bench.answer()
    bench.answer()
    assert bench.operation == InspectContainer(), "its addresses are not known yet"
    assert bench.status.phase is Phase.RUNNING and bench.status.endpoints == ()
    bench.answer()
    bench.answer_probe(ProbeVerdict.FAILED)
    assert bench.status.message == "waiting for port 80 to accept connections"
    bench.pass_time(0.05)
    bench.answer_probe(ProbeVerdict.PASSED)

    assert bench.status.health is Health.HEALTHY
    assert [endpoint.target_port for endpoint in bench.status.endpoints] == [80]
    assert bench.machine.wake_at is None


def a_task_with_an_assigned_address() -> TaskHarness:
    bench = TaskHarness.of(a_task())
    bench.assign(bench.task)
    bench.answer()
    bench.answer()
    assert isinstance(bench.operation, StartContainer)
    bench.feed(AddressAssigned("10.210.7.2"))
    return bench


def test_address_is_published_from_before_the_program_runs_without_a_gap() -> None:
    bench = a_task_with_an_assigned_address()
    assert (bench.status.phase, bench.status.address, bench.status.ready) == (Phase.STARTING, "10.210.7.2", False)

    bench.answer()
    assert (bench.status.phase, bench.status.address) == (Phase.RUNNING, "10.210.7.2")


@pytest.mark.parametrize("error", [ContainerFailed, HostResourcesExhausted, NoSuchContainer, RuntimeUnavailable])
def test_failed_start_withdraws_the_address(error: type[ContainerRuntimeError]) -> None:
    """The engine may give it to another task's container, which must not get this task's rights."""
    bench = a_task_with_an_assigned_address()
    bench.operation = None
    bench.feed(OperationFailed(error, "no"))
    assert bench.status.address == ""


@pytest.mark.parametrize("has_exited", [False, True])
def test_start_that_describes_the_run_needs_no_inspection_unless_an_exit_was_reported(has_exited: bool) -> None:
    bench = TaskHarness.of(a_task(port=80))
    bench.assign(bench.task)
    bench.answer()
    bench.answer()
    assert bench.held is not None
    running = replace(bench.held, state=ContainerState.RUNNING, address="10.0.0.2", endpoints=endpoints_of(bench.task))

    if has_exited:
        bench.feed(exit_of(running.id, 1))
    bench.operation = None
    bench.feed(OperationSucceeded(running))

    assert bench.operation == (InspectContainer() if has_exited else None)
    assert (bench.probe is None) == has_exited


def test_task_without_ports_needs_no_inspection_and_no_probe() -> None:
    bench = TaskHarness.of(a_task()).run()

    assert bench.status.ready
    assert [type(effect) for effect in bench.effects if not isinstance(effect, PublishStatus)] == [
        EnsureImage,
        CreateContainer,
        StartContainer,
    ]


def test_task_without_ports_is_ready_only_after_the_steady_period() -> None:
    bench = TaskHarness.of(a_task(), settings=NodeSettings(steady_s=1.0)).run()

    for _ in range(4):
        assert bench.status.phase is Phase.RUNNING
        bench.pass_time(0.9)
        bench.die(3)
        bench.settle()
        bench.pass_time(bench.machine.wake_at - bench.now if bench.machine.wake_at else 0.0)
        bench.settle()
    assert not any(status.ready for status in bench.statuses if status)
    assert all(status.never_ready for status in bench.statuses if status)
    bench.pass_time(1.0)
    assert bench.status.ready and bench.status.restarts == 4
    assert not bench.status.never_ready


def test_task_without_ports_is_ready_immediately_after_a_steady_run() -> None:
    bench = TaskHarness.of(a_task(), settings=NodeSettings(steady_s=1.0)).run()
    bench.pass_time(60.0)

    for ready in (True, False):
        bench.die(137)
        bench.settle()
        bench.pass_time(bench.machine.wake_at - bench.now if bench.machine.wake_at else 0.0)
        bench.settle()
        assert bench.status.phase is Phase.RUNNING
        assert bench.status.ready is ready, "a run that did not last proves nothing"


def test_proven_task_is_ready_immediately_unless_it_keeps_crashing() -> None:
    bench = TaskHarness.of(a_task(), settings=NodeSettings(steady_s=1.0))
    bench.assign(bench.task, is_proven=True)
    bench.settle()
    assert bench.status.ready

    bench.die(3)
    bench.settle()
    bench.pass_time(bench.machine.wake_at - bench.now if bench.machine.wake_at else 0.0)
    bench.settle()
    assert bench.status.phase is Phase.RUNNING and not bench.status.ready


def test_failed_pull_is_reported_and_retried_with_backoff() -> None:
    bench = TaskHarness.of(a_task())
    bench.assign(bench.task)

    for attempt, delay_s in enumerate((1.0, 2.0, 4.0), start=1):
        bench.refuse(ImageUnavailable, "manifest unknown")
        assert (bench.status.phase, bench.status.message) == (Phase.PENDING, "manifest unknown")
        assert bool(bench.status.missing_image) is (attempt == 3), "a registry that fails for a moment moves no task"
        bench.pass_time(delay_s - 0.01)
        assert bench.operation is None
        bench.pass_time(0.02)
        assert bench.operation == EnsureImage("web:1")
    bench.settle()

    assert bench.status.ready and bench.status.message == ""


def test_pull_policy_is_passed_to_the_engine() -> None:
    task = a_task()
    always = task.template.model_copy(update={"pull_policy": PullPolicy.ALWAYS})
    bench = TaskHarness.of(task.model_copy(update={"template": always}))

    bench.assign(bench.task)

    assert bench.operation == EnsureImage("web:1", PullPolicy.ALWAYS)


def test_container_missing_at_restart_is_replaced_and_counts_one_failure() -> None:
    bench = TaskHarness.of(a_task()).run()
    bench.pass_time(60.0)
    bench.die(None)
    assert bench.status.message == "exited with unknown status; restarting in 0.1 s"
    bench.pass_time(0.1)
    assert bench.operation == StartContainer(ContainerId("c1"))

    bench.held = None
    bench.refuse(NoSuchContainer)

    assert bench.operation == EnsureImage("web:1"), "nothing is waited for"
    bench.settle()
    assert bench.status.phase is Phase.RUNNING and bench.status.restarts == 1


def test_stop_during_a_pull_cancels_the_pull() -> None:
    bench = TaskHarness.of(a_task())
    bench.assign(bench.task)

    bench.assign(stopped(bench.task))

    assert bench.operation is None
    assert (bench.status.phase, bench.status.message) == (Phase.STOPPED, "scaled down")


def test_a_killed_container_is_started_again_in_place_after_100_ms() -> None:
    bench = TaskHarness.of(a_task(port=80)).run()
    bench.pass_time(60.0)

    bench.die(137)
    assert bench.status.phase is Phase.BACKOFF and bench.status.endpoints == ()
    assert bench.status.message == "exited with status 137 (SIGKILL); restarting in 0.1 s"
    bench.pass_time(0.1)
    assert bench.operation == StartContainer(ContainerId("c1")), "nothing is asked before"
    bench.settle()

    assert bench.status.ready and bench.status.endpoints
    assert (bench.status.restarts, bench.status.exit_code) == (1, 137)
    assert bench.made == 1


def test_restart_backoff_grows_and_resets_after_ten_healthy_minutes() -> None:
    bench = TaskHarness.of(a_task()).run()

    for delay_s in (0.1, 0.2, 0.4):
        bench.pass_time(5.0)
        bench.die(1)
        bench.pass_time(delay_s - 0.001)
        assert bench.operation is None
        bench.pass_time(0.002)
        bench.settle()
    bench.pass_time(600.0)
    bench.die(1)

    assert bench.status.message.endswith("restarting in 0.1 s")


def test_exit_event_right_after_a_start_is_verified_by_inspection() -> None:
    bench = TaskHarness.of(a_task()).run()
    assert bench.held is not None

    bench.feed(exit_of(bench.held.id, 1))
    assert bench.operation == InspectContainer()
    bench.answer()

    assert bench.status.ready and bench.status.restarts == 0


def test_an_exit_during_the_start_is_not_overlooked() -> None:
    bench = TaskHarness.of(a_task())
    bench.assign(bench.task)
    bench.answer()
    bench.answer()
    assert isinstance(bench.operation, StartContainer)

    bench.carry_out(bench.operation)
    bench.die(1)
    bench.operation = None
    bench.feed(OperationSucceeded())
    bench.answer()

    assert bench.status.phase is Phase.BACKOFF and bench.status.exit_code == 1


def test_exit_during_the_first_inspection_triggers_another() -> None:
    bench = TaskHarness.of(a_task(), absent=False)
    bench.assign(bench.task)
    assert bench.operation == InspectContainer()
    before = Container(ContainerId("c9"), bench.task.id, ContainerState.RUNNING, None, 1.0, (), "web:1")

    bench.feed(exit_of(ContainerId("c9"), 1))
    bench.held = before
    bench.answer()
    assert bench.operation == InspectContainer()
    bench.die(1, reported=False)
    bench.answer()

    assert bench.status.phase is Phase.BACKOFF


def test_a_start_that_the_engine_refuses_counts_as_an_exit() -> None:
    bench = TaskHarness.of(a_task())
    bench.assign(bench.task)
    bench.answer()
    bench.answer()

    bench.refuse(ContainerFailed, "exec: no-such-file: not found")

    assert bench.status.phase is Phase.BACKOFF
    assert bench.status.message == "exec: no-such-file: not found; restarting in 0.1 s"
    bench.pass_time(0.1)
    assert isinstance(bench.operation, StartContainer)


@pytest.mark.parametrize(
    ("policy", "exit_code", "phase"),
    [(NEVER, 1, Phase.EXITED), (ON_FAILURE, 0, Phase.EXITED), (ON_FAILURE, 1, Phase.BACKOFF)],
)
def test_the_restart_policy_decides_what_an_exit_means(policy: RestartPolicy, exit_code: int, phase: Phase) -> None:
    bench = TaskHarness.of(a_task(restart=policy)).run()
    bench.pass_time(5.0)

    bench.die(exit_code)

    assert (bench.status.phase, bench.status.exit_code) == (phase, exit_code)


def test_stop_withdraws_endpoints_then_drains_then_stops_the_container() -> None:
    bench = TaskHarness.of(a_task(port=80, grace_s=7.0), drain_s=1.0).run()
    assert bench.status.endpoints

    bench.assign(stopped(bench.task))
    assert (bench.status.phase, bench.status.endpoints) == (Phase.STOPPING, ())
    bench.pass_time(0.9)
    assert bench.operation is None and bench.engine_runs
    bench.pass_time(0.2)
    assert bench.operation == StopContainer(ContainerId("c1"), 7.0)
    bench.settle()

    assert (bench.status.phase, bench.status.exit_code) == (Phase.STOPPED, 143)
    assert bench.status.message == "scaled down"
    assert bench.held is not None, "kept for its logs"


def test_replaced_task_keeps_its_failure_reason() -> None:
    bench = TaskHarness.of(a_task()).run()
    bench.pass_time(60.0)
    bench.die(3)

    bench.assign(stopped(bench.task, "replaced by revision 2"))
    bench.settle()

    assert (bench.status.phase, bench.status.exit_code) == (Phase.STOPPED, 3)
    assert bench.status.message == "exited with status 3; replaced by revision 2"


def test_a_task_that_never_served_is_stopped_without_a_drain() -> None:
    bench = TaskHarness.of(a_task(port=80), drain_s=1.0)
    bench.verdict = ProbeVerdict.FAILED
    bench.run()

    bench.assign(stopped(bench.task))

    assert isinstance(bench.operation, StopContainer)


def test_stop_during_a_start_takes_effect_after_the_start() -> None:
    bench = TaskHarness.of(a_task(port=80))
    bench.assign(bench.task)
    bench.answer()
    bench.answer()

    bench.assign(stopped(bench.task))
    assert bench.status.phase is Phase.STOPPING and isinstance(bench.operation, StartContainer)
    bench.answer()

    assert isinstance(bench.operation, StopContainer)


def test_deleted_task_is_stopped_removed_and_forgotten() -> None:
    bench = TaskHarness.of(a_task(port=80)).run()

    bench.assign(None)
    bench.settle(2.0)

    assert bench.phases[-2:] == [Phase.STOPPING, Phase.STOPPED]
    assert bench.held is None and bench.finished and bench.statuses[-1] is None


def test_stopped_task_keeps_its_container_until_deleted() -> None:
    bench = TaskHarness.of(a_task()).run()
    bench.assign(stopped(bench.task))
    bench.settle()
    assert bench.held is not None

    bench.assign(None)

    assert isinstance(bench.operation, RemoveContainer)
    bench.settle()
    assert bench.finished


def test_orphan_container_is_removed_without_publishing_a_status() -> None:
    bench = TaskHarness.of(a_task(), absent=False)
    bench.held = Container(ContainerId("c9"), bench.task.id, ContainerState.RUNNING, None, 1.0, (), "web:1")

    bench.feed(ContainerListed(bench.held, bench.now))
    assert isinstance(bench.operation, StopContainer)
    bench.settle()

    assert bench.held is None and bench.finished and bench.statuses == []


def test_running_container_is_adopted_and_probed_without_a_restart() -> None:
    first = TaskHarness.of(a_task(port=80)).run()
    bench = TaskHarness.of(first.task, absent=False)
    bench.held = first.held

    bench.assign(bench.task)
    bench.answer()
    assert (bench.status.phase, bench.status.health) == (Phase.RUNNING, Health.UNKNOWN)
    bench.answer_probe(ProbeVerdict.PASSED)

    assert bench.status.ready and bench.status.endpoints and bench.status.restarts == 0
    assert not any(isinstance(effect, StartContainer | StopContainer | CreateContainer) for effect in bench.effects)


def test_container_found_exited_at_adoption_counts_as_an_exit() -> None:
    bench = TaskHarness.of(a_task(), absent=False)
    bench.held = Container(ContainerId("c9"), bench.task.id, ContainerState.EXITED, 3, 1.0, (), "web:1")

    bench.assign(bench.task)
    bench.answer()

    assert (bench.status.phase, bench.status.exit_code) == (Phase.BACKOFF, 3)


def test_unhealthy_task_is_withdrawn_drained_and_restarted() -> None:
    bench = TaskHarness.of(a_task(port=80, check=an_http_check(interval_s=10, retries=2)), drain_s=1.0).run()
    bench.pass_time(10.0)
    bench.answer_probe(ProbeVerdict.FAILED, "GET / returned 500")
    assert bench.status.ready, "one failure is none"
    bench.pass_time(10.0)

    bench.answer_probe(ProbeVerdict.FAILED, "GET / returned 500")
    assert (bench.status.phase, bench.status.health) == (Phase.RUNNING, Health.UNHEALTHY)
    assert bench.status.endpoints == () and bench.operation is None
    bench.pass_time(1.0)
    assert isinstance(bench.operation, StopContainer)
    bench.answer()
    bench.answer()
    assert bench.status.phase is Phase.BACKOFF
    assert bench.status.message.startswith("health check failed 2 times in a row: GET / returned 500; restarting in")
    bench.settle(1.0)

    assert bench.status.ready and bench.status.restarts == 1 and bench.made == 1


def test_unhealthy_task_with_restart_never_keeps_running() -> None:
    bench = TaskHarness.of(a_task(port=80, check=an_http_check(retries=1), restart=NEVER)).run()
    bench.pass_time(10.0)
    bench.answer_probe(ProbeVerdict.FAILED)

    bench.pass_time(5.0)

    assert bench.status.health is Health.UNHEALTHY and bench.operation is None


def test_container_that_never_starts_is_recreated() -> None:
    bench = TaskHarness.of(a_task())
    bench.assign(bench.task)
    bench.answer()
    bench.answer()
    for _ in range(3):
        assert isinstance(bench.operation, StartContainer)
        bench.refuse(ContainerFailed, "container with given ID already exists")
        bench.pass_time(1.0)

    assert isinstance(bench.operation, RemoveContainer)
    assert bench.status.phase is Phase.BACKOFF and "already exists" in bench.status.message
    bench.settle()

    assert bench.status.ready and bench.made == 2


def test_container_that_has_run_is_kept_despite_failed_starts() -> None:
    """Removing the container would lose its data, including anonymous volumes."""
    bench = TaskHarness.of(a_task()).run()
    bench.die(1)
    for _ in range(8):
        bench.settle_until(StartContainer)
        bench.refuse(ContainerFailed, "the port is taken")
        assert not isinstance(bench.operation, RemoveContainer)
    assert bench.status.parked and bench.made == 1


def test_host_resource_exhaustion_backs_off_without_counting_as_a_failure() -> None:
    bench = TaskHarness.of(a_task()).run()
    bench.die(1)
    for lacking, kind in ((bench, StartContainer), (TaskHarness.of(a_task()), CreateContainer)):
        if kind is CreateContainer:
            lacking.assign(lacking.task)
        lacking.settle_until(kind)
        began, tries = lacking.now, 0
        while lacking.now < began + 60:
            assert isinstance(lacking.operation, kind)
            lacking.refuse(
                HostResourcesExhausted, "required resource unavailable on this node: no space left on device"
            )
            assert "no space" in lacking.status.message and lacking.status.exit_code in (None, 1)
            tries += 1
            lacking.settle_until(kind)

        assert tries < 12 and not lacking.status.parked
        lacking.settle()
        assert lacking.status.ready and lacking.status.restarts == (kind is StartContainer)


def test_engine_outage_changes_neither_health_nor_endpoints() -> None:
    bench = TaskHarness.of(a_task(port=80)).run()
    assert bench.held is not None
    bench.feed(exit_of(bench.held.id, 1))  # too soon after the start to trust, so the container is inspected
    served = bench.status.endpoints

    for delay_s in (0.5, 1.0, 2.0):
        bench.refuse(ContainerRuntimeError, "podman can't be reached: connection refused")
        assert bench.status.ready and bench.status.endpoints == served
        assert bench.status.message == "podman can't be reached: connection refused"
        bench.pass_time(delay_s)
        assert bench.operation == InspectContainer()
    bench.answer()

    assert bench.status.ready and bench.status.message == ""


@pytest.mark.parametrize("done", [True, False])
def test_container_is_inspected_after_a_start_without_a_response(done: bool) -> None:
    bench = TaskHarness.of(a_task())
    bench.assign(bench.task)
    bench.answer()
    bench.answer()

    bench.refuse(ContainerRuntimeError, "no answer", done=done)
    assert bench.status.phase is Phase.STARTING
    bench.pass_time(0.5)
    assert bench.operation == InspectContainer()
    bench.answer()

    assert isinstance(bench.operation, StartContainer) is not done
    bench.settle()
    assert bench.status.ready and bench.made == 1


def test_vanished_container_is_recreated() -> None:
    bench = TaskHarness.of(a_task(port=80)).run()
    bench.held = None

    bench.resync()
    assert bench.status.phase is Phase.BACKOFF and bench.status.message.startswith("its container is gone")
    bench.settle(1.0)

    assert bench.status.ready and bench.made == 2


def test_stale_listing_is_ignored() -> None:
    bench = TaskHarness.of(a_task())
    asked_at = bench.now
    bench.now += 0.5
    bench.run()

    bench.feed(ContainerListed(None, asked_at))

    assert bench.status.ready


def test_listing_detects_an_exit_whose_event_was_missed() -> None:
    bench = TaskHarness.of(a_task()).run()
    bench.die(9, reported=False)

    bench.resync()

    assert (bench.status.phase, bench.status.exit_code) == (Phase.BACKOFF, 9)


def test_externally_started_container_is_inspected() -> None:
    bench = TaskHarness.of(a_task(restart=NEVER)).run()
    bench.pass_time(5.0)
    bench.die(0)
    assert bench.status.phase is Phase.EXITED and bench.held is not None
    bench.carry_out(StartContainer(bench.held.id))

    bench.feed(start_of(bench.held.id))
    bench.answer()

    assert bench.status.ready


def test_ineffective_stop_is_retried_with_a_delay() -> None:
    bench = TaskHarness.of(a_task()).run()
    running = bench.held
    bench.assign(stopped(bench.task))

    bench.answer()
    bench.held = running
    bench.answer()
    assert bench.operation is None and bench.status.phase is Phase.STOPPING
    bench.pass_time(0.5)

    assert isinstance(bench.operation, StopContainer)


def test_start_waits_for_the_task_that_holds_its_host_port() -> None:
    bench = TaskHarness.of(a_task())
    bench.assign(bench.task)
    bench.feed(HostPortBlocked(TaskId("old")))
    bench.settle()

    assert bench.held is not None and not bench.engine_runs
    assert bench.status.phase is Phase.PENDING
    assert bench.status.message == "waiting for task old to stop and release its host port"
    assert bench.status.is_blocked

    bench.feed(HostPortBlocked(None))
    bench.settle()
    assert bench.status.ready and bench.status.message == ""


def test_late_probe_result_from_the_previous_run_is_ignored() -> None:
    bench = TaskHarness.of(a_task(port=80))
    bench.assign(bench.task)
    for _ in range(4):
        bench.answer()
    late = bench.probe
    assert late is not None
    bench.pass_time(3.0)
    bench.die(1)
    bench.pass_time(0.1)
    bench.answer()
    bench.answer()
    assert bench.probe is not None and bench.probe.run != late.run

    bench.probe = late
    bench.answer_probe(ProbeVerdict.PASSED)

    assert bench.status.health is Health.UNKNOWN


def test_a_long_message_is_cut_to_what_a_datagram_can_carry() -> None:
    bench = TaskHarness.of(a_task())
    bench.assign(bench.task)

    bench.refuse(ImageUnavailable, "line one\n" + "x" * 5000)

    assert bench.status.message.startswith("line one xxx") and len(bench.status.message) == 400
    assert bench.status.is_image_unavailable


def test_existing_task_is_unobserved_until_the_engine_responds() -> None:
    """The task may still be serving, so this must not fail its rollout."""
    before = TaskHarness.of(a_task(), absent=False)
    before.assign(before.task)
    before.refuse(RuntimeUnavailable)
    assert before.status.phase is Phase.PENDING and before.status.is_unobserved

    new = TaskHarness.of(a_task(), absent=True)
    new.assign(new.task)
    new.refuse(RuntimeUnavailable)
    assert not new.status.is_unobserved
