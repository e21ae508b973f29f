"""Tests that a node reports request counts for new tasks only while a canary analysis runs."""

from collections.abc import Mapping

from swarmlet.model.ids import TaskId
from swarmlet.model.observed import CanaryCounts
from swarmlet.model.service.rollout import Canary, CanaryAnalysis, RolloutPolicy
from swarmlet.network.routing.canaries import CanaryReporter
from swarmlet.workloads.controllers.services import revision_history
from tests.workloads.controllers.controllers_builders import APP, FakeCluster, a_service, a_stack, a_template


class Node:
    """A node during the first step of a canary rollout."""

    def __init__(self, analysis: CanaryAnalysis | None, nodes: int = 1) -> None:
        self.cluster = FakeCluster.of("n1")
        policy = RolloutPolicy(canary=Canary(steps=(25, 50), analysis=analysis))
        for version in "12":
            self.cluster.deploy(a_stack(a_service(replicas=4, template=a_template(version), rollout=policy)))
            self.cluster.settle()
        self.polls: list[Mapping[TaskId, float]] = []
        self.published: list[CanaryCounts | None] = []
        self.reporter = CanaryReporter(lambda _, counts: self.published.append(counts), lambda: nodes)
        self.reporter.poll_and_publish(self.polls.append, self.cluster.state, 0.0)

    def serve(self, now: float) -> None:
        """Record ten requests for each task."""
        self.reporter.add_counts({task.id: (10, 0, 0) for task in self.cluster.running()})
        self.reporter.poll_and_publish(self.polls.append, self.cluster.state, now)

    @property
    def requests(self) -> list[int | None]:
        return [request.requests if request else None for request in self.published]


def test_canary_without_an_analysis_sends_no_messages() -> None:
    node = Node(None)

    node.serve(1.0)

    assert not node.polls and not node.published


def test_counts_reset_at_each_step_and_are_cleared_at_the_end() -> None:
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
