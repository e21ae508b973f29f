"""The volume simulation, with deploys, rollbacks, clones and rehearsals. Run `scripts/simulate releases --help`.

The stack has a second placement group on another node. The builders and the leader's cores are the real ones, and
rollouts are modelled. Further invariants:
- No task of a revision starts before the snapshot for that revision exists.
- A rollback with data changes all its volumes and its services in one transaction, or none of them.
- Once the faults stop, no revision is pending, no service is held, and the services are those of the current revision.
- Every clone disappears with its volumes, and its parent keeps every write.
"""

import sys
from collections.abc import Callable
from contextlib import suppress

from typing_extensions import override

from swarmlet.cluster.pki.vault import Vault
from swarmlet.features.backups.stack_copies import SourceCluster, StackCopier
from swarmlet.features.clones.endpoints import CloneRequest
from swarmlet.features.clones.lifecycle import advance_clones
from swarmlet.features.clones.requests import plan_clone
from swarmlet.features.deployments.core.progress import advance_deployments
from swarmlet.features.deployments.core.rollbacks import build_restore_start, plan_requested_rollback
from swarmlet.model.deployments import PendingStep
from swarmlet.model.ids import NodeId, VolumeId
from swarmlet.model.revisions import RolloutState
from swarmlet.model.spec import Mount, MountKind, ServiceSpec, StackSpec, TaskTemplate
from swarmlet.model.transaction import Transaction, build_write
from swarmlet.model.volumes import VOLUME_OPERATIONS, CopyRole, OperationStep
from swarmlet.workloads.admission import AdmissionContext, AdmissionError
from swarmlet.workloads.controllers.services.revision_history import new_rollout
from swarmlet.workloads.controllers.stacks.commands import Release, build_deploy
from swarmlet.workloads.controllers.stacks.deployments import SnapshotChoice, list_services
from swarmlet.workloads.controllers.stacks.rollback import build_rollback
from tests.features.volumes.core.simulation import SERVICE, STACK, START, Simulation, Violation, main

FILES = "files"
"""The volume of the second group. Its service has no task."""


