"""A replica runs only on the node that has its data; otherwise it waits and says why."""

import pytest
from msgspec.structs import replace

from swarmlet.model.ids import NodeId, ServiceId, StackName
from swarmlet.model.image_cache import image_name_hash
from swarmlet.model.observed import Liveness, Phase
from swarmlet.model.service.job import JobPolicy, OneOffOverrides
from swarmlet.model.service.placement import Taint, TaintEffect
from swarmlet.model.service.rollout import RolloutPolicy
from swarmlet.model.spec import Mount, MountKind, ServiceMode, VolumeMode
from swarmlet.model.volumes import VolumeClass, VolumeOptions
from swarmlet.workloads.controllers.incremental import IncrementalReconciler
from swarmlet.workloads.controllers.jobs.one_off import start_one_off_run
from swarmlet.workloads.controllers.nodes import commands as nodes
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.placement.allocations import explain_task_placement
from swarmlet.workloads.controllers.placement.rebalance import plan_rebalance
from swarmlet.workloads.controllers.stacks import commands as stacks
from swarmlet.workloads.controllers.stacks.dry_run import simulate_deploy
from tests.workloads.controllers.controllers_builders import APP, FakeCluster, a_service, a_stack, a_template
from tests.workloads.controllers.volume_builders import (
    ANONYMOUS,
    OTHER,
    PATH,
    SHARE,
    VOLUME,
    cordon,
    deploy,
    deploy_without_admission,
    deployed,
    every_kind_of_data,
    lose,
    on,
    problem,
    stateful,
    volume,
    where,
)


def has_image(cluster: FakeCluster, node: str, image: str) -> None:
    seen = cluster.nodes[NodeId(node)]
    assert seen.facts is not None
    cluster.nodes[seen.id] = replace(seen, facts=seen.facts.model_copy(update={"images": (image_name_hash(image),)}))


@every_kind_of_data
def test_replica_waits_indefinitely_for_its_lost_node_across_leader_changes(mount: Mount) -> None:
    cluster = deployed(stateful(mount))

    message = lose(cluster)
    assert "is on n2 (is down): bring the node back; only if its host is gone for good, " in message
    assert f"give up the data with 'swarmlet volume rm {min(cluster.state.volumes)} --force'" in message
    cluster.now += 7 * 86_400
    cluster._passes = IncrementalReconciler()
    cluster.forget_statuses()
    (waiting,) = cluster.settle().problems[APP].unplaceable
    assert (where(cluster), waiting.reason) == (["n2"], "data-locality")

    cluster.set_liveness("n2", Liveness.ALIVE)
    assert (problem(cluster), where(cluster)) == ("", ["n2"])


def test_a_node_that_has_lost_its_containers_still_has_the_data() -> None:
    cluster = deployed(stateful())
    (task,) = cluster.running()
    lose(cluster)

    cluster.set_liveness("n2", Liveness.ALIVE)
    cluster.publish(task, Phase.STOPPED, never_ready=True)
    cluster.reconcile()

    assert where(cluster) == ["n2"]


def test_a_volume_outlives_its_node_until_it_is_removed_and_the_old_copy_is_never_used_again() -> None:
    cluster = deployed(stateful())
    before = volume(cluster)
    lose(cluster)

    assert cluster.commit(nodes.build_node_deletion(cluster.state, "n2"))
    assert "(was removed from the cluster): list its saved data with 'swarmlet restore --volume web_data" in problem(
        cluster
    )
    assert (where(cluster), volume(cluster)) == ([], before)

    assert cluster.commit(cluster.state.volumes["web_data"].build_delete())
    assert (problem(cluster), where(cluster)) == ("", ["n1"])
    assert volume(cluster).id != before.id

    cluster.set_liveness("n2", Liveness.ALIVE)
    assert "is on n1" in lose(cluster, "n1")
    assert where(cluster) == ["n1"]


@pytest.mark.parametrize(
    ("mount", "advice"),
    [
        (VOLUME, "until its volumes have moved (web_data)"),
        (ANONYMOUS, "until its volumes have moved"),
        (PATH, "'swarmlet machine drain n2 --deadline 0'"),
    ],
    ids=["named", "anonymous", "path"],
)
def test_a_drain_leaves_the_task_running_and_says_what_it_waits_for(mount: Mount, advice: str) -> None:
    cluster = deployed(stateful(mount), a_service("other"))
    before, drain = cluster.running(), nodes.build_node_drain(cluster.state, "n2", cluster.now, None)

    foreseen = simulate_deploy(cluster.state, cluster.observed, drain, (), cluster.now).problems[APP].message
    assert cluster.commit(drain)

    assert problem(cluster) == foreseen
    assert advice in foreseen
    assert (cluster.running(), where(cluster, OTHER)) == (before, ["n1"])


