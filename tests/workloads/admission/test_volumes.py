"""Admission of volumes: sharing modes, external and changed volumes, leases, tenancy, and warnings about data."""

import pytest

from swarmlet.cluster.pki.node_key import NodeKey
from swarmlet.features.deployments.undo.detached_data import find_detached_data
from swarmlet.features.volumes.core.requests import build_cancel, build_create
from swarmlet.model.access import AccessGrant, AccessRole, Principal, withhold_no_stack
from swarmlet.model.backups import BackupPolicy
from swarmlet.model.identity import NodeIdentity
from swarmlet.model.ids import NodeId, ServiceId, StackName, VolumeId
from swarmlet.model.spec import StackSpec
from swarmlet.model.transaction import build_write
from swarmlet.model.volumes import RestoreSource, RestoreSourceKind, Volume, VolumeOptions
from swarmlet.workloads.admission.refusals import AdmissionError
from swarmlet.workloads.admission.tenancy import check_tenant_isolation
from swarmlet.workloads.admission.volume_warnings import volume_warnings
from swarmlet.workloads.admission.volumes import find_volumes_named
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.stacks.commands import build_deploy, build_scale
from tests.compose.compose_builders import parse, parse_error
from tests.workloads.controllers.controllers_builders import FakeCluster, assert_refused

DB = ServiceId("shop.db")
MOUNT = "volumes: ['data:/data']"
NFS = "{driver_opts: {type: nfs, device: ':/export'}}"
SHARED, PER_REPLICA = "x-swarmlet: {volume_mode: shared}", "x-swarmlet: {volume_mode: per-replica}"


def a_stack(*keys: str, data: str = "{}", name: str = "db", other: str = "") -> StackSpec:
    services = f"{name}: {{image: 'db:1', {', '.join(keys)}}}" + (f", other: {{image: x, {other}}}" if other else "")
    return parse(f"services: {{{services}}}\nvolumes: {{data: {data}, spare: {{}}}}").spec


def running(spec: StackSpec) -> FakeCluster:
    cluster = FakeCluster.of("n1", "n2")
    cluster.image_volumes["db:1"] = ("/data",)
    cluster.deploy(spec)
    cluster.settle()
    return cluster


def with_volume(name: str, stack: str = "shop", **fields: object) -> FakeCluster:
    cluster = FakeCluster.of("n1")
    volume = Volume(name=name, id=VolumeId("v"), stack=StackName(stack), node=NodeId("n1"), created_at=0)
    assert cluster.commit(build_write(volume.model_copy(update={"is_provisioned": True, **fields}), None))
    return cluster


def warnings_of(cluster: FakeCluster, spec: StackSpec) -> list[str]:
    return volume_warnings(cluster.state, "shop", build_deploy(cluster.state, spec, cluster.now))


def risks_of(cluster: FakeCluster, spec: StackSpec) -> list[str]:
    after = cluster.state.after(build_deploy(cluster.state, spec, cluster.now))
    return [risk.text for risk in find_detached_data(cluster.state, after, StackName("shop"))]


def needs_lease(cluster: FakeCluster, spec: StackSpec) -> bool:
    cluster.deploy(spec)
    return cluster.state.services[DB].value.spec.template.needs_lease


@pytest.mark.parametrize("mount", [MOUNT, "volumes: ['/srv/db:/data']"])
@pytest.mark.parametrize(
    "several",
    ["scale: 2", "scale: 2, x-swarmlet: {job: {}}", "cpus: 1, x-swarmlet: {autoscale: {max: 3, cpu: 50%}}"],
)
def test_several_writers_need_a_volume_mode(several: str, mount: str) -> None:
    with assert_refused("volume-mode", match="volume_mode: shared.*volume_mode: per-replica"):
        FakeCluster.of("n1").deploy(a_stack(mount, several))


