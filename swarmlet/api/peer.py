"""What the API needs of the peer that serves it, and the moment of its knowledge that an answer derives from."""

import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Container, Iterable, Mapping
from functools import cached_property

from msgspec import Struct

from swarmlet.api.schema.cluster import RaftRole
from swarmlet.cluster.audit.gathering import AuditCalls
from swarmlet.cluster.audit.log import AuditLog
from swarmlet.cluster.gossip.memberlist import Memberlist
from swarmlet.cluster.identity.authority_keeper import AuthorityKeeper
from swarmlet.cluster.pki.vault import Vault
from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.cluster.raft.log_positions import LogPositionCalls
from swarmlet.machines.doctor.cluster.survey import Surveyor
from swarmlet.model.evidence import EvidenceQuery, NodeEvidence
from swarmlet.model.ids import NodeId, ServiceId
from swarmlet.model.objects import Node, NodeStatus, Service, Task
from swarmlet.model.observed import Liveness, ObservedState, ServiceProblem, TaskStatus
from swarmlet.model.state import ClusterState
from swarmlet.network.certificates.imports import Imports
from swarmlet.network.ingress.measures import Measured
from swarmlet.network.links.choice import LinkReport
from swarmlet.network.protocol.shown import ShownPort
from swarmlet.node.runtime.interface import LogLine
from swarmlet.workloads.admission import FREE_PORTS, HTTP_PORTS, AdmissionContext
from swarmlet.workloads.controllers import Situation
from swarmlet.workloads.controllers.nodes.eligibility import Eligibility
from swarmlet.workloads.controllers.nodes.feature_level import behind
from swarmlet.workloads.controllers.nodes.records import node_account
from swarmlet.workloads.controllers.view.pods import held_by_data

Logs = Callable[[Task, int | None, bool], AsyncGenerator[LogLine, None]]
"""Log lines of a task, wherever it runs: (task, tail, follow)."""


class Moment(Struct, frozen=True, dict=True):
    state: ClusterState
    observed: ObservedState
    roles: Mapping[NodeId, RaftRole]
    leader: NodeId | None
    now: float
    http_ports: tuple[int, ...] = HTTP_PORTS
    """Where nodes answer for services that have an ingress."""

    def is_member(self, node: NodeId) -> bool:
        """Not so one that was forgotten by the cluster, or never belonged to it, and is gone."""
        is_heard = self.observed.liveness(node) in (Liveness.ALIVE, Liveness.SUSPECT)
        return node in self.state.nodes or (is_heard and self.state.role_of(node) is not None)

    @property
    def voters(self) -> frozenset[NodeId]:
        return frozenset(node for node, role in self.roles.items() if role in (RaftRole.LEADER, RaftRole.VOTER))

    @property
    def situation(self) -> Situation:
        """As the leader would decide from it."""
        return Situation(self.state, self.observed, self.now, voters=self.voters)

    def node_name(self, node: NodeId) -> str:
        if node in self.state.identities:
            return self.state.identities[node].value.name
        if (observed := self.observed.nodes.get(node)) is not None:
            return observed.name
        agreed = self.state.nodes.get(node)
        return agreed.value.name if agreed else node

    def status(self, task: Task) -> TaskStatus | None:
        return self.observed.status(task.node, task.id)

    def problem(self, service: ServiceId) -> ServiceProblem:
        """As the present leader says it; what a former one said no longer counts. Without a word where all is well."""
        node = self.observed.nodes.get(self.leader) if self.leader else None
        found = node.problems.get(service) if node else None
        return found or ServiceProblem(service=service, message="")

    def is_ready(self, task: Task) -> bool:
        status = self.status(task)
        return status is not None and status.ready and self.observed.liveness(task.node) is Liveness.ALIVE

    @cached_property
    def eligibility(self) -> Eligibility:
        """Which nodes that are up may have which tasks."""
        voters, now, level = self.voters, self.now, self.state.level
        seen = self.observed.nodes
        return Eligibility(
            {node.id: node_account(node, seen.get(node.id), voters, now, level) for node in self.nodes_up()},
            held_by_data(self.state),
        )

    def nodes_up(self) -> list[Node]:
        return [node.value for node in self.state.nodes.values() if node.value.status is NodeStatus.UP]

    def hosts_of(self, service: Service, has_task: Container[NodeId] = ()) -> list[NodeId]:
        """Where a global service or job is to have a task. `has_task`: where it has one."""
        takes, spec = self.eligibility.takes, service.spec
        return [node.id for node in self.nodes_up() if takes(node, spec, has_task=node.id in has_task)]


class Peer(Struct, frozen=True):
    cluster: str
    name: str
    consensus: Consensus
    membership: Memberlist
    log_positions: LogPositionCalls
    surveyor: Surveyor
    authority: AuthorityKeeper
    logs: Logs
    evidence: Callable[[NodeId, EvidenceQuery], Awaitable[NodeEvidence]]
    """What a node knows about its tasks and their deaths. Raises the node's refusal."""
    retry: Callable[[Task], Awaitable[None]]
    """Has the task's node try now what waits for another attempt. Raises the node's refusal."""
    traffic: Callable[[NodeId], Awaitable[list[ShownPort]]]
    """What a node's traffic process carries. Raises the node's refusal."""
    vault: Vault
    imports: Imports
    """Takes certificates that people bring."""
    problems: Callable[[], list[str]]
    """What keeps this agent from doing its work, a line each; empty when all is well."""
    audit: AuditLog
    audit_calls: AuditCalls

    served: Callable[[], Iterable[Measured]] = tuple
    """What this node's ingress has served."""
    links: Callable[[], Mapping[NodeId, LinkReport]] = dict
    """From this node to the others."""
    free_ports: range = FREE_PORTS
    """Where the ports are picked from that are published at no number of their own."""
    http_ports: tuple[int, ...] = HTTP_PORTS
    """Where nodes answer for services that have an ingress."""
    is_worker: Callable[[], bool] = bool
    """Whether this node may not write desired state itself."""

    def admission_context(self) -> AdmissionContext:
        observed = self.membership.observed()
        absent = behind(self.consensus.replica.state, observed)
        return AdmissionContext.of(observed, self.free_ports, self.http_ports, absent)

    @property
    def node_id(self) -> NodeId:
        return self.consensus.node_id

    def moment(self) -> Moment:
        return Moment(
            state=self.consensus.replica.state,
            observed=self.membership.observed(),
            roles=self.roles(),
            leader=self.consensus.leader_id,
            now=time.time(),
            http_ports=self.http_ports,
        )

    def roles(self) -> dict[NodeId, RaftRole]:
        membership = self.consensus.raft.membership
        voters = membership.voters | membership.outgoing
        roles = dict.fromkeys(membership.learners, RaftRole.LEARNER) | dict.fromkeys(voters, RaftRole.VOTER)
        if (leader := self.consensus.leader_id) is not None:
            roles[leader] = RaftRole.LEADER
        return roles
