"""Helpers that drive the leader's decisions about backups on the simulated cluster."""

from swarmlet.features.backup_records.problems import describe_unprotected_data, find_problems
from swarmlet.features.backup_records.records import records_of, tests_of
from swarmlet.features.backups.core.restore_tests import build_test_result
from swarmlet.features.backups.core.results import RunResult, build_result, build_success, find_runs
from swarmlet.features.backups.core.scheduler import plan_backups
from swarmlet.features.backups.core.space import Spaces
from swarmlet.model.backups import (
    NODES_URL,
    Backup,
    BackupMethod,
    BackupPolicy,
    BackupRepository,
    BackupRun,
    Manifest,
    RestoreTestStep,
    VolumeBackups,
)
from swarmlet.model.ids import NO_NODE, NodeId, VolumeId, service_id
from swarmlet.model.objects import Service
from swarmlet.model.releases.features import FeatureLevel
from swarmlet.model.releases.versions import SUPPORTED_LEVEL
from swarmlet.model.revisions import Rollout, RolloutState
from swarmlet.model.secrets import Ciphertext, DataKeyId
from swarmlet.model.spec import Mount, MountKind, ServiceSpec, TaskTemplate
from swarmlet.model.transaction import Transaction, build_write, merge_all
from swarmlet.model.volume_claims import VolumeUsage
from swarmlet.model.volumes import CopyRole, VolumeOptions
from tests.features.volumes.core.simulation import REVISION, SERVICE, STACK, Simulation

A, B, C, D = map(NodeId, "abcd")
DATA, OTHER, DAY_S = "data0", "data1", 86_400
SNAPSHOT_S = 120
HOOK = BackupPolicy(method=BackupMethod.HOOK, dump="cat rows", load="cat >rows")


def cluster_with(policy: BackupPolicy, *replicas: int) -> Simulation:
    """Return a cluster whose volume `data0` on node `a` has a policy. Its service's deploy is not over yet."""
    sim = Simulation(1, replicas=replicas or (1,), is_scripted=True)
    sim.settle()
    repository = BackupRepository(name="default", url=NODES_URL, access=Ciphertext(by=DataKeyId("key"), text=""))
    sim.commit(build_write(repository, None))
    options = VolumeOptions(replicas=sim.volume().options.replicas, backup=policy)
    sim.commit(sim.state.volumes[DATA].build_update(options=options))
    lead(sim)
    return sim


def upgrade(sim: Simulation) -> None:
    """Let the cluster use all features of this release."""
    assert sim.commit(build_write(FeatureLevel(level=SUPPORTED_LEVEL), sim.state.feature_level))


def automatic_cluster(*replicas: int) -> Simulation:
    """Return a deployed stack without any backup configuration, and the repository that the leader has created."""
    sim = Simulation(1, replicas=replicas or (1,), is_scripted=True)
    sim.settle()
    upgrade(sim)
    finish_deploy(sim)
    access = Ciphertext(by=DataKeyId("key"), text="")
    sim.commit(build_write(BackupRepository(name="default", url=NODES_URL, access=access, is_automatic=True), None))
    return sim


def status_lines(sim: Simulation) -> list[str]:
    return describe_unprotected_data(sim.state, VolumeUsage(sim.state), lambda _stack: True)


def finish_deploy(sim: Simulation) -> None:
    rollout = Rollout(service=SERVICE, number=1, revision=REVISION, state=RolloutState.DONE, started_at=sim.now)
    sim.commit(build_write(rollout, None))


def change_service(sim: Simulation, **fields: object) -> None:
    """Change fields of the service's spec, or of its template."""
    stored = sim.state.services[SERVICE]
    spec, of_template = stored.value.spec, fields.keys() & type(stored.value.spec.template).model_fields.keys()
    template = spec.template.model_copy(update={name: fields.pop(name) for name in of_template})
    sim.commit(stored.build_update(spec=spec.model_copy(update={"template": template, **fields})))
    sim.step(20)  # for its task to be replaced


def lead(sim: Simulation, after_s: float = 0.0, spaces: Spaces | None = None) -> VolumeBackups:
    """Let time pass for the scheduler alone, and apply its decisions."""
    sim.now += after_s
    while transactions := _plan(sim, spaces or {}):
        assert [transaction for transaction in transactions if sim.commit(transaction)]
    return record(sim)


def record(sim: Simulation, volume: str = DATA) -> VolumeBackups:
    return records_of(sim.state)[volume].value


def start_run(sim: Simulation) -> BackupRun:
    """Wait for the next run."""
    run = lead(sim).run or lead(sim, plan_backups(sim.inputs).wake_at - sim.now).run
    assert run is not None
    return run