@pytest.mark.parametrize(
    ("keys", "data"),
    [
        (f"{MOUNT}, scale: 2, {SHARED}", "{}"),
        (f"{MOUNT}, scale: 2, {PER_REPLICA}", "{}"),
        (f"{MOUNT}, scale: 2", "{name: 'db-{{ .Task.Slot }}'}"),
        (f"{MOUNT}, scale: 2, x-swarmlet: {{pin_to_data: false}}", "{}"),
        (f"{MOUNT}, deploy: {{mode: global}}", "{}"),
        (f"{MOUNT}, scale: 2, x-swarmlet: {{job: {{parallelism: 1}}}}", "{}"),
        ("volumes: ['data:/data:ro', /own], scale: 2", "{}"),
    ],
)
def test_unambiguous_use_of_a_volume_is_admitted(keys: str, data: str) -> None:
    FakeCluster.of("n1").deploy(a_stack(keys, data=data))


def test_scaling_beyond_one_writer_needs_a_volume_mode() -> None:
    cluster = running(a_stack(MOUNT))

    with assert_refused("volume-mode"):
        build_scale(cluster.state, DB, 2)
    assert cluster.commit(build_scale(cluster.state, DB, 0))
    assert cluster.commit(build_scale(cluster.state, DB, 1))


@pytest.mark.parametrize(
    ("keys", "data"),
    [(PER_REPLICA, NFS), ("deploy: {mode: global}", NFS), (f"deploy: {{mode: global}}, {SHARED}", "{}")],
)
def test_mode_that_the_storage_cannot_provide_is_refused(keys: str, data: str) -> None:
    with assert_refused("volume-mode"):
        FakeCluster.of("n1").deploy(a_stack(MOUNT, keys, data=data))


def test_services_must_agree_on_the_mode_of_a_volume() -> None:
    with assert_refused("volume-conflict", match="different 'volume_mode'"):
        FakeCluster.of("n1").deploy(a_stack(MOUNT, SHARED, other=f"{MOUNT}, {PER_REPLICA}"))


def test_two_declarations_of_one_volume_must_agree() -> None:
    spec = a_stack(MOUNT, data="{name: shop_spare, x-swarmlet: {replicas: 2}}", other="volumes: ['spare:/x']")

    with assert_refused("volume-conflict", match="different 'x-swarmlet'"):
        FakeCluster.of("n1").deploy(spec)


@pytest.mark.parametrize(
    "data",
    [
        "{external: true, x-swarmlet: {replicas: 2}}",
        "{driver_opts: {type: nfs, device: ':/x'}, x-swarmlet: {replicas: 2}}",
        "{driver_opts: {type: nfs, device: ':/x'}, name: 'x{{.Task.Slot}}'}",
    ],
)
def test_contradictory_volume_keys_are_errors(data: str) -> None:
    assert "remove" in parse_error(f"services: {{db: {{image: x}}}}\nvolumes: {{data: {data}}}").message


def test_volume_settings_reach_the_spec() -> None:
    spec = a_stack(MOUNT, data="{x-swarmlet: {replicas: 3, sync_interval: 2s, max_lag: 1m}}").services["db"]

    assert spec.volume_options == {"shop_data": VolumeOptions(replicas=3, sync_interval_s=2, max_lag_s=60)}


def test_external_volume_must_exist() -> None:
    spec = a_stack(MOUNT, data="{external: true}")

    with assert_refused("external-volume", match="volume create data .*volume import data "):
        FakeCluster.of("n1").deploy(spec)
    with_volume("data").deploy(spec)
    with assert_refused("external-volume", match="data~2 does not exist"):
        with_volume("data").deploy(a_stack(MOUNT, "scale: 2", PER_REPLICA, data="{external: true}"))


def test_external_volume_of_a_host_path_is_subject_to_the_policy() -> None:
    cluster = with_volume("data", driver_options={"type": "none", "o": "bind", "device": "/etc"})
    cluster = FakeCluster(store=cluster.store, is_privileged=False)

    with assert_refused("policy:host-paths"):
        cluster.deploy(a_stack(MOUNT, data="{external: true}"))


def test_driver_options_of_a_deployed_volume_in_memory_cannot_change() -> None:
    cluster = running(a_stack(MOUNT, data="{driver_opts: {type: tmpfs, device: tmpfs, o: size=5m}}"))

    with assert_refused("volume-changed"):
        cluster.deploy(a_stack(MOUNT, data="{driver_opts: {type: tmpfs, device: tmpfs, o: size=9m}}"))


