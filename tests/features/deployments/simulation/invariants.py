"""The rules of the simulation, beyond those of the volume simulation.

Data
- No acknowledged write is lost unannounced: a user's restore states its loss, and an automatic one has none.
- No task of a deployment starts before the snapshot for that deployment exists.
- A restore changes all its volumes and its services in one transaction, or none of them.

Outcomes
- A deployment is activated at most once, never after it has ended, and never with a risk that nobody has approved.
- It is `healthy` only if its rollouts are done, and `rolled back` only if its rollback has been healthy.
- Without a fault, no working release fails, and no reboot fails unless data has changed its place since the plan.
- Every operation ends, or waits for something that can come. Only a held deployment waits for a person.

Messages
- A promise in a message comes true, and no message offers a command with an internal name.
- A reboot's plan names every service that it takes down.

Leftovers
- No hold, mark or clone is left behind, and no lock of restic, unless its agent has died.
"""

import re
from collections.abc import Mapping
from typing import TYPE_CHECKING

from swarmlet.model.deployments import Deployment, DeploymentStatus, Origin, RiskKind
from swarmlet.model.ids import StackName, VolumeId, stack_of
from swarmlet.model.reboots import Reboot, RebootStep
from swarmlet.model.revisions import RolloutState
from swarmlet.model.state import ClusterState
from swarmlet.model.volumes import OperationKind, OperationStep, VolumeOperation
from swarmlet.workloads.controllers.census import list_services
from tests.features.deployments.simulation.deployments import DeploymentId
from tests.features.deployments.simulation.hosts import Behaviour, ServiceHost
from tests.features.volumes.core.simulation import STACK, Violation

if TYPE_CHECKING:
    from tests.features.deployments.simulation.cluster import ReleaseSimulation

CLONE = StackName("copy")
"""The clone that the operator makes."""
IDLE_WAIT_S_MAX = 15
"""How long a reboot may wait while nothing else is going on."""
INTERNAL_OFFER = re.compile(r"'swarmlet [^']*\b(rehearsal|restore-test)--[^']*'")
DEPLOYMENT_PROMISE = "goes ahead by itself"
RISK_PROMISE = "when the data is back"


