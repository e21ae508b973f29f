"""The predicted loss of a server. Each stack starts on n2, of three voters."""

from math import inf

import pytest
from msgspec.structs import replace

from swarmlet.features.server_loss.outcomes import LostWrites, Outage, Weakness
from swarmlet.features.server_loss.prediction import predict_losses
from swarmlet.features.server_loss.schema import StackLossView
from swarmlet.features.server_loss.views import build_loss_views
from swarmlet.model.backups import VolumeBackups
from swarmlet.model.dns_names import DnsName
from swarmlet.model.ids import NO_NODE, NodeId, StackName
from swarmlet.model.observed import FloatingIpStatus, Liveness, Phase
from swarmlet.model.service.ingress import HttpRoute
from swarmlet.model.spec import DependencyCondition, ServiceMode, ServiceSpec
from swarmlet.model.transaction import build_write
from swarmlet.model.volumes import VolumeOptions
from swarmlet.workloads.controllers.outcome import ReconcileInput
from tests.features.backups.support import DAY_S, a_backup
from tests.workloads.controllers.controllers_builders import FakeCluster, a_service, a_stack, a_template
from tests.workloads.controllers.volume_builders import (
    PATH,
    VOLUME,
    begin_move,
    deploy,
    deployed,
    finish_move,
    lose,
    mounting,
    on,
    report,
    stateful,
    volume,
)

LOGS = VOLUME.model_copy(update={"source": "web_logs", "target": "/logs"})
TWO_COPIES = {"web_data": VolumeOptions(replicas=2)}


def predict(cluster: FakeCluster) -> StackLossView:
    inputs = ReconcileInput(cluster.state, cluster.observed, cluster.now, voters=frozenset(cluster.nodes))
    return next(view for view in build_loss_views(inputs) if view.stack == "web")


def add_replica(cluster: FakeCluster, name: str = "web_data", *, is_in_sync: bool = True, age_s: float = 1) -> None:
    synced_replicas = ("n3",) if is_in_sync else ()
    assert cluster.commit(
        cluster.state.volumes[name].build_update(replica_nodes=("n3",), synced_replicas=synced_replicas)
    )
    report(cluster, "n3", name, role="replica", synced_at=cluster.now - age_s)


def replicated(*others: ServiceSpec, **settings: object) -> FakeCluster:
    options = VolumeOptions.model_validate({"replicas": 2, **settings})
    cluster = deployed(stateful(volume_options={"web_data": options}), *others)
    add_replica(cluster)
    return cluster


def add_backups(cluster: FakeCluster, *holders: str, **fields: object) -> None:
    """Record one backup for each holder, a day apart. The last is from a day ago."""
    backups = []
    for day, holder in enumerate(holders, start=1):
        backups.append(a_backup(volume(cluster).id, day, copies={holder: "0" * 8}, **fields))
    cluster.now = (len(holders) + 1) * DAY_S
    record = VolumeBackups(name="web_data", stack=StackName("web"), created_at=0, backups=tuple(backups))
    assert cluster.commit(build_write(record, None))


def test_replicas_on_several_servers_depend_on_none() -> None:
    cluster = FakeCluster.of("n1", "n2", "n3")
    deploy(cluster, a_service(replicas=2))

    view = predict(cluster)

    assert (view.servers, view.survives, view.next_step) == ([], True, "")


def test_replica_on_a_silent_server_does_not_count() -> None:
    cluster = FakeCluster.of("n1", "n2", "n3", "n4", "n5")
    deploy(cluster, a_service(replicas=2))
    silent, other = cluster.running()

    cluster.set_liveness(silent.node, Liveness.SUSPECT)

    assert [server.node for server in predict(cluster).servers] == [other.node]


def test_tasks_without_data_are_replaced() -> None:
    assert predict(deployed(a_service(replicas=3))).line == (
        "If n2 is lost, web.app is down for about 10 s plus the time to start. No data is lost. "
        "To keep web.app up, run its replicas on two servers."
    )


def test_exclusive_task_is_replaced_after_its_lease() -> None:
    cluster = deployed(a_service(template=a_template().model_copy(update={"exclusive": True})))

    assert predict(cluster).servers[0].downtime_s == 43


def test_constraint_keeps_a_service_down() -> None:
    cluster = deployed(a_service().model_copy(update={"placement": on("n2")}))

    assert predict(cluster).answer == (Outage.UNTIL_RETURN, LostWrites.NONE, Weakness.NO_PLACE)


