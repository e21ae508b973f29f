"""Decide what absent nodes and a lost quorum do to each service. The API's views, `status` and the alerts share this.

Everything here is one node's view. A node without a quorum cannot tell dead peers from its own isolation.
"""

from collections.abc import Collection, Iterable, Mapping
from enum import StrEnum

from msgspec import Struct

from swarmlet.model.ids import NodeId, ServiceId, service_id
from swarmlet.model.objects import NodeStatus, Service
from swarmlet.model.observed import Liveness, ObservedState
from swarmlet.model.quantities import format_name_list
from swarmlet.model.spec import ServiceMode
from swarmlet.model.state import ClusterState
from swarmlet.model.volume_claims import claims_of, list_replicas
from swarmlet.model.volumes import Volume, VolumeClass
from swarmlet.model.voting import majority
from swarmlet.workloads.controllers.census import Census
from swarmlet.workloads.controllers.convergence import Judge
from swarmlet.workloads.controllers.services.outage import is_meant_to_serve

NAMES_SHOWN_MAX = 5
WITHOUT_LEADER = "Nothing is changed, replaced or scheduled until there is a leader."


class Impact(StrEnum):
    """How badly a service is affected. The values are the words that users see."""

    DOWN = "down"
    DEGRADED = "degraded"
    """It serves with fewer tasks than it should have."""
    BLOCKED = "blocked"
    """Its work waits, such as a job's runs or a rollout."""


class Effect(Struct, frozen=True):
    """The effect on one service."""

    impact: Impact
    reason: str
    nodes: frozenset[NodeId] = frozenset()
    """The absent nodes that cause it. Empty if the lost quorum alone does."""
    has_own_fault: bool = False
    """Whether its tasks on the remaining nodes fail too, for a reason that the absence does not explain."""


class Absences:
    """The nodes that are absent at one moment, and their effects."""

    def __init__(self, judge: Judge, local_node: NodeId) -> None:
        inputs = judge.inputs
        self._judge = judge
        self._state = inputs.state
        self._local_node = local_node
        self._working_voters = _find_working_voters(inputs.voters, inputs.observed, local_node)
        has_majority = len(self._working_voters) >= majority(len(inputs.voters))
        self.lacks_quorum = inputs.leader is None and bool(inputs.voters) and not has_majority
        """Whether there is no leader, and too few voters to elect one."""
        self.nodes = _find_absent_nodes(inputs.state, inputs.observed, self.lacks_quorum) - {local_node}
        self._effects: dict[ServiceId, Effect | None] = {}

    def name_nodes(self, nodes: Iterable[NodeId]) -> list[str]:
        """Return the sorted names of nodes."""
        names = []
        for node in nodes:
            stored = self._state.nodes.get(node) or self._state.identities.get(node)
            names.append(stored.value.name if stored else node)
        return sorted(names)

    def format_nodes(self, nodes: Iterable[NodeId]) -> str:
        """Return a short list of the nodes' names."""
        return format_name_list(self.name_nodes(nodes), NAMES_SHOWN_MAX)

    def find_effect(self, service: Service) -> Effect | None:
        """Return the effect on a service, or None if it is not affected."""
        if service.is_stopped or not (self.nodes or self.lacks_quorum):
            return None
        if service.id not in self._effects:
            self._effects[service.id] = None  # ends the recursion if dependencies form a cycle
            self._effects[service.id] = self._assess(self._judge.take_census(service))
        return self._effects[service.id]

    def list_impacts(self, node: NodeId | None = None) -> dict[ServiceId, Impact]:
        """Return the impact on each affected production service: that of the whole outage, or of one node's absence."""
        impacts = {}
        for id_, stored in sorted(self._state.services.items()):
            effect = None if self._state.is_copy(stored.value.stack) else self.find_effect(stored.value)
            if effect is not None and (node is None or node in effect.nodes):
                impacts[id_] = effect.impact
        return impacts

    def describe_lost_quorum(self) -> str:
        """Describe why this node has no leader, in whole sentences."""
        inputs = self._judge.inputs
        (local_name,) = self.name_nodes([self._local_node])
        counts = f"{len(self._working_voters)} of {len(inputs.voters)} voters"
        if not self.lacks_quorum:
            return f"{local_name} has no leader, although it reaches {counts}."

        sentences = [f"There is no quorum: {counts} can vote, and it takes {majority(len(inputs.voters))}."]
        failing_voters = inputs.voters - self._working_voters
        responding_voters = {node for node in failing_voters if _responds(node, inputs.observed, self._local_node)}
        if silent_nodes := self.nodes | (failing_voters - responding_voters):
            verb = "does" if len(silent_nodes) == 1 else "do"
            sentences.append(f"{self.format_nodes(silent_nodes)} {verb} not respond, or {local_name} is cut off.")
        if responding_voters:
            sentences.append(f"The disk is not writable on {self.format_nodes(responding_voters)}.")
        return " ".join(sentences)

    def _assess(self, census: Census) -> Effect | None:
        service = census.service
        if not is_meant_to_serve(service):
            return self._assess_work(census)
        if self.lacks_quorum and self._state.is_scaled_to_zero(service.id):
            return Effect(Impact.DOWN, "it is asleep, and cannot be woken without a quorum")

        if census.ready < census.desired and (effect := self._explain_shortfall(census)):
            return effect
        if not self.lacks_quorum:
            return None
        # Its task may still be ready, but only for the seconds that remain of its lease.
        if census.desired and service.spec.template.needs_lease:
            return Effect(Impact.DOWN, "it needs a lease, and does not run without a quorum")
        return None if census.is_settled else Effect(Impact.BLOCKED, "its update waits for a quorum")

    def _assess_work(self, census: Census) -> Effect | None:
        """Return the effect on a job, an init service or a held service, none of which serves."""
        policy = census.service.spec.job
        if census.job is None:
            has_work = bool(census.service.hold or census.unfinished) or census.ready < census.desired
        else:
            has_work = census.job.is_active or (policy is not None and bool(policy.schedule))
        if not has_work:
            return None
        if self.lacks_quorum:
            reason = "no run starts or ends without a quorum" if census.job else "it waits for a quorum"
            return Effect(Impact.BLOCKED, reason)
        if data_nodes := self._find_absent_data_nodes(census.service):
            return Effect(Impact.BLOCKED, f"its data is on {self._describe_nodes(data_nodes)}", data_nodes)
        return None

    def _explain_shortfall(self, census: Census) -> Effect | None:
        """Return the effect on a service that lacks ready tasks, unless that has another cause."""
        service = census.service
        is_fenced = self.lacks_quorum and service.spec.template.needs_lease
        impact = Impact.DEGRADED if census.ready and not is_fenced else Impact.DOWN
        has_own_fault = self._has_failing_task(census)

        if data_nodes := self._find_absent_data_nodes(service):
            return Effect(impact, f"its data is on {self._describe_nodes(data_nodes)}", data_nodes, has_own_fault)

        task_nodes = self.nodes & {task.node for task in census.wanted}
        for name in sorted(service.spec.depends_on):
            dependency = self._state.services.get(service_id(service.stack, name))
            cause = self.find_effect(dependency.value) if dependency else None
            if cause is not None and cause.impact is Impact.DOWN:
                return Effect(impact, f"it depends on {name}, which is down", cause.nodes | task_nodes)

        if task_nodes:
            return Effect(impact, f"it has tasks on {self._describe_nodes(task_nodes)}", task_nodes, has_own_fault)
        if census.placement.unplaceable and (lost_nodes := self._find_nodes_lost_since_deploy(service)):
            return Effect(impact, f"it has no room without {self._describe_nodes(lost_nodes)}", lost_nodes)
        if self.lacks_quorum:
            return Effect(impact, "no task is replaced without a quorum", has_own_fault=has_own_fault)
        return None

    def _has_failing_task(self, census: Census) -> bool:
        for task in census.wanted:
            status = self._judge.inputs.observed.status_of(task)
            if task.node not in self.nodes and status and (status.crash_looping or status.failure_summary):
                return True
        return False

    def _find_absent_data_nodes(self, service: Service) -> frozenset[NodeId]:
        if service.spec.mode is ServiceMode.GLOBAL:
            return frozenset()  # each of its tasks needs only the data of its own node
        volumes = list_volumes(self._state, service)
        return self.nodes & {volume.node for volume in volumes if volume.volume_class is not VolumeClass.NETWORK}

    def _find_nodes_lost_since_deploy(self, service: Service) -> frozenset[NodeId]:
        # These are revisions of the store, which order all writes: a higher one means a later change.
        deploy_revision = self._state.services[service.id].revision
        return frozenset(node for node in self.nodes if self._state.nodes[node].revision > deploy_revision)

    def _describe_nodes(self, nodes: Collection[NodeId]) -> str:
        verb = "is" if len(nodes) == 1 else "are"
        return f"{self.format_nodes(nodes)}, which {verb} not up"


