"""Jobs in Compose files: `x-swarmlet: job` and Docker Swarm's job modes."""

import pytest

from swarmlet.model.service.job import ConcurrencyPolicy, JobPolicy
from swarmlet.model.spec import RestartCondition, ServiceMode, ServiceSpec
from tests.compose.compose_builders import parse, parse_error


def work(lines: str) -> ServiceSpec:
    return parse(f"services:\n  work:\n    image: a\n{lines}").spec.services["work"]


def test_swarm_job_modes_map_replicas_to_completions() -> None:
    spec = work("    deploy: {mode: replicated-job, replicas: 5}\n")
    assert spec.job == JobPolicy(completions=5)
    assert spec.template.restart.condition is RestartCondition.NEVER

    spec = work("    deploy: {mode: global-job}\n")
    assert (spec.mode, spec.job) == (ServiceMode.GLOBAL, JobPolicy())


def test_all_job_keys_are_parsed() -> None:
    spec = work(
        "    deploy: {replicas: 10}\n    restart: on-failure:5\n    x-swarmlet:\n      job:\n        parallelism: 3\n"
        "        backoff: 2s\n        deadline: 1h\n        schedule: '30 2 * * *'\n        time_zone: Europe/Berlin\n"
        "        concurrency: replace\n        history: 3\n"
    )
    assert spec.job == JobPolicy(
        completions=10,
        parallelism=3,
        retries=5,
        backoff_s=2,
        deadline_s=3600,
        schedule="30 2 * * *",
        time_zone="Europe/Berlin",
        concurrency=ConcurrencyPolicy.REPLACE,
        history=3,
    )


def test_service_without_job_mode_or_section_is_not_a_job() -> None:
    assert work("    restart: on-failure\n").job is None


@pytest.mark.parametrize(
    ("lines", "retries"),
    [
        ("", 3),
        ("    restart: 'no'\n", 0),
        ("    restart: on-failure:7\n", 7),
        ("    restart: on-failure\n", 3),
    ],
)
def test_restart_policy_sets_job_retries(lines: str, retries: int) -> None:
    job = work(f"    deploy: {{mode: replicated-job}}\n{lines}").job
    assert job is not None and job.retries == retries


def test_restart_always_on_a_job_warns() -> None:
    parsed = parse("services:\n  work:\n    image: a\n    restart: always\n    x-swarmlet: {job: {}}\n")
    (warning,) = parsed.warnings
    assert "has no effect on a job" in str(warning)


@pytest.mark.parametrize(
    ("lines", "message"),
    [
        (
            "    x-swarmlet: {job: {schedule: '* * *'}}\n",
            "'* * *' is not a valid schedule (wrong number of fields), use five",
        ),
        (
            "    x-swarmlet: {job: {schedule: '@daily', time_zone: Mars}}\n",
            "'Mars' is not a valid time zone, use a name like UTC",
        ),
        ("    x-swarmlet: {job: {schedule: '@daily', time_zone: localtime}}\n", "use a name like UTC"),
        ("    x-swarmlet: {job: {schedule: '@daily', time_zone: right/UTC}}\n", "use a name like UTC"),
        ("    x-swarmlet: {job: {time_zone: UTC}}\n", "only applies together with a schedule"),
        ("    x-swarmlet: {job: {schedule: '@daily', concurrency: none}}\n", "write allow or forbid or replace"),
        ("    deploy: {mode: replicated-job, replicas: 0}\n", "a job without completions does nothing"),
        ("    x-swarmlet: {job: {}, autoscale: {max: 3, metrics: []}}\n", "a job has no replicas to scale"),
        ("    x-swarmlet: {job: {}, pod: together}\n", "a job's tasks cannot be in a pod (yet), remove 'pod'"),
        ("    x-swarmlet: {job: {backof: 1s}}\n", "unknown key, write 'backoff'"),
    ],
)
def test_invalid_job_settings_are_rejected(lines: str, message: str) -> None:
    assert message in str(parse_error(f"services:\n  work:\n    image: a\n{lines}"))