def test_driver_options_of_an_existing_volume_cannot_change() -> None:
    cluster = running(a_stack(MOUNT, data="{driver_opts: {type: none, o: bind, device: /srv/a}}"))

    with assert_refused("volume-changed"):
        cluster.deploy(a_stack(MOUNT, data="{driver_opts: {type: none, o: bind, device: /srv/b}}"))


@pytest.mark.parametrize(
    ("keys", "data", "expected"),
    [
        (MOUNT, "{}", False),
        (MOUNT, "{x-swarmlet: {replicas: 2}}", True),
        ("volumes: ['data:/data:ro']", "{x-swarmlet: {replicas: 2}}", False),
        (MOUNT, NFS, True),
        (f"{MOUNT}, {SHARED}", NFS, False),
    ],
)
def test_writer_needs_a_lease_if_another_node_can_take_over(keys: str, data: str, expected: bool) -> None:
    assert needs_lease(FakeCluster.of("n1"), a_stack(keys, data=data)) is expected


@pytest.mark.parametrize(
    ("keys", "data", "lease_s"),
    [
        (MOUNT, "{x-swarmlet: {replicas: 2}}", 30),
        (MOUNT, "{x-swarmlet: {replicas: 2, lease: 10s}}", 10),
        (f"{MOUNT}, x-swarmlet: {{lease: 9s}}", "{x-swarmlet: {replicas: 2, lease: 10s}}", 9),
        ("volumes: ['data:/data:ro'], x-swarmlet: {exclusive: true}", "{x-swarmlet: {replicas: 2, lease: 10s}}", 30),
    ],
)
def test_the_shortest_lease_of_a_service_and_the_volumes_that_it_writes_applies(
    keys: str, data: str, lease_s: float
) -> None:
    (task,) = running(a_stack(keys, data=data)).running(DB)

    assert task.template.lease_s == lease_s


@pytest.mark.parametrize(("lease", "remedy"), [("5s", "write at least 8s"), ("1m", "write at most 30s")])
def test_a_lease_out_of_range_is_rejected(lease: str, remedy: str) -> None:
    assert remedy in parse_error(f"services: {{db: {{image: x, x-swarmlet: {{lease: {lease}}}}}}}").message


def test_writer_of_a_replicated_external_volume_needs_a_lease() -> None:
    cluster = with_volume("data", options=VolumeOptions(replicas=2))

    assert needs_lease(cluster, a_stack(MOUNT, data="{external: true}"))


@pytest.mark.parametrize(
    ("existing", "owner", "name", "is_allowed"),
    [
        ("imported", "shop", "imported", True),
        ("shop_eu_data", "shop_eu", "shop_eu_data", False),
        ("shop_x2", "blog", "shop_x{{.Task.Slot}}", False),
        ("unrelated", "blog", "shop_{{.Task.Slot}}_data", False),
    ],
)
def test_tenant_mounts_only_volumes_of_its_stacks(existing: str, owner: str, name: str, is_allowed: bool) -> None:
    state = with_volume(existing, owner).state
    tenant = Principal(
        name="ci", grants=(AccessGrant(role=AccessRole.DEPLOYER, stacks=("shop",)),), find_withheld=withhold_no_stack
    )
    deploy = build_deploy(state, a_stack(MOUNT, data=f"{{name: '{name}'}}"), 0)

    if is_allowed:
        check_tenant_isolation(state, tenant, deploy)
    else:
        with assert_refused("other-stack"):
            check_tenant_isolation(state, tenant, deploy)


@pytest.mark.parametrize(
    ("before", "after", "old", "new"),
    [
        (a_stack(), a_stack(MOUNT), "shop.db~data-", "shop_data"),
        (a_stack(MOUNT), a_stack("volumes: ['spare:/data']"), "shop_data", "shop_spare"),
        (a_stack(), a_stack(name="pg"), "shop.db~data-", "shop.pg~data-"),
        (a_stack(MOUNT, "scale: 2", SHARED), a_stack(MOUNT, "scale: 2", PER_REPLICA), "shop_data", "shop_data~2"),
    ],
    ids=["named over anonymous", "renamed volume", "renamed service", "changed mode"],
)
def test_new_volume_in_place_of_data_is_announced(before: StackSpec, after: StackSpec, old: str, new: str) -> None:
    (warning,) = risks_of(running(before), after)

    assert "WITHOUT ITS DATA" in warning
    assert "swarmlet stop shop && swarmlet volume export" in warning
    assert f"volume export {old}" in warning and f"volume import {new}" in warning