def select_services(impacts: Mapping[ServiceId, Impact], impact: Impact) -> list[ServiceId]:
    """Return the sorted services with one impact."""
    return sorted(service for service in impacts if impacts[service] is impact)


def describe_impacts(impacts: Mapping[ServiceId, Impact]) -> str:
    """Return a sentence for each impact that occurs, the worst first, such as `Down: shop.db, shop.web.`."""
    sentences = []
    for impact in Impact:
        if services := select_services(impacts, impact):
            sentences.append(f"{impact.capitalize()}: {format_name_list(services, NAMES_SHOWN_MAX)}.")
    return " ".join(sentences)


def list_volumes(state: ClusterState, service: Service) -> list[Volume]:
    """Return the existing volumes that a service's replicas mount, also while they have no tasks."""
    names: set[str] = set()
    for replica in list_replicas(state, service):
        names.update(claim.name for claim in claims_of(state, service, replica.slot, replica.node))
    return [state.volumes[name].value for name in sorted(names) if name in state.volumes]


def _find_absent_nodes(state: ClusterState, observed: ObservedState, lacks_quorum: bool) -> frozenset[NodeId]:
    absent = set()
    for node, stored in state.nodes.items():
        liveness = observed.liveness(node)
        # Most suspicions end within a second. But a node that hears nobody declares nobody dead for a while.
        is_only_suspected = liveness is Liveness.SUSPECT and stored.value.status is NodeStatus.UP and not lacks_quorum
        if liveness is not Liveness.ALIVE and not is_only_suspected:
            absent.add(node)
    return frozenset(absent)


def _find_working_voters(voters: Iterable[NodeId], observed: ObservedState, local_node: NodeId) -> frozenset[NodeId]:
    """Return the voters that could take part in an election: those that respond, and can write to their disk."""
    working = set()
    for voter in voters:
        node = observed.nodes.get(voter)
        has_failed_disk = node is not None and node.node_problems.disk_failed
        if _responds(voter, observed, local_node) and not has_failed_disk:
            working.add(voter)
    return frozenset(working)


def _responds(node: NodeId, observed: ObservedState, local_node: NodeId) -> bool:
    return node == local_node or observed.liveness(node) is Liveness.ALIVE
