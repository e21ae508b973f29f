"""The decisions of a migration, and its pipes. tests/system/test_migration.py runs it against a real Kubernetes."""

import os
import tarfile
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from swarmlet.api.schema.services import ServiceView
from swarmlet.errors import ActionFailed
from swarmlet.features.kubernetes.commands.migration.core import objects
from swarmlet.features.kubernetes.commands.migration.core.plan import (
    DEFAULT_CLASS_ANNOTATION,
    DEFAULT_INGRESS_ANNOTATION,
    CopyAction,
    Lock,
    Plan,
    Record,
    choose_copy_action,
    choose_lock,
    describe_plan,
    find_ingress_problems,
    find_problems,
    is_source_unchanged,
    stamp_of,
)
from swarmlet.features.kubernetes.commands.migration.programs import run_program
from swarmlet.features.kubernetes.commands.migration.volumes import PASSES, VolumeCopier
from swarmlet.features.kubernetes.schema import ExportView
from swarmlet.features.volumes.schema import VolumeView
from swarmlet.model.kubernetes import ExportedDependency, ExportedVolume, ExportedWorkload
from tests.features.kubernetes.core.kubernetes_builders import export_web

CLASSES = [{"metadata": {"name": "local", "annotations": {DEFAULT_CLASS_ANNOTATION: "true"}}}]
CLAIM = {"kind": objects.CLAIM, "metadata": {"name": "data"}, "spec": {}}
OWN_CLAIM = {objects.name_of(CLAIM): objects.mark_owner(CLAIM, "m")}
INGRESS = {"kind": "Ingress", "metadata": {"name": "web"}}
LOCK = Lock("m", "first", "first")


def a_workload(name: str, *claims: str, **spec: object) -> dict[str, Any]:
    volumes = [{"persistentVolumeClaim": {"claimName": claim}} for claim in claims]
    pod = {"containers": [{"image": name}], "volumes": volumes, "nodeSelector": {name: "yes"}}
    return {"kind": "StatefulSet", "metadata": {"name": name}, "spec": {"template": {"spec": pod}, **spec}}


def a_plan(mounted: str = "data", **fields: object) -> Plan:
    fields = {"volume_class": "local", "state": "ready", "epoch": 1, "id": "v", "used_by": ["shop.db"], **fields}
    volume = VolumeView(name="shop_data", stack="shop", node="a", created_at=0, **fields)
    entry = ExportedVolume(volume="shop_data", claim="data", sub_path="data")
    export = ExportView(
        stack="shop",
        text="",
        notes=[],
        images=[],
        files=[],
        documents=[CLAIM, a_workload("db", mounted)],
        volumes=[entry],
        workloads=[ExportedWorkload(name="statefulset/db", services=("db",))],
    )
    return Plan(export, {"shop_data": volume}, (), Record(id="m"), {}, [])


@pytest.mark.parametrize(
    ("plan", "message"),
    [
        (a_plan(volume_class="host"), "is a host volume"),
        (a_plan(state="unavailable"), "is unavailable"),
        (a_plan(used_by=["shop.db", "shop2.db"]), "shared with another stack"),
        (a_plan()._replace(volumes={}), "shared with another stack"),
        (a_plan(mounted="other"), "no workload"),
    ],
)
def test_data_is_left_behind_only_on_request(plan: Plan, message: str) -> None:
    (problem,) = find_problems(plan, CLASSES)

    assert message in problem and "--skip-volume shop_data" in problem
    assert list(find_problems(plan._replace(skipped=["shop_data"]), CLASSES)) == []


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"skipped": ["typo"]}, "no such volume"),
        ({"existing": OWN_CLAIM, "record": Record(id="new")}, "not from this migration"),
        ({"existing": {"ingress/web": INGRESS}, "record": Record(id="m", is_committed=True)}, "not from this"),
        ({"existing": OWN_CLAIM, "record": Record(id="m", claims=["data"]), "skipped": ["shop_data"]}, "outdated copy"),
        ({"record": Record(id="m", started=["stamp"], is_committed=True)}, "both sides"),
    ],
)
def test_an_unsafe_rerun_is_refused(changes: dict[str, Any], message: str) -> None:
    (problem,) = find_problems(a_plan()._replace(**changes), CLASSES)

    assert message in problem


def test_a_missing_default_class_names_the_alternatives() -> None:
    (problem,) = find_problems(a_plan(), [{"metadata": {"name": "slow"}}])

    assert problem.endswith("no default storage class: pass --storage-class with one of: slow")


