"""One task's life, told step by step against an engine that does what the test says."""

import pytest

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
    ContainerListed,
    CreateContainer,
    EnsureImage,
    HostPortBlocked,
    Inspect,
    OperationSucceeded,
    PublishStatus,
    RemoveContainer,
    StartContainer,
    StopContainer,
)
from swarmlet.node.tasks.health import ProbeVerdict
from tests.node.node_builders import NEVER, ON_FAILURE, Bench, a_task, an_http_check, exit_of, start_of, stopped


def test_a_new_task_is_pulled_created_started_and_serves_once_its_port_answers() -> None:
    bench = Bench.of(a_task(port=80))

    bench.assign(bench.task)
    assert bench.status.phase is Phase.PULLING
    bench.answer()
    assert bench.operation == CreateContainer(bench.task) and bench.status.phase is Phase.STARTING
    bench.answer()
    bench.answer()
    assert bench.operation == Inspect(), "its addresses are not known yet"
    assert bench.status.phase is Phase.RUNNING and bench.status.endpoints == ()
    bench.answer()
    bench.answer_probe(ProbeVerdict.FAILED)
    assert bench.status.message == "waiting for port 80 to accept connections"
    bench.pass_time(0.05)
    bench.answer_probe(ProbeVerdict.PASSED)

    assert bench.status.health is Health.HEALTHY
    assert [endpoint.target_port for endpoint in bench.status.endpoints] == [80]
    assert bench.machine.wake_at is None


def test_a_task_without_ports_needs_no_look_and_no_probe() -> None:
    bench = Bench.of(a_task()).run()

    assert bench.status.ready
    assert [type(effect) for effect in bench.effects if not isinstance(effect, PublishStatus)] == [
        EnsureImage,
        CreateContainer,
        StartContainer,
    ]


def test_a_task_without_ports_is_ready_when_it_has_run_steadily_and_never_in_a_crash_loop() -> None:
    bench = Bench.of(a_task(), settings=NodeSettings(steady_s=1.0)).run()

    for _ in range(4):
        assert bench.status.phase is Phase.RUNNING
        bench.pass_time(0.9)
        bench.die(3)
        bench.settle()
        bench.pass_time(bench.machine.wake_at - bench.now if bench.machine.wake_at else 0.0)
        bench.settle()
    assert not any(status.ready for status in bench.statuses if status)
    assert all(status.never_served for status in bench.statuses if status)
    bench.pass_time(1.0)
    assert bench.status.ready and bench.status.restarts == 4
    assert not bench.status.never_served


def test_a_task_without_ports_that_has_run_steadily_is_ready_again_as_soon_as_it_is_back() -> None:
    bench = Bench.of(a_task(), settings=NodeSettings(steady_s=1.0)).run()
    bench.pass_time(60.0)

    for ready in (True, False):
        bench.die(137)
        bench.settle()
        bench.pass_time(bench.machine.wake_at - bench.now if bench.machine.wake_at else 0.0)
        bench.settle()
        assert bench.status.phase is Phase.RUNNING
        assert bench.status.ready is ready, "a run that did not last proves nothing"


def test_a_task_that_runs_what_has_served_before_is_ready_at_once_but_not_in_a_crash_loop() -> None:
    bench = Bench.of(a_task(), settings=NodeSettings(steady_s=1.0))
    bench.assign(bench.task, is_proven=True)
    bench.settle()
    assert bench.status.ready

    bench.die(3)
    bench.settle()
    bench.pass_time(bench.machine.wake_at - bench.now if bench.machine.wake_at else 0.0)
    bench.settle()
    assert bench.status.phase is Phase.RUNNING and not bench.status.ready


def test_an_image_that_cannot_be_had_is_told_in_the_engine_s_words_and_tried_again() -> None:
    bench = Bench.of(a_task())
    bench.assign(bench.task)

    for attempt, delay_s in enumerate((1.0, 2.0, 4.0), start=1):
        bench.refuse(ImageUnavailable, "manifest unknown")
        assert (bench.status.phase, bench.status.message) == (Phase.PENDING, "manifest unknown")
        assert bool(bench.status.lacks_image) is (attempt == 3), "a registry that fails for a moment moves no task"
        bench.pass_time(delay_s - 0.01)
        assert bench.operation is None
        bench.pass_time(0.02)
        assert bench.operation == EnsureImage("web:1")
    bench.settle()

    assert bench.status.ready and bench.status.message == ""


