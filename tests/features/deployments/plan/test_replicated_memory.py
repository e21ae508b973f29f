"""A deploy that begins to replicate a Redis without an append-only file is held once."""

import pytest

from swarmlet.features.deployments.plan.replicated_memory import find_unlogged_replication
from swarmlet.model.ids import StackName
from swarmlet.model.spec import ServiceSpec
from tests.compose.compose_builders import parse

LOGGING = "[sh, -c, 'redis-server --appendonly yes']"


def build_spec(image: str = "redis", command: str = "[redis-server]", replicas: int = 2) -> ServiceSpec:
    service = f"{{image: {image}, command: {command}, volumes: [a:/data]}}"
    compose = f"services: {{db: {service}}}\nvolumes: {{a: {{x-swarmlet: {{replicas: {replicas}}}}}}}"
    return parse(compose).spec.services["db"]


@pytest.mark.parametrize(
    ("present", "new", "is_held"),
    [
        (None, build_spec(), True),
        (build_spec(replicas=1), build_spec(), True),
        (build_spec(command=LOGGING), build_spec(), True),
        (build_spec(), build_spec("'redis:8'"), False),
        (None, build_spec(command=LOGGING), False),
        (None, build_spec(replicas=1), False),
        (None, build_spec("app", "[serve]"), False),
    ],
    ids=["new", "replicated-now", "log-removed", "as-before", "logging", "one-copy", "other-program"],
)
def test_only_the_deploy_that_introduces_it_is_held(
    present: ServiceSpec | None, new: ServiceSpec, is_held: bool
) -> None:
    risks = find_unlogged_replication(StackName("shop"), {"db": new}, lambda _id: present)

    assert [risk.id for risk in risks] == ["loses-writes:shop.db"] * is_held
