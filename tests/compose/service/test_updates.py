"""Parsing update_config, rollback_config, and `x-swarmlet: rollout:` and `readiness:`."""

import pytest

from swarmlet.model.service.rollout import (
    Canary,
    CanaryAnalysis,
    FailureAction,
    RolloutPolicy,
    UpdateOrder,
    UpdatePolicy,
)
from swarmlet.model.spec import HealthCheck, HttpProbe
from tests.compose.compose_builders import a_file, a_service, parse, parse_error


def test_default_update_replaces_a_third_at_a_time_and_rolls_back_on_failure() -> None:
    policy = a_service().rollout

    assert policy == RolloutPolicy()
    assert policy.update.order is UpdateOrder.START_FIRST
    assert policy.update.failure_action is FailureAction.ROLLBACK
    assert [policy.update.max_parallel_updates(expected) for expected in (0, 1, 3, 4, 30)] == [1, 1, 1, 2, 10]


@pytest.mark.parametrize(
    ("mount", "order"),
    [
        ("data:/var/lib/postgresql/data", UpdateOrder.STOP_FIRST),
        ("/srv/db:/var/lib/postgresql/data", UpdateOrder.STOP_FIRST),
        ("data:/data:ro", UpdateOrder.START_FIRST),
        ("/etc/localtime:/etc/localtime", UpdateOrder.START_FIRST),
        ("/srv/run/app.sock:/app.sock", UpdateOrder.START_FIRST),
        ("/etcetera:/data", UpdateOrder.STOP_FIRST),
        ("/data", UpdateOrder.STOP_FIRST),
        ("{type: tmpfs, target: /tmp}", UpdateOrder.START_FIRST),
    ],
)
def test_writable_data_mounts_default_to_stop_first(mount: str, order: UpdateOrder) -> None:
    """Two database processes on one volume would corrupt it."""
    volumes = f"volumes: [{mount if mount.startswith('{') else repr(mount)}]"
    requested = f"{volumes}, deploy: {{update_config: {{order: start-first}}}}"
    services = f"services: {{web: {{image: x, {volumes}}}, asked: {{image: x, {requested}}}}}"
    found = parse(f"{services}\nvolumes: {{data: null}}").spec.services

    assert found["web"].rollout.update.order is order
    assert found["asked"].rollout.update.order is UpdateOrder.START_FIRST


@pytest.mark.parametrize(
    ("also", "order"),
    [("replicas: 1", UpdateOrder.STOP_FIRST), ("replicas: 2", UpdateOrder.START_FIRST)],
)
def test_volume_already_shared_by_replicas_allows_start_first(also: str, order: UpdateOrder) -> None:
    found = parse(
        f"""
        services: {{web: {{image: x, volumes: ["data:/data"], deploy: {{{also}}}}}}}
        volumes: {{data: {{driver_opts: {{type: nfs, o: addr=nas, device: ":/data"}}}}}}
        """
    )
    assert found.spec.services["web"].rollout.update.order is order


def test_max_unavailable_zero_defaults_to_start_first() -> None:
    found = parse("services: {web: {image: x, volumes: ['/srv/x:/x'], x-swarmlet: {max_unavailable: 0}}}")
    assert found.spec.services["web"].rollout.update.order is UpdateOrder.START_FIRST


def test_update_config_uses_compose_defaults() -> None:
    update = a_service("deploy: {update_config: {delay: 5s}}").rollout.update

    assert update == UpdatePolicy(
        order=UpdateOrder.STOP_FIRST, parallelism=1, delay_s=5.0, failure_action=FailureAction.PAUSE
    )


def test_all_update_config_keys_are_parsed() -> None:
    update = a_service(
        "deploy:\n  update_config: {order: start-first, parallelism: 0, delay: 1m, monitor: 10s,"
        " max_failure_ratio: 0.2, failure_action: rollback}"
    ).rollout.update

    assert update == UpdatePolicy(
        order=UpdateOrder.START_FIRST, parallelism=0, delay_s=60.0, monitor_s=10.0, failure_ratio_max=0.2
    )
    assert update.max_parallel_updates(7) == 7