@every_kind_of_data
def test_the_deadline_of_a_drain_stops_the_task_until_the_node_is_uncordoned(mount: Mount) -> None:
    cluster = deployed(stateful(mount))
    assert cluster.commit(nodes.build_node_drain(cluster.state, "n2", cluster.now, 60))
    assert ("until the drain's deadline" if mount is PATH else "until its volumes have moved") in problem(cluster)

    cluster.now += 60
    assert "run 'swarmlet machine uncordon n2'" in problem(cluster)
    assert where(cluster) == []

    cordon(cluster, False)
    assert (problem(cluster), where(cluster)) == ("", ["n2"])


def test_a_no_execute_taint_stops_the_task_without_moving_it() -> None:
    cluster = deployed(stateful())
    assert cluster.commit(
        nodes.build_node_update(cluster.state, "n2", taints=[Taint(key="x", effect=TaintEffect.NO_EXECUTE)])
    )

    assert "has the taint" in problem(cluster)
    assert where(cluster) == []


@every_kind_of_data
@pytest.mark.parametrize(
    "rollout", [RolloutPolicy().with_stop_first_order(), RolloutPolicy()], ids=["stop-first", "start-first"]
)
def test_a_deploy_to_a_cordoned_node_keeps_the_old_task_running(mount: Mount, rollout: RolloutPolicy) -> None:
    cluster = deployed(stateful(mount, rollout=rollout))
    before = cluster.running()
    cordon(cluster)

    assert "(is cordoned): run 'swarmlet machine uncordon n2'" in deploy(cluster, stateful(mount, "2", rollout=rollout))
    assert cluster.running() == before

    cordon(cluster, False)
    cluster.settle()
    assert [(task.node, task.template.image) for task in cluster.running()] == [("n2", "web:2")]


def test_a_raised_reservation_keeps_the_old_task_running_until_there_is_room() -> None:
    other = a_service("other", template=a_template(memory_mib=2_000))
    cluster = deployed(stateful(memory_mib=2_000), other)
    before, larger = cluster.running(), stateful(memory_mib=3_000)

    assert "of memory" in deploy(cluster, larger, other)
    assert cluster.running() == before

    assert deploy(cluster, larger) == ""
    assert [(task.node, task.template) for task in cluster.running()] == [("n2", larger.template)]


def test_a_raised_reservation_preempts_on_the_node_with_the_data() -> None:
    other = a_service("other", template=a_template(memory_mib=2_000))
    cluster = deployed(stateful(memory_mib=2_000, priority=5), other)

    assert deploy(cluster, stateful(memory_mib=3_000, priority=5), other) == ""
    assert (where(cluster), where(cluster, OTHER)) == (["n2"], ["n1"])


def test_a_constraint_that_excludes_the_node_does_not_move_the_task() -> None:
    cluster = deployed(stateful())
    before = cluster.running()

    assert "node.hostname" in deploy(cluster, stateful(version="2", placement=on("n1")))
    assert cluster.running() == before


@every_kind_of_data
def test_a_preempted_replica_waits_for_room_on_its_node(mount: Mount) -> None:
    database = stateful(mount, memory_mib=3_000)
    cluster = deployed(database)
    urgent = a_service("other", template=a_template(memory_mib=3_000))

    assert "of memory" in deploy(cluster, database, urgent.model_copy(update={"priority": 5, "placement": on("n2")}))
    assert (where(cluster), where(cluster, OTHER)) == ([], ["n2"])

    assert (deploy(cluster, database), where(cluster)) == ("", ["n2"])


@every_kind_of_data
def test_rebalancing_moves_no_data(mount: Mount) -> None:
    cluster = deployed(stateful(mount, replicas=3, rollout=RolloutPolicy(), volume_mode=VolumeMode.SHARED))

    assert plan_rebalance(ReconcileInput(cluster.state, cluster.observed, cluster.now)).moves == []


