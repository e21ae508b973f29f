"""The shells of backups: the nodes' workers, and the leader's scheduling, test restores and pruning."""

import asyncio
from collections.abc import Callable, Coroutine, Hashable, Mapping
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from swarmlet.cluster.pki.vault import Vault
from swarmlet.errors import SwarmletError
from swarmlet.features.backup_records.records import find_backups_in_use, records_of, tests_of
from swarmlet.features.backups.core.restore_tests import build_test_result, select_next_test
from swarmlet.features.backups.core.results import RunParts, RunResult, build_result, find_runs
from swarmlet.features.backups.core.scheduler import plan_backups
from swarmlet.features.backups.restore_test_clone import build_test_clone
from swarmlet.model.backups import Backup, BackupRun, Manifest
from swarmlet.model.ids import NO_NODE, NodeId, VolumeId
from swarmlet.model.volumes import RestoreSourceKind, VolumeOperation
from tests.features.deployments.simulation.restic_program import ResticProgram
from tests.features.volumes.core.modelled_disk import Files

if TYPE_CHECKING:
    from tests.features.deployments.simulation.cluster import ReleaseSimulation

MANIFEST = Manifest(digest="", file_count=1, size_bytes=1)
Work = Callable[[], Coroutine[None, None, None]]


class _Job(NamedTuple):
    """A backup run on one node, or a prune during one term."""

    node: NodeId
    subject: Hashable


class BackupShell:
    def __init__(self, simulation: "ReleaseSimulation") -> None:
        self._sim = simulation
        self.restic = ResticProgram(simulation)
        self.errors: list[str] = []
        """The errors of the nodes' runs."""
        self._jobs: dict[_Job, asyncio.Task[None]] = {}
        self._results: dict[_Job, RunResult] = {}
        self._contents: dict[str, Files] = {}
        """The data of each backup, by its id."""
        self._unprunable_names: set[str] = set()
        """The volumes whose prune has failed, and is not due again within a schedule."""

    def step_nodes(self) -> None:
        """Keep one task for each assigned job, and cancel the others."""
        wanted = self._find_runs() | self._find_prunes()
        for job in [job for job in self._jobs if job not in wanted]:
            self._jobs.pop(job).cancel()
            self._results.pop(job, None)
        self.restic.step()
        for job, work in wanted.items():
            if job not in self._jobs:
                self._jobs[job] = self.restic.spawn(work())
            elif self._jobs[job].done():
                self._jobs[job].result()

    def lead(self) -> None:
        sim = self._sim
        for job, result in self._results.items():
            if sim.hosts[job.node].is_reachable and (step := build_result(sim.state, job.node, result, sim.inputs.now)):
                sim.commit(step)
        plan = plan_backups(sim.inputs)
        sim.propose_all(plan.transactions, plan.faults)

        if test := select_next_test(sim.inputs):
            try:
                sim.commit(build_test_clone(sim.inputs, Vault(), None, test))
            except SwarmletError as error:
                sim.commit(build_test_result(sim.inputs, test, str(error)))
        for name, stored in list(records_of(sim.state).items()):
            record = stored.value
            is_busy = record.run or record.request or record.is_pruning or any(find_backups_in_use(sim.state, record))
            if record.discarded and not is_busy and name not in self._unprunable_names:
                sim.commit(stored.build_update(f"prune {name}", is_pruning=True))

    def find_unsettled(self) -> str:
        for name, stored in records_of(self._sim.state).items():
            if stored.value.run or stored.value.request or stored.value.is_pruning:
                return f"the backups of {name} are busy"
        if self._jobs:
            return "a node still works on a backup"
        return "a test restore has not ended" if tests_of(self._sim.state) else ""

    def find_restored_files(self, operation: VolumeOperation) -> dict[tuple[str, VolumeId], Files]:
        source = operation.restore_from
        if source is None or source.kind is not RestoreSourceKind.BACKUP:
            return {}
        return {(operation.id, ref.id): self._contents[source.names[ref.name]] for ref in operation.volumes}

    def _find_runs(self) -> dict[_Job, Work]:
        jobs: dict[_Job, Work] = {}
        for node, host in self._sim.hosts.items():
            runs: Mapping[str, RunParts] = find_runs(host.agent.state) if host.agent.state else {}
            for id_, parts in runs.items():
                if own_parts := [(stored, run) for stored, run in parts if run.node == node and run.is_assigned]:
                    jobs[_Job(node, id_)] = partial(self._back_up, _Job(node, id_), own_parts)
        return jobs

    def _find_prunes(self) -> dict[_Job, Work]:
        sim = self._sim
        jobs: dict[_Job, Work] = {}
        for name, stored in records_of(sim.state).items():
            if stored.value.is_pruning and sim.has_leader:
                jobs[_Job(sim.leader, (name, sim.term, stored.revision))] = partial(self._prune, name)
        return jobs

    async def _back_up(self, job: _Job, parts: RunParts) -> None:
        _, first_run = parts[0]
        backups = {}
        listed = {}
        try:
            for stored, run in parts:
                record = stored.value
                backups[record.name] = await self._store(record.name, run)
                listed[record.name] = tuple(backup.id for backup in record.backups)
        except SwarmletError as error:
            self.errors.append(str(error))
            self._results[job] = RunResult(run=first_run.id, error=str(error))
        else:
            self._results[job] = RunResult(run=first_run.id, backups=backups, listed=listed)

    async def _store(self, name: str, run: BackupRun) -> Backup:
        files = self._sim.hosts[run.node].copy(run.volume_id).snapshots.get(run.snapshot)
        if files is None:
            raise SwarmletError("the snapshot is gone")
        restic = self.restic.open(run.node, name)
        await restic.prepare(is_exclusive=False)
        await restic.run("backup", "/data")

        id_ = f"{self._sim.next_id():08}"
        self._contents[id_] = files
        origin = {"set_id": run.id, "method": run.method, "volume_id": run.volume_id, "repository": run.repository}
        return Backup(id=id_, created_at=run.taken_at, manifest=MANIFEST, copies={NO_NODE: id_}, **origin)

    async def _prune(self, name: str) -> None:
        sim = self._sim
        restic = self.restic.open(sim.leader, name)
        discarded = records_of(sim.state)[name].value.discarded
        with suppress(SwarmletError):
            await restic.prepare()
            await restic.forget([backup.id for backup in discarded])
            discarded = ()
        if discarded:
            self._unprunable_names.add(name)
        sim.commit(records_of(sim.state)[name].build_update(f"pruned {name}", is_pruning=False, discarded=discarded))
