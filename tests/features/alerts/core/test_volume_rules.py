"""The alert conditions that volume faults cause."""

import pytest

from swarmlet.features.alerts.core.cluster_rules import AlertContext, check_node_lost
from swarmlet.features.alerts.core.incidents import AlertCondition
from swarmlet.features.alerts.core.volume_rules import LOSS_ALERT_S, evaluate_volume_rules
from swarmlet.model.ids import NodeId
from swarmlet.model.service.ingress import HttpPolicy, HttpRoute
from swarmlet.model.volumes import DataLoss, VolumeOptions
from tests.workloads.controllers.controllers_builders import FakeCluster, a_template
from tests.workloads.controllers.volume_builders import VOLUME, deployed, lose, report, stateful

GIB = 1 << 30


def context_of(cluster: FakeCluster) -> AlertContext:
    return AlertContext(cluster.state, cluster.observed, NodeId("n1"), cluster.now, frozenset(cluster.nodes))


def conditions(cluster: FakeCluster) -> list[AlertCondition]:
    return list(evaluate_volume_rules(context_of(cluster)))


def rules(cluster: FakeCluster) -> list[str]:
    return [condition.key.rule + "!" * condition.is_critical for condition in conditions(cluster)]


def test_the_alert_on_a_lost_node_names_its_volumes_and_inhibits_theirs() -> None:
    cluster = deployed(stateful())
    lose(cluster)

    (node_lost,), (unavailable,) = check_node_lost(context_of(cluster)), conditions(cluster)

    assert "it holds the data of web_data" in node_lost.summary
    assert (unavailable.key.rule, unavailable.stack) == ("volume-unavailable", "web")
    assert unavailable.explained_by == (node_lost.key,)


def test_missing_data_and_a_filling_disk_are_alerts() -> None:
    cluster = deployed(stateful())

    for fields, expected in (
        ({"free_bytes": 50 * GIB, "capacity_bytes": 1000 * GIB}, []),
        ({"free_bytes": GIB // 2, "capacity_bytes": 10 * GIB}, ["volume-disk-full"]),
        ({"free_bytes": 0, "capacity_bytes": 10 * GIB}, ["volume-disk-full!"]),
        ({"role": "missing"}, ["volume-unavailable!"]),
    ):
        report(cluster, **fields)
        assert rules(cluster) == expected


def test_the_size_limit_and_each_disk_of_a_volume_have_their_own_alerts() -> None:
    cluster = deployed(stateful())
    changes = {"options": VolumeOptions(replicas=2, size_bytes=GIB), "replica_nodes": ("n1",)}
    cluster.commit(cluster.state.volumes["web_data"].build_update(**changes, synced_replicas=("n1",)))
    disk = {"free_bytes": GIB // 2, "capacity_bytes": 10 * GIB}
    report(cluster, **disk)
    report(cluster, "n1", role="replica", synced_at=cluster.now, **disk)

    assert len({condition.key for condition in conditions(cluster)}) == 3


def test_a_missing_or_lagging_replica_is_an_alert() -> None:
    cluster = deployed(stateful())
    changes = {"options": VolumeOptions(replicas=2), "replica_nodes": ("n1",)}
    cluster.commit(cluster.state.volumes["web_data"].build_update(**changes))
    assert rules(cluster) == ["volume-under-replicated"]

    report(cluster, "n1", role="replica", synced_at=cluster.now - 15)
    assert rules(cluster) == ["volume-under-replicated"], "it is not in sync, so it cannot take over"

    cluster.commit(cluster.state.volumes["web_data"].build_update(synced_replicas=("n1",)))
    assert rules(cluster) == []

    cluster.now += 2 * VolumeOptions().max_lag_s
    assert rules(cluster) == ["volume-under-replicated"]


@pytest.mark.parametrize(
    ("has_route", "ports", "rule"),
    [(True, (), "volume-failover"), (True, (5432,), "volume-failover!"), (False, (), "volume-failover!")],
)
def test_a_failover_is_critical_unless_the_gate_has_covered_every_way_in(has_route, ports, rule) -> None:
    template = a_template(ports=ports).model_copy(update={"mounts": (VOLUME,)})
    routes = (HttpRoute(host="shop.example.org", port=8080),) if has_route else ()
    cluster = deployed(stateful(template=template, ingress=routes))
    loss = DataLoss(since=cluster.now - 14, until=cluster.now, former_node=NodeId("n3"), spares_confirmed_writes=True)

    cluster.commit(cluster.state.volumes["web_data"].build_update(last_loss=loss))

    assert [name for name in rules(cluster) if name.startswith("volume-")] == [rule]


def test_a_failover_behind_tls_passthrough_is_critical() -> None:
    cluster = deployed(
        stateful(ingress=(HttpRoute(host="shop.example.org", port=8443, policy=HttpPolicy(is_passthrough=True)),))
    )
    loss = DataLoss(since=cluster.now - 14, until=cluster.now, former_node=NodeId("n3"), spares_confirmed_writes=True)

    cluster.commit(cluster.state.volumes["web_data"].build_update(last_loss=loss))

    assert "volume-failover!" in rules(cluster)


def test_a_failover_with_loss_is_an_alert_for_an_hour() -> None:
    cluster = deployed(stateful())
    loss = DataLoss(since=cluster.now - 14, until=cluster.now, former_node=NodeId("n3"))
    cluster.commit(cluster.state.volumes["web_data"].build_update(last_loss=loss))
    assert rules(cluster) == ["volume-failover!"] and "up to 14 s" in conditions(cluster)[0].summary

    cluster.now += LOSS_ALERT_S

    assert rules(cluster) == []