@every_kind_of_data
def test_a_task_does_not_follow_its_image_away_from_its_data(mount: Mount) -> None:
    cluster = deployed(stateful(mount))
    has_image(cluster, "n3", "web:2")
    cluster.deploy(a_stack(stateful(mount, "2")))
    while [task.template.image for task in cluster.running()] != ["web:2"]:
        cluster.nodes_act()
        cluster.reconcile()
    (task,) = cluster.running()

    cluster.publish(task, Phase.PENDING, missing_image=image_name_hash("web:2"), never_ready=True)
    cluster.reconcile()

    assert (cluster.running(), task.node) == ([task], "n2")


@pytest.mark.parametrize(
    ("is_provisioned", "expected"), [(False, "n2"), (True, "n1")], ids=["unprovisioned", "provisioned"]
)
def test_a_first_task_follows_its_image_only_if_its_volume_is_not_provisioned(
    is_provisioned: bool, expected: str
) -> None:
    cluster = FakeCluster.of("n1", "n2")
    cluster.deploy(a_stack(stateful()))
    cluster.reconcile()
    (first,) = cluster.running()
    assert not is_provisioned or cluster.provision(first)
    has_image(cluster, "n2", "web:1")
    lacking = {"missing_image": image_name_hash("web:1"), "never_ready": True}

    cluster.publish(first, Phase.PENDING, **lacking)
    cluster.reconcile()
    cluster.publish(first, Phase.PENDING if is_provisioned else Phase.STOPPED, **lacking)
    cluster.reconcile()

    assert (first.node, where(cluster), volume(cluster).node) == ("n1", [expected], expected)


@every_kind_of_data
def test_the_location_outlives_all_tasks_and_the_stack(mount: Mount) -> None:
    cluster = deployed(stateful(mount))
    deploy(cluster, stateful(mount, replicas=0))
    cluster.now += 86_400
    cluster.settle()
    assert cluster.tasks() == []
    assert (deploy(cluster, stateful(mount)), where(cluster)) == ("", ["n2"])

    assert cluster.commit(stacks.build_restart(cluster.state, APP, "salt"))
    assert (problem(cluster), where(cluster)) == ("", ["n2"])

    assert cluster.commit(stacks.build_stack_removal(cluster.state, StackName("web")))
    cluster.settle()
    assert (deploy(cluster, stateful(mount, "2")), where(cluster)) == ("", ["n2"])


def test_a_rollback_finds_the_data_of_the_earlier_revision() -> None:
    cluster = deployed(stateful())
    deploy(cluster, stateful(VOLUME.model_copy(update={"source": "web_new"})))
    assert where(cluster) == ["n1"]

    assert (deploy(cluster, stateful()), where(cluster)) == ("", ["n2"])


def test_a_replica_with_data_on_two_nodes_is_not_started_on_half_of_it() -> None:
    second = VOLUME.model_copy(update={"source": "web_new", "target": "/new"})
    cluster = deployed(stateful())
    deploy(cluster, stateful(second))
    before = cluster.running()
    both = stateful(template=a_template().model_copy(update={"mounts": (VOLUME, second)}))

    assert "volume web_data on n2, volume web_new on n1" in deploy(cluster, both)
    assert cluster.running() == before


@every_kind_of_data
def test_each_replica_returns_to_its_own_copy(mount: Mount) -> None:
    cluster = deployed(stateful(mount))
    deploy(cluster, stateful(mount, replicas=3, volume_mode=VolumeMode.PER_REPLICA))
    assert len(cluster.state.volumes) == 3
    assert where(cluster) == ["n2", "n1", "n3"]

    assert "replica 2 waits" in lose(cluster, "n1")
    assert where(cluster) == ["n2", "n1", "n3"]
    cluster.set_liveness("n1", Liveness.ALIVE)

    for replicas in (3, 1, 0, 3):
        deploy(cluster, stateful(mount, replicas=replicas, volume_mode=VolumeMode.PER_REPLICA))
        assert where(cluster) == ["n2", "n1", "n3"][:replicas]


def test_scaling_down_keeps_the_lowest_replicas_even_if_they_are_unhealthy() -> None:
    cluster = deployed(stateful())
    deploy(cluster, stateful(replicas=2, volume_mode=VolumeMode.PER_REPLICA))
    cluster.publish(cluster.running()[0], Phase.BACKOFF)

    cluster.deploy(a_stack(stateful()))
    cluster.reconcile()

    assert where(cluster) == ["n2"]


