"""The alert conditions that volume faults cause."""

import pytest
from msgspec.structs import replace

from swarmlet.features.alerts.core.cluster_rules import AlertContext, check_disk_filling, check_node_lost
from swarmlet.features.alerts.core.incidents import AlertCondition, IncidentTracker
from swarmlet.features.alerts.core.volume_rules import LOSS_ALERT_S, evaluate_volume_rules
from swarmlet.model.ids import NodeId
from swarmlet.model.observed import DiskReading, NodeAlertReadings, NodeProblems
from swarmlet.model.service.ingress import HttpPolicy, HttpRoute
from swarmlet.model.transaction import build_write
from swarmlet.model.volumes import DataLoss, VolumeOptions
from tests.workloads.controllers.controllers_builders import FakeCluster, a_template
from tests.workloads.controllers.volume_builders import VOLUME, deployed, lose, mounting, report, stateful, volume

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


@pytest.mark.parametrize(("earlier_s", "expected"), [(0.2, ["volume-failover!"]), (600, ["volume-failover!"] * 2)])
def test_failovers_of_a_stack_from_one_outage_are_one_alert(earlier_s, expected) -> None:
    cluster = deployed(stateful(), mounting(VOLUME.model_copy(update={"source": "web_uploads"}), name="files"))
    for name, until in (("web_data", cluster.now - earlier_s), ("web_uploads", cluster.now)):
        loss = DataLoss(since=until - 14, until=until, former_node=NodeId("n3"))
        cluster.commit(cluster.state.volumes[name].build_update(last_loss=loss))

    assert rules(cluster) == expected
    assert ("web_data, web_uploads" in conditions(cluster)[0].summary) == (len(expected) == 1)


def a_full_disk_of_two_stacks() -> FakeCluster:
    cluster = deployed(stateful())
    hog = volume(cluster).model_copy(update={"name": "hog_data", "id": "id-hog", "stack": "hog"})
    assert cluster.commit(build_write(hog, None))
    report(cluster, used_bytes=1, free_bytes=0, capacity_bytes=10 * GIB)
    report(cluster, name="hog_data", used_bytes=10 * GIB, free_bytes=0, capacity_bytes=10 * GIB)
    return cluster


def test_a_full_disk_is_one_alert_with_its_stacks_and_what_fills_it() -> None:
    (condition,) = conditions(a_full_disk_of_two_stacks())

    assert (condition.key.rule, condition.key.subject, condition.is_critical) == ("volume-disk-full", "n2", True)
    assert condition.summary.endswith("That affects hog, web. It holds 10 GiB in hog_data.")


def test_exhausted_inodes_are_a_critical_alert() -> None:
    cluster = deployed(stateful())

    report(cluster, free_bytes=9 * GIB, capacity_bytes=10 * GIB, free_inodes=0, capacity_inodes=20_000)

    assert rules(cluster) == ["volume-disk-full!"]


@pytest.mark.parametrize(("capacity_bytes", "alert_count"), [(10 * GIB, 1), (20 * GIB, 2)], ids=["same", "other"])
def test_a_disk_that_the_agent_shares_with_the_volumes_is_one_alert(capacity_bytes: int, alert_count: int) -> None:
    cluster = a_full_disk_of_two_stacks()
    readings = NodeAlertReadings(disk=DiskReading(path="/", free_bytes=0, full_in_s=0, capacity_bytes=capacity_bytes))
    cluster.nodes[NodeId("n2")] = replace(cluster.nodes[NodeId("n2")], node_problems=NodeProblems(readings=readings))
    current = [*check_disk_filling(context_of(cluster)), *conditions(cluster)]
    tracker, incidents = IncidentTracker(), []

    for second in range(10):
        incidents += tracker.evaluate(current, incidents, second, cluster.now + second).opened

    sent = [incident for incident in incidents if not incident.is_inhibited]
    assert len(sent) == alert_count and any("10 GiB in hog_data" in incident.summary for incident in sent)
