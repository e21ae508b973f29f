"""The shell of deployments: plans, rehearsals, and the nodes' answers about traffic."""

from collections.abc import Generator, Iterator
from typing import TYPE_CHECKING, NamedTuple

from swarmlet.cluster.pki.vault import Vault
from swarmlet.errors import SwarmletError
from swarmlet.features.clones.endpoints import CloneRequest
from swarmlet.features.clones.requests import plan_clone
from swarmlet.features.clones.stack_copies import CopyRequest, SourceCluster, StackCopier
from swarmlet.features.deployments import rehearsal
from swarmlet.features.deployments.core import obstacles
from swarmlet.features.deployments.core.progress import advance_deployments
from swarmlet.features.deployments.plan.core import Plan
from swarmlet.features.deployments.stages.awaited_data import REHEARSAL_ATTEMPTS_MAX
from swarmlet.features.deployments.undo import traffic
from swarmlet.features.rehearsals.core import verdicts
from swarmlet.model.clone_purposes import ClonePurpose, name_temporary_clone
from swarmlet.model.clones import CloneStep
from swarmlet.model.deployments import Deployment, DeploymentStatus, WatchStep
from swarmlet.model.ids import NodeId, StackName, service_id, stack_of
from swarmlet.model.spec import StackSpec
from swarmlet.model.traffic import TrafficReport
from swarmlet.model.transaction import Transaction, Versioned, build_write, merge_all
from swarmlet.model.volumes import VOLUME_OPERATIONS
from swarmlet.workloads.admission import AdmissionContext, AdmissionError
from swarmlet.workloads.controllers.stacks.commands import Release, build_stack_removal
from swarmlet.workloads.controllers.stacks.deployments import find_blocking_deployment
from swarmlet.workloads.controllers.stacks.lifecycle import build_end
from tests.features.deployments.plan.plan_builders import make_plan, pass_gate
from tests.features.volumes.core.simulation import STACK

if TYPE_CHECKING:
    from tests.features.deployments.simulation.cluster import ReleaseSimulation

SILENCE_S = 10
"""How long the leader waits for the client of a build."""


class DeploymentId(NamedTuple):
    """Numbers start again when a stack is removed."""

    number: int
    created_at: float

    @classmethod
    def of(cls, deployment: Deployment) -> "DeploymentId":
        return cls(deployment.number, deployment.created_at)


