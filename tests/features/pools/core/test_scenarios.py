"""The autoscaler's decisions in scripted situations, including failures that other autoscalers have had."""

import re
from itertools import pairwise
from random import Random

import pytest
from msgspec.structs import replace

from swarmlet.features.machines.providers.interface import CREATE_TIMEOUT_MAX_S
from swarmlet.features.pools.core import Autoscaler, AutoscalerResult, ProblemKind
from swarmlet.features.pools.core.demand import Demand
from swarmlet.features.pools.core.effects import CREATE_START_S
from swarmlet.model.authority import JoinToken
from swarmlet.model.backups import VOLUME_BACKUPS, Backup, BackupMethod, Manifest, VolumeBackups
from swarmlet.model.identity import NodeRole
from swarmlet.model.ids import NodeId, StackName, VolumeId
from swarmlet.model.machines import NODE_POOL_HISTORIES, MachineState
from swarmlet.model.observed import Liveness, NodeConnectivity, NodeUsage, ObservedState
from swarmlet.model.releases.upgrades import UpgradeState
from swarmlet.model.service.placement import LABEL_PREFIX, Constraint, Placement, Taint, Toleration
from swarmlet.model.spec import Mount, ServiceMode, ServiceSpec
from swarmlet.model.transaction import Transaction, build_write
from swarmlet.model.volumes import CopyReport, CopyRole, SnapshotInfo, Volume
from swarmlet.workloads.admission.policies.commands import allow_host_path
from swarmlet.workloads.controllers.nodes.commands import build_node_update
from swarmlet.workloads.controllers.nodes.roles import build_node_removal, build_role_change
from tests.features.machines.upgrade.test_core import UPGRADE
from tests.features.pools.core.cloud import CLUSTER
from tests.features.pools.core.world import LARGE, MEDIUM, SMALL, VOTER, World
from tests.workloads.controllers.controllers_builders import a_service, a_template
from tests.workloads.controllers.job_builders import a_job
from tests.workloads.controllers.volume_builders import PATH, every_kind_of_data, stateful

HOUR_S = 3600


def app(replicas: int = 1, memory_mib: int = 1000, name: str = "app", **placement: object) -> ServiceSpec:
    service = a_service(name, replicas, a_template(memory_mib=memory_mib))
    return service.model_copy(update={"placement": Placement.model_validate(placement)})


def grown(*services: ServiceSpec, faults: tuple[str, ...] = (), **pool: object) -> World:
    """Return a cluster five minutes after a deploy. By default its pool has one size, which fits one task."""
    world = World()
    world.cloud.planned += faults
    world.save_pool("pool", **{"offers": (SMALL,), **pool})
    world.deploy(*services)
    world.run(300)
    return world


def sizes(world: World) -> list[str]:
    return sorted(server.machine.offer.size for server in world.cloud.own if server.machine)


def run_until(world: World, state: MachineState) -> None:
    assert world.run(HOUR_S, until=lambda: any(machine.state is state for machine in world.machines))


def decide_as_new_leader(world: World, after_s: float = 0, seed: int = 1) -> AutoscalerResult:
    leader = Autoscaler(CLUSTER, Random(seed))
    result = leader.decide(replace(world.inputs, now=world.time.now - after_s))
    return leader.decide(world.inputs) if after_s else result


# Failures of other autoscalers


def test_global_services_that_fill_a_size_do_not_cause_endless_purchases() -> None:
    """aws/karpenter-provider-aws#1573."""
    agent = a_service("agent", template=a_template(memory_mib=1200), mode=ServiceMode.GLOBAL)
    world = grown(app(), agent)
    world.run(HOUR_S)
    assert not world.purchases
    assert "would not do: needs 1000 MiB of memory" in world.explain()

    world.save_pool(offers=(SMALL, MEDIUM))
    world.run(HOUR_S)
    assert [machine.offer for machine in world.purchases] == [MEDIUM]


def test_shrinking_deletes_the_drained_server_and_no_other() -> None:
    """kubernetes/autoscaler#5465."""
    world = grown(app(3))
    world.deploy(app(2))
    world.run(1)
    busy = {stored.value.node for stored in world.state.tasks.values() if stored.value.may_start}
    world.run(HOUR_S)

    assert len(busy) == 2
    assert {server.node for server in world.cloud.own} == busy


