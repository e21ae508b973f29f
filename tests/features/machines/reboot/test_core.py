"""The steps of a rolling reboot, together with the real controllers."""

from math import inf

import pytest
from msgspec.structs import replace

from swarmlet.features.machines.reboot.core import abort
from swarmlet.model.dns_names import RECORD_TTL_S, DnsName
from swarmlet.model.ids import NodeId, ServiceId
from swarmlet.model.objects import DesiredTaskState
from swarmlet.model.observed import FloatingIpStatus, Health, Liveness, NodeProblems, Phase
from swarmlet.model.reboots import RebootStep
from swarmlet.model.service.placement import Placement
from swarmlet.model.service.rollout import RolloutPolicy
from swarmlet.model.spec import ServiceMode, ServiceSpec
from swarmlet.model.transaction import Transaction, put
from swarmlet.network.floating_ips.controller import floating_ip_ineligibility_reason
from swarmlet.workloads.controllers.nodes.commands import build_node_update
from tests.features.machines.reboot.rolling import RollingReboot
from tests.workloads.controllers.controllers_builders import APP, FakeCluster, a_service, a_stack, a_template
from tests.workloads.controllers.volume_builders import begin_move, deployed, on, report, stateful, where

N1, N2, N3 = map(NodeId, ("n1", "n2", "n3"))
STOP_FIRST = RolloutPolicy().with_stop_first_order()


def running(*services: ServiceSpec, nodes: str = "n1 n2 n3") -> RollingReboot:
    cluster = FakeCluster.of(*nodes.split())
    cluster.deploy(a_stack(*services))
    cluster.settle()
    return RollingReboot(cluster)


def bound_to(node: str, name: str = "app") -> ServiceSpec:
    return a_service(name).model_copy(update={"placement": on(node)})


@pytest.mark.parametrize("replicas", [1, 2])
def test_stateless_service_keeps_all_its_replicas_ready_and_the_leader_goes_last(replicas: int) -> None:
    rolling = running(a_service(replicas=replicas))
    ready_counts = []
    rolling.start()

    record = rolling.run(lambda: ready_counts.append(len(rolling.cluster.ready())))

    assert (rolling.shutdowns, record.failure, record.accepted_downtime) == ([N2, N3, N1], "", ())
    assert min(ready_counts) == replicas
    assert rolling.list_marked_nodes() == []


def test_replicas_are_spread_again_at_the_end() -> None:
    rolling = running(a_service(replicas=2), nodes="n1 n2")
    rolling.start()

    rolling.run()
    rolling.cluster.settle()

    assert sorted(where(rolling.cluster)) == [N1, N2]


@pytest.mark.parametrize(
    "service",
    [
        a_service(mode=ServiceMode.GLOBAL),
        a_service(replicas=3).model_copy(update={"placement": Placement(per_node_max=1)}),
        a_service(replicas=3, template=a_template(memory_mib=3000)),
        a_service(replicas=3, template=a_template(memory_mib=3000), rollout=STOP_FIRST),
    ],
    ids=["global", "one per node", "no room", "no room and stop-first"],
)
def test_task_that_cannot_move_stays_and_is_ready_again_before_the_next_host(service: ServiceSpec) -> None:
    rolling = running(service)
    ready_counts = []
    rolling.start()

    record = rolling.run(lambda: ready_counts.append(len(rolling.cluster.ready())))

    assert (len(record.rebooted), record.failure, record.accepted_downtime) == (3, "", ())
    assert min(ready_counts) == 2


def test_pod_moves_as_a_whole() -> None:
    template = a_template().model_copy(update={"pod": "pair"})
    rolling = running(a_service(template=template), a_service("proxy", template=template))
    (node,) = where(rolling.cluster)
    rolling.start(node)

    rolling.run(until=RebootStep.REBOOTING)

    assert where(rolling.cluster) == where(rolling.cluster, ServiceId("web.proxy")) != [node]