@pytest.mark.parametrize("mount", [VOLUME, PATH], ids=["named", "path"])
def test_a_renamed_service_finds_its_data(mount: Mount) -> None:
    cluster = deployed(stateful(mount))
    deploy(cluster, stateful(mount, name="other"))

    assert where(cluster, OTHER) == ["n2"]


@pytest.mark.parametrize("mount", [VOLUME, PATH], ids=["named", "path"])
def test_services_deployed_together_share_one_copy(mount: Mount) -> None:
    cluster = FakeCluster.of("n1", "n2")
    deploy(cluster, stateful(mount.model_copy(update={"read_only": True})), stateful(mount, name="other"))

    assert where(cluster) == where(cluster, OTHER) == ["n1"]


@pytest.mark.parametrize("volumes", [("a", "b", "ab"), ("a", "d", "ab", "cd", "bc")], ids=["direct", "chain"])
def test_services_connected_by_shared_volumes_are_placed_together(volumes: tuple[str, ...]) -> None:
    cluster, services = FakeCluster.of("n1", "n2", "n3"), []
    for index, names in enumerate(volumes):
        mounts = tuple(Mount(kind=MountKind.VOLUME, source=f"web_{name}", target=f"/{name}") for name in names)
        services.append(stateful(name=f"s{index}", template=a_template().model_copy(update={"mounts": mounts})))

    deploy(cluster, *services)

    assert [where(cluster, ServiceId(f"web.{service.name}")) for service in services] == [["n1"]] * len(services)


def test_a_job_runs_where_its_volume_is() -> None:
    cluster = deployed(stateful())
    cordon(cluster)
    deploy(cluster, stateful(), stateful(name="other", job=JobPolicy()))
    assert "is on n2 (is cordoned)" in problem(cluster, OTHER)

    cordon(cluster, False)
    cluster.settle()
    assert where(cluster, OTHER) == ["n2"]


def test_a_whole_pod_stays_with_the_data_of_one_member() -> None:
    sidecar = stateful(Mount(kind=MountKind.TMPFS, target="/tmp"), pod="p")
    cluster = deployed(sidecar, stateful(pod="p", name="other"))
    assert cluster.commit(nodes.build_node_drain(cluster.state, "n2", cluster.now, None))
    cluster.settle()
    assert where(cluster) == where(cluster, OTHER) == ["n2"]

    cordon(cluster, False)
    assert "volume web_data" in lose(cluster)
    assert where(cluster) == where(cluster, OTHER) == ["n2"]

    cluster.set_liveness("n2", Liveness.ALIVE)
    cluster.settle()
    assert where(cluster) == where(cluster, OTHER) == ["n2"]


def test_a_global_service_has_its_own_data_on_every_node_and_is_drained_as_usual() -> None:
    cluster = deployed(stateful(mode=ServiceMode.GLOBAL))
    assert cluster.commit(nodes.build_node_drain(cluster.state, "n2", cluster.now, None))

    assert (problem(cluster), sorted(where(cluster))) == ("", ["n1", "n3"])


@every_kind_of_data
def test_a_global_service_that_becomes_replicated_waits_for_the_node_with_its_data(mount: Mount) -> None:
    cluster = deployed(stateful(mount, mode=ServiceMode.GLOBAL, placement=on("n2")))
    cordon(cluster)

    assert "is on n2 (is cordoned)" in deploy(cluster, stateful(mount))

    cordon(cluster, False)
    assert (problem(cluster), where(cluster)) == ("", ["n2"])


def test_a_global_service_with_several_copies_keeps_the_first_one_when_it_becomes_replicated() -> None:
    cluster = deployed(stateful(mode=ServiceMode.GLOBAL))
    assert sorted(cluster.state.volumes) == ["web_data", "web_data~node-n1", "web_data~node-n3"]

    assert "(volume web_data) is on n2" in deploy(cluster, stateful(placement=on("n3")))
    assert (deploy(cluster, stateful()), where(cluster)) == ("", ["n2"])


def test_a_global_reader_sees_the_volume_of_a_replicated_service_on_its_node() -> None:
    cluster = FakeCluster.of("n1", "n2")
    reader = stateful(VOLUME.model_copy(update={"read_only": True}), mode=ServiceMode.GLOBAL)
    deploy(cluster, reader, stateful(name="other", placement=on("n2")))

    mounted = {task.node: task.volumes["/data"].name for task in cluster.running()}
    assert mounted == {"n1": "web_data~node-n1", "n2": "web_data"}