def test_tasks_compete_for_the_remaining_room() -> None:
    cluster = FakeCluster.of("n2", memory_mib=12_000)
    deploy(cluster, *(a_service(name, template=a_template(memory_mib=3000)) for name in "abc"))
    for name in ("n1", "n3"):
        cluster.add_node(name)
    cluster.settle()

    assert predict(cluster).answer == (Outage.UNTIL_RETURN, LostWrites.NONE, Weakness.NO_PLACE)


def test_volume_with_one_copy_names_the_switch_and_the_dependents() -> None:
    cluster = deployed(stateful())
    deploy(cluster, stateful(), a_service("front", replicas=3, depends_on={"app": DependencyCondition.STARTED}))

    assert predict(cluster).line == (
        "If n2 is lost, web.app is down until it returns, which also affects web.front. "
        "If it never returns, its data is lost, since no backup is elsewhere. "
        "Write 'x-swarmlet: {survive: server}' at the top level of its Compose file."
    )


@pytest.mark.parametrize(
    ("holders", "age"), [(["n1"], "24 h"), ([NO_NODE], "24 h"), (["n1", "n2"], "2 days"), (["n2"], None)]
)
def test_only_a_backup_on_another_server_or_off_site_counts(holders: list[str], age: str | None) -> None:
    cluster = deployed(stateful())
    add_backups(cluster, *holders)

    assert (f"since the last backup, {age} ago" if age else "no backup is elsewhere") in predict(cluster).summary


def test_service_that_is_down_now_is_not_said_to_go_down() -> None:
    cluster = deployed(stateful())
    cluster.publish(cluster.tasks()[0], Phase.EXITED, exit_code=1)

    assert predict(cluster).line.startswith("If n2 is lost, web.app, not ready even now, cannot start until it returns")


def test_doubtful_backup_does_not_count() -> None:
    cluster = deployed(stateful())
    add_backups(cluster, "n1", warning="it is empty")

    assert predict(cluster).servers[0].lost_writes is LostWrites.ALL


def test_replica_in_sync_takes_over_and_the_guarantee_has_its_exceptions() -> None:
    view = predict(replicated())

    assert (view.answer, view.survives) == ((Outage.TEMPORARY, LostWrites.UNCONFIRMED, None), True)
    assert "down for about 43 s" in view.summary
    assert "WebSockets, published ports, writes during a GET and background work" in view.summary


@pytest.mark.parametrize("database_node", ["n1", "n2"])
def test_files_away_from_their_database_are_named_with_the_move(database_node: str) -> None:
    database = stateful(LOGS, name="postgres", volume_options={"web_logs": VolumeOptions(replicas=2)})
    cluster = replicated(database)
    begin_move(cluster, ["web_logs"])
    cluster.settle()
    finish_move(cluster, database_node)
    cluster.settle()
    add_replica(cluster, "web_logs")

    view = predict(cluster)

    is_apart = database_node == "n1"
    assert ("may keep rows whose files are lost" in view.summary) is is_apart
    assert ("'swarmlet volume move web_data n1'" in view.next_step) is is_apart


def test_files_wait_for_a_database_that_cannot_fail_over() -> None:
    database = stateful(LOGS, name="postgres", volume_options={"web_logs": VolumeOptions(replicas=2)})
    cluster = replicated(database)
    add_replica(cluster, "web_logs", is_in_sync=False)
    inputs = ReconcileInput(cluster.state, cluster.observed, cluster.now, voters=frozenset(cluster.nodes))

    worst, *_ = predict_losses(inputs)["web"]

    assert list(worst.downtime_s.values()) == [inf, inf]


def test_while_the_primary_is_away_its_replica_is_the_last_copy() -> None:
    cluster = replicated()

    lose(cluster)

    servers = {server.node: server for server in predict(cluster).servers}
    assert servers["n3"].lost_writes is LostWrites.ALL
    assert servers["n2"].summary.startswith("Without n2, which is away, ")


def test_volume_without_the_gate_fails_over_to_any_recent_replica() -> None:
    cluster = replicated(confirms_writes=False)
    add_replica(cluster, is_in_sync=False)

    assert predict(cluster).answer == (Outage.TEMPORARY, LostWrites.LAST_SECONDS, None)


@pytest.mark.parametrize(("is_in_sync", "age_s"), [(False, 1), (True, 50)])
def test_replica_that_is_behind_does_not_take_over(is_in_sync: bool, age_s: float) -> None:
    cluster = replicated()
    add_replica(cluster, is_in_sync=is_in_sync, age_s=age_s)

    assert predict(cluster).answer == (Outage.UNTIL_RETURN, LostWrites.SINCE_REPLICA, Weakness.REPLICA_BEHIND)