def test_downtime_that_the_plan_did_not_foresee_stops_the_reboot_before_it_happens() -> None:
    large = a_template(memory_mib=2000)
    cluster = deployed(*(a_service(name, template=large, rollout=STOP_FIRST) for name in ("app", "other")))
    cluster.add_node("n1", memory_mib=3000)  # room for either service, but not for both
    cluster.add_node("n3", memory_mib=1000)
    rolling = RollingReboot(cluster)
    rolling.start("n2")

    record = rolling.run()

    assert "would be down, which was not in the plan" in record.failure
    assert rolling.shutdowns == []
    assert len(cluster.ready()) == len(cluster.ready(ServiceId("web.other"))) == 1


def test_service_with_a_volume_stays_with_it_and_its_downtime_is_in_the_plan() -> None:
    cluster = deployed(stateful())
    report(cluster)
    rolling = RollingReboot(cluster)
    rolling.start()

    record = rolling.run()

    assert (record.accepted_downtime, record.failure) == ((APP,), "")
    assert [task.node for task in cluster.ready()] == [N2]
    assert not cluster.state.volume_operations


@pytest.mark.parametrize("has_volume", [True, False], ids=["with a volume", "with a constraint"])
def test_plan_that_is_made_between_two_tasks_of_a_service_has_its_downtime(has_volume: bool) -> None:
    service = stateful() if has_volume else bound_to("n2")
    cluster = deployed(service)
    for stored in cluster.state.tasks.values():
        assert cluster.commit(stored.build_update(desired=DesiredTaskState.STOP))
    rolling = RollingReboot(cluster)
    rolling.start("n2")
    cluster.settle()

    record = rolling.run()

    assert (record.accepted_downtime, record.failure, rolling.shutdowns) == ((APP,), "", [N2])


def test_plan_has_the_downtime_of_a_service_whose_volume_is_moving_to_the_host() -> None:
    cluster = deployed(stateful())
    begin_move(cluster)
    (operation,) = cluster.state.volume_operations.values()
    assert cluster.commit(operation.build_update(source=N2, target=N3))
    rolling = RollingReboot(cluster)

    rolling.start("n3")

    assert rolling.record.accepted_downtime == (APP,)


@pytest.mark.parametrize("has_volume", [True, False], ids=["with a volume", "with a constraint"])
def test_unplanned_downtime_that_no_wait_can_avoid_stops_the_reboot_at_once(has_volume: bool) -> None:
    rolling = RollingReboot(deployed(stateful() if has_volume else bound_to("n2")))
    rolling.start("n2")
    rolling.store(rolling.record.model_copy(update={"accepted_downtime": ()}))

    rolling.step()

    assert rolling.record.failure == "n2 was not rebooted, because web.app would be down, which was not in the plan"


def test_volume_that_is_missing_after_the_reboot_stops_it() -> None:
    cluster = deployed(stateful())
    report(cluster)
    rolling = RollingReboot(cluster)
    rolling.start()
    rolling.run(until=RebootStep.REBOOTING)

    report(cluster, role="missing")

    assert "the data of volume web_data is missing on n2" in rolling.run().failure
    assert rolling.shutdowns == [N2]


def test_single_server_reboots_once_with_its_downtime_accepted() -> None:
    rolling = running(a_service(), nodes="n1")
    rolling.start()

    record = rolling.run()

    assert (record.accepted_downtime, record.accepts_quorum_loss) == ((APP,), True)
    assert (rolling.shutdowns, record.failure) == ([N1], "")


def test_host_that_does_not_return_stops_the_reboot_and_leaves_no_mark() -> None:
    rolling = running(a_service())
    rolling.boot_s[N2] = inf
    rolling.start()

    record = rolling.run()

    assert record.problem == "the rolling reboot has stopped: n2 did not return within 3 min (check its console)"
    assert (rolling.shutdowns, rolling.list_marked_nodes()) == ([N2], [])


def test_host_that_ignores_its_order_does_not_count_as_rebooted() -> None:
    rolling = running(a_service())
    rolling.ignores_orders = True
    rolling.start()

    assert rolling.run().failure.startswith("n2 did not reboot")


