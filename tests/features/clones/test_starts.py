"""A test restore and a sanitizer wait for a start as long as a deployment does, and no longer."""

from collections.abc import Callable

import pytest

from swarmlet.features.clones.lifecycle import TEST_TIMEOUT_S
from swarmlet.model.clones import CloneStep, Sanitizer
from swarmlet.model.ids import StackName, service_id
from swarmlet.model.observed import Health, Phase
from swarmlet.model.service.job import OneOffOverrides
from swarmlet.model.service.rollout import RolloutPolicy
from swarmlet.model.spec import ServiceSpec
from tests.features.backups.restore_test_cluster import (
    CLONE,
    WEB,
    a_cluster_with_a_queued_test,
    begin_test,
    end_restores,
    get_result,
    lead,
    list_remains,
)
from tests.features.clones.clone_builders import create_clone
from tests.workloads.controllers.controllers_builders import FakeCluster
from tests.workloads.controllers.volume_builders import report, stateful

DEADLINE_S = 1800.0
COPY = StackName("copy")


class Start:
    """A clone whose data has arrived after two hours, and whose only task has just begun to start."""

    def __init__(self, cluster: FakeCluster, name: StackName, get_outcome: Callable[[], str | None]) -> None:
        self.cluster = cluster
        self.get_outcome = get_outcome
        """Returns None during the wait, and then the error, which is empty after a success."""
        lead(cluster)
        cluster.now += 7200
        end_restores(cluster)
        lead(cluster, do_nodes_act=False)
        (self.task,) = cluster.running(service_id(name, "app"))
        assert cluster.provision(self.task)
        cluster.publish(self.task, Phase.RUNNING, Health.UNHEALTHY, never_ready=True)

    def wait(self, duration_s: float) -> None:
        self.cluster.now += duration_s
        lead(self.cluster, do_nodes_act=False)


def a_patient_service() -> ServiceSpec:
    return stateful(rollout=RolloutPolicy(deadline_s=DEADLINE_S).with_stop_first_order())


def a_test_restore() -> Start:
    cluster = a_cluster_with_a_queued_test(a_patient_service())
    begin_test(cluster)

    def get_outcome() -> str | None:
        result = get_result(cluster)
        return result.error if result else None

    return Start(cluster, CLONE, get_outcome)


def a_clone_with_a_sanitizer() -> Start:
    cluster = a_cluster_with_a_queued_test(a_patient_service())
    report(cluster, "n1")
    create_clone(cluster, COPY, parent=WEB)
    sanitizer = Sanitizer(service="app", overrides=OneOffOverrides())
    operations = tuple(cluster.state.volume_operations)
    assert cluster.commit(
        cluster.state.clones[COPY].build_update(step=CloneStep.COPYING, operations=operations, sanitizer=sanitizer)
    )

    def get_outcome() -> str | None:
        return "" if cluster.state.one_off_runs else cluster.state.clones[COPY].value.error or None

    return Start(cluster, COPY, get_outcome)


@pytest.fixture(params=[a_test_restore, a_clone_with_a_sanitizer])
def start(request: pytest.FixtureRequest) -> Start:
    build: Callable[[], Start] = request.param
    return build()


def test_slow_start_within_the_deadline_succeeds(start: Start) -> None:
    start.wait(DEADLINE_S - 60)
    assert start.get_outcome() is None

    lead(start.cluster)

    assert start.get_outcome() == ""


def test_start_fails_at_the_deadline(start: Start) -> None:
    start.wait(DEADLINE_S + 1)

    assert "app did not start" in (start.get_outcome() or "")


def test_crash_loop_fails_long_before_the_deadline(start: Start) -> None:
    crashes = {"restarts": 5, "crash_looping": True, "never_ready": True, "message": "the data is corrupt"}
    start.cluster.publish(start.task, Phase.BACKOFF, **crashes)

    start.wait(120)

    assert "the data is corrupt" in (start.get_outcome() or "")


def test_test_restore_whose_service_was_stopped_does_not_last_forever() -> None:
    start = a_test_restore()
    assert start.cluster.commit(start.cluster.state.services[start.task.service].build_update(is_stopped=True))
    start.wait(DEADLINE_S * 2)
    assert start.get_outcome() is None

    start.wait(TEST_TIMEOUT_S)
    lead(start.cluster)

    assert "did not end within" in (start.get_outcome() or "")
    assert list_remains(start.cluster) == []
