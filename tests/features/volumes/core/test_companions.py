"""A stack's volumes with confirmed writes are kept on one node, so that its database cannot outlive its files."""

import pytest

from swarmlet.features.volumes.core.failover import start_failovers
from swarmlet.features.volumes.core.maintenance import maintain_volumes
from swarmlet.features.volumes.core.operations import build_step, build_success, start_operation
from swarmlet.features.volumes.core.progress import SHARED_OUTAGE_WAIT_S, Decisions, advance_operations
from swarmlet.model.gated_volumes import has_only_routes
from swarmlet.model.observed import Liveness
from swarmlet.model.service.container import NetworkMode
from swarmlet.model.service.ingress import HttpRoute
from swarmlet.model.service.placement import Placement, ServiceAffinity
from swarmlet.model.spec import VolumeMode
from swarmlet.model.volumes import OperationKind, OperationStep, VolumeClass, VolumeOptions
from swarmlet.workloads.controllers.outcome import ReconcileInput
from tests.workloads.controllers.controllers_builders import FakeCluster, a_service, a_stack
from tests.workloads.controllers.volume_builders import VOLUME, deploy, on, report, stateful, volume, where

NAMES = ("web_rows", "web_files")


def describe_shop(options=None, memory_mib=0, **app_fields):
    services = []
    for service, name in zip(("postgres", "app"), NAMES, strict=True):
        mount = VOLUME.model_copy(update={"source": name})
        declared = {name: options} if options else {}
        fields = app_fields if service == "app" else {}
        services.append(stateful(mount, memory_mib=memory_mib, name=service, volume_options=declared, **fields))
    return services


def list_nodes(cluster):
    return [volume(cluster, name).node for name in NAMES]


def decide(cluster, decider):
    decisions = Decisions()
    decider(ReconcileInput(cluster.state, cluster.observed, cluster.now, voters=frozenset(cluster.nodes)), decisions)
    assert not decisions.faults
    for transaction in decisions.transactions:
        assert cluster.commit(transaction)


def report_primaries(cluster):
    for name in NAMES:
        report(cluster, volume(cluster, name).node, name)


def list_targets(cluster):
    return [cluster.state.operation_of(volume(cluster, name)).target for name in NAMES]


@pytest.mark.parametrize(
    ("options", "memory_mib", "node_count"),
    [
        (VolumeOptions(replicas=2), 0, 1),
        (VolumeOptions(replicas=2), 3000, 2),
        (VolumeOptions(replicas=2, confirms_writes=False), 0, 2),
        (None, 0, 2),
    ],
    ids=["gated", "no room", "not gated", "plain"],
)
def test_new_volumes_share_a_node_if_they_are_gated_and_fit(options, memory_mib, node_count):
    cluster = FakeCluster.of("n1", "n2", "n3")

    deploy(cluster, *describe_shop(options, memory_mib))

    assert len(set(list_nodes(cluster))) == node_count


def test_volume_that_is_added_later_joins_the_others():
    cluster = FakeCluster.of("n1", "n2", "n3")
    database, app = describe_shop(VolumeOptions(replicas=2))
    deploy(cluster, database)

    deploy(cluster, database, app)

    assert len(set(list_nodes(cluster))) == 1


def test_replicas_with_a_volume_each_are_still_spread():
    cluster = FakeCluster.of("n1", "n2", "n3")

    deploy(cluster, *describe_shop(VolumeOptions(replicas=2), replicas=3, volume_mode=VolumeMode.PER_REPLICA))

    assert sorted(where(cluster)) == ["n1", "n2", "n3"]


def start_conversion(memory_mib=0, level=None, **app_fields):
    cluster = FakeCluster.of("n1", "n2", "n3")
    deploy(cluster, *describe_shop(None, memory_mib))
    nodes = list_nodes(cluster)
    assert nodes[0] != nodes[1]
    if level:
        cluster.level = level
    if app_fields.get("placement") == "pinned":
        app_fields["placement"] = on(nodes[1])
    deploy(cluster, *describe_shop(VolumeOptions(replicas=2), memory_mib, **app_fields))
    report_primaries(cluster)
    decide(cluster, maintain_volumes)
    return cluster, nodes


def test_conversion_brings_the_files_to_their_database():
    cluster, (database_node, _) = start_conversion()

    for name in NAMES:
        assert cluster.commit(build_success(cluster.state, cluster.state.operation_of(volume(cluster, name)), 0))

    assert list_nodes(cluster) == [database_node, database_node]
    assert {volume(cluster, name).volume_class for name in NAMES} == {VolumeClass.BTRFS}


@pytest.mark.parametrize(
    "obstacle",
    [
        {"memory_mib": 3000},
        {"level": 5},
        {"placement": "pinned"},
        {"placement": Placement(affinities=(ServiceAffinity(service="web.postgres", anti=True, required=False),))},
    ],
    ids=["no room", "older nodes", "constraint", "preference"],
)
def test_conversion_stays_on_its_node_for_a_reason(obstacle):
    cluster, nodes = start_conversion(**obstacle)

    assert list_targets(cluster) == nodes


