"""The volume simulation, with deploys, rollbacks, restores and clones. Run `scripts/simulate releases --help`.

The stack has a second placement group on another node. The builders and the leader's cores are the real ones, and
rollouts, clients and the planner are modelled. Further invariants:
- No task of a deployment starts before the snapshot for that deployment exists.
- A deployment is activated at most once, never after it has ended, and never with a risk that nobody has approved.
- It is `healthy` only if its rollouts are done, and `rolled back` only if its rollback has been healthy.
- A restore changes all its volumes and its services in one transaction, or none of them.
- Once the faults stop, every deployment has an outcome or is held, and the services are those of the current one.
- Every clone disappears with its volumes, and its parent keeps every write.

Every fourth schedule is a `RepeatedRestore` instead: a restore that is interrupted at one of its steps, and repeated
three times, gives the same result as one run.
"""

import sys
from collections.abc import Callable
from contextlib import suppress

from typing_extensions import override

from swarmlet.cluster.pki.vault import Vault
from swarmlet.features.clones.endpoints import CloneRequest
from swarmlet.features.clones.lifecycle import advance_clones
from swarmlet.features.clones.requests import plan_clone
from swarmlet.features.clones.stack_copies import SourceCluster, StackCopier
from swarmlet.features.deployments.core.progress import advance_deployments
from swarmlet.features.deployments.plan import gate
from swarmlet.features.deployments.undo.restores import (
    RestoreIntent,
    build_restore_start,
    plan_point_restore,
    resolve_restore,
)
from swarmlet.features.deployments.undo.rollback import build_rollback
from swarmlet.features.deployments.undo.rollback_requests import plan_requested_rollback
from swarmlet.features.deployments.undo.timeline import Selector
from swarmlet.features.deployments.undo.traffic import Examination
from swarmlet.model.access import Principal
from swarmlet.model.deployments import Deployment, DeploymentStatus, Risk, RiskKind
from swarmlet.model.ids import NodeId, VolumeId
from swarmlet.model.revisions import RolloutState
from swarmlet.model.spec import Mount, MountKind, ServiceSpec, StackSpec, TaskTemplate
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, Versioned, build_write
from swarmlet.model.volumes import VOLUME_OPERATIONS, CopyRole, OperationStep
from swarmlet.workloads.admission import AdmissionContext, AdmissionError
from swarmlet.workloads.controllers.services.revision_history import new_rollout
from swarmlet.workloads.controllers.stacks.commands import Release, build_deploy
from swarmlet.workloads.controllers.stacks.deployments import Verdict, find_blocking_deployment, list_services
from swarmlet.workloads.controllers.stacks.lifecycle import build_end, build_supersession, create_deployment
from tests.features.deployments.deployment_builders import answer_inquiry
from tests.features.volumes.core.modelled_disk import Files
from tests.features.volumes.core.simulation import SERVICE, SETTLING_S, STACK, START, Simulation, Violation, main

FILES = "files"
"""The volume of the second group. Its service has no task."""
APPROVER = Principal("bob", ())
SILENCE_S = 10
"""How long the leader waits for the client of a build."""
RESTORE_STEPS = (
    (DeploymentStatus.RESTORING, OperationStep.PREPARING),
    (DeploymentStatus.RESTORING, OperationStep.STOPPING),
    (DeploymentStatus.STOPPING, ""),
    (DeploymentStatus.ROLLING_OUT, ""),
    (DeploymentStatus.HEALTHY, ""),
)
"""The statuses of a restore, each with the step of its volume operations."""
INTERRUPTIONS = ("power", "kill", "cut", "elect", "blackout", "cancel")


