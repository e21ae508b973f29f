"""What stacks, services and jobs say while nodes are absent, the quorum is lost, or a job has not done its work."""

import pytest

from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.api.schema import RaftRole
from swarmlet.api.schema.services import JobView, ServiceView
from swarmlet.api.schema.stacks import StackView
from swarmlet.api.service_views import service_view
from swarmlet.features.stacks.routes.jobs import build_job_view
from swarmlet.features.stacks.routes.stacks import stack_view
from swarmlet.model.ids import NodeId, ServiceId, StackName
from swarmlet.model.objects import ScaledToZero
from swarmlet.model.observed import Liveness
from swarmlet.model.service.ingress import HttpPolicy, HttpRoute
from swarmlet.model.service.job import JobPolicy, RunState
from swarmlet.model.spec import ServiceSpec
from swarmlet.model.transaction import build_write
from swarmlet.workloads.controllers.jobs.triggers import start_requested_run
from swarmlet.workloads.controllers.outcome import DEFAULT_SETTINGS
from tests.workloads.controllers.controllers_builders import APP, FakeCluster, a_service, a_stack, a_template
from tests.workloads.controllers.volume_builders import deployed, lose, on, stateful

N1 = NodeId("n1")
HOUR_S = 3600
HOURLY = a_service().model_copy(update={"job": JobPolicy(schedule="0 * * * *")})


def running(*services: ServiceSpec) -> FakeCluster:
    cluster = FakeCluster.of("n1", "n2", "n3")
    cluster.now = 1000 * HOUR_S + 60
    cluster.deploy(a_stack(*services))
    cluster.settle()
    return cluster


def lose_quorum(cluster: FakeCluster, liveness: Liveness = Liveness.DEAD) -> None:
    for name in ("n2", "n3"):
        cluster.set_liveness(name, liveness)


def seen_by_n1(cluster: FakeCluster) -> ClusterSnapshot:
    """Return the view of a voter, which leads if another one responds."""
    has_quorum = sum(node.liveness is Liveness.ALIVE for node in cluster.nodes.values()) > 1
    roles = dict.fromkeys(cluster.nodes, RaftRole.VOTER)
    leader = N1 if has_quorum else None
    return ClusterSnapshot(cluster.state, cluster.observed, roles, leader, cluster.now, local_node=N1)


def the_stack(cluster: FakeCluster) -> StackView:
    return stack_view(seen_by_n1(cluster), StackName("web"))


def the_service(cluster: FakeCluster, id_: ServiceId = APP) -> ServiceView:
    return service_view(seen_by_n1(cluster), cluster.state.services[id_].value)


def the_job(cluster: FakeCluster) -> JobView:
    return build_job_view(seen_by_n1(cluster), cluster.state.services[APP].value)


def routed(name: str, replicas: int) -> ServiceSpec:
    route = HttpRoute(host=f"{name}.test", port=80, policy=HttpPolicy())
    return a_service(name, replicas).model_copy(update={"ingress": (route,)})


def pinned(node: str, service: ServiceSpec | None = None) -> ServiceSpec:
    return (service or a_service()).model_copy(update={"placement": on(node)})


@pytest.mark.parametrize("liveness", [Liveness.DEAD, Liveness.SUSPECT])
def test_a_service_on_a_lost_node_is_down_at_once_without_a_quorum(liveness: Liveness) -> None:
    cluster = running(pinned("n2"))

    lose_quorum(cluster, liveness)

    service = the_service(cluster)
    assert (service.state, service.status, service.is_down) == ("down", "down", True)
    stack = the_stack(cluster)
    assert (stack.state, stack.state_reason) == ("down", "web.app: it has tasks on n2, which is not up.")


def test_a_service_that_lacks_tasks_is_not_progressing_without_a_quorum() -> None:
    cluster = running(a_service(replicas=3))

    lose_quorum(cluster)

    service = the_service(cluster)
    assert (service.state, service.status, service.ready) == ("degraded", "degraded", 1)
    assert the_stack(cluster).state == "degraded"


def test_a_service_on_the_surviving_node_stays_healthy() -> None:
    cluster = running(pinned("n1"))

    lose_quorum(cluster)

    assert (the_service(cluster).status, the_stack(cluster).state) == ("healthy", "healthy")


