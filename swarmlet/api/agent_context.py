"""The API's interface to the agent that serves it, and the cluster snapshot from which responses are built."""

import asyncio
import time
from collections.abc import Callable, Iterable, Mapping
from functools import cached_property
from typing import Any, TypeVar

from aiohttp import web
from msgspec import Struct, field
from msgspec.structs import replace

from swarmlet._util.counters import Counters
from swarmlet.api.schema import RaftRole
from swarmlet.cluster.audit.log import AuditLog
from swarmlet.cluster.gossip.memberlist import Memberlist
from swarmlet.cluster.identity.ca_controller import CaController
from swarmlet.cluster.pki.vault import Vault
from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.cluster.raft.log_positions import ReplicationProgressRpc
from swarmlet.cluster.raft.voter_clocks import VoterClocks
from swarmlet.model.ids import NO_NODE, NodeId, ServiceId
from swarmlet.model.objects import Node, NodeStatus, Service, Task
from swarmlet.model.observed import Address, Liveness, ObservedState, PoolDecision, ServiceProblem, TaskStatus
from swarmlet.model.state import ClusterState
from swarmlet.node.config.live import LiveConfig
from swarmlet.outbound.rules import OutboundRules
from swarmlet.workloads.admission import HTTP_PORTS, AdmissionContext
from swarmlet.workloads.controllers import ReconcileInput, census
from swarmlet.workloads.controllers.absences import Absences
from swarmlet.workloads.controllers.convergence import Judge
from swarmlet.workloads.controllers.nodes.eligibility import NodeEligibility
from swarmlet.workloads.controllers.nodes.feature_level import outdated_node_names
from swarmlet.workloads.controllers.view.volumes import VolumeRelations

SLICE_S = 0.005
"""How long building views may occupy the event loop before other tasks get a turn."""
T = TypeVar("T")
ViewT = TypeVar("ViewT")


class ClusterSnapshot(Struct, frozen=True, dict=True):
    """A snapshot of the cluster as seen by this node: desired state, observed state and Raft roles."""

    state: ClusterState
    observed: ObservedState
    roles: Mapping[NodeId, RaftRole]
    leader: NodeId | None
    now: float
    """The Unix time on the cluster's clock."""
    http_ports: tuple[int, ...] = HTTP_PORTS
    """The ports on which nodes serve ingress traffic."""
    https_port: int = 443
    """The port in `http_ports` that serves TLS, or 0."""
    local_node: NodeId = NO_NODE
    clock_jumped_at: float = 0.0

    async def build_views(self, build: Callable[["ClusterSnapshot", T], ViewT], objects: Iterable[T]) -> list[ViewT]:
        """Build a view of each object from the current state, yielding to the event loop every `SLICE_S`."""
        snapshot = self
        views = []
        pause_at = time.monotonic() + SLICE_S
        for source in list(objects):
            if time.monotonic() >= pause_at:
                # The live state can change while other tasks run, so continue on a copy from the first pause on.
                if snapshot is self:
                    snapshot = replace(self, state=self.state.copy())
                await asyncio.sleep(0)
                pause_at = time.monotonic() + SLICE_S
            views.append(build(snapshot, source))
        return views

    def is_member(self, node: NodeId) -> bool:
        """Return True if the node is in the cluster state, or is reachable and has a role."""
        is_reachable = self.observed.liveness(node) in (Liveness.ALIVE, Liveness.SUSPECT)
        # A node that has just joined has a role before the leader has added it to `state.nodes`.
        return node in self.state.nodes or (is_reachable and self.state.role_of(node) is not None)

    def is_unaccounted_for(self, node: NodeId) -> bool:
        """Return whether a node is recorded as up, although this node has never heard from it or finds it dead.

        That lasts until a leader declares it down, which takes a while after a start, and forever without a quorum.
        """
        stored = self.state.nodes.get(node)
        is_recorded_as_up = stored is not None and stored.value.status is NodeStatus.UP
        return is_recorded_as_up and self.observed.liveness(node) in (None, Liveness.DEAD)

    @property
    def voters(self) -> frozenset[NodeId]:
        """The ids of the Raft voters, including the leader."""
        return frozenset(node for node, role in self.roles.items() if role in (RaftRole.LEADER, RaftRole.VOTER))

    @cached_property
    def reconcile_input(self) -> ReconcileInput:
        """This snapshot in the form that the leader's controllers take as input."""
        return ReconcileInput(
            self.state,
            self.observed,
            self.now,
            voters=self.voters,
            clock_jumped_at=self.clock_jumped_at,
            leader=self.leader,
        )

    @cached_property
    def judge(self) -> Judge:
        """The judge that all views of this snapshot share."""
        return Judge(self.reconcile_input)

    @cached_property
    def absences(self) -> Absences:
        """The nodes that are absent, whether the quorum is lost, and what that does to each service."""
        return Absences(self.judge, self.local_node)

    def node_name(self, node: NodeId) -> str:
        """Return a node's name, or its id if the name is unknown."""
        if node in self.state.identities:
            return self.state.identities[node].value.name
        if (observed := self.observed.nodes.get(node)) is not None:
            return observed.name
        stored = self.state.nodes.get(node)
        return stored.value.name if stored else node

    def task_status(self, task: Task) -> TaskStatus | None:
        """Return a task's observed status, if its node has reported one."""
        return self.observed.status_of(task)

    def service_problem(self, service: ServiceId) -> ServiceProblem:
        """Return a service's problem as reported by the current leader. The message is empty if there is none."""
        return census.find_reported_problem(self.reconcile_input, service)

    @property
    def pool_decisions(self) -> tuple[PoolDecision, ...]:
        """The node autoscaler's decisions, as reported by the current leader."""
        leader = self.observed.nodes.get(self.leader) if self.leader else None
        return leader.pool_decisions if leader else ()

    def is_ready(self, task: Task) -> bool:
        """Return True if the task is ready and its node is alive."""
        return census.is_ready(self.observed, task)

    @property
    def volume_relations(self) -> VolumeRelations:
        """The services that mount each volume."""
        return self.judge.placement.volumes

    @property
    def eligibility(self) -> NodeEligibility:
        """The checker of which services may be placed on each node that is up."""
        return self.judge.placement.eligibility

    def nodes_up(self) -> list[Node]:
        """Return the nodes whose committed status is up."""
        return [node.value for node in self.state.nodes.values() if node.value.status is NodeStatus.UP]

    def eligible_nodes(self, service: Service) -> list[NodeId]:
        """Return the nodes that should run a task of a global service or job."""
        return census.list_eligible_nodes(self.state, self.eligibility, service)


