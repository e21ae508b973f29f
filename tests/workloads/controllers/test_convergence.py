"""Every caller of the judge gives the same verdict on a state, also after a change of leader."""

from collections.abc import Callable

import pytest
from msgspec.structs import replace

from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.api.schema.services import ServiceView
from swarmlet.api.service_views import service_view
from swarmlet.cli import waiting
from swarmlet.cli.convergence import NotConverged, wait_converged
from swarmlet.cli.output import ProgressPrinter
from swarmlet.features.clones.lifecycle import find_unready_service
from swarmlet.features.deployments.core.obstacles import find_start_failure
from swarmlet.model.deployments import DeploymentStatus
from swarmlet.model.frozen import encode
from swarmlet.model.ids import NodeId
from swarmlet.model.objects import Service
from swarmlet.model.observed import Phase, ServiceProblem
from swarmlet.model.spec import HealthCheck, TcpProbe
from swarmlet.workloads.controllers.convergence import Cause, Failed, Judge, Waiting
from swarmlet.workloads.controllers.stacks.outcomes import judge_deployment
from tests.features.deployments.deployment_builders import STACK
from tests.features.deployments.scenario_runner import Scenario, parse_service
from tests.workloads.controllers.controllers_builders import APP

RUNNING = "deploy app:1 | wait 5s"
SLOW_DATABASE = "tasks postgres:17 start slowly | tasks app:1 crash | deploy postgres:17; app:1 | wait 2m"
WITH_DATA = "deploy app:1 volume | wait 1h | node n1 down"
STATES = {
    "normal start": (RUNNING, "ready"),
    "just deployed": ("deploy app:1", "waiting"),
    "slow start": ("tasks app:1 start slowly | deploy app:1 deadline=30m | wait 11m", "waiting"),
    "missed deadline": ("tasks app:1 start slowly | deploy app:1 | wait 11m", "failed"),
    "first crashes": ("tasks app:1 crash | deploy app:1 | wait 6s", "waiting"),
    "crash loop": ("tasks app:1 crash | deploy app:1 | wait 30s", "failed"),
    "recovery": ("tasks app:1 crash | deploy app:1 | wait 30s | tasks app:1 work | wait 3s", "ready"),
    "exit": ("tasks app:1 exit with 3 | deploy app:1 | wait 20s", "failed"),
    "wrong port": ("tasks app:1 listen on another port | deploy app:1 | wait 20s", "failed"),
    "missing image": ("tasks app:1 lack the image | deploy app:1 | wait 20s", "failed"),
    "port in use": ("tasks app:1 cannot start | deploy app:1 | wait 20s", "failed"),
    "no room": ("deploy app:1 memory_mib=9000 | wait 20s", "failed"),
    "database starts": (SLOW_DATABASE, "waiting"),
    "not retried since the database is ready": (f"{SLOW_DATABASE} | tasks postgres:17 work | wait 2s", "waiting"),
    "crash on a ready database": (f"{SLOW_DATABASE} | tasks postgres:17 work | wait 1m", "failed"),
    "database has failed too": (
        "tasks postgres:17 crash | tasks app:1 crash | deploy postgres:17; app:1 | wait 1m",
        "failed",
    ),
    "engine is silent": (f"{RUNNING} | wait 1h | tasks app:1 go unobserved | wait 5m", "waiting"),
    "engine stays silent": (f"{RUNNING} | wait 1h | tasks app:1 go unobserved | wait 12m", "failed"),
    "old task never stops": (
        f"{RUNNING} | tasks app:1 never stop | stop app | wait 5s | start app | wait 12m",
        "failed",
    ),
    "long migration": ("deploy init:1; app:1 after=init | wait 5h", "waiting"),
    "failed migration": ("tasks init:1 exit with 1 | deploy init:1; app:1 after=init | wait 20s", "failed"),
    "busy for a while": (f"{RUNNING} | wait 1h | tasks app:1 fail their checks | wait 2m", "waiting"),
    "unhealthy for good": (f"{RUNNING} | wait 1h | tasks app:1 fail their checks | wait 11m", "failed"),
    "node has just failed": (WITH_DATA, "waiting"),
    "reboot": (f"{WITH_DATA} | wait 3m", "waiting"),
    "after a reboot": (f"{WITH_DATA} | wait 3m | node n1 up | wait 10s", "ready"),
    "node stays away": (f"{WITH_DATA} | wait 12m", "failed"),
    "just scaled": (f"{RUNNING} | wait 1h | scale app 3", "waiting"),
    "scaled beyond the room": ("deploy app:1 memory_mib=3000 | wait 1h | scale app 4 | wait 20s", "failed"),
    "just scaled back": ("deploy app:1 memory_mib=3000 replicas=4 | wait 1h | scale app 3", "waiting"),
    "paused update": (f"{RUNNING} | tasks app:2 crash | deploy app:2 on_failure=pause | wait 20s", "failed"),
}


def play(script: str) -> Scenario:
    scenario = Scenario()
    for command in f"nodes n1 n2 n3 | {script}".split("|"):
        scenario.perform(command.strip())
    return scenario


def get_app(scenario: Scenario) -> Service:
    return scenario.state.services[APP].value


def view_app(scenario: Scenario) -> ServiceView:
    inputs = scenario.inputs
    return service_view(
        ClusterSnapshot(inputs.state, inputs.observed, {}, inputs.leader, inputs.now), get_app(scenario)
    )


def ask_judge(scenario: Scenario) -> str:
    # A duty that does not name the leader must find its reports too.
    return type(Judge(replace(scenario.inputs, leader=None)).decide(get_app(scenario))).__name__.lower()


def ask_api(scenario: Scenario) -> str:
    return view_app(scenario).convergence.verdict