def test_anonymous_volume_imported_ahead_of_a_renamed_service_is_mounted() -> None:
    cluster, renamed = running(a_stack()), a_stack(name="pg")
    name = risks_of(cluster, renamed)[0].partition("volume import ")[2].split()[0]
    imported = with_volume(name, node="n2").state.volumes[name].value
    assert cluster.commit(build_write(imported, None))

    cluster.deploy(renamed)
    cluster.settle()

    (task,) = cluster.ready(ServiceId("shop.pg"))
    assert (task.node, task.volumes) == ("n2", {"/data": imported.ref})


@pytest.mark.parametrize("target", ["/date", "/data/inner"])
def test_volume_that_moves_to_another_path_is_announced(target: str) -> None:
    (warning,) = risks_of(running(a_stack(MOUNT)), a_stack(f"volumes: ['data:{target}']"))

    assert f"shop_data at {target}. If it still looks in /data, it starts WITHOUT ITS DATA" in warning


def test_volume_that_hides_part_of_another_is_announced() -> None:
    (warning,) = risks_of(running(a_stack(MOUNT)), a_stack("volumes: ['data:/data', 'spare:/data/wal']"))

    assert "NEW VOLUME at /data/wal, which hides" in warning


@pytest.mark.parametrize(
    "after", [a_stack(MOUNT, "user: '1'"), a_stack(MOUNT, name="pg"), a_stack(MOUNT, "scale: 2", PER_REPLICA)]
)
def test_change_that_keeps_the_data_has_no_warning(after: StackSpec) -> None:
    cluster = running(a_stack(MOUNT))

    assert (warnings_of(cluster, after), risks_of(cluster, after)) == ([], [])


@pytest.mark.parametrize(
    "rollout",
    [
        "x-swarmlet: {rollout: {strategy: blue-green}}",
        "x-swarmlet: {rollout: {canary: {steps: [50%]}}}",
        "deploy: {update_config: {order: start-first}}",
    ],
)
def test_overlapping_rollout_of_a_writer_is_announced_as_stop_first(rollout: str) -> None:
    (warning,) = warnings_of(FakeCluster.of("n1"), a_stack(MOUNT, rollout))

    assert "shop.db is updated stop-first" in warning
    assert warnings_of(FakeCluster.of("n1"), a_stack("volumes: ['data:/data:ro']", rollout)) == []


def as_staging(spec: StackSpec) -> StackSpec:
    return spec.model_copy(update={"name": "staging"})


@pytest.mark.parametrize("name", ["pg", "'pg{{.Task.Slot}}'"])
def test_second_stack_does_not_write_to_a_volume_by_accident(name: str) -> None:
    spec = a_stack(MOUNT, data=f"{{name: {name}}}")

    with assert_refused("volume-conflict", match="another stack already writes.*external: true"):
        running(spec).deploy(as_staging(spec))


def test_only_one_of_two_concurrent_first_deploys_gets_a_volume() -> None:
    cluster, spec = FakeCluster.of("n1"), a_stack(MOUNT, data="{name: pg}")
    deploys = [build_deploy(cluster.state, stack, cluster.now) for stack in (spec, as_staging(spec))]

    assert [cluster.commit(deploy) for deploy in deploys] == [True, False]


@pytest.mark.parametrize(
    "second",
    [a_stack(MOUNT, data="{name: pg, external: true}"), a_stack("volumes: ['data:/data:ro']", data="{name: pg}")],
)
def test_second_stack_may_read_a_volume_or_declare_it_external(second: StackSpec) -> None:
    cluster = running(a_stack(MOUNT, data="{name: pg}"))

    cluster.deploy(as_staging(second))

    cluster.deploy(a_stack(MOUNT, name="renamed", data="{name: pg}"))