def test_replica_is_built_beside_that_of_the_other_volume():
    cluster = FakeCluster.of("n1", "n2", "n3")
    deploy(cluster, *describe_shop(VolumeOptions(replicas=2)))
    report_primaries(cluster)
    last_node = max(set(cluster.nodes) - set(list_nodes(cluster)))
    assert cluster.commit(cluster.state.volumes["web_rows"].build_update(replica_nodes=(last_node,)))

    decide(cluster, maintain_volumes)

    assert volume(cluster, "web_files").replica_nodes == (last_node,)


def lose_primary_and_restart_replica(service, level=6):
    """Return a cluster whose failover has fenced the primary, the primary, and a replica of unknown age."""
    cluster = FakeCluster.of("n1", "n2", "n3")
    cluster.level = level
    deploy(cluster, service)
    primary = volume(cluster, "web_files").node
    replica = min(set(cluster.nodes) - {primary})
    replicas = {"replica_nodes": (replica,), "synced_replicas": (replica,)}
    assert cluster.commit(cluster.state.volumes["web_files"].build_update(**replicas))
    report(cluster, replica, "web_files", role="replica")
    cluster.set_liveness(primary, Liveness.DEAD)
    cluster.settle()
    cluster.leap(100)
    decide(cluster, start_failovers)
    operation = cluster.state.operation_of(volume(cluster, "web_files"))
    assert cluster.commit(build_step(cluster.state, operation, OperationStep.FINALIZING, cluster.now))
    report(cluster, replica, "web_files", role="replica", operation=operation.id, completed_step="finalizing")
    return cluster, primary, replica


def describe_site(*, has_route=True, network=NetworkMode.BRIDGE):
    routes = (HttpRoute(host="shop.example.org", port=8080),) if has_route else ()
    service = describe_shop(VolumeOptions(replicas=2), ingress=routes)[1]
    options = service.template.options.model_copy(update={"network": network})
    return service.model_copy(update={"template": service.template.model_copy(update={"options": options})})


@pytest.mark.parametrize(
    ("site", "level", "takes_over"),
    [({}, 6, True), ({}, 5, False), ({"has_route": False}, 6, False), ({"network": NetworkMode.HOST}, 6, False)],
)
def test_replica_of_unknown_age_takes_over_only_behind_the_gate(site, level, takes_over):
    cluster, primary, replica = lose_primary_and_restart_replica(describe_site(**site), level)
    cluster.leap(SHARED_OUTAGE_WAIT_S)

    decide(cluster, advance_operations)

    assert volume(cluster, "web_files").node == (replica if takes_over else primary)


@pytest.mark.parametrize(("network", "is_covered"), [("web_default", False), ("reports_default", True)])
def test_caller_from_another_stack_bypasses_the_gate(network, is_covered):
    cluster, _, _ = lose_primary_and_restart_replica(describe_site())
    caller = a_service(name="export").model_copy(update={"networks": {network: ()}})
    cluster.deploy(a_stack(caller, name="reports"))

    assert has_only_routes(cluster.state, "web") is is_covered


def test_primary_that_boots_last_after_a_shared_power_cut_keeps_its_unconfirmed_writes():
    cluster, primary, _ = lose_primary_and_restart_replica(describe_site())
    cluster.leap(SHARED_OUTAGE_WAIT_S / 2)
    decide(cluster, advance_operations)
    cluster.set_liveness(primary, Liveness.ALIVE)
    cluster.settle()
    report(cluster, primary, "web_files", role="primary")
    cluster.leap(SHARED_OUTAGE_WAIT_S)

    decide(cluster, advance_operations)

    assert (volume(cluster, "web_files").node, volume(cluster, "web_files").last_loss) == (primary, None)


def test_volumes_fail_over_to_one_node_although_each_is_newest_on_another():
    cluster = FakeCluster.of("n1", "n2", "n3")
    deploy(cluster, *describe_shop(VolumeOptions(replicas=3)))
    primary, _ = list_nodes(cluster)
    others = tuple(sorted(set(cluster.nodes) - {primary}))
    for name, newest_node in zip(NAMES, others, strict=True):
        assert cluster.commit(cluster.state.volumes[name].build_update(replica_nodes=others, synced_replicas=others))
        for node in others:
            report(cluster, node, name, role="replica", sync_sequence=7 + (node == newest_node))
    cluster.set_liveness(primary, Liveness.DEAD)
    cluster.settle()
    cluster.leap(100)

    decide(cluster, start_failovers)

    assert len(set(list_targets(cluster))) == 1