class ReleaseSimulation(Simulation):
    """One schedule."""

    def __init__(self, seed: int, *, is_scripted: bool = False) -> None:
        self._clients: set[int] = set()
        """The deployments whose clients are alive."""
        self._approvals: set[tuple[int, str]] = set()
        """The deployment and the risk of each approval that the operator has sent."""
        self._activated: set[int] = set()
        self._once_healthy: set[int] = set()
        super().__init__(seed, is_scripted=is_scripted)

    @override
    def _update_service(self) -> None:
        if FILES not in self.state.volumes:
            files = self.volume().model_copy(update={"name": FILES, "id": VolumeId(FILES), "node": NodeId("b")})
            copy = self.hosts[files.node].copy(files.id)
            copy.epoch, copy.role, copy.data = 1, CopyRole.PRIMARY, (0,)
            self._required[files.id] = {0: START - 1}
            self.commit(build_write(files.model_copy(update={"options": type(files.options)()}), None))
        self._submit(self._build_deploy)

    def _build_deploy(self, deployment: Deployment | None = None) -> Transaction:
        services = {"db": self._describe_service("db", self.names), FILES: self._describe_service(FILES, [FILES])}
        # A first deployment whose snapshot fails has nothing to return to, and stays on hold.
        release = Release("ada", takes_snapshot=STACK in self.state.stacks, deployment=deployment)
        return build_deploy(self.state, StackSpec(name=STACK, services=services), self.inputs.now, release=release)

    def _list_deployments(self) -> list[Versioned[Deployment]]:
        return list(self.state.deployments[STACK].values())

    def _build_opening(self) -> Transaction:
        now = self.inputs.now
        deployment = create_deployment(self.state, STACK, "ada", now).with_status(DeploymentStatus.BUILDING, now)
        self._clients.add(deployment.number)
        return gate.build_opening(self.state, deployment)

    def _build_plan(self, stored: Versioned[Deployment]) -> Transaction:
        """Take a deployment through the gate. Each plan may find other risks."""
        now = self.inputs.now
        subjects = [name for name in (self.names[0], FILES) if self.rng.random() < 0.3]
        risks = [Risk(kind=RiskKind.DETACHES_DATA, subject=subject, text="") for subject in subjects]
        deployment = gate.with_risks(stored.value, risks, (), now)
        wait = gate.choose_wait(deployment, is_blocked=find_blocking_deployment(self.state, STACK) is not None)
        step = build_write(deployment.with_status(wait, now), stored) if wait else self._build_deploy(deployment)
        return step.merge(build_supersession(self.state, deployment, now))

    def _build_approval(self, stored: Versioned[Deployment]) -> Transaction:
        risk = self.rng.choice(stored.value.unapproved_risks)
        self._approvals.add((stored.value.number, risk.id))
        return gate.build_approval(stored, [risk.id], APPROVER, self.inputs.now)

    def _propose(self, build: Callable[[], Transaction]) -> None:
        """Submit a transaction that may arrive now, late, or both."""
        with suppress(AdmissionError):
            transaction = build()
            if self.rng.random() < 0.8:
                self.commit(transaction)
            if self.rng.random() < 0.5:
                self._proposed.append(transaction)

    def _drive_deployment(self, stored: Versioned[Deployment]) -> None:
        """Let the client, the operator or the leader take the next step of a deployment."""
        deployment = stored.value
        status = deployment.status
        now = self.inputs.now
        if self.is_faulty and self.rng.random() < 0.1:
            self._clients.discard(deployment.number)

        if self.is_faulty and self.rng.random() < 0.02:
            self._propose(lambda: gate.build_cancellation(self.state, stored, APPROVER.name, now))
        elif status is DeploymentStatus.BUILDING and deployment.number not in self._clients:
            if now - deployment.created_at > SILENCE_S:
                self._propose(lambda: build_end(self.state, stored, DeploymentStatus.FAILED, now, "its client is gone"))
        elif status in (DeploymentStatus.BUILDING, DeploymentStatus.QUEUED) and self.rng.random() < 0.5:
            self._propose(lambda: self._build_plan(stored))
        elif status is DeploymentStatus.HELD and self.is_faulty and self.rng.random() < 0.3:
            self._propose(lambda: self._build_approval(stored))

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
        inputs = self.inputs
        number = self.rng.choice(self.state.list_activated_deployments(STACK)).number
        if self.rng.random() < 0.2:
            planned = plan_requested_rollback(inputs, STACK, "ada", self.rng.choice((None, number)))
            return build_rollback(self.state, planned, inputs.now)
        selector = self.rng.choice((Selector(before=number), Selector(at=inputs.now, at_words="now")))
        return self.build_restore(RestoreIntent(STACK, selector, again=self.rng.random() < 0.3))

    def build_restore(self, intent: RestoreIntent) -> Transaction:
        """Return the transaction of a request for a restore, which is empty for a repeat."""
        point = resolve_restore(self.inputs, intent)
        if isinstance(point, Deployment):
            self.seen["restore repeated"] += 1
            return Transaction((), ())
        return build_restore_start(self.inputs, plan_point_restore(self.inputs, point, "ada", intent.selector.words))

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
        if self.is_faulty and self.rng.random() < 0.06:
            self._submit(self._build_opening)
        for number in [stored.value.number for stored in self._list_deployments() if not stored.value.ended_at]:
            if stored := self.state.deployments[STACK].get(number):
                self._drive_deployment(stored)

        # The nodes see no traffic, so the automatic restore is tried as often as it can be.
        if answer := answer_inquiry(self.inputs, {}, Examination()):
            self.commit(answer)

        # The observer is as optimistic as it can be, so only the rollouts keep a deployment from being healthy.
        observations = {STACK: Verdict(DeploymentStatus.HEALTHY)}
        for decisions in (advance_deployments(self.inputs, observations), advance_clones(self.inputs)):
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
            deployment, after = stored.value, self.state.deployments[STACK].get(number)
            if deployment.status is DeploymentStatus.RESTORING:
                done = {
                    self.state.volume_operations[id_].value.step is OperationStep.DONE for id_ in deployment.operations
                }
                is_applied = self.state.stacks[STACK].value.deployment == number
                if done != {is_applied}:
                    raise Violation("a restore has changed only a part of the stack")
                self.seen["deployment has restored its data"] += is_applied
            elif deployment.status is DeploymentStatus.SNAPSHOTTING and after and after.value.applied_at:
                for name, ref in deployment.snapshots.items():
                    is_wiped = any(id_ == ref.volume for _, id_, _ in self._wiped)
                    if not is_wiped and all(
                        ref.name not in host.copy(ref.volume).snapshots for host in self.hosts.values()
                    ):
                        raise Violation(f"a deployment starts without the snapshot of {name}")
        current = self.state.current_deployment(STACK)
        is_snapshotting = current is not None and current.value.status is DeploymentStatus.SNAPSHOTTING
        if is_snapshotting and not self.state.services[SERVICE].value.hold:
            raise Violation("a service is not held until the snapshot")
        for stored in self.state.deployments.get(STACK, {}).values():
            self._check_change(before, stored.value)
        return True

    def _check_change(self, before: ClusterState, deployment: Deployment) -> None:
        """Check a deployment's activation and new status, and perhaps let a fault strike at this stage."""
        number = deployment.number
        stored = before.deployments.get(STACK, {}).get(number)
        earlier = stored.value if stored else None
        if deployment.position != (earlier.position if earlier else 0):
            if number in self._activated or (earlier and earlier.status.is_outcome):
                raise Violation("a deployment is activated twice, or after its end")
            if any((number, risk.id) not in self._approvals for risk in deployment.risks):
                raise Violation("a deployment is activated with an unapproved risk")
            self._activated.add(number)
            self.seen["deployment activated after an approval"] += bool(deployment.risks)
        if earlier and earlier.status is deployment.status:
            return

        self.seen[f"deployment {deployment.status}"] += 1
        if deployment.status is DeploymentStatus.HEALTHY:
            self._check_health(before, deployment)
            self._once_healthy.add(number)
        if deployment.status is DeploymentStatus.ROLLED_BACK and deployment.rolled_back_by not in self._once_healthy:
            raise Violation("a deployment is rolled back without a healthy rollback")
        if self.is_faulty and self._activated != {1} and self.rng.random() < 0.05:
            self.inject(self.rng.choice(("kill", "power")), self.rng.choice((self._leader, self.volume().node)))

    def _check_health(self, before: ClusterState, deployment: Deployment) -> None:
        for service in list_services(before, STACK):
            rollout = before.rollouts.get(service.id)
            is_done = rollout and (rollout.value.revision, rollout.value.state) == (service.revision, RolloutState.DONE)
            is_awaited = service.spec.name in deployment.changed
            if service.spec != deployment.services[service.spec.name] or service.hold or (is_awaited and not is_done):
                raise Violation("a deployment is healthy while its services are not")

    @override
    def _find_unsettled(self) -> str:
        if self.state.clones or any(stored.value.stack != STACK for stored in self.state.volumes.values()):
            return "a clone is left"
        for stored in self._list_deployments():
            if not stored.value.status.is_outcome and stored.value.status is not DeploymentStatus.HELD:
                return f"deployment {stored.value.number} is {stored.value.status}"
        current, services = self.state.current_deployment(STACK), list_services(self.state, STACK)
        assert current is not None
        if any(service.hold or service.spec != current.value.services[service.spec.name] for service in services):
            return "the stack is not at one deployment"
        return super()._find_unsettled()