@pytest.mark.parametrize("setting", ["backup: {}", "replicas: 2"])
def test_protection_that_an_unpinned_volume_would_not_get_is_refused(setting: str) -> None:
    unpinned, data = "x-swarmlet: {pin_to_data: false}", f"{{x-swarmlet: {{{setting}}}}}"

    with pytest.raises(AdmissionError, match="shop_data would not be backed up or replicated"):
        FakeCluster.of("n1").deploy(a_stack(MOUNT, unpinned, data=data))

    assert warnings_of(with_volume("shop_data"), a_stack(MOUNT, unpinned, data=data)) == []
    assert warnings_of(FakeCluster.of("n1"), a_stack(MOUNT, unpinned, data=data, other=MOUNT)) == []


@pytest.mark.parametrize("is_deployed", [True, False])
def test_failed_import_leaves_no_empty_volume_for_a_service_that_waits_for_it(is_deployed: bool) -> None:
    """longhorn#1260: a volume whose restore had failed could be attached."""
    cluster, upload = FakeCluster.of("n1"), RestoreSource(kind=RestoreSourceKind.UPLOAD)
    cluster.settle()

    def inputs() -> ReconcileInput:
        return ReconcileInput(cluster.state, cluster.observed, cluster.now)

    started = build_create(inputs(), "shop_data", StackName("shop"), source=upload)
    assert cluster.commit(started.transaction)
    if is_deployed:
        cluster.deploy(a_stack(MOUNT))
        cluster.reconcile()

    assert cluster.commit(build_cancel(inputs(), started.operation.id))
    cluster.reconcile()

    # Nodes create the copy of an unprovisioned volume, and report that of a provisioned one as missing.
    assert [stored.value.is_provisioned for stored in cluster.state.volumes.values()] == [True] * is_deployed


def test_many_slot_placeholders_are_matched_in_linear_time() -> None:
    state = with_volume("1" * 150 + "x", node="n1").state

    assert find_volumes_named(state, "{{.Task.Slot}}" * 50) == []
    assert len(find_volumes_named(state, "{{.Task.Slot}}" * 50 + "x")) == 1


def test_missing_volume_of_several_services_is_reported_once() -> None:
    with pytest.raises(AdmissionError) as raised:
        FakeCluster.of("n1").deploy(a_stack(MOUNT, data="{external: true}", other=MOUNT))

    assert [refusal.rule for refusal in raised.value.refusals] == ["external-volume"]


@pytest.mark.parametrize(
    ("roles", "is_warned"),
    [("voter", False), ("voter voter", True), ("voter node node", True), ("voter voter voter", False)],
)
@pytest.mark.parametrize(
    "spec", [a_stack("x-swarmlet: {exclusive: true}"), a_stack(MOUNT, data="{x-swarmlet: {replicas: 2}}")]
)
def test_a_lease_is_warned_about_if_one_failure_can_end_the_quorum(
    spec: StackSpec, roles: str, is_warned: bool
) -> None:
    cluster = FakeCluster.of("n1")
    for number, role in enumerate(roles.split(), start=1):
        name, keys = f"n{number}", NodeKey.generate().public
        assert cluster.commit(build_write(NodeIdentity(node=NodeId(name), name=name, role=role, keys=keys), None))

    assert any("does not survive the loss of a voter" in warning for warning in warnings_of(cluster, spec)) == is_warned


@pytest.mark.parametrize("keys", ["", "test_interval: 168h"])
def test_a_backup_key_without_a_schedule_keeps_the_tasks_that_an_earlier_release_has_started(keys: str) -> None:
    def build_stack(backup: str) -> StackSpec:
        return a_stack(MOUNT, data=f"{{x-swarmlet: {{backup: {backup}}}}}", other="volumes: ['data:/data:ro']")

    # An earlier release stored the same for both.
    stored, unchanged = build_stack("{schedule: '@daily'}"), build_stack(f"{{{keys}}}")
    cluster = running(stored)
    tasks = cluster.tasks(DB)

    cluster.deploy(stored.model_copy(update={"services": stored.services | {"db": unchanged.services["db"]}}))
    cluster.deploy(unchanged)
    cluster.settle()

    assert tasks and cluster.tasks(DB) == tasks
    policy = cluster.state.volumes["shop_data"].value.options.backup
    assert policy == BackupPolicy(is_hourly=True, has_test_interval=bool(keys))