class AgentContext(Struct, frozen=True):
    """The agent as features see it: the cluster's handles, and the services that features provide to each other."""

    cluster: str
    name: str
    config: LiveConfig
    consensus: Consensus
    membership: Memberlist
    clocks: VoterClocks
    """The cluster's clock, for every time that is stored or compared with a stored one."""
    log_positions: ReplicationProgressRpc
    authority: CaController
    vault: Vault
    audit: AuditLog
    outbound: OutboundRules
    """The rules for every connection to an address that a user has supplied."""
    problems: Callable[[], list[str]]
    """Returns this agent's current problems, one line each."""
    gossiped_problems: Callable[[], list[str]]
    """Returns the part of `problems` that other nodes report too, such as loops and duties that keep failing."""
    counters: Counters
    is_worker: Callable[[], bool]
    """Returns True if this node may not write desired state itself."""
    services: dict[object, Any] = field(default_factory=dict)
    """Use `provide` and `get`."""

    def provide(self, service: T, kind: Callable[..., T] | None = None) -> T:
        """Offer an object to handlers and to later components, under its class or under `kind`."""
        self.services[kind or type(service)] = service
        return service

    def get(self, kind: Callable[..., T]) -> T:
        """Return the object that was registered with `provide` under the class `kind`.

        `kind` is annotated as a callable because mypy does not accept a protocol class as `type[T]`. Raises
        `LookupError` if the providing feature is missing, or is built later than the caller.
        """
        if kind not in self.services:
            raise LookupError(f"{kind.__name__} is not built yet: its feature must come earlier in main/features.py")
        service: T = self.services[kind]
        return service

    def get_or_create(self, kind: Callable[["AgentContext"], T]) -> T:
        """Return the agent's one result of a constructor, which runs at its first use. Use it in lazily loaded code."""
        if kind not in self.services:
            self.provide(kind(self), kind)
        return self.get(kind)

    def admission_context(self) -> AdmissionContext:
        """Return the node-dependent inputs for admission checks."""
        observed = self.membership.observed()
        outdated_nodes = outdated_node_names(self.consensus.replica.state, observed)
        config = self.config.current
        first, last = config.proxy.dynamic_ports
        return AdmissionContext.from_observed_state(
            observed, range(first, last + 1), config.ingress.ports, outdated_nodes
        )

    @property
    def node_id(self) -> NodeId:
        """This node's id."""
        return self.consensus.node_id

    def take_snapshot(self) -> ClusterSnapshot:
        """Return a snapshot of the cluster as this node sees it now."""
        ingress = self.config.current.ingress
        return ClusterSnapshot(
            state=self.consensus.replica.state,
            observed=self.membership.observed(),
            roles=self.raft_roles(),
            leader=self.consensus.leader_id,
            now=self.clocks.now(),
            local_node=self.node_id,
            clock_jumped_at=self.clocks.clock_jumped_at,
            http_ports=ingress.ports,
            https_port=ingress.https_port,
        )

    def raft_roles(self) -> dict[NodeId, RaftRole]:
        """Return the Raft role of each member."""
        membership = self.consensus.raft.membership
        # During a membership change, the outgoing voters still vote.
        voters = membership.voters | membership.outgoing
        roles = dict.fromkeys(membership.learners, RaftRole.LEARNER) | dict.fromkeys(voters, RaftRole.VOTER)
        if (leader := self.consensus.leader_id) is not None:
            roles[leader] = RaftRole.LEADER
        return roles


AGENT = web.AppKey("agent", AgentContext)
LISTEN_ADDRESS = web.AppKey("listen address", Address)