def test_jump_of_the_clock_does_not_fail_the_reboot() -> None:
    rolling = running(a_service())
    rolling.start("n2")
    rolling.run(until=RebootStep.REBOOTING)

    rolling.cluster.leap(3600)

    assert rolling.run().rebooted == (N2,)


def test_service_that_does_not_recover_stops_the_reboot() -> None:
    rolling = running(bound_to("n2"))
    rolling.start()
    rolling.run(until=RebootStep.REBOOTING)

    rolling.cluster.bad_images.add("web:1")

    assert "web.app has 0 of 1 tasks ready" in rolling.run().failure
    assert rolling.shutdowns == [N2]


@pytest.mark.parametrize(("start_s", "rebooted"), [(1200, (N2,)), (inf, ())], ids=["in time", "never"])
def test_slow_start_has_the_time_that_a_deployment_would_give_it(start_s: float, rebooted: tuple[NodeId, ...]) -> None:
    rolling = running(bound_to("n2").model_copy(update={"rollout": RolloutPolicy(deadline_s=1800)}))
    cluster = rolling.cluster
    rolling.start("n2")
    returned_at = rolling.run(until=RebootStep.RECOVERING).step_started_at

    def keep_starting() -> None:
        if cluster.now - returned_at < start_s:
            cluster.nodes[N2] = replace(cluster.nodes[N2], tasks={})
            cluster.publish(cluster.running()[0], Phase.RUNNING, never_ready=True, changed_at=returned_at)

    keep_starting()

    assert rolling.run(keep_starting).rebooted == rebooted
    assert cluster.now - returned_at == pytest.approx(min(start_s, 1800), abs=120)


def test_application_that_crashed_while_its_database_was_away_has_recovered_once_it_stays_ready() -> None:
    rolling = running(bound_to("n3"))
    cluster = rolling.cluster
    rolling.start("n2")
    rolling.run(until=RebootStep.REBOOTING)

    record = rolling.run(
        lambda: cluster.publish(cluster.running()[0], Phase.RUNNING, Health.HEALTHY, crash_looping=True)
    )

    assert record.rebooted == (N2,)


def test_new_problem_of_the_host_stops_the_reboot() -> None:
    rolling = running(a_service())
    rolling.start()
    rolling.run(until=RebootStep.RECOVERING)

    problems = NodeProblems(messages=("podman does not answer",))
    rolling.cluster.nodes[N2] = replace(rolling.cluster.nodes[N2], node_problems=problems)

    assert "podman does not answer" in rolling.run().failure


def test_service_that_was_broken_before_holds_nothing_up() -> None:
    cluster = FakeCluster.of("n1", "n2", "n3")
    cluster.bad_images.add("web:1")
    cluster.deploy(a_stack(a_service(replicas=3)))
    cluster.settle()
    rolling = RollingReboot(cluster)
    rolling.start()

    assert len(rolling.run().rebooted) == 3


def test_voter_that_fails_during_the_evacuation_prevents_the_order() -> None:
    rolling = running(a_service())
    rolling.start("n2")
    rolling.run(until=RebootStep.EVACUATING)

    rolling.cluster.set_liveness("n3", Liveness.DEAD)
    rolling.step()

    assert rolling.list_marked_nodes() == []
    assert "would lose its quorum" in rolling.run().failure
    assert rolling.shutdowns == []


def test_quorum_is_not_given_up_unless_that_was_accepted() -> None:
    rolling = running(a_service(), nodes="n1 n2")
    rolling.start()
    rolling.store(rolling.record.model_copy(update={"accepts_quorum_loss": False}))

    assert "would lose its quorum" in rolling.run().failure
    assert rolling.shutdowns == []


def test_deployment_in_progress_is_waited_for() -> None:
    rolling = running(a_service())
    rolling.start()

    rolling.cluster.deploy(a_stack(a_service(template=a_template("2"))))

    assert "deployment 2 of web is in progress" in rolling.run().failure
    assert rolling.shutdowns == []