@pytest.mark.parametrize("is_failing", [False, True])
def test_polling_stays_far_below_the_providers_allowance(is_failing: bool) -> None:
    """kubernetes/autoscaler#4133."""
    world = grown(app(9), max_count=3)
    world.cloud.planned += ["listing failed"] * 100 if is_failing else []
    before = world.time.seen["listing"]
    for _ in range(120):
        world.commit(Transaction((), ()))
        world.run(30)

    assert 1 <= world.time.seen["listing"] - before <= 10
    assert bool(world.explain(ProblemKind.PROVIDER_FAILING)) == is_failing


def test_a_size_that_is_sold_out_in_one_location_is_bought_elsewhere() -> None:
    """kubernetes/autoscaler#7038."""
    world, elsewhere = World(), SMALL.model_copy(update={"location": "b", "hourly_cost": 1.1})
    world.cloud.sold_out.add(("small", "a"))
    world.save_pool(offers=(SMALL, MEDIUM, elsewhere))
    world.deploy(app())
    world.run(5)

    assert [machine.offer for machine in world.purchases] == [SMALL, elsewhere]


@pytest.mark.parametrize("state", list(MachineState))
def test_a_new_leader_continues_from_any_step(state: MachineState) -> None:
    """hashicorp/nomad-autoscaler#410 and #628."""
    world = World()
    world.save_pool()
    world.deploy(app())
    world.time.after(300, lambda: world.deploy(app(0)))
    run_until(world, state)
    world.change_leader()
    world.run(HOUR_S)

    assert len(world.cloud.servers) == 1
    assert not world.cloud.own
    assert not world.machines


def test_overlapping_decisions_do_not_drain_the_whole_pool() -> None:
    """hashicorp/nomad-autoscaler#378."""
    world = grown(app(2))
    world.deploy(app(0))
    world.run(1)
    (first,) = decide_as_new_leader(world, after_s=700).transactions
    chosen = next(machine for machine in world.machines if machine.name in first.reason)
    seen = world.nodes[chosen.node]
    world.nodes[chosen.node] = replace(seen, liveness=Liveness.SUSPECT)
    (second,) = decide_as_new_leader(world, after_s=700).transactions

    assert chosen.name not in second.reason
    assert [world.commit(first), world.commit(second)] == [True, False]


# Scaling up


def test_a_pending_task_leads_to_a_purchase_without_any_delay() -> None:
    world = grown(app(0))
    world.deploy(app())

    assert world.run(0, until=lambda: world.purchases)


@pytest.mark.parametrize(
    ("replicas", "pool", "expected"),
    [
        (1, {}, ["small"]),
        (4, {}, ["medium", "small"]),
        (7, {"max_count": 1}, ["large"]),
        (7, {"max_hourly_cost": 3}, ["medium", "small"]),
        (0, {"min_count": 2}, ["small", "small"]),
    ],
)
def test_the_cheapest_machines_within_the_caps_are_bought(
    replicas: int, pool: dict[str, object], expected: list[str]
) -> None:
    assert sizes(grown(app(replicas), faults=(), offers=(LARGE, MEDIUM, SMALL), **pool)) == expected


def test_a_pool_at_its_cap_explains_the_pending_tasks() -> None:
    message = grown(app(3), max_count=1).explain(ProblemKind.DEMAND_UNMET)

    assert message == "no machine for 2 pending of web.app: the pool is at its cap of 1 machines"


def test_concurrent_purchases_conflict() -> None:
    world = World()
    world.save_pool(min_count=1, max_count=1)
    purchases = [decide_as_new_leader(world, seed=seed).purchase for seed in (1, 2)]
    token = JoinToken(id="", secret_hash="", root="", role=NodeRole.NODE, expires_at=0, uses=1)
    steps = [
        purchase.build_transaction(token.model_copy(update={"id": purchase.machine.id}))
        for purchase in purchases
        if purchase
    ]

    assert [world.commit(step) for step in steps] == [True, False]


