"""A node counts requests to new tasks while an analysis runs, and says nothing otherwise."""

from collections.abc import Mapping

from swarmlet.model.ids import TaskId
from swarmlet.model.observed import CanaryCounts
from swarmlet.model.service.rollout import Canary, CanaryAnalysis, RolloutPolicy
from swarmlet.network.routing.canaries import CanaryReporter
from swarmlet.workloads.controllers.services import revision_history
from tests.workloads.controllers.controllers_builders import APP, FakeCluster, a_service, a_stack, a_template


class Node:
    """During the first step of a canary."""

    def __init__(self, analysis: CanaryAnalysis | None, nodes: int = 1) -> None:
        self.cluster = FakeCluster.of("n1")
        policy = RolloutPolicy(canary=Canary(steps=(25, 50), analysis=analysis))
        for version in "12":
            self.cluster.deploy(a_stack(a_service(replicas=4, template=a_template(version), rollout=policy)))
            self.cluster.settle()
        self.polls: list[Mapping[TaskId, float]] = []
        self.published: list[CanaryCounts | None] = []
        self.reporter = CanaryReporter(self.polls.append, lambda _, each: self.published.append(each), lambda: nodes)
        self.reporter.poll_and_publish(self.cluster.state, 0.0)

    def serve(self, now: float) -> None:
        """Ten requests to each task."""
        self.reporter.add_counts({task.id: (10, 0, 0) for task in self.cluster.running()})
        self.reporter.poll_and_publish(self.cluster.state, now)

    @property
    def requests(self) -> list[int | None]:
        return [each.requests if each else None for each in self.published]


def test_a_canary_without_an_analysis_costs_no_message() -> None:
    node = Node(None)

    node.serve(1.0)

    assert not node.polls and not node.published


def test_each_step_counts_its_new_tasks_from_zero_and_the_end_leaves_nothing() -> None:
    node = Node(CanaryAnalysis(latency_s_max=0.5))

    for now in (10.0, 20.0):
        node.serve(now)
        node.serve(now + 1)
        node.cluster.commit(revision_history.resume_rollout(node.cluster.state, APP, node.cluster.now))
        node.cluster.settle()
        node.serve(now + 2)

    assert node.requests == [10, 20, None, 20, 40, None]
    assert (list(node.polls[0].values()), node.polls[-1]) == ([0.5], {})


def test_a_node_of_a_large_cluster_reports_less_often_and_loses_no_count() -> None:
    node = Node(CanaryAnalysis(), nodes=50)

    for now in (1.0, 2.0, 3.0, 60.0):
        node.serve(now)

    assert node.requests == [10, 40]