def test_operation_on_a_volume_of_the_host_is_waited_for() -> None:
    cluster = deployed(stateful())
    begin_move(cluster)
    (operation,) = cluster.state.volume_operations.values()
    assert cluster.commit(operation.build_update(source=N2, target=N3))
    rolling = RollingReboot(cluster)
    rolling.start("n3")

    assert "is in progress" in rolling.run().failure
    assert rolling.shutdowns == []


@pytest.mark.parametrize("does_leave", [True, False])
def test_reboot_waits_for_dns_caches_but_not_for_an_address_that_stays(does_leave: bool) -> None:
    rolling = running(a_service())
    cluster = rolling.cluster

    def store(*addresses: str, removed_at: float = 0.0) -> None:
        name = DnsName(name="example.org", addresses=addresses, removed_at=removed_at)
        cluster.commit(Transaction((), (put(name.key, name),)))

    store(cluster.nodes[N2].address.host, "192.0.2.3")
    rolling.start("n2")
    cluster.commit(cluster.state.reboot.build_update(health_timeout_s=600))
    for _ in range(10):
        rolling.step()
    assert (rolling.record.activity, rolling.shutdowns) == ("n2: leaving the DNS records of example.org", [])

    expected_at = rolling.record.step_started_at + rolling.record.health_timeout_s / 2
    if does_leave:
        store("192.0.2.3", removed_at=cluster.now)
        expected_at = cluster.now + RECORD_TTL_S
    rolling.run(until=RebootStep.REBOOTING)

    assert expected_at <= cluster.now <= expected_at + 20
    assert rolling.run().rebooted == (N2,)


def test_floating_ip_moves_first_but_only_if_another_node_can_hold_it() -> None:
    rolling = running(a_service())
    cluster = rolling.cluster

    def publish(node: NodeId, status: FloatingIpStatus) -> str:
        facts = cluster.nodes[node].facts
        assert facts is not None
        cluster.nodes[node] = replace(
            cluster.nodes[node], facts=facts.model_copy(update={"vips": {"10.0.0.9": status}})
        )
        return floating_ip_ineligibility_reason("10.0.0.9", N2, cluster.state, cluster.observed)

    rolling.start("n2")
    rolling.run(until=RebootStep.EVACUATING)
    assert publish(N2, FloatingIpStatus(is_held=True)) == ""
    assert publish(N3, FloatingIpStatus()) == "the node is about to reboot"
    for _ in range(10):
        rolling.step()
    assert (rolling.record.activity, rolling.shutdowns) == ("n2: moving the floating IP 10.0.0.9", [])

    publish(N3, FloatingIpStatus(is_held=True))

    assert rolling.run().rebooted == (N2,)


@pytest.mark.parametrize(("step", "rebooted"), [(RebootStep.EVACUATING, []), (RebootStep.REBOOTING, [N2])])
def test_abort_finishes_only_a_host_that_has_its_order(step: RebootStep, rebooted: list[NodeId]) -> None:
    rolling = running(a_service(replicas=3))
    rolling.start()

    rolling.store(abort(rolling.run(until=step)))

    assert rolling.list_marked_nodes() == rebooted
    assert list(rolling.run().rebooted) == rolling.shutdowns == rebooted
    assert rolling.list_marked_nodes() == []


def test_operator_s_cordon_outlasts_the_reboot() -> None:
    rolling = running(a_service())
    assert rolling.cluster.commit(build_node_update(rolling.cluster.state, "n2", cordoned=True))
    rolling.start()

    rolling.run()

    assert [node for node, stored in rolling.cluster.state.nodes.items() if stored.value.cordoned] == [N2]


def test_node_that_is_removed_during_its_turn_ends_the_reboot() -> None:
    rolling = running(a_service(replicas=0))
    rolling.boot_s[N2] = inf
    rolling.start()
    rolling.run(until=RebootStep.REBOOTING)

    assert rolling.cluster.commit(rolling.cluster.state.nodes[N2].build_delete())

    assert "was removed" in rolling.run().failure