def test_replica_without_a_report_does_not_exist() -> None:
    cluster = replicated()
    cluster.nodes[NodeId("n3")] = replace(cluster.nodes[NodeId("n3")], volumes={})

    assert predict(cluster).answer == (Outage.UNTIL_RETURN, LostWrites.ALL, Weakness.REPLICA_BEHIND)


def test_max_lag_below_the_lease_prevents_the_failover() -> None:
    assert predict(replicated(max_lag_s=20)).answer == (Outage.UNTIL_RETURN, LostWrites.UNCONFIRMED, Weakness.MAX_LAG)


def test_replica_s_server_needs_room() -> None:
    cluster = deployed(stateful(memory_mib=3000, volume_options=TWO_COPIES))
    add_replica(cluster)
    assert predict(cluster).survives

    hog = a_service(template=a_template(memory_mib=3000)).model_copy(update={"placement": on("n3")})
    cluster.deploy(a_stack(hog, name="other"))
    cluster.settle()

    assert predict(cluster).answer == (Outage.UNTIL_RETURN, LostWrites.UNCONFIRMED, Weakness.NO_PLACE)


def test_constraint_that_allows_no_replica_is_the_weakness() -> None:
    cluster = deployed(stateful(volume_options=TWO_COPIES, placement=on("n2")))

    assert predict(cluster).answer == (Outage.UNTIL_RETURN, LostWrites.ALL, Weakness.NO_PLACE)


def test_local_volume_holds_back_the_replicated_one_beside_it() -> None:
    cluster = deployed(mounting(VOLUME, LOGS, volume_options=TWO_COPIES))
    add_replica(cluster)

    view = predict(cluster)

    assert view.answer == (Outage.UNTIL_RETURN, LostWrites.ALL, Weakness.ONE_COPY)
    assert view.next_step == "Give volume web_logs a replica with 'replicas: 2'."


def test_host_path_cannot_be_replicated() -> None:
    assert predict(deployed(stateful(PATH))).next_step.startswith("Move the data in /srv/data")


def test_global_service_keeps_serving_but_loses_its_server_s_data() -> None:
    view = predict(deployed(stateful(mode=ServiceMode.GLOBAL)))

    assert (view.answer, len(view.servers)) == ((Outage.NONE, LostWrites.ALL, Weakness.UNREPLICABLE), 3)


def test_without_a_spare_voter_any_loss_stops_the_writer() -> None:
    cluster = replicated()
    lose(cluster, "n1")

    view = predict(cluster)

    outcomes = {server.node: (server.outage, server.weakness) for server in view.servers}
    assert outcomes == dict.fromkeys(("n2", "n3"), (Outage.UNTIL_RETURN, Weakness.QUORUM))
    assert "no voter to spare" in view.next_step


@pytest.mark.parametrize(("service", "advice"), [(a_service(), "three servers"), (stateful(), "backup repository")])
def test_only_server_needs_a_backup_first_and_then_company(service: ServiceSpec, advice: str) -> None:
    cluster = FakeCluster.of("n1")
    deploy(cluster, service)

    view = predict(cluster)

    assert view.summary.startswith("If n1 is lost, web.app is down until it returns.")
    assert advice in view.next_step


def test_address_is_mentioned_unless_a_floating_ip_can_move() -> None:
    cluster = FakeCluster.of("n1", "n2", "n3")
    deploy(cluster, a_service(replicas=3, template=a_template(ports=[8080])))
    assert "the lost server's address" in predict(cluster).summary

    for id_, node in cluster.nodes.items():
        assert node.facts is not None
        facts = node.facts.model_copy(update={"vips": {"192.0.2.10": FloatingIpStatus()}})
        cluster.nodes[id_] = replace(node, facts=facts)

    assert "address" not in predict(cluster).line


@pytest.mark.parametrize(
    ("name", "addresses", "problem", "is_covered"),
    [
        ("shop.example.org", 2, "", True),
        ("*.example.org", 2, "", True),
        ("*.org", 2, "", True),
        ("shop.example.org", 1, "", False),
        ("shop.example.org", 2, "the provider refused the token", False),
        ("blog.example.org", 2, "", False),
    ],
)
def test_dns_failover_counts_only_where_it_works(name: str, addresses: int, problem: str, is_covered: bool) -> None:
    cluster = FakeCluster.of("n1", "n2", "n3")
    route = HttpRoute(host="shop.example.org", port=8080)
    deploy(cluster, a_service(replicas=3).model_copy(update={"ingress": (route,)}))
    record = DnsName(name=name, addresses=("192.0.2.1", "192.0.2.2")[:addresses], problem=problem)
    assert cluster.commit(build_write(record, None))

    view = predict(cluster)

    assert ("until DNS has dropped it" in view.summary) is is_covered
    assert ("DNS failover" in view.next_step) is not is_covered
