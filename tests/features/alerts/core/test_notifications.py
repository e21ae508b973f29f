"""Each outcome of a deploy is one notification, counting both results and alerts."""

import pytest

from swarmlet.features.activity.core import plan_feed
from swarmlet.features.alerts.core.cluster_rules import AlertContext
from swarmlet.features.alerts.core.deliveries import NotificationSchedule, find_unsent_results
from swarmlet.features.alerts.core.incidents import IncidentTracker
from swarmlet.features.alerts.evaluator import RULES
from swarmlet.features.backups.core.recovery import build_notification_history
from swarmlet.model.activity import ACTIVITY
from swarmlet.model.alerts import AlertDelivery, AlertReceiver, Incident, ReceiverKind
from swarmlet.model.deployments import DeploymentStatus, Origin
from swarmlet.model.ids import NodeId
from swarmlet.model.observed import Phase
from swarmlet.model.service.job import JobPolicy
from swarmlet.model.spec import DependencyCondition
from swarmlet.model.transaction import build_write
from swarmlet.workloads.controllers.stacks.commands import build_restart
from tests.features.deployments.deployment_builders import Releases, a_cluster, service
from tests.workloads.controllers.certificates_builders import SEALED
from tests.workloads.controllers.controllers_builders import APP

RECEIVER = AlertReceiver(name="ops", kind=ReceiverKind.WEBHOOK, server="", address=SEALED, send_resolved=True)


class Inbox:
    """A receiver, with the leader's passes that notify it."""

    def __init__(self, cluster: Releases) -> None:
        self.cluster = cluster
        self.incidents: dict[str, Incident] = {}
        self._tracker = IncidentTracker()
        self._schedule = NotificationSchedule()
        assert cluster.commit(build_write(RECEIVER, None))

    def read_after(self, seconds: int = 120) -> list[str]:
        messages = []
        for _ in range(seconds):
            self.cluster.run(1)
            assert all(map(self.cluster.commit, plan_feed(self.cluster.state, self.cluster.observed, self.cluster.now)))
            messages += self._send_result() + self._send_alerts()
        return messages

    def _send_result(self) -> list[str]:
        state = self.cluster.state
        result = find_unsent_results(state, self.cluster.now).get("ops")
        if result is None:
            return []
        assert self.cluster.commit(state.tables[ACTIVITY].objects[result.id].build_update(sent_to=("ops",)))
        return [f"{'failed' if result.is_failure else 'succeeded'}: {result.text.partition(':')[0]}"]

    def _send_alerts(self) -> list[str]:
        cluster = self.cluster
        now = cluster.now
        context = AlertContext(cluster.state, cluster.observed, NodeId("n1"), now, frozenset(cluster.nodes))
        conditions = [condition for rule in RULES for condition in rule(context)]
        changes = self._tracker.evaluate(conditions, list(self.incidents.values()), now, now)
        self.incidents |= {incident.id: incident for incident in (*changes.opened, *changes.changed)}
        for incident in changes.deleted:
            del self.incidents[incident.id]

        messages = []
        for attempt in self._schedule.due_attempts(cluster.state, self.incidents.values(), conditions, now, now):
            incident = self.incidents[attempt.incident]
            delivery = AlertDelivery(is_sent=True, is_resolution=attempt.delivery.is_resolution)
            self.incidents[incident.id] = incident.model_copy(update={"deliveries": {"ops": delivery}})
            messages.append(f"{'resolved' if delivery.is_resolution else 'firing'}: {incident.rule}")
        return messages


@pytest.fixture
def inbox() -> Inbox:
    created = Inbox(a_cluster())
    created.cluster.activate(service("app:1"))
    assert created.read_after(30) == ["succeeded: deployment 1 of web by ada is healthy"]
    return created


def test_a_deploy_that_is_rolled_back_is_one_failure_and_its_fix_one_success(inbox: Inbox) -> None:
    inbox.cluster.activate(service("app:bad"))

    assert inbox.read_after() == ["failed: deployment 2 of web by ada was rolled back"]
    assert [incident.rule for incident in inbox.incidents.values()] == ["rollout-failed"]

    inbox.cluster.activate(service("app:3"))

    assert inbox.read_after() == ["succeeded: deployment 4 of web by ada is healthy"]


def test_a_deploy_whose_job_fails_is_one_failure(inbox: Inbox) -> None:
    migration = service("migrate:bad").model_copy(update={"job": JobPolicy(retries=0)})
    dependent = service("app:2").model_copy(update={"depends_on": {"migrate": DependencyCondition.COMPLETED}})

    inbox.cluster.activate(migration, dependent)

    assert inbox.read_after() == ["failed: deployment 2 of web by ada was rolled back"]


def test_a_commit_that_fails_before_its_activation_is_one_failure(inbox: Inbox) -> None:
    inbox.cluster.open(DeploymentStatus.FAILED, origin=Origin.GIT, ended_at=inbox.cluster.now, reason="a build failed")

    assert inbox.read_after(20) == ["failed: deployment 2 of web by ada has failed"]
    assert [incident.rule for incident in inbox.incidents.values()] == ["deployment-failed"]


def test_a_deploy_whose_rollback_fails_too_is_one_failure(inbox: Inbox) -> None:
    cluster = inbox.cluster
    undone = cluster.open(DeploymentStatus.FAILED, rolled_back_by=3, ended_at=cluster.now)
    cluster.open(DeploymentStatus.FAILED, origin=Origin.CLUSTER, rollback_to=undone - 1, ended_at=cluster.now)

    assert inbox.read_after(20) == ["failed: deployment 2 of web by ada has failed, and so has its rollback"]


def test_an_update_that_stays_broken_is_one_critical_alert(inbox: Inbox) -> None:
    cluster = inbox.cluster

    cluster.open(DeploymentStatus.FAILED, origin=Origin.UPDATE, position=2, ended_at=cluster.now)

    assert inbox.read_after(20) == ["firing: deployment-failed"]


def test_a_failed_rollout_that_is_no_deploy_is_still_sent(inbox: Inbox) -> None:
    cluster = inbox.cluster
    assert cluster.commit(build_restart(cluster.state, APP, "another salt"))
    cluster.stuck_images.add("app:1")
    cluster.run(2)
    for task in cluster.running():
        if task.revision == cluster.state.services[APP].value.revision:
            cluster.publish(task, Phase.BACKOFF, restarts=5, crash_looping=True, exit_code=1)
    cluster.run(15)
    cluster.stuck_images.clear()

    assert inbox.read_after(30) == ["firing: rollout-failed"]


def test_a_missed_run_is_sent(inbox: Inbox) -> None:
    nightly = service("report:1").model_copy(update={"job": JobPolicy(schedule="0 12 * * *")})
    inbox.cluster.activate(service("app:1"), nightly)
    inbox.read_after(20)

    inbox.cluster.now += 86_400

    assert inbox.read_after(5) == ["firing: job-failed"]


def test_a_restored_cluster_sends_no_earlier_result_again(inbox: Inbox) -> None:
    cluster = inbox.cluster
    for stored in list(cluster.state.tables[ACTIVITY].objects.values()):
        assert cluster.commit(stored.build_delete())  # a restore omits the feed
    assert cluster.commit(build_notification_history(cluster.state, cluster.now, cluster.now))

    assert inbox.read_after(10) == []

    cluster.activate(service("app:2"))
    assert inbox.read_after(30) == ["succeeded: deployment 2 of web by ada is healthy"]