def test_an_image_is_asked_for_as_its_pull_policy_says() -> None:
    task = a_task()
    always = task.template.model_copy(update={"pull_policy": PullPolicy.ALWAYS})
    bench = Bench.of(task.model_copy(update={"template": always}))

    bench.assign(bench.task)

    assert bench.operation == EnsureImage("web:1", PullPolicy.ALWAYS)


def test_a_container_that_cant_be_started_again_is_replaced_at_once_and_counts_as_one_failure() -> None:
    bench = Bench.of(a_task()).run()
    bench.pass_time(60.0)
    bench.die(None)
    assert bench.status.message == "ended, nobody saw how; starts again after 0.1 s"
    bench.pass_time(0.1)
    assert bench.operation == StartContainer(ContainerId("c1"))

    bench.held = None
    bench.refuse(NoSuchContainer)

    assert bench.operation == EnsureImage("web:1"), "nothing is waited for"
    bench.settle()
    assert bench.status.phase is Phase.RUNNING and bench.status.restarts == 1


def test_told_to_stop_while_pulling_calls_the_pull_back() -> None:
    bench = Bench.of(a_task())
    bench.assign(bench.task)

    bench.assign(stopped(bench.task))

    assert bench.operation is None
    assert (bench.status.phase, bench.status.message) == (Phase.STOPPED, "scaled down")


def test_a_killed_container_is_started_again_in_place_after_100_ms() -> None:
    bench = Bench.of(a_task(port=80)).run()
    bench.pass_time(60.0)

    bench.die(137)
    assert bench.status.phase is Phase.BACKOFF and bench.status.endpoints == ()
    assert bench.status.message == "exited with status 137 (SIGKILL); starts again after 0.1 s"
    bench.pass_time(0.1)
    assert bench.operation == StartContainer(ContainerId("c1")), "nothing is asked before"
    bench.settle()

    assert bench.status.ready and bench.status.endpoints
    assert (bench.status.restarts, bench.status.exit_code) == (1, 137)
    assert bench.made == 1


def test_a_crash_loop_slows_down_and_the_delay_is_forgotten_after_ten_minutes_of_health() -> None:
    bench = Bench.of(a_task()).run()

    for delay_s in (0.1, 0.2, 0.4):
        bench.pass_time(5.0)
        bench.die(1)
        bench.pass_time(delay_s - 0.001)
        assert bench.operation is None
        bench.pass_time(0.002)
        bench.settle()
    bench.pass_time(600.0)
    bench.die(1)

    assert bench.status.message.endswith("starts again after 0.1 s")


def test_an_exit_told_right_after_a_start_is_looked_into_since_it_may_be_old() -> None:
    bench = Bench.of(a_task()).run()
    assert bench.held is not None

    bench.feed(exit_of(bench.held.id, 1))
    assert bench.operation == Inspect()
    bench.answer()

    assert bench.status.ready and bench.status.restarts == 0


def test_an_exit_during_the_start_is_not_overlooked() -> None:
    bench = Bench.of(a_task())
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


def test_an_exit_during_the_first_look_makes_it_look_again() -> None:
    bench = Bench.of(a_task(), absent=False)
    bench.assign(bench.task)
    assert bench.operation == Inspect()
    before = Container(ContainerId("c9"), bench.task.id, ContainerState.RUNNING, None, 1.0, (), "web:1")

    bench.feed(exit_of(ContainerId("c9"), 1))
    bench.held = before
    bench.answer()
    assert bench.operation == Inspect()
    bench.die(1, told=False)
    bench.answer()

    assert bench.status.phase is Phase.BACKOFF