def test_labels_taints_and_architecture_select_the_pool_and_the_offer() -> None:
    arm = MEDIUM.model_copy(update={"size": "arm", "architecture": "arm64"})
    world = grown(app(0), offers=(SMALL, arm))
    world.save_pool("special", offers=(SMALL, arm), labels={"disk": "ssd"}, taints=(Taint(key="special"),))
    on_ssd = (Constraint(attribute=LABEL_PREFIX + "disk", value="ssd"),)
    world.deploy(app(constraints=on_ssd, platform="linux/arm64", tolerations=(Toleration(),)))
    world.run(300)
    world.deploy(app(), stack="other")
    world.run(300)

    assert [(machine.pool, machine.offer) for machine in world.purchases] == [("special", arm), ("pool", SMALL)]
    assert not world.pending


def test_a_limit_per_node_needs_several_machines() -> None:
    assert sizes(grown(app(3, memory_mib=600, per_node_max=1))) == ["small"] * 3


def test_a_pod_gets_one_machine_that_fits_all_its_members() -> None:
    template = a_template(memory_mib=1000).model_copy(update={"pod": "pair"})
    world = grown(a_service("a", template=template), a_service("b", template=template), offers=(SMALL, MEDIUM))

    assert sizes(world) == ["medium"]
    assert not world.pending


def test_nothing_is_bought_for_a_task_that_its_volume_pins_to_a_dead_node() -> None:
    world = grown(stateful(memory_mib=1000))
    world.set_liveness(world.machines[0].node, Liveness.DEAD)
    world.run(60)
    assert "is down, and is kept because it holds volume web_data" in world.explain()
    world.run(HOUR_S)

    assert len(world.purchases) == len(world.cloud.own) == 1
    assert "holds volume web_data" in world.explain(ProblemKind.REMOVAL_BLOCKED)


def test_demand_that_a_new_node_did_not_satisfy_is_not_bought_for_again() -> None:
    world = World()
    world.memory_share = 0.4
    world.save_pool(offers=(SMALL,))
    world.deploy(app())
    world.run(HOUR_S)
    world.change_leader()
    world.run(HOUR_S)

    assert len(world.purchases) == 1
    assert not world.cloud.own
    assert "was bought for web.app but refused it" in world.explain(ProblemKind.DEMAND_UNMET)


def test_a_new_node_that_still_waits_for_the_log_does_not_block_later_purchases() -> None:
    world = World()
    world.connectivity = NodeConnectivity(lacks_log=True)
    world.save_pool(offers=(SMALL,))
    world.deploy(app())
    world.run(200)

    assert any(node.connectivity.lacks_log for node in world.nodes.values())
    assert len(world.purchases) == 1
    assert not any(stored.value.unsatisfied for stored in world.state.tables[NODE_POOL_HISTORIES].objects.values())


def test_a_dry_run_explains_the_whole_plan_and_changes_nothing() -> None:
    world = grown(app(4), offers=(SMALL, MEDIUM), is_dry_run=True)

    assert not world.purchases
    assert world.explain().splitlines() == [
        "would create a medium in a (dry run), for 3 pending of web.app",
        "would create a small in a (dry run), for 1 pending of web.app",
    ]


def test_nothing_is_simulated_while_nothing_changes(monkeypatch: pytest.MonkeyPatch) -> None:
    worlds = [World(), grown(app(2)), grown(app(2), max_count=1)]
    monkeypatch.delattr(Demand, "measure")

    assert not any(world.leader.decide(world.inputs).purchase for world in worlds)


# Unreliable providers


def test_a_create_without_a_response_is_found_by_listing() -> None:
    world = grown(app(), faults=("create unconfirmed",))

    assert len(world.purchases) == 1
    assert world.machines[0].server_id == world.cloud.own[0].tags.id


@pytest.mark.parametrize("fault", ["create lost", "create late", "create very late", "create duplicated"])
def test_an_uncertain_create_ends_with_exactly_one_server(fault: str) -> None:
    world = grown(app(), faults=(fault,))
    world.run(2 * HOUR_S)

    assert len(world.cloud.own) == len(world.machines) == 1
    assert not world.pending