class DeploymentShell:
    def __init__(self, simulation: "ReleaseSimulation") -> None:
        self._sim = simulation
        self.requests: dict[DeploymentId, StackSpec] = {}
        self._rehearsals: dict[tuple[DeploymentId, int], Iterator[None]] = {}
        """By deployment and term, since each leader starts again."""
        self._watch_began_at = 0.0

    def list_deployments(self) -> list[Versioned[Deployment]]:
        return list(self._sim.state.deployments.get(STACK, {}).values())

    def lead(self) -> None:
        sim = self._sim
        earlier_rehearsals, self._rehearsals = self._rehearsals, {}
        for stored in self.list_deployments():
            deployment = stored.value
            key = (DeploymentId.of(deployment), sim.term)
            is_blocked = find_blocking_deployment(sim.state, STACK) is not None
            if sim.state.revision_of(stored.key) != stored.revision:
                continue
            if deployment.status is DeploymentStatus.BUILDING and sim.inputs.now - deployment.created_at > SILENCE_S:
                sim.propose(build_end(sim.state, stored, DeploymentStatus.FAILED, sim.inputs.now, "its client is gone"))
            elif deployment.status is DeploymentStatus.QUEUED and not is_blocked:
                self._plan_again(stored)
            elif deployment.status is DeploymentStatus.REHEARSING and (key in earlier_rehearsals or not is_blocked):
                self._rehearsals[key] = earlier_rehearsals.get(key) or self._rehearse(deployment.number)
                next(self._rehearsals[key], None)

        self._answer_inquiry()
        decisions = advance_deployments(sim.inputs)
        sim.propose_all(decisions.transactions, decisions.faults)

    def build_plan(self, deployment: Deployment) -> Transaction:
        """Return what the planner and the gate decide for a deployment. Raises `AdmissionError`."""
        return pass_gate(self._plan(deployment))

    def build_clone(self, name: str, ttl_s: float) -> Transaction:
        """Return the transaction that clones the stack. Raises `AdmissionError`."""
        sim = self._sim
        planned = plan_clone(sim.inputs, STACK, CloneRequest(name=name, ttl_s=ttl_s, has_routes=False), "ada")
        copy = self._create_copier().build_copy(SourceCluster(sim.state, Vault()), planned)
        keys = [key for key in copy.final_values() if key.startswith(VOLUME_OPERATIONS)]
        ids = tuple(key.removeprefix(VOLUME_OPERATIONS) for key in keys)
        assert planned.clone is not None
        return copy.merge(build_write(planned.clone.model_copy(update={"operations": ids}), None))

    def _plan(self, deployment: Deployment) -> Plan:
        # Modelled snapshots have no time, so a restore by time could choose one from before the first deployment.
        snapshot = None if self._sim.state.current_deployment(STACK) else False
        return make_plan(self._sim.inputs, self.requests[DeploymentId.of(deployment)], deployment, snapshot=snapshot)

    def _create_copier(self) -> StackCopier:
        return StackCopier(self._sim.inputs, Vault(), None, AdmissionContext(is_copy=True))

    def _plan_again(self, stored: Versioned[Deployment]) -> None:
        sim = self._sim
        try:
            sim.propose(self.build_plan(stored.value))
        except AdmissionError as error:
            sim.propose(build_end(sim.state, stored, DeploymentStatus.FAILED, sim.inputs.now, str(error)))

    def _answer_inquiry(self) -> None:
        sim = self._sim
        current = sim.state.current_deployment(STACK)
        inquiry = traffic.find_inquiry(sim.inputs, current.value) if current else None
        if current is None or current.value.watch is None or inquiry is None:
            return
        if current.value.watch.step is WatchStep.STARTING:
            self._watch_began_at = sim.now
        reports = {node: self._report_traffic(node) for node in inquiry.nodes if sim.hosts[node].is_reachable}
        sim.commit(traffic.build_answer(sim.inputs, current, inquiry, traffic.Answers(reports, {})))

    def _report_traffic(self, node: NodeId) -> TrafficReport:
        host = self._sim.service_hosts[node]
        if host.killed_until > self._watch_began_at:
            return TrafficReport(gap="its agent has restarted")
        has_served = any(host.started_at[id_] >= self._watch_began_at for id_ in host.served_ids)
        return TrafficReport(peers={service_id(STACK, "app"): ["192.0.2.1"]} if has_served else {})

    # Rehearsals. Each `yield` waits for the leader's next round.

    def _rehearse(self, number: int) -> Iterator[None]:
        sim = self._sim
        evidence = verdicts.Evidence()
        try:
            evidence.failure = yield from self._try_release(number)
        except obstacles.Obstacle as obstacle:
            evidence.obstacles.append(str(obstacle))
        except SwarmletError as error:
            evidence.obstacles.append("A step on the clone has failed.")
            evidence.diagnosis.append(str(error))
        stored = sim.state.deployments[STACK][number]
        report = verdicts.build_report(evidence)
        assert sim.commit(rehearsal.build_report_record(sim.inputs, stored, report, None))

    def _try_release(self, number: int) -> Generator[None, None, str]:
        """Start the current release on a clone and then the new one, and return the latter's failure."""
        sim = self._sim
        name = self._create_rehearsal_clone(sim.state.deployments[STACK][number])
        nodes: set[NodeId] = set()
        if (yield from self._await_outcome(name, nodes)):
            raise obstacles.Obstacle("The current release does not work in the clone.")

        after = self._plan(sim.state.deployments[STACK][number].value).request.after
        request = CopyRequest(STACK, name, backups={}, clone=sim.state.clones[name].value, release=Release("ada"))
        assert sim.commit(self._create_copier().build_update(SourceCluster(after, Vault()), request))
        return (yield from self._await_outcome(name, nodes))

    def _create_rehearsal_clone(self, stored: Versioned[Deployment]) -> StackName:
        sim = self._sim
        earlier = stored.value.rehearsal
        assert earlier is not None
        if earlier.attempts >= REHEARSAL_ATTEMPTS_MAX:
            raise obstacles.Obstacle("It was interrupted too often.")
        name = name_temporary_clone(ClonePurpose.REHEARSAL, STACK, str(sim.next_id()))
        attempt = earlier.model_copy(update={"clone": name, "attempts": earlier.attempts + 1})
        steps = [self.build_clone(name, ttl_s=1800), stored.build_update(rehearsal=attempt)]
        if earlier.clone in sim.state.stacks:
            steps.append(build_stack_removal(sim.state, StackName(earlier.clone)))
        assert sim.commit(merge_all(steps, f"rehearse on {name}"))
        return name

    def _await_outcome(self, name: StackName, nodes: set[NodeId]) -> Generator[None, None, str]:
        """Wait for a clone's deployment, and return its failure. Adds to the `nodes` that the clone has used."""
        while True:
            yield
            state = self._sim.state
            current = state.current_deployment(name)
            if current is None:
                raise obstacles.Obstacle("Its clone was removed.")
            nodes.update(stored.value.node for stored in state.tasks.values() if stack_of(stored.value.service) == name)
            nodes.update(volume.node for volume in state.volumes_of_stack(name))
            clone = state.clones[name].value
            if obstacle := obstacles.find_lost_node(self._sim.inputs, nodes) or clone.error:
                raise obstacles.Obstacle(obstacle)
            if clone.step is CloneStep.CREATED and current.value.status.is_outcome:
                return "" if current.value.status is DeploymentStatus.HEALTHY else f"{current.value.reason}."