def test_a_service_that_needs_a_lease_is_down_without_a_quorum_although_its_node_survives() -> None:
    exclusive = a_template().model_copy(update={"exclusive": True})
    cluster = running(pinned("n1", a_service(template=exclusive)))

    lose_quorum(cluster)

    service = the_service(cluster)
    assert (service.status, service.problem) == ("down", "it needs a lease, and does not run without a quorum")


def test_a_sleeping_service_is_down_without_a_quorum() -> None:
    cluster = running(routed("app", 1).model_copy(update={"idle_s": 60}))
    asleep = ScaledToZero(service=APP, revision=cluster.state.services[APP].value.revision, replicas=1)
    assert cluster.commit(build_write(asleep, None))
    cluster.settle()
    assert the_service(cluster).status == "asleep"

    lose_quorum(cluster)

    assert (the_service(cluster).status, the_stack(cluster).state) == ("down", "down")


def test_a_stack_is_degraded_while_the_task_of_a_lost_node_awaits_its_replacement() -> None:
    cluster = running(a_service(replicas=3))
    cluster.settings = DEFAULT_SETTINGS

    lose(cluster)

    assert (the_service(cluster).status, the_stack(cluster).state) == ("degraded", "degraded")


def test_a_stack_is_down_with_the_node_of_its_data() -> None:
    cluster = deployed(stateful())

    lose(cluster)

    assert the_service(cluster).is_affected_by_outage
    assert the_stack(cluster).state == "down"


def test_a_scheduled_job_has_no_next_run_without_a_quorum_and_counts_its_missed_runs() -> None:
    cluster = running(HOURLY)
    assert the_job(cluster).next_at == 1001 * HOUR_S

    lose_quorum(cluster)
    cluster.now += 2 * HOUR_S + 60

    job = the_job(cluster)
    assert (job.status, job.next_at, job.missed, job.missed_last) == ("blocked", None, 2, 1002 * HOUR_S)
    assert (the_service(cluster).status, the_stack(cluster).state) == ("blocked", "degraded")


@pytest.mark.parametrize("is_requested", [False, True], ids=["by the schedule", "on request"])
def test_a_missed_run_is_shown_until_the_job_runs_again(is_requested: bool) -> None:
    cluster = running(HOURLY)
    cluster.now += HOUR_S + 600
    cluster.settle()

    job = the_job(cluster)
    assert job.status == the_service(cluster).status == "missed"
    assert job.problem == "the run of 1970-02-11 17:00 UTC was missed: start it with 'swarmlet job run web.app'"
    assert the_stack(cluster).state == "degraded"

    if is_requested:
        assert cluster.commit(start_requested_run(cluster.state, APP, "token", (), cluster.now))
    else:
        cluster.now = 1002 * HOUR_S
    cluster.settle()

    assert (the_job(cluster).status, the_stack(cluster).state) == ("running", "healthy")


def test_a_scheduled_job_is_failing_until_a_run_succeeds() -> None:
    cluster = running(HOURLY)

    def run(outcome: RunState) -> None:
        assert cluster.commit(start_requested_run(cluster.state, APP, outcome, (), cluster.now))
        assert cluster.commit(cluster.state.job_runs_of(APP)[-1].build_update(state=outcome, reason="it exits"))

    run(RunState.FAILED)
    job = the_job(cluster)
    assert (job.status, job.problem) == ("failing", "run 1 has failed: it exits")
    assert (the_service(cluster).status, the_stack(cluster).state) == ("failing", "degraded")

    run(RunState.SUCCEEDED)
    assert (the_job(cluster).status, the_stack(cluster).state) == ("scheduled", "healthy")


def test_a_stack_whose_only_routed_service_is_scaled_to_0_is_down() -> None:
    stack = the_stack(running(routed("app", 0), a_service("db", 1)))

    assert (stack.state, stack.state_reason) == ("down", "web.app is scaled to 0, so nothing serves https://app.test/.")


def test_a_stack_is_degraded_if_one_of_its_routed_services_is_scaled_to_0() -> None:
    assert the_stack(running(routed("app", 0), routed("admin", 1))).state == "degraded"


def test_a_stack_is_healthy_if_a_service_without_a_route_is_scaled_to_0() -> None:
    assert the_stack(running(routed("app", 1), a_service("worker", 0))).state == "healthy"