def ask_cli(scenario: Scenario) -> str:
    answers = iter([view_app(scenario)])
    try:
        wait_converged(lambda: next(answers, None) or pytest.exit("polled again"), None, ProgressPrinter())
    except NotConverged:
        return "failed"
    except pytest.exit.Exception:
        return "waiting"
    return "ready"


def ask_deployment(scenario: Scenario) -> str:
    status = judge_deployment(scenario.inputs, scenario.history()[-1]).status
    return {DeploymentStatus.HEALTHY: "ready", DeploymentStatus.FAILED: "failed"}.get(status, "waiting")


def ask_rehearsal(scenario: Scenario) -> str:
    return {None: "waiting", "": "ready"}.get(find_start_failure(scenario.inputs, STACK), "failed")


def ask_clone(scenario: Scenario) -> str:
    """Sanitizers and test restores ask in this way."""
    unready = find_unready_service(scenario.inputs, [get_app(scenario)])
    return "ready" if unready is None else type(unready.verdict).__name__.lower()


CALLERS: list[Callable[[Scenario], str]] = [ask_judge, ask_api, ask_cli, ask_deployment, ask_rehearsal, ask_clone]


@pytest.mark.parametrize(("script", "expected"), STATES.values(), ids=STATES)
def test_all_callers_agree(script: str, expected: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(waiting, "POLL_S", 0)
    scenario = play(script)

    for command in ("elect n3", "elect n2"):
        scenario.perform(command)
        verdicts = {ask.__name__: ask(scenario) for ask in CALLERS}
        assert verdicts == dict.fromkeys(verdicts, expected)


@pytest.mark.parametrize("name", ["slow start", "first crashes", "busy for a while", "reboot"])
def test_a_wait_ends_in_failure_at_the_time_that_it_names(name: str) -> None:
    scenario = play(STATES[name][0])
    verdict = Judge(scenario.inputs).decide(get_app(scenario))
    assert isinstance(verdict, Waiting)

    assert isinstance(Judge(replace(scenario.inputs, now=verdict.until - 0.01)).decide(get_app(scenario)), Waiting)
    assert isinstance(Judge(replace(scenario.inputs, now=verdict.until)).decide(get_app(scenario)), Failed)


@pytest.mark.parametrize("name", ["missed deadline", "no room", "node stays away"])
def test_a_jump_of_the_clock_gives_a_service_its_time_again(name: str) -> None:
    scenario = play(STATES[name][0])

    assert isinstance(Judge(replace(scenario.inputs, clock_jumped_at=scenario.now)).decide(get_app(scenario)), Waiting)


def test_crashes_from_before_a_request_do_not_fail_the_attempt_that_is_running() -> None:
    scenario = play(f"{RUNNING} | tasks app:1 crash | wait 5m")
    (task,) = scenario.running()
    crashed = scenario.status(task)
    assert crashed is not None
    scenario.now += 1
    scenario.perform("scale app 2")

    scenario.publish(task, Phase.RUNNING, restarts=crashed.restarts, crash_looping=True, last_crash=crashed.last_crash)
    scenario.now += 60

    assert ask_judge(scenario) == "waiting"


def test_missing_reports_fail_no_service_that_has_been_running() -> None:
    scenario = play(f"{RUNNING} | wait 1h")

    scenario.forget_statuses()

    assert ask_judge(scenario) == "waiting"


def test_the_default_deadline_never_cuts_a_declared_start_period_short() -> None:
    scenario = play("tasks app:1 start slowly")
    spec = parse_service("app:1")
    check = HealthCheck(probe=TcpProbe(port=80), start_period_s=1200)
    scenario.activate(spec.model_copy(update={"template": spec.template.model_copy(update={"health_check": check})}))

    scenario.perform("wait 19m")
    assert ask_judge(scenario) == "waiting"

    scenario.perform("wait 5m")
    verdict = Judge(scenario.inputs).decide(get_app(scenario))
    assert isinstance(verdict, Failed) and verdict.cause is Cause.DEADLINE


def test_a_worker_cannot_fail_a_service_by_gossiping_a_problem() -> None:
    scenario = play(STATES["no room"][0])
    problems: dict[str, ServiceProblem] = dict(scenario.problems)
    worker = scenario.state.nodes[NodeId("n1")]
    assert scenario.commit(worker.build_update(is_worker=True))
    scenario.nodes[NodeId("n1")] = replace(scenario.nodes[NodeId("n1")], problems=problems)
    scenario.leader = None

    assert ask_judge(scenario) == "waiting"


def test_a_failure_reaches_the_end_of_a_chain_that_is_longer_than_the_stack_of_calls() -> None:
    chain = "; ".join(f"s{number}:1 needs=s{number + 1}" for number in range(250))
    scenario = play(f"tasks s250:1 lack the image | deploy app:1 needs=s0; {chain}; s250:1 | wait 30s")

    verdict = Judge(scenario.inputs).decide(get_app(scenario))

    assert isinstance(verdict, Failed) and verdict.cause is Cause.DEPENDENCY


def test_one_judge_follows_a_live_state_in_which_a_node_has_joined() -> None:
    scenario = play("deploy app:1 global | wait 5s")
    inputs = scenario.inputs
    judge = Judge(inputs)
    joined = inputs.state.nodes[NodeId("n1")].value.model_copy(update={"id": NodeId("n4"), "name": "n4"})
    assert judge.take_census(get_app(scenario)).desired == 3

    inputs.state.put(joined.key, encode(joined), inputs.state.revision + 1)

    assert judge.placement.eligibility.accepts_new_tasks(joined.id, get_app(scenario).spec) is False  # no gossip yet
    assert judge.take_census(get_app(scenario)).desired == 4
