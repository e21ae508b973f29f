"""The schedules: what the operator requests when, and which faults strike."""

from itertools import product

from typing_extensions import override

from swarmlet.features.deployments.undo.restores import RestoreIntent
from swarmlet.features.deployments.undo.timeline import Selector
from swarmlet.model.deployments import Deployment, DeploymentStatus
from swarmlet.model.transaction import Transaction, Versioned
from swarmlet.model.volumes import OperationStep
from tests.features.deployments.simulation.cluster import ReleaseSimulation
from tests.features.deployments.simulation.operations import FILES, Operation
from tests.features.volumes.core.modelled_disk import Files
from tests.features.volumes.core.simulation import SETTLING_S, STACK, Violation

PAIRS = list(product(Operation, repeat=2))
PAIR_STRIDE = 47
"""It shares no factor with the number of pairs, so consecutive seeds differ in both operations and reach every pair."""
BACKUP_OPERATIONS = {Operation.BACKUP, Operation.PRUNE}
COLLISION_FAULTS = ("", "", "elect", "power", "power", "kill", "cut")
WAIT_S_MAX = 14
WAIT_EVENTS_MAX = 14
STORM_FAULTS = ("power", "power", "kill", "kill", "cut", "cut", "full", "mute", "lag", "flaky", "elect", "blackout")
STORM_S = 70
RESTORE_STEPS = (
    (DeploymentStatus.RESTORING, OperationStep.PREPARING),
    (DeploymentStatus.RESTORING, OperationStep.STOPPING),
    (DeploymentStatus.STOPPING, ""),
    (DeploymentStatus.ROLLING_OUT, ""),
    (DeploymentStatus.HEALTHY, ""),
)
"""The statuses of a restore, each with the step of its volume operations."""
INTERRUPTIONS = ("power", "kill", "cut", "elect", "blackout", "cancel")


class Collision(ReleaseSimulation):
    """An operation that begins during another one, with at most one change of leader or loss of a node."""

    def __init__(self, seed: int, pair: tuple[Operation, Operation] | None = None, fault: str | None = None) -> None:
        """`fault` is one of `COLLISION_FAULTS`. By default the seed chooses it, and the pair."""
        super().__init__(seed)
        self._pair = pair or PAIRS[seed * PAIR_STRIDE % len(PAIRS)]
        self._fault = self.rng.choice(COLLISION_FAULTS) if fault is None else fault

    @override
    def play(self) -> None:
        if {Operation.RESTORE, Operation.ROLLBACK}.intersection(self._pair):
            self.operator.deploy()
            self.settle()
        if BACKUP_OPERATIONS.intersection(self._pair) or self.rng.random() < 0.1:
            self.add_destination()
        if Operation.PRUNE in self._pair:
            self.operator.back_up()
            self.settle()

        first, second = self._pair
        self.log.append(f"      {first}, and then {second}")
        self.operator.begin(first)
        is_fault_first = self.rng.random() < 0.3
        if is_fault_first:
            self._strike()
        self._wait()
        self.operator.begin(second)
        if not is_fault_first:
            self._strike()

    def _wait(self) -> None:
        """Wait for some seconds, or until right after a transaction, where the short stages of an operation are."""
        if self.rng.random() < 0.4:
            self.step(self.rng.randint(1, WAIT_S_MAX))
            return
        event_count = len(self.log) + self.rng.randint(1, WAIT_EVENTS_MAX)
        for _ in range(WAIT_S_MAX):
            if len(self.log) < event_count:
                self.step()

    def _strike(self) -> None:
        if self._fault:
            self._wait()
            self.inject(self._fault, self.rng.choice((self.leader, self.volume().node, self.volume(FILES).node)))


