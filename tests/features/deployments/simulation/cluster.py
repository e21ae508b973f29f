"""The simulated cluster: the leader's loop over the real cores, and the test for whether all has settled."""

from collections.abc import Iterable, Mapping

from msgspec.structs import replace
from typing_extensions import override

from swarmlet.features.clones.lifecycle import advance_clones
from swarmlet.model.backups import DEFAULT_REPOSITORY, BackupRepository
from swarmlet.model.deployments import DeploymentStatus
from swarmlet.model.identity import NodeIdentity, NodeRole
from swarmlet.model.ids import NodeId, ServiceId, VolumeId, stack_of
from swarmlet.model.objects import NodeStatus, Task
from swarmlet.model.observed import Liveness, ServiceProblem
from swarmlet.model.releases.features import FeatureLevel
from swarmlet.model.releases.versions import SUPPORTED_LEVEL
from swarmlet.model.secrets import Ciphertext, DataKeyId
from swarmlet.model.transaction import Transaction, build_write
from swarmlet.model.volumes import CopyRole, OperationStep, VolumeOperation, VolumeOptions
from swarmlet.workloads.controllers.census import list_services
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.reconcile import reconcile
from tests.features.deployments.simulation.backups import BackupShell
from tests.features.deployments.simulation.deployments import DeploymentShell
from tests.features.deployments.simulation.hosts import Behaviour, ServiceHost
from tests.features.deployments.simulation.invariants import Invariants
from tests.features.deployments.simulation.operations import FILES, Operator
from tests.features.deployments.simulation.reboots import RebootShell
from tests.features.deployments.simulation.restic_program import URL
from tests.features.volumes.core.modelled_disk import Files
from tests.features.volumes.core.modelled_host import Host
from tests.features.volumes.core.simulation import STACK, START, Simulation
from tests.workloads.controllers.controllers_builders import NO_KEYS

DELAY_PROBABILITY = 0.15
"""How often a transaction arrives a round late, perhaps through the next leader."""