def test_rollback_defaults_to_the_update_policy_but_pauses_on_failure() -> None:
    unsaid = a_service("deploy: {update_config: {parallelism: 2, failure_action: rollback}}").rollout
    reported = a_service("deploy: {rollback_config: {parallelism: 3, order: start-first}}").rollout

    assert unsaid.effective_update_policy(is_rollback=True).parallelism == 2
    assert unsaid.effective_update_policy(is_rollback=True).failure_action is FailureAction.PAUSE
    assert reported.effective_update_policy(is_rollback=True).parallelism == 3
    assert reported.effective_update_policy(is_rollback=False) == UpdatePolicy()


@pytest.mark.parametrize(("hold", "hold_s"), [("hold: 30s", 30.0), ("hold: manual", None), ("", None)])
def test_a_canary_has_steps_and_a_hold(hold: str, hold_s: float | None) -> None:
    policy = a_service(f'x-swarmlet: {{rollout: {{canary: {{steps: [10%, "50%"], {hold}}}}}}}').rollout

    assert policy.canary == Canary(steps=(10, 50), hold_s=hold_s)


@pytest.mark.parametrize(
    ("written", "analysis"),
    [
        ("{}", CanaryAnalysis()),
        (
            "{max_error_rate: 0.5%, max_latency: 250ms, min_requests: 20}",
            CanaryAnalysis(error_percent_max=0.5, latency_s_max=0.25, requests_min=20),
        ),
    ],
)
def test_a_canary_behind_the_ingress_may_have_an_analysis(written: str, analysis: CanaryAnalysis) -> None:
    service = a_service(f"x-swarmlet: {{ingress: a.org, rollout: {{canary: {{steps: [10%], analysis: {written}}}}}}}")

    assert service.rollout.canary == Canary(steps=(10,), analysis=analysis)


@pytest.mark.parametrize(
    ("ingress", "analysis", "message"),
    [
        ("[]", "{}", "needs requests from the ingress"),
        ("{redirect: 'https://b.org'}", "{}", "needs requests from the ingress"),
        ("a.org", "{max_error_rate: 0.01}", "is not a valid percentage of requests"),
    ],
)
def test_an_analysis_that_can_not_work_is_refused(ingress: str, analysis: str, message: str) -> None:
    rollout = f"{{canary: {{steps: [10%], analysis: {analysis}}}}}"

    assert message in parse_error(a_file(f"x-swarmlet: {{ingress: {ingress}, rollout: {rollout}}}")).message


def test_blue_green_failure_grace_period_and_deadline_are_parsed() -> None:
    policy = a_service("x-swarmlet: {rollout: {strategy: blue-green, failure_grace_period: 3s, deadline: 1m}}").rollout

    assert (policy.blue_green, policy.failure_grace_period_s, policy.deadline_s) == (True, 3.0, 60.0)


def test_readiness_probe_is_separate_from_the_health_check() -> None:
    template = a_service(
        "healthcheck: {test: [CMD, check]}\n"
        "x-swarmlet: {readiness: {http: {port: 80, path: /ready}, interval: 1s, retries: 1}}"
    ).template

    assert template.health_check is not None
    assert template.readiness == HealthCheck(
        probe=HttpProbe(port=80, path="/ready"), interval_s=1.0, timeout_s=5.0, retries=1
    )


@pytest.mark.parametrize(
    ("rollout", "message"),
    [
        ("{canary: {steps: [50%, 10%]}}", "must rise from step to step"),
        ("{canary: {steps: []}}", "has 0 steps, write 1 to 20"),
        ("{canary: {steps: [0%]}}", "cannot be '0%', write a percentage of the tasks from 1% to 100%"),
        ("{canary: {steps: [10]}}", "cannot be '10', write a percentage"),
        ("{canary: {hold: 1s}}", "has no 'steps', write 'steps: [10%, 50%]'"),
        ("{canary: {steps: [10%]}, strategy: blue-green}", "remove one of the two"),
        ("{strategy: big-bang}", "cannot be 'big-bang', write rolling or blue-green"),
        ("{deadline: 0s}", "must be more than 0"),
    ],
)
def test_invalid_rollout_is_rejected_with_a_fix(rollout: str, message: str) -> None:
    assert message in str(parse_error(a_file(f"x-swarmlet: {{rollout: {rollout}}}")))