class Storm(ReleaseSimulation):
    """Many requests, approvals and cancellations, with faults at random and right after a deployment's steps."""

    @override
    def play(self) -> None:
        if self.rng.random() < 0.5:
            self.add_destination()
        self.is_faulty = True
        operations = (*Operation, Operation.DEPLOY, Operation.DEPLOY, Operation.RESTORE)
        for _ in range(STORM_S):
            if self.rng.random() < 0.03:
                self.inject(self.rng.choice(STORM_FAULTS), self.rng.choice([self.volume().node, *self.hosts]))
            if self.rng.random() < 0.12:
                self.operator.begin(self.rng.choice(operations))
            self.operator.approve_or_cancel()
            statuses = self._list_statuses()
            self.step()
            if self._list_statuses() != statuses and self.rng.random() < 0.05:
                self.inject(self.rng.choice(("kill", "power")), self.rng.choice((self.leader, self.volume().node)))

    def _list_statuses(self) -> list[DeploymentStatus]:
        return [stored.value.status for stored in self.deployments.list_deployments()]


class RepeatedRestore(ReleaseSimulation):
    """A restore that a fault interrupts while an impatient user keeps repeating it. It has the result of one run."""

    def __init__(self, seed: int, step: int | None = None, fault: str | None = None) -> None:
        """`step` is an index into `RESTORE_STEPS`, and `fault` one of `INTERRUPTIONS`. By default both are random."""
        self._interruption: tuple[tuple[str, str], str] | None = None
        self._restored_data: list[dict[str, Files]] = []
        """The data of all volumes right after each commit of a restore."""
        super().__init__(seed)
        self._step = self.rng.choice(RESTORE_STEPS) if step is None else RESTORE_STEPS[step]
        self._fault = fault or self.rng.choice(INTERRUPTIONS)

    @override
    def play(self) -> None:
        self.step(10)
        self.operator.deploy()
        self.settle()
        damaged_at = self.inputs.now
        self.step(10)
        first, release = (stored.value for stored in self.deployments.list_deployments())
        expected_data = {}
        for name, ref in release.snapshots.items():
            expected_data[name] = self.hosts[self.volume(name).node].copy(ref.volume).snapshots[ref.name]

        # With `at`, the same words mean a later time at each repeat, by when the replaced data is a restore point too.
        uses_time = self.rng.random() < 0.5
        age_s = self.inputs.now - damaged_at

        def build_request() -> Transaction:
            selector = (
                Selector(at=self.inputs.now - age_s, at_words="a moment ago") if uses_time else Selector(before=2)
            )
            return self.operator.build_restore(RestoreIntent(STACK, selector))

        self._interruption = self._step, self._fault
        repeats_left = 3
        for _ in range(SETTLING_S):
            # The user asks until it has worked, and then three more times.
            if self.has_leader and self.rng.random() < 0.3:
                repeats_left -= bool(self._restored_data)
                self.operator.request(build_request)
            self.step()
            if not repeats_left:
                break
        self.settle()
        self.operator.request(build_request)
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
        restores = [stored for stored in self.deployments.list_deployments() if stored.value.is_restore]
        if not restores or before is None:
            return True
        stored = max(restores, key=lambda stored: stored.value.number)
        restore = stored.value
        if restore.position > before.value.position:
            self._restored_data.append({name: self.find_files(name) for name in (*self.names, FILES)})

        operation_steps = {self.state.volume_operations[id_].value.step for id_ in restore.operations}
        if self._interruption and self._interruption[0] == (restore.status, min(operation_steps, default="")):
            _, fault = self._interruption
            self._interruption = None
            self._interrupt(stored, fault)
        return True

    def _interrupt(self, restore: Versioned[Deployment], fault: str) -> None:
        if fault == "cancel":
            self.operator.cancel(restore)
        else:
            self.inject(fault, self.rng.choice((self.leader, self.volume().node, self.volume(FILES).node)))


def create_schedule(seed: int) -> ReleaseSimulation:
    return (Collision, Collision, Collision, Collision, Storm, Storm, RepeatedRestore)[seed % 7](seed)
