"""Parsing `x-swarmlet: autoscale:`, and error messages for invalid settings."""

import pytest

from swarmlet.model.service.autoscale import (
    Autoscale,
    PrometheusMetric,
)
from tests.compose.compose_builders import a_file, a_service, parse_error

RESERVED = "deploy: {resources: {reservations: {cpus: '0.5', memory: 256m}}}\n"


def test_the_shortest_form_has_the_defaults_of_kubernetes() -> None:
    service = a_service(RESERVED + "x-swarmlet: {autoscale: {max: 10, cpu: 70%}}")

    assert service.autoscale == Autoscale(replicas_min=1, replicas_max=10, cpu_percent=70)
    assert service.autoscale.stabilization_s == 300
    assert service.replicas == 1


def test_all_autoscale_keys_are_parsed() -> None:
    service = a_service(
        RESERVED
        + """\
x-swarmlet:
  autoscale:
    min: 2
    max: 10
    cpu: 70%
    memory: 80 %
    metrics:
      - prometheus: {port: 9100, path: /m, name: jobs_waiting, labels: {queue: mail}, target_average: 12.5}
    scale_down: {stabilization: 10s}
"""
    )

    metric = PrometheusMetric(port=9100, path="/m", name="jobs_waiting", labels={"queue": "mail"}, target_average=12.5)
    assert service.autoscale == Autoscale(
        replicas_min=2,
        replicas_max=10,
        cpu_percent=70,
        memory_percent=80,
        metrics=(metric,),
        stabilization_s=10,
    )
    assert service.replicas == 2, "it begins with min"
    assert service.template.scraped_ports == (9100,)


def test_limit_is_used_when_there_is_no_reservation() -> None:
    service = a_service("cpus: 0.5\nx-swarmlet: {autoscale: {max: 3, cpu: 50%}}\ndeploy: {replicas: 2}")

    assert service.autoscale is not None
    assert service.replicas == 2


def test_a_change_of_autoscaling_is_no_new_revision_unless_a_port_is_scraped() -> None:
    plain = a_service(RESERVED).template.revision()
    by_cpu = a_service(RESERVED + "x-swarmlet: {autoscale: {max: 3, cpu: 50%}}").template.revision()
    prometheus = "x-swarmlet: {autoscale: {max: 3, metrics: [prometheus: {port: 1, name: x, target_average: 1}]}}"

    assert by_cpu == plain
    assert a_service(RESERVED + prometheus).template.revision() != plain


def scaled(keys: str, beside: str = RESERVED) -> str:
    return beside + f"x-swarmlet: {{autoscale: {{{keys}}}}}"


METRIC = "port: 1, name: x, target_average: 1"


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        (scaled("cpu: 70%"), "has no 'max', write 'max: 10'"),
        (scaled("max: 3"), "has no metric to scale on, write 'cpu: 70%', 'memory: 80%' or 'metrics:'"),
        (scaled("min: 5, max: 3, cpu: 70%"), "max is 3 and min is 5, write a max that is at least min"),
        (scaled("min: 0, max: 3, cpu: 70%"), "cannot be 0, write 1 to 10000"),
        (scaled("max: 3, cpu: 70"), "cannot be '70', write a percentage of the reservation like 70%"),
        (scaled("max: 3, cpus: 70%"), "unknown key, write 'cpu' instead"),
        (scaled("max: 3, cpu: 70%", ""), "none is set: write 'cpus: 0.5' at deploy.resources.reservations (or limits)"),
        (
            scaled("max: 3, memory: 70%", "cpus: 1\n"),
            "memory is a percentage of the reservation, but none is set: write 'memory: 256m'",
        ),
        (
            scaled("max: 3, cpu: 70%", "cpus: 1\ndeploy: {mode: global}\n"),
            "a global service has one task on every node",
        ),
        (
            scaled("min: 2, max: 3, cpu: 70%", "cpus: 1\ndeploy: {replicas: 7}\n"),
            "the service begins with 7 replicas, write 2 to 3 at deploy.replicas, or remove that",
        ),
        (
            "cpus: 1\nx-swarmlet: {exclusive: true, autoscale: {max: 3, cpu: 70%}}",
            "an exclusive service has one task at most, remove this or 'exclusive'",
        ),
        (scaled("max: 3, metrics: []"), "is empty, write '- prometheus:"),
        (scaled("max: 3, metrics: [{}]"), "has no 'prometheus', write 'prometheus: {port: 9100, name: …"),
        (scaled("max: 3, metrics: [prometheus: {port: 1, name: x}]"), "has no 'target_average', write"),
        (
            scaled(f"max: 3, metrics: [prometheus: {{{METRIC}, path: x}}]"),
            "is not a valid path, write one that begins with /",
        ),
        (
            scaled("max: 3, metrics: [prometheus: {port: 1, name: a-b, target_average: 1}]"),
            "'a-b' is not a valid metric name, write one like http_requests_total",
        ),
        (scaled(f"max: 3, metrics: [prometheus: {{{METRIC}, labels: {{a-b: c}}}}]"), "'a-b' is not a valid label"),
        (scaled(f"max: 3, metrics: [{', '.join(['prometheus: {' + METRIC + '}'] * 9)}]"), "has more than 8 metrics"),
        (scaled("max: 3, cpu: 70%, scale_down: {stabilization: 2h}"), "7200 s is too long, write at most 60m"),
    ],
)
def test_invalid_autoscale_settings_are_rejected_with_a_fix(keys: str, message: str) -> None:
    assert message in str(parse_error(a_file(keys)))
