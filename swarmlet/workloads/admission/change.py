"""The inputs of admission control: the requested change, its initiator and facts about the nodes."""

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from enum import StrEnum

from msgspec import Struct, field
from msgspec.structs import replace

from swarmlet.model.ids import NodeId, ServiceId, StackName, service_id
from swarmlet.model.objects import Node
from swarmlet.model.observed import Liveness, ObservedState
from swarmlet.model.service.job import JobRun, RunId
from swarmlet.model.spec import ServiceSpec, StackSpec
from swarmlet.model.state import ClusterState

DYNAMIC_PORT_RANGE = range(30_000, 32_768)
"""The same range as Kubernetes' node ports, below Linux's ephemeral ports."""
HTTP_PORTS = (80, 443)


class Initiator(StrEnum):
    """The initiator of a change: a user or the cluster itself."""

    PERSON = "person"
    CLUSTER = "cluster"
    """The leader, acting on autoscaling, an automatic rollback or a schedule."""


class DesiredChange(Struct, frozen=True):
    """A requested change to services, nodes or job runs, to be checked by admission."""

    services: Mapping[ServiceId, ServiceSpec] = field(default_factory=dict)
    """The new specs. Other services stay unchanged."""
    nodes: Mapping[NodeId, Node | None] = field(default_factory=dict)
    """The updated nodes; None deletes a node."""
    run: JobRun | None = None
    """A job run to start."""
    active_runs: Sequence[RunId] = ()
    """Earlier runs of the same job that are still active."""
    deployed_stack: StackName | None = None
    """The stack being deployed as a whole. Its services that are not in `services` are removed."""
    scales: ServiceId | None = None
    """The service being scaled. It is in `services`, with the other members of its pod."""
    restarts: ServiceId | None = None
    """The service being restarted. It is in `services`."""
    rotates_to: str = ""
    """For a secret rotation, the id of the new secret value. The change alters nothing else."""
    is_one_off: bool = False
    """The spec in `services` describes a one-off task (`swarmlet run`). The service itself stays unchanged."""

    @classmethod
    def for_stack_deploy(cls, spec: StackSpec) -> "DesiredChange":
        """Build the change that deploys a whole stack."""
        stack = StackName(spec.name)
        services = {service_id(stack, name): service for name, service in sorted(spec.services.items())}
        return cls(services, deployed_stack=stack)

    def unchanged_services(self, state: ClusterState) -> list[ServiceId]:
        """Return the existing services that this change does not touch."""
        unchanged_ids = []
        for id_, stored in sorted(state.services.items()):
            if id_ not in self.services and stored.value.stack != self.deployed_stack:
                unchanged_ids.append(id_)
        return unchanged_ids


class AdmissionContext(Struct, frozen=True):
    """Observed node facts and settings that admission needs in addition to the committed state."""

    agent_ports: Mapping[int, Sequence[str]] = field(default_factory=dict)
    """By port, the names of the nodes whose agent listens on it."""
    foreign_ports: Mapping[int, Sequence[str]] = field(default_factory=dict)
    """By port, the names of the nodes where an unrelated program listens on it."""
    foreign_addresses: Mapping[tuple[str, int], Sequence[str]] = field(default_factory=dict)
    """By node name and port, the addresses of such programs, unless they listen on all."""
    live_node_count: int = 0
    dynamic_port_range: range = DYNAMIC_PORT_RANGE
    """The range from which unspecified published ports are allocated."""
    http_ports: Sequence[int] = HTTP_PORTS
    """The ports on which nodes serve the ingress."""
    outdated_nodes: Sequence[str] = ()
    """The names of the nodes that must be upgraded before new features can be used."""
    unverified: Mapping[str, str] = field(default_factory=dict)
    """By image: why its signature could not be verified."""
    unbuilt: frozenset[str] = frozenset()
    """In a dry run: the images that the real deploy would build, which therefore cannot be scanned yet."""
    addresses: frozenset[str] = frozenset()
    """The nodes' IP addresses, including floating IPs."""
    is_copy: bool = False
    """The change copies admitted services with fewer privileges and replicas, so policies are not applied again."""
    preview_of: str = ""
    """If the change creates the preview of a pull request, the stack that follows the Git repository."""

    @classmethod
    def from_observed_state(
        cls,
        observed: ObservedState,
        dynamic_port_range: range,
        http_ports: Sequence[int] = HTTP_PORTS,
        outdated_nodes: Sequence[str] = (),
    ) -> "AdmissionContext":
        """Build the context from the observed state of the nodes."""
        agent_ports: dict[int, list[str]] = defaultdict(list)
        foreign_ports: dict[int, list[str]] = defaultdict(list)
        foreign_addresses = {}
        live_nodes = [node for node in observed.nodes.values() if node.liveness is Liveness.ALIVE]
        for node in sorted(live_nodes, key=lambda node: node.name):
            for port in node.ports.agent:
                agent_ports[port].append(node.name)
            for port in node.ports.others:
                foreign_ports[port].append(node.name)
            for port, bound_addresses in node.ports.bound_addresses.items():
                foreign_addresses[node.name, port] = bound_addresses

        addresses = set()
        for node in observed.nodes.values():
            addresses.add(node.address.host)
            if node.facts:
                addresses.update(node.facts.vips, node.facts.configured_vips)
        return cls(
            agent_ports=dict(agent_ports),
            foreign_ports=dict(foreign_ports),
            foreign_addresses=foreign_addresses,
            live_node_count=len(live_nodes),
            dynamic_port_range=dynamic_port_range,
            http_ports=http_ports,
            outdated_nodes=outdated_nodes,
            addresses=frozenset(addresses),
        )

    def without_foreign_ports(self, ports: Collection[int]) -> "AdmissionContext":
        """Return the context as it will be once other programs have given up some ports."""
        remaining = {port: nodes for port, nodes in self.foreign_ports.items() if port not in ports}
        return replace(self, foreign_ports=remaining)


EMPTY_ADMISSION_CONTEXT = AdmissionContext()


class AdmissionReview(Struct, frozen=True):
    """The input of an admission rule: the change, its initiator and the current state."""

    state: ClusterState
    change: DesiredChange
    initiator: Initiator
    context: AdmissionContext
    now: float
    """Unix time, which decides whether a policy exception has expired."""