@pytest.mark.parametrize("change", [{}, {"lock": ""}, {"epoch": 2}, {"id": "recreated"}])
@pytest.mark.parametrize("was_started", [False, True])
def test_a_copy_counts_only_while_the_volume_cannot_have_changed(change: dict[str, Any], was_started: bool) -> None:
    before, now = a_plan(), a_plan(**{"lock": str(LOCK), **change})
    volume, found = now.volumes["shop_data"], stamp_of(before.volumes["shop_data"], LOCK)
    record, stale = Record(id="m", started=[found] * was_started), "set-aside" if was_started else "replace"

    action = choose_copy_action("data", found, stamp_of(volume, choose_lock(now, "second")), record)

    assert action == (stale if change else CopyAction.KEEP)
    assert is_source_unchanged(before, LOCK, now.export, [volume]) == (not change)


def test_foreign_data_in_a_claim_is_never_replaced() -> None:
    with pytest.raises(ActionFailed, match="not from this migration"):
        choose_copy_action("data", "other-first-v-1", "m-first-v-1", Record(id="m"))


def test_a_trial_pod_is_placed_like_its_workload_and_gets_no_data() -> None:
    keys = """
        environment: {PASSWORD: secret}
        volumes: ["data:/data"]
        healthcheck: {test: [CMD, check]}
        deploy: {replicas: 2, resources: {reservations: {cpus: 1}}, placement: {max_replicas_per_node: 1}}
        x-swarmlet: {volume_mode: per-replica}
    """
    documents = export_web(keys, "volumes: {data: }").documents
    (template,) = (document["spec"]["template"] for document in documents if document["kind"] == "StatefulSet")

    _, second = objects.build_trial_pods(documents, "tar", "run")

    assert second["metadata"]["labels"] == template["metadata"]["labels"]
    assert second["spec"]["affinity"] == template["spec"]["affinity"]
    _, web, seeding = second["spec"]["containers"]
    assert web["resources"] == {"requests": {"cpu": "1"}}
    assert web["securityContext"] == template["spec"]["containers"][0]["securityContext"]
    for container in (web, seeding):
        assert container["command"] == ["true"]
        assert not container.keys() & {"env", "volumeMounts", "args", "livenessProbe"}


def a_service(**fields: object) -> ServiceView:
    names = {"id": "shop.db", "stack": "shop", "name": "db", "image": "db", "revision": "r", "mode": "replicated"}
    return ServiceView(**{**names, "desired": 1, "ready": 1, "outdated": 0, "ports": [], "state": "healthy", **fields})


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        (
            {"state": "progressing", "crash_looping": 1, "status": "crash loop"},
            "does not work in swarmlet (crash loop)",
        ),
        ({"state": "progressing", "is_down": True}, "does not work"),
        ({"state": "failing"}, "does not work"),
        ({"status": "succeeded"}, "would keep restarting it"),
    ],
)
def test_a_service_that_cannot_become_ready_is_refused_before_the_lock(fields: dict[str, object], message: str) -> None:
    services = [a_service(**fields)]

    (problem,) = find_problems(a_plan()._replace(services=services), CLASSES)

    assert message in problem
    assert list(find_problems(a_plan(lock=str(LOCK))._replace(services=services), CLASSES)) == []


def test_a_schedule_stops_in_swarmlet_before_it_begins_in_kubernetes() -> None:
    plan = a_plan()._replace(scheduled_jobs=["report"])
    plan.export.documents.append({"kind": "CronJob", "metadata": {"name": "report"}})
    resumed = plan._replace(record=Record(id="m", is_committed=True))

    assert "stop the schedule of report in swarmlet" in describe_plan(plan)
    assert list(describe_plan(resumed)) == ["stop the schedule of report in swarmlet", "apply cronjob/report"]


def test_an_omitted_dependency_is_refused() -> None:
    plan = a_plan()
    dependency = ExportedDependency(pod="cache", workload="", condition="service_started")
    plan.export.workloads.append(ExportedWorkload(name="deployment/web", dependencies=(dependency,)))

    (problem,) = find_problems(plan, CLASSES)

    assert "deployment/web depends on cache, which the export omits" in problem


@pytest.mark.parametrize(
    ("requested", "is_default", "is_refused"),
    [("", "true", False), ("", "false", True), ("nginx", "false", False), ("ngnix", "true", True)],
)
def test_an_ingress_that_no_class_takes_is_refused(requested: str, is_default: str, is_refused: bool) -> None:
    nginx = {"metadata": {"name": "nginx", "annotations": {DEFAULT_INGRESS_ANNOTATION: is_default}}}

    problems = list(find_ingress_problems(requested, [nginx]))

    assert [problem.endswith("one of: nginx") for problem in problems] == [True] * is_refused