def test_a_start_that_the_engine_refuses_counts_as_an_exit() -> None:
    bench = Bench.of(a_task())
    bench.assign(bench.task)
    bench.answer()
    bench.answer()

    bench.refuse(ContainerFailed, "exec: no-such-file: not found")

    assert bench.status.phase is Phase.BACKOFF
    assert bench.status.message == "exec: no-such-file: not found; starts again after 0.1 s"
    bench.pass_time(0.1)
    assert isinstance(bench.operation, StartContainer)


@pytest.mark.parametrize(
    ("policy", "exit_code", "phase"),
    [(NEVER, 1, Phase.EXITED), (ON_FAILURE, 0, Phase.EXITED), (ON_FAILURE, 1, Phase.BACKOFF)],
)
def test_the_restart_policy_decides_what_an_exit_means(policy: RestartPolicy, exit_code: int, phase: Phase) -> None:
    bench = Bench.of(a_task(restart=policy)).run()
    bench.pass_time(5.0)

    bench.die(exit_code)

    assert (bench.status.phase, bench.status.exit_code) == (phase, exit_code)


def test_told_to_stop_leaves_the_proxies_first_drains_and_is_stopped_after() -> None:
    bench = Bench.of(a_task(port=80, grace_s=7.0), drain_s=1.0).run()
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


def test_a_task_that_is_replaced_because_it_failed_still_says_why_it_failed() -> None:
    bench = Bench.of(a_task()).run()
    bench.pass_time(60.0)
    bench.die(3)

    bench.assign(stopped(bench.task, "replaced by revision 2"))
    bench.settle()

    assert (bench.status.phase, bench.status.exit_code) == (Phase.STOPPED, 3)
    assert bench.status.message == "exited with status 3; replaced by revision 2"


def test_a_task_that_never_served_is_stopped_without_a_drain() -> None:
    bench = Bench.of(a_task(port=80), drain_s=1.0)
    bench.verdict = ProbeVerdict.FAILED
    bench.run()

    bench.assign(stopped(bench.task))

    assert isinstance(bench.operation, StopContainer)


def test_told_to_stop_while_starting_is_stopped_once_started() -> None:
    bench = Bench.of(a_task(port=80))
    bench.assign(bench.task)
    bench.answer()
    bench.answer()

    bench.assign(stopped(bench.task))
    assert bench.status.phase is Phase.STOPPING and isinstance(bench.operation, StartContainer)
    bench.answer()

    assert isinstance(bench.operation, StopContainer)


def test_a_task_whose_object_is_gone_is_stopped_and_removed_and_forgotten() -> None:
    bench = Bench.of(a_task(port=80)).run()

    bench.assign(None)
    bench.settle(2.0)

    assert bench.phases[-2:] == [Phase.STOPPING, Phase.STOPPED]
    assert bench.held is None and bench.finished and bench.statuses[-1] is None


def test_a_stopped_task_keeps_its_container_until_its_object_is_gone() -> None:
    bench = Bench.of(a_task()).run()
    bench.assign(stopped(bench.task))
    bench.settle()
    assert bench.held is not None

    bench.assign(None)

    assert isinstance(bench.operation, RemoveContainer)
    bench.settle()
    assert bench.finished


def test_a_container_without_a_task_object_is_stopped_and_removed_without_a_word() -> None:
    bench = Bench.of(a_task(), absent=False)
    bench.held = Container(ContainerId("c9"), bench.task.id, ContainerState.RUNNING, None, 1.0, (), "web:1")

    bench.feed(ContainerListed(bench.held, bench.now))
    assert isinstance(bench.operation, StopContainer)
    bench.settle()

    assert bench.held is None and bench.finished and bench.statuses == []


def test_a_running_container_is_adopted_without_a_restart_and_probed_anew() -> None:
    first = Bench.of(a_task(port=80)).run()
    bench = Bench.of(first.task, absent=False)
    bench.held = first.held

    bench.assign(bench.task)
    bench.answer()
    assert (bench.status.phase, bench.status.health) == (Phase.RUNNING, Health.UNKNOWN)
    bench.answer_probe(ProbeVerdict.PASSED)

    assert bench.status.ready and bench.status.endpoints and bench.status.restarts == 0
    assert not any(isinstance(effect, StartContainer | StopContainer | CreateContainer) for effect in bench.effects)