class ReleaseSimulation(Simulation):
    """One schedule."""

    @override
    def _update_service(self) -> None:
        if FILES not in self.state.volumes:
            files = self.volume().model_copy(update={"name": FILES, "id": VolumeId(FILES), "node": NodeId("b")})
            copy = self.hosts[files.node].copy(files.id)
            copy.epoch, copy.role, copy.data = 1, CopyRole.PRIMARY, (0,)
            self._required[files.id] = {0: START - 1}
            self.commit(build_write(files.model_copy(update={"options": type(files.options)()}), None))
        services = {"db": self._describe_service("db", self.names), FILES: self._describe_service(FILES, [FILES])}
        spec, release = StackSpec(name=STACK, services=services), Release("ada", snapshots=SnapshotChoice.ALL)
        self._submit(lambda: build_deploy(self.state, spec, self.inputs.now, release=release))

    def _describe_service(self, name: str, volumes: list[str]) -> ServiceSpec:
        mounts = tuple(Mount(kind=MountKind.VOLUME, source=volume, target=f"/{volume}") for volume in volumes)
        template = TaskTemplate(image=f"app:{self.next_id()}", mounts=mounts)
        options = {volume: self.volume(volume).options for volume in volumes}
        return ServiceSpec(name=name, template=template, replicas=int(name == "db"), volume_options=options)

    def _submit(self, build: Callable[[], Transaction]) -> None:
        with suppress(AdmissionError):
            if self.has_leader:
                self.commit(build())

    @override
    def _make_request(self) -> None:
        rollbacks = [lambda: self._submit(self._build_rollback)] * 3
        others = [self._update_service, self._update_service, lambda: self._submit(self._build_clone)]
        self.rng.choice([*rollbacks, *others, super()._make_request])()

    def _build_rollback(self) -> Transaction:
        numbers = [None, *self.state.deployments[STACK]]
        plan = plan_requested_rollback(
            self.inputs, STACK, "ada", self.rng.choice(numbers), self.rng.random() < 0.8, None
        )
        if not plan.data:
            return build_rollback(self.state, plan.revision, self.inputs.now)
        return build_restore_start(self.inputs, plan)

    def _build_clone(self) -> Transaction:
        name = self.rng.choice(("copy", f"rehearsal--{STACK}-{self.next_id()}"))
        request = CloneRequest(name=name, ttl_s=self.rng.choice((1, 3, 30)), has_routes=False)
        planned = plan_clone(self.inputs, STACK, request, "ada")
        copier = StackCopier(self.inputs, Vault(), None, AdmissionContext(is_copy=True))
        copy = copier.build_copy(SourceCluster(self.state, Vault()), planned)
        ids = tuple(
            key.removeprefix(VOLUME_OPERATIONS) for key in copy.final_values() if key.startswith(VOLUME_OPERATIONS)
        )
        assert planned.clone is not None
        return copy.merge(build_write(planned.clone.model_copy(update={"operations": ids}), None))

    @override
    def _lead(self) -> None:
        super()._lead()
        self._update_rollouts()
        for decisions in (advance_deployments(self.inputs), advance_clones(self.inputs)):
            for fault in decisions.faults.values():
                raise fault
            for transaction in decisions.transactions:
                if self.rng.random() < 0.8:
                    self.commit(transaction)
                else:
                    self._proposed.append(transaction)

    def _update_rollouts(self) -> None:
        for service in list_services(self.state, STACK):
            stored = self.state.rollouts.get(service.id)
            is_current = stored is not None and stored.value.revision == service.revision
            if service.hold or (stored and is_current and stored.value.state is not RolloutState.RUNNING):
                continue
            has_failed = self.is_faulty and self.rng.random() < 0.1
            outcome = RolloutState.PAUSED if has_failed else RolloutState.DONE
            rollout = new_rollout(self.state, service, self.inputs.now).model_copy(update={"state": outcome})
            self.commit(build_write(rollout, stored))

    @override
    def commit(self, transaction: Transaction) -> bool:
        before = self.state
        if not super().commit(transaction):
            return False
        for number, stored in before.deployments.get(STACK, {}).items():
            revision, after = stored.value, self.state.deployments[STACK].get(number)
            if revision.pending is PendingStep.RESTORE:
                done = {
                    self.state.volume_operations[id_].value.step is OperationStep.DONE for id_ in revision.operations
                }
                is_applied = self.state.stacks[STACK].value.deployment == number
                if done != {is_applied}:
                    raise Violation("a rollback has changed only a part of the stack")
                self.seen["rollback with data done"] += is_applied
            elif revision.pending is PendingStep.SNAPSHOT and after and after.value.applied_at:
                for name, ref in revision.snapshots.items():
                    is_wiped = any(id_ == ref.volume for _, id_, _ in self._wiped)
                    if not is_wiped and all(
                        ref.name not in host.copy(ref.volume).snapshots for host in self.hosts.values()
                    ):
                        raise Violation(f"a revision starts without the snapshot of {name}")
        current = self.state.current_deployment(STACK)
        if current and current.value.pending is PendingStep.SNAPSHOT and not self.state.services[SERVICE].value.hold:
            raise Violation("a service is not held until the snapshot")
        return True

    @override
    def _find_unsettled(self) -> str:
        if self.state.clones or any(stored.value.stack != STACK for stored in self.state.volumes.values()):
            return "a clone is left"
        if any(stored.value.pending for stored in self.state.deployments[STACK].values()):
            return "a revision is pending"
        current, services = self.state.current_deployment(STACK), list_services(self.state, STACK)
        assert current is not None
        if any(service.hold or service.spec != current.value.services[service.spec.name] for service in services):
            return "the stack is not at one revision"
        return super()._find_unsettled()


if __name__ == "__main__":
    sys.exit(main(ReleaseSimulation, "releases"))