def test_claims_are_bound_together_only_if_pods_connect_them() -> None:
    per_replica = {"ordinals": {"start": 1}, "volumeClaimTemplates": [{"metadata": {"name": name}} for name in "xy"]}
    workloads = [a_workload("one", "a", "b"), a_workload("two", "c", "b"), a_workload("db", **per_replica)]

    pods = objects.build_copiers(workloads, ["a", "b", "c", "x-db-1", "x-db-2", "y-db-1", "y-db-2"], "tar", "run")

    assert [(objects.claims_of(pod["spec"]), *pod["spec"]["nodeSelector"]) for pod in pods] == [
        ({"a", "b", "c"}, "one", "two"),
        ({"x-db-1", "y-db-1"}, "db"),
        ({"x-db-2", "y-db-2"}, "db"),
    ]


@pytest.mark.parametrize(
    ("script", "timeout_s", "message"),
    [("yes full | head -99999 >&2; exit 2", 60, "cannot copy: full"), ("exec sleep 60", 0.1, "sh stalled")],
)
def test_a_program_that_stops_reading_fails_the_stream(script: str, timeout_s: float, message: str) -> None:
    with pytest.raises(ActionFailed, match=message):
        run_program(["sh", "-c", script], "copy", lambda write: write(bytes(4 << 20)), timeout_s)


@pytest.mark.parametrize("damage", ["echo b >rows; touch -r ../rows rows", "chmod 777 rows", "rm rows"])
def test_the_second_pass_finds_a_damaged_copy(tmp_path: Path, damage: str) -> None:
    def run(script: str) -> None:
        run_program(["bash", "-eo", "pipefail", "-c", f"cd {tmp_path}; work=.; {script}"], "verify")

    run(f"echo a >rows; mkdir new; tar --format=posix -cf archive rows; exec <archive; {PASSES['copied']}")
    run(verify := f"exec <archive; {PASSES['verified']}")
    run(f"cd new; {damage}")

    with pytest.raises(ActionFailed, match="rows"):
        run(verify)


def test_a_dropped_connection_is_not_taken_for_an_empty_claim() -> None:
    """kubernetes/kubernetes#73056: kubectl then exits like `true`."""
    kubectl: Any = SimpleNamespace(argv=["true"])

    with pytest.raises(ActionFailed, match="connection to the pod"):
        VolumeCopier(kubectl, "pod", a_plan().copies[0], LOCK, Record(id="m"))


def unpack(directory: Path, headers: dict[str, str], *wrapper: str) -> None:
    """Copy one file with these pax headers into `new`."""
    (directory / "new").mkdir()
    with tarfile.open(directory / "archive", "w") as archive:
        entry = tarfile.TarInfo("Cannot set: rows")
        entry.pax_headers = headers
        archive.addfile(entry)
    script = f"cd {directory}; work=.; exec <archive; {PASSES['copied']}"
    run_program([*wrapper, "bash", "-eo", "pipefail", "-c", script], "copy")


@pytest.mark.parametrize(
    "headers", [{"SCHILY.xattr.user.large": "x" * 70_000}, {"SCHILY.acl.access": "user::rw-,user:70:rw-"}]
)
def test_an_attribute_that_the_claim_refuses_fails_the_copy(tmp_path: Path, headers: dict[str, str]) -> None:
    with pytest.raises(ActionFailed, match=r"(?s)rows.*storage class"):
        unpack(tmp_path, headers)


def test_the_source_node_s_labels_and_clock_do_not_matter(tmp_path: Path) -> None:
    unpack(tmp_path, {"SCHILY.xattr.trusted.label": "x", "mtime": "4000000000"})

    assert "trusted.label" not in os.listxattr(next((tmp_path / "new").iterdir()))


@pytest.mark.cluster
def test_files_without_acls_need_no_support_for_them(tmp_path: Path) -> None:
    unpack(tmp_path, {}, "unshare", "--mount", "sh", "-ec", f'mount -t ramfs ramfs {tmp_path}/new; "$@"', "sh")


def test_a_run_knows_whose_snapshot_comes_with_the_lock() -> None:
    assert a_plan(lock=str(Lock("m", "first", "second"))).previous_run == "second"
    assert a_plan().previous_run == ""