def test_one_listing_with_wrong_tags_does_not_replace_a_healthy_node() -> None:
    world = grown(app())
    world.cloud.add_foreign("another")
    world.cloud.planned.append("listing with wrong tags")
    world.run(HOUR_S)

    assert not world.cloud.planned
    assert len(world.purchases) == 1


@pytest.mark.parametrize("changes_leader", [False, True])
@pytest.mark.parametrize(
    ("fault", "cause"),
    [
        ("create undone", "does not list it"),
        ("start failed", "start_server failed|off"),
        ("start failed unnoticed", "off"),
    ],
)
def test_a_server_that_fails_after_it_was_accepted_is_replaced_elsewhere_long_before_the_join_timeout(
    fault: str, cause: str, changes_leader: bool
) -> None:
    """kubernetes/autoscaler#6364."""
    world = World()
    elsewhere = SMALL.model_copy(update={"location": "b", "hourly_cost": 1.1})
    world.cloud.planned.append(fault)
    world.save_pool(offers=(SMALL, elsewhere), max_count=1)
    world.deploy(app())
    run_until(world, MachineState.CREATED)
    if changes_leader:
        world.change_leader()

    assert world.run(300, until=lambda: len(world.purchases) == 2)
    assert [machine.offer for machine in world.purchases] == [SMALL, elsewhere]
    assert re.search(cause, world.explain(ProblemKind.PURCHASE_FAILED))
    world.run(300)
    assert len(world.cloud.own) == 1 and not world.pending


@pytest.mark.parametrize("fault", ["listing empty", "listing shows off"])
def test_a_few_wrong_listings_do_not_condemn_a_booting_server(fault: str) -> None:
    world = grown(app(), faults=("server never joins", *[fault] * 3))
    world.run(400)

    assert world.time.seen[fault] == 3
    assert [machine.state for machine in world.machines] == [MachineState.CREATED]


def test_servers_that_never_join_are_deleted_and_alerted_on_with_back_off() -> None:
    world = grown(app(), faults=("server never joins",) * 100, join_timeout_s=300)
    world.run(2 * HOUR_S)
    gaps = [later.since - earlier.since for earlier, later in pairwise(world.purchases)]

    assert gaps == sorted(set(gaps))
    assert gaps[-1] > 1800
    assert len(world.cloud.own) <= 1
    assert "did not join within 300 s" in world.explain(ProblemKind.PURCHASE_FAILED)


def test_a_restored_cluster_with_the_same_id_leaves_the_originals_servers_alone() -> None:
    world = grown(app(0))
    world.cloud.add_foreign(CLUSTER)
    world.run(HOUR_S)

    assert "server s0 has this cluster's tag but no record" in world.explain(ProblemKind.UNKNOWN_SERVER)


def test_an_empty_pool_can_be_removed_after_its_credentials_were_revoked() -> None:
    world = grown(app())
    world.deploy(app(0))
    world.run(HOUR_S)
    world.cloud.planned += ["listing failed"] * 100
    world.change_leader()
    world.save_pool(is_removed=True)
    world.run(HOUR_S)

    assert not world.state.node_pools


# Scaling down


def test_underused_nodes_are_consolidated() -> None:
    world = grown(app(3, memory_mib=600, per_node_max=1))
    world.deploy(app(3, memory_mib=600))
    world.run(HOUR_S)

    assert sizes(world) == ["small"]
    assert not world.pending
    assert len(world.purchases) == 3


def test_a_node_whose_tasks_fit_nowhere_else_is_kept() -> None:
    world = grown(app(memory_mib=600))
    world.run(HOUR_S)

    assert not world.time.seen["drain"]
    assert "no other node can run its task of web.app" in world.explain()


def test_measured_usage_keeps_a_node_whose_tasks_reserve_little() -> None:
    world = grown(app(memory_mib=600))
    world.add_node(NodeId("spare"))
    world.run(1)
    node = world.machines[0].node
    usage = NodeUsage(tasks=dict.fromkeys(world.nodes[node].tasks, (1500, 0)))
    busy = replace(world.inputs, observed=ObservedState(world.nodes, {node: usage}))

    assert "is in use" in world.leader.decide(busy).decisions[0].message
    assert "is underused" in world.leader.decide(world.inputs).decisions[0].message