class Invariants:
    """Each method raises `Violation`."""

    def __init__(self, simulation: "ReleaseSimulation") -> None:
        self._sim = simulation
        self.acknowledged_writes: set[int] = set()
        self.approvals: set[tuple[DeploymentId, str]] = set()
        """The deployment and the risk of each approval that the operator has sent."""
        self.announced_restores: set[DeploymentId] = set()
        """The restores whose plan has stated a loss."""
        self.cancelled_ids: set[DeploymentId] = set()
        self._activated_ids: set[DeploymentId] = set()
        self._once_healthy_ids: set[DeploymentId] = set()
        self._promised_risks: dict[DeploymentId, set[str]] = {}
        """The risks that will not keep a deployment held once the data is back, according to a message."""
        self._lost_writes: set[int] = set()
        """The acknowledged writes that the transaction being committed discards."""
        self._reboot_idle_since: float | None = None
        self._planned_places: set[tuple[str, str]] = set()
        self._have_places_changed = False

    def check_commit(self, before: ClusterState) -> None:
        state = self._sim.state
        earlier_deployments = before.deployments.get(STACK, {})
        for number, stored in state.deployments.get(STACK, {}).items():
            earlier = earlier_deployments.get(number)
            if earlier is not None and earlier.value.status is DeploymentStatus.RESTORING:
                self._check_restore(earlier.value)
            if earlier is None or earlier.revision != stored.revision:
                self._check_change(before, earlier.value if earlier else None, stored.value)
        if self._lost_writes:
            raise Violation("acknowledged writes are lost without a restore of the stack")

        current = state.current_deployment(STACK)
        if current is not None and current.value.status is DeploymentStatus.SNAPSHOTTING:
            # An inherited service still has the earlier deployment's revision, which was allowed to start.
            names = current.value.changed.keys() - set(current.value.inherited)
            if not all(service.hold for service in list_services(state, STACK) if service.spec.name in names):
                raise Violation("a service is not held until the snapshot")
        self._check_reboot(before)

    def check_end(self) -> None:
        sim = self._sim
        sim.step(5)  # a held deployment may be about to be planned again
        sim.settle()
        for stored in sim.deployments.list_deployments():
            deployment = stored.value
            open_ids = {risk.id for risk in deployment.unapproved_risks}
            broken_ids = open_ids & self._promised_risks.get(DeploymentId.of(deployment), set())
            if deployment.status is DeploymentStatus.HELD and broken_ids:
                raise Violation(f"a promise is broken: the data is back, but {min(broken_ids)} holds the deployment")

        restic = sim.backups.restic
        if left_ids := restic.locks.keys() - restic.orphaned_ids:
            raise Violation(f"a lock is left behind by a cancelled restic: {restic.locks[min(left_ids)]}")
        lock_errors = [error for error in sim.backups.errors if "locked" in error]
        if lock_errors and not restic.orphaned_ids and not sim.has_had_partition:
            raise Violation(f"a backup has failed although every agent has lived: {lock_errors[0]}")

    def check_message(self, message: str) -> None:
        if offer := INTERNAL_OFFER.search(message):
            raise Violation(f"a message offers an internal name: {offer.group()}")

    # Deployments

    def check_replacement(self, operation: VolumeOperation, required: Mapping[VolumeId, Mapping[int, float]]) -> None:
        """Note the acknowledged writes that a finished operation replaces."""
        if operation.kind is OperationKind.RESTORE and operation.stack == STACK:
            for ref in operation.volumes:
                present_writes = self.acknowledged_writes.intersection(required[ref.id])
                self._lost_writes |= present_writes.difference(self._sim.restored_files[operation.id, ref.id])

    def _check_restore(self, restore: Deployment) -> None:
        state = self._sim.state
        are_done = {state.volume_operations[id_].value.step is OperationStep.DONE for id_ in restore.operations}
        is_applied = STACK in state.stacks and state.stacks[STACK].value.deployment == restore.number
        if are_done != {is_applied}:
            raise Violation("a restore has changed only a part of the stack")
        if self._lost_writes and DeploymentId.of(restore) not in self.announced_restores:
            raise Violation(f"a restore by the {restore.origin} has lost acknowledged writes unannounced")
        self._lost_writes = set()
        self._sim.seen[f"data restored by the {restore.origin}"] += is_applied

    def _check_change(self, before: ClusterState, earlier: Deployment | None, deployment: Deployment) -> None:
        self._check_texts(deployment)
        if deployment.is_activated and not (earlier and earlier.is_activated):
            self._check_activation(earlier, deployment)
        if earlier and earlier.status is DeploymentStatus.SNAPSHOTTING and deployment.has_started:
            self._check_snapshots(earlier)
        if earlier and earlier.status is deployment.status:
            return

        sim = self._sim
        sim.seen[f"deployment {deployment.status}"] += 1
        if deployment.status is DeploymentStatus.HEALTHY:
            self._check_health(before, deployment)
            self._once_healthy_ids.add(DeploymentId.of(deployment))
        elif deployment.status is DeploymentStatus.ROLLED_BACK:
            rollback = sim.state.deployments[STACK][deployment.rolled_back_by].value
            if DeploymentId.of(rollback) not in self._once_healthy_ids:
                raise Violation("a deployment is rolled back without a healthy rollback")
        elif deployment.status.is_failure and deployment.has_started and not self._has_excuse(deployment):
            raise Violation(f"a working release has failed without a fault: {deployment.reason}")

    def _has_excuse(self, deployment: Deployment) -> bool:
        behaviours = {Behaviour.of(spec.template.image) for spec in deployment.services.values()}
        is_cancelled = DeploymentId.of(deployment) in self.cancelled_ids
        return self._sim.has_had_fault or is_cancelled or Behaviour.CRASHING in behaviours

    def _check_texts(self, deployment: Deployment) -> None:
        report = deployment.binding_report
        texts = [deployment.reason, *deployment.notes, *(risk.text for risk in deployment.risks)]
        texts += [report.summary, *report.diagnosis] if report else []
        self.check_message("\n".join(texts))
        if deployment.status is not DeploymentStatus.HELD:
            return

        promised_ids = set()
        for risk in deployment.unapproved_risks:
            if DEPLOYMENT_PROMISE in risk.text:
                promised_ids.update(other.id for other in deployment.unapproved_risks)
            elif RISK_PROMISE in risk.text:
                promised_ids.add(risk.id)
        # A rehearsal that is repeated may meet another obstacle, which the message then names.
        self._promised_risks[DeploymentId.of(deployment)] = promised_ids | self._list_unkept_promises(deployment)

    def _list_unkept_promises(self, deployment: Deployment) -> set[str]:
        """Return the risks about which an earlier plan has made a promise, unless their rehearsal was repeated."""
        earlier_ids = self._promised_risks.get(DeploymentId.of(deployment), set())
        rehearsal_count = sum(change.status is DeploymentStatus.REHEARSING for change in deployment.timeline)
        return earlier_ids - {f"{RiskKind.NOT_REHEARSED}:{STACK}"} if rehearsal_count > 1 else earlier_ids

    def _check_activation(self, earlier: Deployment | None, deployment: Deployment) -> None:
        id_ = DeploymentId.of(deployment)
        if id_ in self._activated_ids or (earlier and earlier.status.is_outcome):
            raise Violation("a deployment is activated twice, or after its end")
        if any((id_, risk.id) not in self.approvals for risk in deployment.risks):
            raise Violation("a deployment is activated with an unapproved risk")
        self._activated_ids.add(id_)
        self._sim.seen["deployment activated after an approval"] += bool(deployment.risks)
        self._sim.seen["update activated"] += deployment.origin is Origin.UPDATE

    def _check_snapshots(self, deployment: Deployment) -> None:
        for name, ref in deployment.snapshots.items():
            if all(ref.name not in host.copy(ref.volume).snapshots for host in self._sim.hosts.values()):
                raise Violation(f"a deployment starts without the snapshot of {name}")

    def _check_health(self, before: ClusterState, deployment: Deployment) -> None:
        for service in list_services(before, STACK):
            rollout = before.rollouts.get(service.id)
            is_done = rollout and (rollout.value.revision, rollout.value.state) == (service.revision, RolloutState.DONE)
            is_working = is_done and Behaviour.of(service.spec.template.image) is not Behaviour.CRASHING
            is_awaited = service.spec.name in deployment.changed
            is_other_spec = service.spec != deployment.services[service.spec.name]
            if is_other_spec or service.hold or (is_awaited and not is_working):
                raise Violation("a deployment is healthy while its services are not")

    # Reboots

    def check_reboot_wait(self, reboot: Reboot | None) -> None:
        """`reboot` is the one in progress, if the rest of the cluster has settled."""
        now = self._sim.now
        if reboot is None or reboot.step is not RebootStep.WAITING:
            self._reboot_idle_since = None
        elif self._reboot_idle_since is None:
            self._reboot_idle_since = now
        elif now - self._reboot_idle_since > IDLE_WAIT_S_MAX:
            raise Violation(f"a reboot waits for something that cannot come: {reboot.activity}")

    def check_shutdown(self, host: ServiceHost, reboot: Reboot) -> None:
        for task in (container.task for container in host.containers.values()):
            is_unannounced = stack_of(task.service) == STACK and task.service not in reboot.accepted_downtime
            stored = self._sim.state.tasks.get(task.id)
            if is_unannounced and stored and stored.value.may_start and task.volumes and not self._sim.has_had_fault:
                raise Violation(f"a reboot takes {task.service} down, which its plan has not said")

    def _check_reboot(self, before: ClusterState) -> None:
        sim = self._sim
        was_active = before.reboot is not None and before.reboot.value.is_active
        if sim.state.reboot is None or not (was_active or sim.reboots.active):
            return
        if not was_active:
            self._planned_places = self._list_places()
            self._have_places_changed = False
        self._have_places_changed |= not self._list_places() <= self._planned_places

        reboot = sim.state.reboot.value
        if not reboot.is_active:
            sim.seen["reboot failed" if reboot.failure else "reboot done"] += 1
        if reboot.failure and not (sim.has_had_fault or self._have_places_changed or self._has_crashing_service()):
            raise Violation(f"a reboot has failed for a reason that its plan could foresee: {reboot.failure}")

    def _list_places(self) -> set[tuple[str, str]]:
        """Return each service that a user has deployed, with each node that has one of its volumes."""
        state = self._sim.state
        places = set()
        for service in (*list_services(state, STACK), *list_services(state, CLONE)):
            for mount in service.spec.template.mounts:
                if volume := state.volumes.get(mount.source):
                    places.add((service.id, volume.value.node))
        return places

    def _has_crashing_service(self) -> bool:
        images = [service.spec.template.image for service in list_services(self._sim.state, STACK)]
        return Behaviour.CRASHING in map(Behaviour.of, images)