class ReleaseSimulation(Simulation):
    """A cluster with one stack: `app` writes to one or two volumes, `files` to one on another node, and `web` to none.

    A subclass is a schedule, and implements `play`. Nothing happens at random except delays, unless it says so.
    """

    def __init__(self, seed: int, *, replicas: tuple[int, ...] = ()) -> None:
        self.has_had_fault = False
        self.has_had_partition = False
        self.invariants = Invariants(self)
        self.operator = Operator(self)
        self.deployments = DeploymentShell(self)
        self.backups = BackupShell(self)
        self.reboots = RebootShell(self)
        self._service_problems: Mapping[ServiceId, ServiceProblem] = {}
        self._inputs: ReconcileInput | None = None
        super().__init__(seed, replicas=replicas or ((1,), (1,), (1, 1), (2,), (2, 2))[seed % 5], is_scripted=True)
        self._has_clients = self.rng.random() < 0.6

    @override
    def run(self) -> None:
        try:
            self.operator.deploy()
            self.settle()
            self.play()
            self.is_faulty = False
            self.settle()
            self.invariants.check_end()
        finally:
            self.backups.restic.close()

    def play(self) -> None:
        raise NotImplementedError

    @override
    def step(self, seconds: int = 1) -> None:
        for _ in range(seconds):
            super().step()
            self.backups.step_nodes()
            self.reboots.step_nodes()

    def add_destination(self) -> None:
        """Give the cluster a backup repository, and wait for the first backup and its test."""
        access = Ciphertext(by=DataKeyId("key"), text="")
        assert self.commit(build_write(BackupRepository(name=DEFAULT_REPOSITORY, url=URL, access=access), None))
        self.step(3)
        self.settle()

    def draw_upload_s(self) -> float:
        return self.rng.choice((2, 10, 25)) if self.operator.has_begun else 1

    def find_files(self, name: str) -> Files:
        return self._find_primary_files(self.volume(name)) or ()

    @override
    def _deploy(self, replicas: tuple[int, ...]) -> None:
        self.service_hosts = {node: ServiceHost(self, node) for node in map(NodeId, "abc")}
        self.hosts = dict(self.service_hosts)
        self.commit(build_write(FeatureLevel(level=SUPPORTED_LEVEL), None))
        for node in self.hosts:
            self.commit(build_write(NodeIdentity(node=node, name=node, role=NodeRole.VOTER, keys=NO_KEYS), None))
        super()._deploy(replicas)

        fields = {"name": FILES, "id": VolumeId(FILES), "node": NodeId("b"), "options": VolumeOptions()}
        files = self.volume().model_copy(update=fields)
        copy = self.hosts[files.node].copy(files.id)
        copy.epoch, copy.role, copy.data = 1, CopyRole.PRIMARY, (0,)
        self._required[files.id] = {0: START - 1}
        self.commit(build_write(files, None))

    @override
    def _update_service(self) -> None:
        """The operator deploys the services."""

    # The leader

    @property
    def leader(self) -> NodeId:
        return self._leader

    @property
    def term(self) -> int:
        return self._term

    def transfer_leadership(self, successor: NodeId) -> None:
        self._leader = successor
        self._term += 1

    @property
    @override
    def inputs(self) -> ReconcileInput:
        known = self._inputs
        is_same_state = known is not None and known.state is self.state and known.observed is self.observed
        now = self.now + self._leader_offset_s
        if known is not None and is_same_state and (known.now, known.leader) == (now, self._leader):
            return known
        failed_nodes = frozenset(node for node in self.hosts if self.observed.liveness(node) is Liveness.DEAD)
        powered_nodes = {node for node, host in self.hosts.items() if self.now >= max(host.off_until, host.cut_until)}
        self._inputs = replace(
            super().inputs,
            voters=frozenset(self.hosts),
            leader=self._leader,
            failed_nodes=failed_nodes,
            hosts_without_agent=failed_nodes & powered_nodes,
        )
        return self._inputs

    def propose(self, transaction: Transaction) -> None:
        """Submit a transaction that may arrive now, late, or both."""
        if self.rng.random() > DELAY_PROBABILITY:
            self.commit(transaction)
            if self.rng.random() > DELAY_PROBABILITY:
                return
        if transaction.compares:
            self._proposed.append(transaction)

    def propose_all(self, transactions: Iterable[Transaction], faults: Mapping[str, Exception]) -> None:
        for fault in faults.values():
            raise fault
        for transaction in transactions:
            self.propose(transaction)

    @override
    def commit(self, transaction: Transaction) -> bool:
        before = self.state
        if not super().commit(transaction):
            return False
        self.invariants.check_commit(before)
        return True

    @override
    def _lead(self) -> None:
        super()._lead()
        self.operator.act()
        self.deployments.lead()
        clones = advance_clones(self.inputs)
        self.propose_all(clones.transactions, clones.faults)
        self.backups.lead()
        self.reboots.lead()

    @override
    def _update_nodes(self) -> None:
        """The reconciler does that."""

    @override
    def _update_tasks(self) -> None:
        result = reconcile(self.inputs)
        self._service_problems = result.problems
        if all(map(self.commit, result.node_transactions)):
            for transactions in result.service_transactions.values():
                all(map(self.commit, transactions))  # a conflict ends that service's round
            self.propose_all(result.independent_transactions, {})

    @override
    def _gossip(self) -> None:
        super()._gossip()
        leader = replace(self.observed.nodes[self._leader], problems=self._service_problems)
        self.observed = replace(self.observed, nodes={**self.observed.nodes, self._leader: leader})

    # Nodes and faults

    @override
    def inject(self, fault: str, node: NodeId, duration_s: float | None = None) -> None:
        self.has_had_fault = True
        self.has_had_partition |= fault in ("cut", "lag")
        self.disturb(fault, node, duration_s)

    def disturb(self, fault: str, node: NodeId, duration_s: float | None) -> None:
        """Do what a fault does. A planned reboot does the same, but excuses no failure."""
        if fault in ("power", "kill"):
            self.service_hosts[node].boot_count += fault == "power"
            self.backups.restic.kill_processes(node)
        super().inject(fault, node, duration_s)

    def _has_deleted_volume(self, task: Task) -> bool:
        """Return whether a task belongs to a removed clone. Its node may not have heard of that yet."""
        return any(ref.id in self._deleted for ref in task.volumes.values())

    @override
    def check_mount(self, host: Host, task: Task) -> None:
        if not self._has_deleted_volume(task):
            super().check_mount(host, task)

    @override
    def write(self, host: Host, task: Task) -> None:
        assert isinstance(host, ServiceHost)
        if self._has_deleted_volume(task):
            return
        super().write(host, task)
        if self._has_clients and stack_of(task.service) == STACK and task.volumes and host.is_ready(task):
            host.served_ids.add(task.id)
            for ref in task.volumes.values():
                self.invariants.acknowledged_writes.update((host.copy(ref.id).data or ())[-1:])

    @override
    def _on_step(self, operation: VolumeOperation) -> None:
        self.restored_files |= self.backups.find_restored_files(operation)
        if operation.step is OperationStep.DONE:
            self.invariants.check_replacement(operation, self._required)
        is_faulty, self.is_faulty = self.is_faulty, False  # the schedule chooses the faults
        super()._on_step(operation)
        self.is_faulty = is_faulty

    # The end

    @override
    def _find_unsettled(self) -> str:
        unsettled = (
            self.operator.find_unsettled()
            or self._find_unsettled_deployment()
            or self.backups.find_unsettled()
            or self._find_leftover()
            or super()._find_unsettled()
        )
        self.invariants.check_reboot_wait(None if unsettled else self.reboots.active)
        return unsettled or ("a reboot has not ended" if self.reboots.active else "")

    def _find_unsettled_deployment(self) -> str:
        for stored in self.deployments.list_deployments():
            if not stored.value.status.is_outcome and stored.value.status is not DeploymentStatus.HELD:
                return f"deployment {stored.value.number} is {stored.value.status}"
        current = self.state.current_deployment(STACK)
        for service in list_services(self.state, STACK):
            assert current is not None
            # Without a healthy deployment to return to, each failed service returns to its own last revision.
            may_differ = current.value.status.is_failure and self.state.last_healthy_deployment(current.value) is None
            if service.spec != current.value.services[service.spec.name] and not may_differ:
                return "the stack is not at one deployment"
            if service.hold:
                return f"{service.id} is still on hold"
        return ""

    def _find_leftover(self) -> str:
        state = self.state
        if any(stored.value.status is not NodeStatus.UP for stored in state.nodes.values()):
            return "a node is not up"
        if state.clones or any(stored.value.stack != STACK for stored in state.volumes.values()):
            return "a clone is left"
        if not self.reboots.active and any(stored.value.reboot_step for stored in state.nodes.values()):
            return "a node is still marked for a reboot"
        return ""

    @override
    def _is_service_running(self) -> bool:
        """Return whether each service has exactly one container, of its present revision."""
        expected = sorted((service.id, service.revision) for service in list_services(self.state, STACK))
        running = []
        for host in self.service_hosts.values():
            for task in (container.task for container in host.containers.values()):
                if not host.is_ready(task) and Behaviour.of(task.template.image) is not Behaviour.CRASHING:
                    return False
                running.append((task.service, task.revision))
        current = self.state.current_deployment(STACK)
        # A failed deployment that could not be rolled back may keep some old tasks.
        return sorted(running) == expected or (current is not None and current.value.status is DeploymentStatus.FAILED)