def test_a_container_that_ended_while_nobody_watched_counts_as_an_exit() -> None:
    bench = Bench.of(a_task(), absent=False)
    bench.held = Container(ContainerId("c9"), bench.task.id, ContainerState.EXITED, 3, 1.0, (), "web:1")

    bench.assign(bench.task)
    bench.answer()

    assert (bench.status.phase, bench.status.exit_code) == (Phase.BACKOFF, 3)


def test_an_unhealthy_task_leaves_the_proxies_at_once_and_is_restarted_after_the_drain() -> None:
    bench = Bench.of(a_task(port=80, check=an_http_check(interval_s=10, retries=2)), drain_s=1.0).run()
    bench.pass_time(10.0)
    bench.answer_probe(ProbeVerdict.FAILED, "GET / answered 500")
    assert bench.status.ready, "one failure is none"
    bench.pass_time(10.0)

    bench.answer_probe(ProbeVerdict.FAILED, "GET / answered 500")
    assert (bench.status.phase, bench.status.health) == (Phase.RUNNING, Health.UNHEALTHY)
    assert bench.status.endpoints == () and bench.operation is None
    bench.pass_time(1.0)
    assert isinstance(bench.operation, StopContainer)
    bench.answer()
    bench.answer()
    assert bench.status.phase is Phase.BACKOFF
    assert bench.status.message.startswith("health check failed 2 times in a row: GET / answered 500; starts again")
    bench.settle(1.0)

    assert bench.status.ready and bench.status.restarts == 1 and bench.made == 1


def test_an_unhealthy_task_that_would_not_be_restarted_is_left_running_out_of_the_proxies() -> None:
    bench = Bench.of(a_task(port=80, check=an_http_check(retries=1), restart=NEVER)).run()
    bench.pass_time(10.0)
    bench.answer_probe(ProbeVerdict.FAILED)

    bench.pass_time(5.0)

    assert bench.status.health is Health.UNHEALTHY and bench.operation is None


def test_a_container_that_the_engine_never_starts_gives_way_to_a_new_one() -> None:
    bench = Bench.of(a_task())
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


def test_a_container_that_has_run_is_kept_however_often_its_start_is_refused() -> None:
    """What it has written, in anonymous volumes too, would be lost with it."""
    bench = Bench.of(a_task()).run()
    bench.die(1)
    for _ in range(8):
        bench.settle_until(StartContainer)
        bench.refuse(ContainerFailed, "the port is taken")
        assert not isinstance(bench.operation, RemoveContainer)
    assert bench.status.parked and bench.made == 1


def test_what_its_node_lacks_is_no_failure_of_a_task_and_is_not_asked_for_all_the_time() -> None:
    bench = Bench.of(a_task()).run()
    bench.die(1)
    for lacking, kind in ((bench, StartContainer), (Bench.of(a_task()), CreateContainer)):
        if kind is CreateContainer:
            lacking.assign(lacking.task)
        lacking.settle_until(kind)
        began, tries = lacking.now, 0
        while lacking.now < began + 60:
            assert isinstance(lacking.operation, kind)
            lacking.refuse(HostResourcesExhausted, "this node lacks what that takes: no space left on device")
            assert "no space" in lacking.status.message and lacking.status.exit_code in (None, 1)
            tries += 1
            lacking.settle_until(kind)

        assert tries < 12 and not lacking.status.parked
        lacking.settle()
        assert lacking.status.ready and lacking.status.restarts == (kind is StartContainer)


def test_an_engine_that_is_away_changes_neither_health_nor_endpoints() -> None:
    bench = Bench.of(a_task(port=80)).run()
    assert bench.held is not None
    bench.feed(exit_of(bench.held.id, 1))  # too early to be believed: it is looked into
    served = bench.status.endpoints

    for delay_s in (0.5, 1.0, 2.0):
        bench.refuse(ContainerRuntimeError, "podman can't be reached: connection refused")
        assert bench.status.ready and bench.status.endpoints == served
        assert bench.status.message == "podman can't be reached: connection refused"
        bench.pass_time(delay_s)
        assert bench.operation == Inspect()
    bench.answer()

    assert bench.status.ready and bench.status.message == ""


