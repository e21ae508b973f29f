"""The plan and the progress of a deployment that converts a database, with simulated nodes."""

from dataclasses import dataclass

import pytest

from swarmlet.features.backups.core.access import find_assigned_conversion
from swarmlet.features.deployments.plan.conversions import Server, describe_server, judge_versions
from swarmlet.features.deployments.plan.core import ConversionPlan
from swarmlet.features.deployments.undo.quiescence import STOP_WAIT_S
from swarmlet.features.deployments.undo.rollback_requests import build_service_rollback
from swarmlet.model.databases import DatabaseConversion, DatabaseLayout
from swarmlet.model.deployments import DeploymentStatus
from swarmlet.model.ids import NodeId, service_id
from swarmlet.model.spec import Mount, MountKind, ServiceSpec, TaskTemplate
from swarmlet.model.volumes import OperationStep
from swarmlet.workloads.admission import AdmissionError
from swarmlet.workloads.controllers.stacks.commands import Release, build_deploy, build_scale
from tests.features.deployments.deployment_builders import STACK, service
from tests.features.deployments.test_snapshots import StatefulReleases
from tests.workloads.controllers.controllers_builders import a_stack
from tests.workloads.controllers.volume_builders import VOLUME

PARENT = "/var/lib/postgresql"
DATA = f"{PARENT}/data"
NAME = VOLUME.source
ID = service_id(STACK, "postgres")
CONVERSION = DatabaseConversion(
    service="postgres",
    old=DatabaseLayout(version="15", target=DATA, directory=DATA),
    new=DatabaseLayout(version="18", target=PARENT, directory=f"{PARENT}/18/docker"),
)


def postgres(tag: str, target: str, **fields: object) -> ServiceSpec:
    mount = Mount(kind=MountKind.VOLUME, source=NAME, target=target)
    template = TaskTemplate(image=f"postgres:{tag}", mounts=(mount,)).model_copy(update=fields)
    return service(template.image, template=template)


OLD, NEW = postgres("15", DATA), postgres("18", PARENT)


@dataclass
class ConvertingReleases(StatefulReleases):
    is_slow: bool = False
    """Whether the node goes on converting."""

    def upgrade(self, database: ServiceSpec = NEW, app: str = "app:1", *, takes_snapshot: bool = True) -> None:
        release = Release("ada", takes_snapshot=takes_snapshot, conversions=(CONVERSION,))
        assert self.commit(build_deploy(self.state, a_stack(database, service(app)), self.now, release=release))

    def run_until_converting(self) -> None:
        self.is_slow = True
        self.run()
        assert self.step() is OperationStep.FINALIZING

    def step(self) -> OperationStep | None:
        operation = self.state.operation_of(self.state.volumes[NAME].value)
        return operation.step if operation else None

    def _report_volumes(self) -> None:
        is_working = self.is_slow and self.step() is OperationStep.FINALIZING
        if not is_working:
            super()._report_volumes()


@pytest.fixture
def cluster() -> ConvertingReleases:
    cluster = ConvertingReleases.of("n1")
    cluster.restarts_of_bad = 3
    cluster.bad_images |= {"app:bad", "postgres:bad"}
    cluster.deploy_services(OLD, service("app:1"))
    return cluster


@pytest.mark.parametrize("takes_snapshot", [True, False])
def test_no_version_runs_until_the_new_copy_is_committed(cluster: ConvertingReleases, takes_snapshot: bool) -> None:
    cluster.upgrade(takes_snapshot=takes_snapshot)
    cluster.run_until_converting()
    cluster.now += 100 * STOP_WAIT_S
    cluster.run(5)
    assert (cluster.statuses()[1], cluster.images(), cluster.epoch()) == ("converting", {"app:1"}, 1)

    cluster.is_slow = False
    cluster.run()

    assert (cluster.statuses()[1], cluster.images(), cluster.epoch()) == ("healthy", {"app:1", "postgres:18"}, 2)
    assert cluster.history()[1].snapshots[NAME].name == "before-epoch-2"


def test_only_the_converting_node_gets_the_services_secrets(cluster: ConvertingReleases) -> None:
    node = cluster.state.volumes[NAME].value.node
    cluster.upgrade()
    assert find_assigned_conversion(cluster.state, NAME, node) is None

    cluster.run_until_converting()

    assert find_assigned_conversion(cluster.state, NAME, node) == CONVERSION
    assert find_assigned_conversion(cluster.state, NAME, NodeId("other")) is None


@pytest.mark.parametrize("replicas", [1, 0])
def test_failure_returns_to_the_old_version(cluster: ConvertingReleases, replicas: int) -> None:
    if not replicas:
        assert cluster.commit(build_scale(cluster.state, ID, 0))
    cluster.restore_error = "the disk is full"

    cluster.upgrade(NEW.model_copy(update={"replicas": replicas}))
    cluster.run(120)

    failed = cluster.history()[1]
    assert (failed.status, failed.snapshots, cluster.epoch()) == ("rolled back", {}, 1)
    assert failed.reason.endswith("the disk is full")
    assert cluster.state.services[ID].value.spec.template.image == "postgres:15"


