"""One cause is one problem in `swarmlet status`, and it names what it affects."""

import pytest

from swarmlet.api.service_views import service_view
from swarmlet.features.nodes.problems import ProblemReport, report_problems
from swarmlet.model.access import AccessGrant, AccessRole, Principal
from swarmlet.model.ids import NodeId, ServiceId
from swarmlet.model.observed import Liveness, Phase
from swarmlet.model.spec import DependencyCondition
from swarmlet.model.volumes import DataLoss, SnapshotInfo, VolumeOptions
from swarmlet.workloads.controllers.nodes.commands import build_node_drain
from swarmlet.workloads.controllers.outcome import DEFAULT_SETTINGS
from tests.features.stacks.routes.test_outages import HOUR_S, HOURLY, lose_quorum, pinned, running, seen_by_n1
from tests.workloads.controllers.controllers_builders import FakeCluster, a_service
from tests.workloads.controllers.volume_builders import VOLUME, deployed, lose, mounting, report

ADMIN = Principal("admin", (AccessGrant(role=AccessRole.ADMIN),))
READER = Principal("ada", (AccessGrant(role=AccessRole.VIEWER, stacks=("web",)),), find_withheld=lambda _stack: None)
VOLUMES = ("web_data", "web_uploads")


def report_of(cluster: FakeCluster, principal: Principal = ADMIN) -> ProblemReport:
    snapshot = seen_by_n1(cluster)
    services = [service_view(snapshot, stored.value) for stored in cluster.state.services.values()]
    outage, problems = report_problems(snapshot, principal, services)
    return ProblemReport(outage, [problem for problem in problems if not problem.startswith("Nothing is backed up")])


def with_two_volumes() -> FakeCluster:
    return deployed(mounting(VOLUME, VOLUME.model_copy(update={"source": "web_uploads", "target": "/uploads"})))


def failed_over_from_n3() -> FakeCluster:
    cluster = with_two_volumes()
    loss = DataLoss(since=cluster.now - 20, until=cluster.now - 5, former_node=NodeId("n3"))
    for name in VOLUMES:
        replicas = {"options": VolumeOptions(replicas=2), "replica_nodes": ("n3",), "synced_replicas": ("n3",)}
        assert cluster.commit(cluster.state.volumes[name].build_update(last_loss=loss, **replicas))
        report(cluster, name=name)
    return cluster


def test_a_lost_quorum_is_one_problem_that_names_the_applications() -> None:
    cluster = running(pinned("n2", a_service("db")), a_service("web", 3), pinned("n1", a_service("cache")), HOURLY)

    lose_quorum(cluster)

    outage, problems = report_of(cluster)
    assert problems == [
        "There is no quorum: 1 of 3 voters can vote, and it takes 2. n2, n3 do not respond, or n1 is cut off. "
        "Down: web.db. Degraded: web.web. Blocked: web.app. "
        "Nothing is changed, replaced or scheduled until there is a leader. "
        "If the voters are lost for good, see 'swarmlet cluster recover --help'."
    ]
    assert (outage.has_quorum, outage.nodes, outage.down) == (False, ["n2", "n3"], ["web.db"])


def test_the_volumes_of_a_lost_node_are_part_of_the_lost_quorum() -> None:
    cluster = with_two_volumes()

    lose_quorum(cluster)

    (problem,) = report_of(cluster).problems
    assert "Down: web.app. Unavailable volumes: web_data, web_uploads." in problem


def test_a_lost_node_is_one_problem_with_its_services_its_volumes_and_the_next_step() -> None:
    cluster = with_two_volumes()

    lose(cluster)

    (problem,) = report_of(cluster).problems
    assert problem.startswith(
        "There is no response from n2. Down: web.app. Unavailable volumes: web_data, web_uploads. "
        "For web_data, bring n2 back, or list its saved data with 'swarmlet restore --volume web_data'."
    )


def test_a_lost_node_without_tasks_is_a_problem_unless_it_was_drained() -> None:
    cluster = running(pinned("n1"))
    lose(cluster)
    assert report_of(cluster).problems == ["There is no response from n2. See 'swarmlet diagnose n2'."]

    assert cluster.commit(build_node_drain(cluster.state, "n2", cluster.now, None))

    assert report_of(cluster) == (None, [])


def test_a_suspicion_is_no_problem() -> None:
    cluster = running(a_service(replicas=3))

    cluster.set_liveness("n2", Liveness.SUSPECT)

    assert report_of(cluster) == (None, [])


@pytest.mark.parametrize("is_dependent", [True, False])
def test_a_crash_loop_is_a_problem_of_its_own_unless_a_dependency_is_down(is_dependent: bool) -> None:
    depends_on = {"db": DependencyCondition.STARTED} if is_dependent else {}
    cluster = running(pinned("n2", a_service("db")), pinned("n1", a_service(depends_on=depends_on)))
    cluster.settings = DEFAULT_SETTINGS
    lose(cluster)

    (task,) = cluster.running(ServiceId("web.app"))
    cluster.publish(task, Phase.BACKOFF, crash_looping=True, message="it exits")

    outage, problems = report_of(cluster)
    assert outage.down == (["web.app", "web.db"] if is_dependent else ["web.db"])
    assert problems[1:] == ([] if is_dependent else ["web.app: it exits"])


def test_a_failover_is_part_of_the_problem_of_its_node() -> None:
    cluster = failed_over_from_n3()

    cluster.set_liveness("n3", Liveness.DEAD)

    (problem,) = report_of(cluster).problems
    assert problem.startswith(
        "There is no response from n3. Volumes web_data, web_uploads failed over from n3 and lost"
    )
    assert "Volumes that lack a copy: web_data, web_uploads." in problem


def test_a_failover_stays_one_problem_when_its_node_returns_with_other_writes() -> None:
    cluster = failed_over_from_n3()

    diverged = SnapshotInfo(name="diverged-epoch-1", created_at=cluster.now, epoch=1)
    for name in VOLUMES:
        report(cluster, "n3", name, role="replica", synced_at=cluster.now, snapshots=(diverged,))

    (problem,) = report_of(cluster).problems
    assert "failed over from n3 and lost up to" in problem
    assert "n3 has returned with writes that web_data, web_uploads may lack." in problem


def test_a_missed_run_is_a_problem() -> None:
    cluster = running(HOURLY)
    cluster.now += HOUR_S + 600
    cluster.settle()

    assert report_of(cluster).problems == [
        "web.app: the run of 1970-02-11 17:00 UTC was missed: start it with 'swarmlet job run web.app'"
    ]


def test_a_reader_of_one_stack_gets_the_problem_of_its_service_and_no_outage() -> None:
    cluster = running(pinned("n2"))

    lose_quorum(cluster)

    assert report_of(cluster, READER) == (None, ["web.app is down: it has tasks on n2, which is not up"])