def start_with_replicas(replica_indexes=(0, 0)):
    """Return a cluster whose volumes are on one node, that node, and the others. The indexes place the replicas."""
    cluster = FakeCluster.of("n1", "n2", "n3")
    deploy(cluster, *describe_shop(VolumeOptions(replicas=2)))
    primary, _ = list_nodes(cluster)
    others = sorted(set(cluster.nodes) - {primary})
    for name, index in zip(NAMES, replica_indexes, strict=True):
        nodes = (others[index],)
        assert cluster.commit(cluster.state.volumes[name].build_update(replica_nodes=nodes, synced_replicas=nodes))
        report(cluster, others[index], name, role="replica")
    return cluster, primary, others


@pytest.mark.parametrize("replica_indexes", [(0, 1), (1, 0)])
def test_replicas_that_have_drifted_apart_come_together_and_none_is_dropped_before(replica_indexes):
    cluster, _, _ = start_with_replicas(replica_indexes)
    report_primaries(cluster)
    earlier = {name: set(volume(cluster, name).replica_nodes) for name in NAMES}

    decide(cluster, maintain_volumes)
    assert all(earlier[name] <= set(volume(cluster, name).replica_nodes) for name in NAMES)
    for name in NAMES:
        for node in volume(cluster, name).replica_nodes:
            report(cluster, node, name, role="replica")
    decide(cluster, maintain_volumes)

    [(_node,)] = {volume(cluster, name).replica_nodes for name in NAMES}


def test_replica_that_fails_takes_that_of_the_other_volume_along():
    cluster, _, (first, second) = start_with_replicas()
    report_primaries(cluster)
    report(cluster, first, "web_files", role="replica", error="no space left")

    decide(cluster, maintain_volumes)

    assert [volume(cluster, name).replica_nodes[0] for name in NAMES] == [second, second]


def lose_primary(cluster, primary):
    cluster.set_liveness(primary, Liveness.DEAD)
    cluster.settle()
    cluster.leap(100)
    decide(cluster, start_failovers)


def finalize(cluster, name):
    operation = cluster.state.operation_of(volume(cluster, name))
    assert cluster.commit(build_step(cluster.state, operation, OperationStep.FINALIZING, cluster.now))
    fields = {"operation": operation.id, "completed_step": "finalizing", "replica_age_s": 40}
    report(cluster, operation.target, name, role="replica", **fields)
    decide(cluster, advance_operations)


def bring_back(cluster, node):
    cluster.set_liveness(node, Liveness.ALIVE)
    cluster.settle()
    for name in NAMES:
        report(cluster, volume(cluster, name).node, name, role="primary")
    decide(cluster, advance_operations)


def test_files_fail_over_only_after_their_database():
    cluster, primary, (replica, _) = start_with_replicas()
    lose_primary(cluster, primary)

    finalize(cluster, "web_files")
    assert list_nodes(cluster) == [primary, primary]
    finalize(cluster, "web_rows")
    decide(cluster, advance_operations)

    assert list_nodes(cluster) == [replica, replica]


def test_database_that_returns_finds_its_files():
    cluster, primary, _ = start_with_replicas()
    lose_primary(cluster, primary)
    finalize(cluster, "web_files")

    bring_back(cluster, primary)

    assert list_nodes(cluster) == [primary, primary]


@pytest.mark.parametrize("has_failed_over_before", [False, True])
def test_files_follow_a_database_that_has_failed_over_alone(has_failed_over_before):
    cluster, primary, (replica, other) = start_with_replicas()
    if has_failed_over_before:
        lose_primary(cluster, primary)
        for name in NAMES:
            finalize(cluster, name)
        bring_back(cluster, primary)
        primary, replica = replica, other
        for name in NAMES:
            assert cluster.commit(
                cluster.state.volumes[name].build_update(replica_nodes=(other,), synced_replicas=(other,))
            )
            report(cluster, other, name, role="replica")
    lose_primary(cluster, primary)
    finalize(cluster, "web_rows")
    bring_back(cluster, primary)
    assert list_nodes(cluster) == [replica, primary]

    decide(cluster, maintain_volumes)

    assert cluster.state.operation_of(volume(cluster, "web_files")).target == replica
    assert cluster.state.operation_of(volume(cluster, "web_rows")) is None


def test_files_join_their_database_after_a_failover_to_two_nodes():
    cluster, primary, others = start_with_replicas((0, 1))
    lose_primary(cluster, primary)
    for name in NAMES:
        finalize(cluster, name)
    assert list_nodes(cluster) == others
    report_primaries(cluster)

    decide(cluster, maintain_volumes)

    assert cluster.state.operation_of(volume(cluster, "web_files")).target == others[0]


def test_files_that_a_person_has_moved_away_stay():
    cluster, primary, _ = start_with_replicas()
    lose_primary(cluster, primary)
    for name in NAMES:
        finalize(cluster, name)
    bring_back(cluster, primary)
    files = volume(cluster, "web_files")
    move = start_operation(cluster.state, OperationKind.MOVE, [files], cluster.now, target=primary)
    assert cluster.commit(move.transaction)
    assert cluster.commit(build_success(cluster.state, move.operation, cluster.now))
    report_primaries(cluster)

    decide(cluster, maintain_volumes)

    assert cluster.state.operation_of(volume(cluster, "web_files")) is None