@pytest.mark.parametrize("why", ["is a voter", "only available copy", "cordoned it", "running a job"])
def test_a_protected_node_is_not_drained_even_if_its_pool_is_removed(why: str) -> None:
    world = grown(app())
    node = world.machines[0].node
    world.deploy(app(0))
    if why == "is a voter":
        world.commit(build_role_change(world.state, world.inputs.observed, node, NodeRole.VOTER))
    elif why == "only available copy":
        world.push_blob(node)
    elif why == "cordoned it":
        world.commit(build_node_update(world.state, node, cordoned=True))
    else:
        world.deploy(*a_job(memory_mib=600).services.values())
    world.run(1)
    world.add_node(NodeId("spare"))
    world.save_pool(is_removed=True)
    world.run(HOUR_S)

    assert not world.time.seen["drain"]
    assert why in world.explain(ProblemKind.REMOVAL_BLOCKED)


def test_a_volume_that_appears_while_the_deletion_commits_keeps_the_server() -> None:
    world = grown(app())
    world.deploy(app(0))
    run_until(world, MachineState.DRAINING)
    (deletion,) = world.leader.decide(world.inputs).transactions
    node = world.machines[0].node
    volume = Volume(name="late", id=VolumeId("v"), stack=StackName("web"), node=node, created_at=0, is_provisioned=True)
    world.commit(build_write(volume, None))
    assert world.commit(deletion)
    world.run(HOUR_S)

    assert world.cloud.own
    assert "holds volume late" in world.explain(ProblemKind.REMOVAL_BLOCKED)


@every_kind_of_data
@pytest.mark.parametrize("liveness", [Liveness.ALIVE, Liveness.DEAD])
def test_a_node_with_the_data_of_a_stopped_service_is_kept(mount: Mount, liveness: Liveness) -> None:
    world = grown()
    world.commit(allow_host_path(world.state, "web", PATH.source))
    world.deploy(stateful(mount, memory_mib=1000))
    run_until(world, MachineState.JOINED)
    world.nodes = {id_: replace(node, host_paths={PATH.source: False}) for id_, node in world.nodes.items()}
    world.set_liveness(VOTER, Liveness.ALIVE)  # wakes the controllers
    assert world.run(60, until=lambda: world.state.tasks_on(world.machines[0].node))
    world.deploy(stateful(mount, memory_mib=1000, replicas=0))
    world.set_liveness(world.machines[0].node, liveness)
    world.run(HOUR_S)

    assert world.cloud.own
    assert "holds volume" in world.explain()


def store_backup(world: World) -> None:
    fields = {"method": BackupMethod.FILES, "volume_id": VolumeId("v"), "copies": {world.machines[0].node: "0" * 8}}
    backup = Backup(
        id="0" * 8,
        set_id="set",
        created_at=0,
        manifest=Manifest(digest="", file_count=1, size_bytes=1),
        repository="default",
        **fields,
    )
    record = VolumeBackups(name="db_data", stack=StackName("db"), created_at=0, backups=(backup,))
    assert world.commit(build_write(record, None))


@pytest.mark.parametrize("liveness", [Liveness.ALIVE, Liveness.DEAD])
def test_a_node_with_backups_is_kept_until_an_operator_removes_it(liveness: Liveness) -> None:
    world = grown(app())
    store_backup(world)
    world.deploy(app(0))
    world.set_liveness(world.machines[0].node, liveness)
    world.run(HOUR_S)

    assert world.cloud.own
    assert "holds backups of volume db_data" in world.explain()
    world.commit(build_node_removal(world.state, world.inputs.observed, (), world.machines[0].node, 0.0))
    world.run(HOUR_S)
    assert not world.cloud.own


def test_a_node_with_snapshots_of_a_volume_that_has_moved_away_is_kept() -> None:
    world = grown(app())
    node, snapshot = world.machines[0].node, SnapshotInfo(name="before", created_at=0, epoch=1)
    volume = Volume(name="db", id=VolumeId("v"), stack=StackName("db"), node=VOTER, created_at=0, is_provisioned=True)
    world.commit(build_write(volume, None))
    report = CopyReport(role=CopyRole.STALE, snapshots=(snapshot,))
    world.nodes[node] = replace(world.nodes[node], volumes={volume.id: report})
    world.deploy(app(0))
    world.run(HOUR_S)

    assert world.cloud.own
    assert "holds snapshots or former data of volume db" in world.explain()