def test_a_one_off_command_of_a_global_service_is_not_pinned_to_the_node_of_an_earlier_command() -> None:
    cluster = deployed(stateful(mode=ServiceMode.GLOBAL))
    used: set[str] = set()
    for name in ("first", "second"):
        assert cluster.commit(start_one_off_run(cluster.state, APP, name, OneOffOverrides(), 600, cluster.now))
        cluster.settle()
        used |= {task.node for task in cluster.tasks() if task.is_one_off}
        lose(cluster, min(used))

    assert len(used) == 2


@pytest.mark.parametrize(
    "mount",
    [
        Mount(kind=MountKind.TMPFS, target="/data"),
        VOLUME.model_copy(update={"driver_options": {"type": "tmpfs", "device": "tmpfs"}}),
        SHARE,
        PATH.model_copy(update={"read_only": True}),
        PATH.model_copy(update={"source": "/run/podman/podman.sock"}),
    ],
    ids=["tmpfs", "tmpfs volume", "nfs", "read-only path", "socket"],
)
def test_mounts_without_local_data_pin_nothing(mount: Mount) -> None:
    cluster = deployed(stateful(mount))

    assert (lose(cluster), where(cluster)) == ("", ["n1"])


@every_kind_of_data
def test_a_service_with_disposable_data_gets_no_volume_and_moves(mount: Mount) -> None:
    cluster = deployed(stateful(mount, pin_to_data=False))

    assert (lose(cluster), where(cluster), cluster.state.volumes) == ("", ["n1"], {})


@pytest.mark.parametrize("job", [None, JobPolicy()], ids=["service", "job"])
def test_a_service_with_disposable_data_cannot_split_the_volume_of_another(job: JobPolicy | None) -> None:
    cluster = deployed(stateful(), stateful(name="other", pin_to_data=False, job=job))

    assert "is on n2 (is down)" in lose(cluster)
    assert where(cluster) == where(cluster, OTHER) == ["n2"]


def test_declaring_existing_data_disposable_does_not_start_the_service_on_another_copy() -> None:
    cluster = deployed(stateful())

    assert "swarmlet volume move web_data" in deploy(
        cluster, stateful(version="2", pin_to_data=False, placement=on("n3"))
    )
    assert where(cluster) == ["n2"]


def test_an_external_volume_is_never_created_and_the_old_task_keeps_running() -> None:
    external = VOLUME.model_copy(update={"source": "kept", "is_external": True})
    cluster = deployed(stateful())
    before = cluster.running()

    assert "external volume kept does not exist" in deploy_without_admission(
        cluster, stateful(external), stateful(external, name="other")
    )
    assert "'swarmlet volume import kept'" in problem(cluster, OTHER)
    assert (cluster.running(), where(cluster, OTHER), list(cluster.state.volumes)) == (before, [], ["web_data"])


def test_a_volume_is_not_mounted_with_other_driver_options() -> None:
    def bound_to(path: str) -> Mount:
        return VOLUME.model_copy(update={"driver_options": {"type": "none", "o": "bind", "device": path}})

    cluster = deployed(stateful(bound_to("/srv/a")))
    before = cluster.running()

    assert "other 'driver_opts'" in deploy_without_admission(cluster, stateful(bound_to("/srv/b")))
    assert (cluster.running(), volume(cluster).path) == (before, "/srv/a")


def test_volume_options_follow_the_spec_without_replacing_the_task() -> None:
    cluster = deployed(stateful(volume_options={"web_data": VolumeOptions(replicas=2)}))
    before = cluster.running()
    assert (volume(cluster).volume_class, volume(cluster).options.replicas) == (VolumeClass.BTRFS, 2)

    deploy(cluster, stateful(volume_options={"web_data": VolumeOptions(replicas=3)}))

    assert (cluster.running(), volume(cluster).options.replicas) == (before, 3)


def test_shared_replicas_run_on_one_node() -> None:
    cluster = FakeCluster.of("n1", "n2")

    assert deploy(cluster, stateful(replicas=3, volume_mode=VolumeMode.SHARED)) == ""
    assert (where(cluster), list(cluster.state.volumes)) == (["n1"] * 3, ["web_data"])