class RepeatedRestore(ReleaseSimulation):
    """A destructive release, and a restore that a fault interrupts while an impatient user keeps repeating it."""

    def __init__(self, seed: int, step: int | None = None, fault: str | None = None) -> None:
        """`step` is an index into `RESTORE_STEPS`, and `fault` one of `INTERRUPTIONS`. By default both are random."""
        self._interruption: tuple[tuple[str, str], str] | None = None
        self._restored_data: list[dict[str, Files | None]] = []
        """The data of all volumes right after each commit of a restore."""
        super().__init__(seed, is_scripted=True)
        self._step = self.rng.choice(RESTORE_STEPS) if step is None else RESTORE_STEPS[step]
        self._fault = fault or self.rng.choice(INTERRUPTIONS)

    @override
    def run(self) -> None:
        self.settle()
        self.step(10)
        self._update_service()
        self.settle()
        damaged_at = self.inputs.now
        self.step(10)
        first, release = (stored.value for stored in self._list_deployments())
        expected_data = {}
        for name, ref in release.snapshots.items():
            expected_data[name] = self.hosts[self.volume(name).node].copy(ref.volume).snapshots[ref.name]

        # With `at`, the same words mean a later time at each repeat, by when the replaced data is a restore point too.
        uses_time = self.rng.random() < 0.5
        age_s = self.inputs.now - damaged_at

        def request() -> None:
            selector = (
                Selector(at=self.inputs.now - age_s, at_words="a moment ago") if uses_time else Selector(before=2)
            )
            self._propose(lambda: self.build_restore(RestoreIntent(STACK, selector)))

        self._interruption = self._step, self._fault
        repeats_left = 3
        for _ in range(SETTLING_S):
            # The user asks until it has worked, and then three more times.
            if self.has_leader and self.rng.random() < 0.3:
                repeats_left -= bool(self._restored_data)
                request()
            self.step()
            if not repeats_left:
                break
        self.settle()
        request()
        self.settle()

        current = self.state.current_deployment(STACK)
        assert current is not None
        if self._interruption is not None:
            raise Violation(f"the restore has never reached {self._step}")
        if self._restored_data != [expected_data]:
            raise Violation(f"the data was restored {len(self._restored_data)} times, or is not that of the snapshot")
        if (current.value.status, current.value.services) != (DeploymentStatus.HEALTHY, first.services):
            raise Violation("the restored stack does not run the deployment of its data")

    @override
    def commit(self, transaction: Transaction) -> bool:
        before = self.state.current_deployment(STACK)
        if not super().commit(transaction):
            return False
        restores = [stored for stored in self.state.deployments.get(STACK, {}).values() if stored.value.data_at]
        if not restores or before is None:
            return True
        stored = max(restores, key=lambda stored: stored.value.number)
        restore = stored.value
        if restore.position > before.value.position:
            names = [*self.names, FILES]
            self._restored_data.append({name: self._find_primary_files(self.volume(name)) for name in names})

        operation_steps = {self.state.volume_operations[id_].value.step for id_ in restore.operations}
        if self._interruption and self._interruption[0] == (restore.status, min(operation_steps, default="")):
            _, fault = self._interruption
            self._interruption = None
            self._interrupt(stored, fault)
        return True

    def _interrupt(self, restore: Versioned[Deployment], fault: str) -> None:
        if fault == "cancel":
            self._propose(lambda: gate.build_cancellation(self.state, restore, APPROVER.name, self.inputs.now))
        else:
            self.inject(fault, self.rng.choice((self._leader, self.volume().node, self.volume(FILES).node)))


def create_schedule(seed: int) -> ReleaseSimulation:
    return RepeatedRestore(seed) if seed % 4 == 3 else ReleaseSimulation(seed)


if __name__ == "__main__":
    sys.exit(main(create_schedule, "releases"))