def a_backup(volume_id: str, day: float, size_bytes: int = 1, **fields: object) -> Backup:
    manifest = Manifest(digest="", file_count=1, size_bytes=size_bytes)
    defaults = {"id": f"{int(day):08}", "set_id": f"set{int(day)}", "method": "files", "repository": "default"}
    stored = {"manifest": manifest, "copies": {NO_NODE: "0" * 8}}
    return Backup(created_at=day * DAY_S, volume_id=volume_id, **defaults | stored | fields)


def add_volume(sim: Simulation, name: str, node: NodeId, policy: BackupPolicy | None = None) -> None:
    """Give the stack a volume with a service of its own, whose deploy is over."""
    fields = {"name": name, "id": VolumeId(name), "node": node, "options": VolumeOptions(backup=policy)}
    volume = sim.volume().model_copy(update={**fields, "epoch": 1, "operation": "", "created_at": sim.now})
    copy = sim.hosts[node].copy(volume.id)
    copy.epoch, copy.role, copy.data = 1, CopyRole.PRIMARY, (0,)
    template = TaskTemplate(image="web", mounts=(Mount(kind=MountKind.VOLUME, source=name, target="/data"),))
    spec = ServiceSpec(name=name, template=template)
    service = Service(id=service_id(STACK, name), stack=STACK, spec=spec, revision=REVISION)
    rollout = Rollout(service=service.id, number=1, revision=REVISION, state=RolloutState.DONE, started_at=sim.now)
    assert sim.commit(merge_all(build_write(value, None) for value in (volume, service, rollout)))
    sim.step(5)


def take_snapshots(sim: Simulation) -> None:
    """Let the nodes finish the snapshots that a run waits for, if any."""
    if all(operation.is_finished for operation in sim.operations):
        return
    for _ in range(SNAPSHOT_S):
        sim.step()
        if all(operation.is_finished for operation in sim.operations):
            break
    lead(sim)


def report_from(
    sim: Simulation,
    run: BackupRun,
    node: NodeId,
    *,
    error: str = "",
    size_bytes: int = 1,
    database_ids: tuple[str, ...] = (),
    unlogged_in: str = "",
) -> RunResult:
    """Report the result for the parts of a run that are assigned to a node."""
    manifest = Manifest(digest="", file_count=1, size_bytes=size_bytes, database_ids=database_ids)
    backups = {}
    listed = {}
    for stored, part in find_runs(sim.state)[run.id]:
        if part.node == node and part.is_assigned:
            copies = dict.fromkeys(part.repository_nodes, run.id)
            new = a_backup("", 0, id=run.id, manifest=manifest, is_on_volumes_disk=True, copies=copies)
            if stored.value.name == unlogged_in and not part.method.is_dump:
                new = new.model_copy(update={"manifest": manifest.model_copy(update={"unlogged_table_count": 1})})
            backups[stored.value.name] = new
            listed[stored.value.name] = tuple(backup.id for backup in stored.value.backups)
    result = RunResult(run=run.id, error=error, backups={} if error else backups, listed=listed)
    transaction = build_result(sim.state, node, result, sim.now)
    assert transaction is not None and sim.commit(transaction)
    return result


def report(
    sim: Simulation,
    run: BackupRun,
    *,
    error: str = "",
    test_error: str = "",
    size_bytes: int = 1,
    database_ids: tuple[str, ...] = (),
    unlogged_in: str = "",
) -> None:
    """Take a run through all its stages, and end its test."""
    while parts := find_runs(sim.state).get(run.id):
        assigned = [part for _, part in parts if part.is_assigned]
        if all(part.backup for _, part in parts):
            assert sim.commit(build_success(sim.state, parts, sim.now))
        elif assigned:
            report_from(
                sim,
                run,
                assigned[0].node,
                error=error,
                size_bytes=size_bytes,
                database_ids=database_ids,
                unlogged_in=unlogged_in,
            )
        else:
            lead(sim)
            take_snapshots(sim)
            assert find_runs(sim.state).get(run.id) != parts, "the run is stuck"
    end_tests(sim, test_error)


def end_tests(sim: Simulation, test_error: str = "") -> None:
    """End all test restores, and have the cluster state saved."""
    for name in list(tests_of(sim.state)):
        sim.commit(tests_of(sim.state)[name].build_update(step=RestoreTestStep.STARTING))
        sim.commit(build_test_result(sim.inputs, tests_of(sim.state)[name], test_error))
        sim.commit(tests_of(sim.state)[name].build_delete())
    stored = sim.state.tables["backup-repositories/"].objects["default"]
    sim.commit(stored.build_update(state_outdated_at=0.0))


def problem_kinds(sim: Simulation) -> list[str]:
    return ["overdue" if problem.is_overdue else "failed" for problem in find_problems(sim.state, sim.now)]


def problems(sim: Simulation) -> str:
    return "\n".join(problem.message for problem in find_problems(sim.state, sim.now))


def _plan(sim: Simulation, spaces: Spaces) -> list[Transaction]:
    plan = plan_backups(sim.inputs, spaces)
    for fault in plan.faults.values():
        raise fault
    return plan.transactions