def test_a_slot_placeholder_gives_each_replica_its_own_volume() -> None:
    cluster = FakeCluster.of("n1", "n2")
    deploy(cluster, stateful(VOLUME.model_copy(update={"source": "web_data-{{.Task.Slot}}"}), replicas=2))

    assert (where(cluster), sorted(cluster.state.volumes)) == (["n1", "n2"], ["web_data-1", "web_data-2"])


def test_replicas_with_their_own_copy_of_a_host_path_never_share_a_node() -> None:
    cluster = FakeCluster.of("n1", "n2")
    cluster.filled_paths.add(("n2", PATH.source))

    deploy(cluster, stateful(PATH, replicas=3, volume_mode=VolumeMode.PER_REPLICA))

    assert where(cluster) == ["n2", "n1"]
    assert cluster.settle().problems[APP].per_node["n1"] == "has /srv/data as the copy of another replica"


def test_a_host_path_is_assigned_only_after_all_nodes_have_reported_on_it() -> None:
    cluster = FakeCluster.of("n1", "n2", "n3")
    cluster.settle()
    cluster.filled_paths.add(("n3", PATH.source))
    assert cluster.commit(nodes.build_node_update(cluster.state, "n3", cordoned=True))
    cluster.deploy(a_stack(stateful(PATH)))

    assert "n1, n2, n3 must first report" in cluster.reconcile().problems[APP].message
    assert cluster.settle().problems[APP].per_node["n1"] == "lacks the content of /srv/data, which is on n3"

    assert cluster.commit(nodes.build_node_update(cluster.state, "n3", cordoned=False))
    assert (problem(cluster), where(cluster)) == ("", ["n3"])


def test_a_dry_run_does_not_wait_for_reports_on_a_new_host_path() -> None:
    cluster = FakeCluster.of("n1", "n2")
    cluster.settle()
    change = stacks.build_deploy(cluster.state, a_stack(stateful(PATH)), cluster.now)

    assert simulate_deploy(cluster.state, cluster.observed, change, [APP], cluster.now).settled


@pytest.mark.parametrize("job", [None, JobPolicy(schedule="0 0 1 1 *")], ids=["service", "scheduled job"])
def test_a_group_goes_to_the_node_that_the_constraints_of_a_later_member_allow(job: JobPolicy | None) -> None:
    cluster = FakeCluster.of("n1", "n2", "n3")
    deploy(cluster, stateful(), stateful(name="other", placement=on("n3"), job=job))

    assert where(cluster) == ["n3"]


def test_a_group_goes_to_the_node_with_room_for_all_members() -> None:
    cluster = FakeCluster.of("n1", "n2")
    cluster.add_node("n3", memory_mib=8_192)
    deploy(cluster, stateful(memory_mib=3_000), stateful(memory_mib=3_000, name="other"))

    assert where(cluster) == where(cluster, OTHER) == ["n3"]


def test_a_group_that_fits_nowhere_starts_nothing_and_names_the_conflict() -> None:
    cluster = FakeCluster.of("n1", "n2")

    message = deploy(cluster, stateful(placement=on("n1")), stateful(name="other", placement=on("n2")))

    assert (
        "no node can run all 2 tasks of web.app, web.other, which must share one because of volume web_data" in message
    )
    assert "it is n1 (for web.other)" in message and "it is n2 (for web.app)" in message
    assert (cluster.state.tasks, cluster.state.volumes) == ({}, {})


def test_a_pod_moves_to_the_data_of_a_service_that_joins_it() -> None:
    sidecar = stateful(Mount(kind=MountKind.TMPFS, target="/tmp"), pod="p", name="other")
    cluster = deployed(stateful())
    deploy(cluster, stateful(), sidecar)
    assert where(cluster, OTHER) == ["n1"]

    assert deploy(cluster, stateful(pod="p"), sidecar) == ""
    assert where(cluster) == where(cluster, OTHER) == ["n2"]


def test_explain_names_the_data_as_the_reason_for_every_other_node() -> None:
    cluster = deployed(stateful())
    lose(cluster)

    verdicts = explain_task_placement(
        ReconcileInput(cluster.state, cluster.observed, cluster.now), APP, stateful().template
    ).nodes

    refusals = {verdict.name: next(rule.rule for rule in verdict.rules if rule.refused) for verdict in verdicts}
    assert refusals == {"n1": "data-locality", "n2": "node-is-up", "n3": "data-locality"}