@pytest.mark.parametrize("done", [True, False])
def test_after_an_unanswered_start_it_looks_before_it_acts(done: bool) -> None:
    bench = Bench.of(a_task())
    bench.assign(bench.task)
    bench.answer()
    bench.answer()

    bench.refuse(ContainerRuntimeError, "no answer", done=done)
    assert bench.status.phase is Phase.STARTING
    bench.pass_time(0.5)
    assert bench.operation == Inspect()
    bench.answer()

    assert isinstance(bench.operation, StartContainer) is not done
    bench.settle()
    assert bench.status.ready and bench.made == 1


def test_a_vanished_container_is_made_anew() -> None:
    bench = Bench.of(a_task(port=80)).run()
    bench.held = None

    bench.resync()
    assert bench.status.phase is Phase.BACKOFF and bench.status.message.startswith("its container is gone")
    bench.settle(1.0)

    assert bench.status.ready and bench.made == 2


def test_a_listing_older_than_what_happened_since_is_not_believed() -> None:
    bench = Bench.of(a_task())
    asked_at = bench.now
    bench.now += 0.5
    bench.run()

    bench.feed(ContainerListed(None, asked_at))

    assert bench.status.ready


def test_a_listing_finds_the_exit_that_no_event_told() -> None:
    bench = Bench.of(a_task()).run()
    bench.die(9, told=False)

    bench.resync()

    assert (bench.status.phase, bench.status.exit_code) == (Phase.BACKOFF, 9)


def test_a_container_that_somebody_else_started_is_looked_at() -> None:
    bench = Bench.of(a_task(restart=NEVER)).run()
    bench.pass_time(5.0)
    bench.die(0)
    assert bench.status.phase is Phase.EXITED and bench.held is not None
    bench.carry_out(StartContainer(bench.held.id))

    bench.feed(start_of(bench.held.id))
    bench.answer()

    assert bench.status.ready


def test_a_stop_that_the_engine_only_claims_is_repeated_without_a_hot_loop() -> None:
    bench = Bench.of(a_task()).run()
    running = bench.held
    bench.assign(stopped(bench.task))

    bench.answer()
    bench.held = running
    bench.answer()
    assert bench.operation is None and bench.status.phase is Phase.STOPPING
    bench.pass_time(0.5)

    assert isinstance(bench.operation, StopContainer)


def test_a_container_is_not_started_before_the_one_has_ended_that_it_takes_the_place_of() -> None:
    bench = Bench.of(a_task())
    bench.assign(bench.task)
    bench.feed(HostPortBlocked(TaskId("old")))
    bench.settle()

    assert bench.held is not None and not bench.engine_runs
    assert bench.status.phase is Phase.PENDING
    assert bench.status.message == "waits for task old to end, which still has its port of the host"

    bench.feed(HostPortBlocked(None))
    bench.settle()
    assert bench.status.ready and bench.status.message == ""


def test_a_late_answer_of_a_probe_of_the_run_before_is_ignored() -> None:
    bench = Bench.of(a_task(port=80))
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
    bench = Bench.of(a_task())
    bench.assign(bench.task)

    bench.refuse(ImageUnavailable, "line one\n" + "x" * 5000)

    assert bench.status.message.startswith("line one xxx") and len(bench.status.message) == 400


def test_of_a_task_from_before_an_agent_knows_nothing_until_the_engine_answers() -> None:
    """It may serve: so its rollout has not failed for that."""
    before = Bench.of(a_task(), absent=False)
    before.assign(before.task)
    before.refuse(RuntimeUnavailable)
    assert before.status.phase is Phase.PENDING and before.status.out_of_sight

    new = Bench.of(a_task(), absent=True)
    new.assign(new.task)
    new.refuse(RuntimeUnavailable)
    assert not new.status.out_of_sight
