"""Alerts and notifications tell production from a temporary clone, and from the cluster that was restored."""

from swarmlet.features.alerts.core.cluster_rules import AlertContext, check_node_lost
from swarmlet.features.alerts.core.deliveries import find_unsent_results
from swarmlet.features.backups.core.recovery import build_notification_history
from swarmlet.model.alerts import AlertReceiver
from swarmlet.model.ids import NodeId, StackName
from swarmlet.model.secrets import Ciphertext, DataKeyId
from tests.features.activity.test_core import a_deployment, store, update
from tests.features.backups.restore_test_cluster import WEB
from tests.features.clones.test_temporary_clones import N1, clone, cluster, purpose
from tests.workloads.controllers.controllers_builders import FakeCluster
from tests.workloads.controllers.volume_builders import lose

__all__ = ["clone", "cluster", "purpose"]  # fixtures


def test_alert_on_a_lost_node_names_production_and_not_the_clone(cluster: FakeCluster, clone: StackName) -> None:
    cluster.add_node("n2")
    lose(cluster, N1)
    context = AlertContext(cluster.state, cluster.observed, NodeId("n2"), cluster.now, frozenset(cluster.nodes))

    (condition,) = check_node_lost(context)

    assert WEB in condition.summary and clone not in condition.summary


def test_only_the_results_since_the_restore_are_sent() -> None:
    cluster = FakeCluster.of("n1")
    address = Ciphertext(by=DataKeyId("key"), text="")
    store(cluster, AlertReceiver(name="chat", kind="webhook", server="", address=address), a_deployment(cluster))
    cluster.now += 60
    assert cluster.commit(build_notification_history(cluster.state, cluster.now - 30, cluster.now))
    update(cluster)
    assert find_unsent_results(cluster.state, cluster.now) == {}

    store(cluster, a_deployment(cluster, number=2))
    update(cluster)
    assert "deployment 2" in find_unsent_results(cluster.state, cluster.now)["chat"].text