def test_cancellation_returns_to_the_old_version(cluster: ConvertingReleases) -> None:
    cluster.upgrade()
    cluster.run_until_converting()

    cluster.cancel(2)
    cluster.run()

    assert cluster.stored(2).value.status is DeploymentStatus.ROLLED_BACK
    assert (cluster.images(), cluster.epoch()) == ({"app:1", "postgres:15"}, 1)


@pytest.mark.parametrize(("tag", "app"), [("bad", "app:1"), ("18", "app:bad")])
def test_old_version_never_starts_on_converted_data(cluster: ConvertingReleases, tag: str, app: str) -> None:
    cluster.upgrade(postgres(tag, PARENT), app)

    for _ in range(150):
        cluster.run(1)
        assert cluster.epoch() != 2 or "postgres:15" not in cluster.images()

    assert cluster.history()[1].status.is_failure
    assert cluster.state.services[ID].value.spec.template.image == f"postgres:{tag}"


def test_rollback_of_the_database_alone_is_refused(cluster: ConvertingReleases) -> None:
    cluster.upgrade()
    cluster.run()

    with pytest.raises(AdmissionError, match="go back with 'swarmlet restore web'"):
        build_service_rollback(cluster.inputs, cluster.history()[0], "postgres", "ada")


def describe(cluster: ConvertingReleases, spec: ServiceSpec) -> Server:
    version = spec.template.image.partition(":")[2]
    variables = {"PG_MAJOR": version, "PGDATA": f"{PARENT}/18/docker" if version == "18" else DATA}
    release = cluster.state.services[ID].value.model_copy(update={"spec": spec})
    server = describe_server(cluster.state, release, spec.template, variables)
    assert server is not None
    return server


def with_password_on_a_volume(spec: ServiceSpec) -> ServiceSpec:
    keys = Mount(kind=MountKind.VOLUME, source="web_keys", target="/keys", read_only=True)
    fields = {"mounts": (*spec.template.mounts, keys), "environment": {"POSTGRES_PASSWORD_FILE": "/keys/password"}}
    return spec.model_copy(update={"template": spec.template.model_copy(update=fields)})


def judge(cluster: ConvertingReleases, old: ServiceSpec | None, new: ServiceSpec, on_disk: str) -> ConversionPlan:
    plan = ConversionPlan()
    volume = cluster.state.volumes[NAME].value
    judge_versions(old and describe(cluster, old), describe(cluster, new), volume, on_disk, plan)
    return plan


@pytest.mark.parametrize(
    ("new", "directory"),
    [
        (NEW, f"{PARENT}/18/docker"),
        (postgres("17", DATA), DATA),
        (postgres("18", DATA, environment={"PGDATA": f"{DATA}/"}), DATA),
        (postgres("18", DATA, command=("postgres", "-D", f"{DATA}/18")), f"{DATA}/18"),
    ],
)
def test_older_files_are_a_risk(cluster: ConvertingReleases, new: ServiceSpec, directory: str) -> None:
    plan = judge(cluster, OLD, new, "15")

    assert [risk.id for risk in plan.risks] == [f"converts-data:{NAME}"]
    assert (plan.by_volume[NAME].old, plan.by_volume[NAME].new.directory) == (CONVERSION.old, directory)


@pytest.mark.parametrize("on_disk", ["", "18"])
def test_files_decide_and_not_the_images(cluster: ConvertingReleases, on_disk: str) -> None:
    assert judge(cluster, OLD, NEW, on_disk) == ConversionPlan()


@pytest.mark.parametrize(
    ("old", "new", "on_disk", "remedy"),
    [
        (OLD, postgres("18", DATA), "15", f"replace ':{DATA}' with ':{PARENT}'"),
        (OLD, postgres("18", "/data"), "15", f"write 'PGDATA: {DATA}'"),
        (NEW, OLD, "18", "not converted to an older version"),
        (OLD, postgres("9.6", DATA), "15", "not converted to an older version"),
        (None, NEW, "15", "with version 15 first"),
        (OLD, NEW, "14", "with version 14 first"),
        (OLD, postgres("18", PARENT, user="1000:1000"), "15", "Change 'user' in a separate deploy"),
        (OLD, with_password_on_a_volume(NEW), "15", "needs /keys/password.*Provide it as a secret"),
        (with_password_on_a_volume(OLD), NEW, "15", "Deploy that change with version 15 first"),
    ],
)
def test_impossible_conversion_is_refused_with_its_remedy(
    cluster: ConvertingReleases, old: ServiceSpec | None, new: ServiceSpec, on_disk: str, remedy: str
) -> None:
    with pytest.raises(AdmissionError, match=remedy):
        judge(cluster, old, new, on_disk)