def test_a_backup_that_is_recorded_while_the_deletion_commits_cancels_it() -> None:
    world = grown(app())
    record = VolumeBackups(name="db_data", stack=StackName("db"), created_at=0)
    world.commit(build_write(record, None))
    world.deploy(app(0))
    run_until(world, MachineState.DRAINING)
    (deletion,) = world.leader.decide(world.inputs).transactions
    world.commit(
        build_write(
            record.model_copy(update={"finished_at": 1.0}), world.state.tables[VOLUME_BACKUPS].objects["db_data"]
        )
    )

    assert not world.commit(deletion)


def test_an_abandoned_create_counts_for_as_long_as_a_provider_may_work_on_it() -> None:
    world = World()
    world.cloud.planned += ("leader lost before its create",)
    world.save_pool(offers=(SMALL,), max_count=1)
    world.deploy(app())
    world.run(CREATE_START_S + CREATE_TIMEOUT_MAX_S)

    assert len(world.purchases) == 1


def draining_slowly() -> World:
    world = grown(app(memory_mib=600))
    world.add_node(NodeId("spare"), memory_mib=700)
    world.frozen_tasks = True
    run_until(world, MachineState.DRAINING)
    return world


def test_a_stuck_drain_is_aborted() -> None:
    world = draining_slowly()
    world.run(1900)

    assert "did not finish" in world.machines[0].reason
    assert not world.state.nodes[world.machines[0].node].value.cordoned


def test_returning_demand_aborts_a_drain_instead_of_buying() -> None:
    world = draining_slowly()
    world.deploy(app(), stack="other")
    world.run(5)

    assert "pending tasks need the node" in world.machines[0].reason
    assert len(world.purchases) == 1
    assert not world.pending


def test_a_dead_node_is_replaced_at_the_cap() -> None:
    world = grown(app(), max_count=1)
    world.set_liveness(world.machines[0].node, Liveness.DEAD)
    world.run(900)

    assert [server.tags.id for server in world.cloud.own] == ["s1"]
    assert not world.pending


def test_nothing_is_deleted_while_many_nodes_are_unreachable() -> None:
    world = grown(app(3), max_count=3)
    for machine in world.machines[:2]:
        world.set_liveness(machine.node, Liveness.DEAD)
    world.run(HOUR_S)

    assert not world.time.seen["server deleted"]
    assert "2 of 4 nodes are unreachable" in world.explain(ProblemKind.NODES_UNREACHABLE)


def test_a_removed_pool_hands_its_tasks_to_another_before_it_goes() -> None:
    world = grown(app(2))
    world.save_pool("next", offers=(MEDIUM,))
    world.save_pool(is_removed=True)

    assert not world.run(HOUR_S, until=lambda: world.pending)
    assert sizes(world) == ["medium"]
    assert list(world.state.node_pools) == ["next"]


def test_a_lowered_cap_never_evicts_tasks_that_fit_nowhere_else() -> None:
    world = grown(app(2))
    world.save_pool(max_count=1)
    world.run(HOUR_S)
    assert "more than its maximum" in world.explain(ProblemKind.REMOVAL_BLOCKED)

    world.deploy(app(1))
    world.run(10)
    assert sizes(world) == ["small"]


def test_a_handover_to_a_node_that_refuses_the_tasks_is_not_repeated() -> None:
    world = grown(app())
    world.memory_share = 0.2
    world.save_pool("next", offers=(MEDIUM,))
    world.save_pool(is_removed=True)
    world.run(HOUR_S)

    assert len(world.purchases) == 2


def test_no_machine_is_removed_during_an_upgrade() -> None:
    world = grown(app())
    assert world.commit(build_write(UPGRADE.model_copy(update={"state": UpgradeState.RUNNING}), None))
    world.deploy(app(0))

    world.run(3600)
    assert len(world.machines) == 1

    assert world.commit(world.state.upgrade.build_update(state=UpgradeState.SUCCEEDED))
    world.run(3600)
    assert world.machines == []
