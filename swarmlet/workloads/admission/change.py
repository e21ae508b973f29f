"""What is admitted: services, nodes and runs as somebody wants them, beside all that is agreed already."""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from enum import StrEnum

from msgspec import Struct, field

from swarmlet.model.ids import NodeId, ServiceId, StackName, service_id
from swarmlet.model.objects import Node
from swarmlet.model.observed import Liveness, ObservedState
from swarmlet.model.service.job import JobRun, RunId
from swarmlet.model.spec import ServiceSpec, StackSpec
from swarmlet.model.state import ClusterState

FREE_PORTS = range(30_000, 32_768)
"""As Kubernetes' node ports: below those that Linux gives to outgoing connections."""
HTTP_PORTS = (80, 443)


class Who(StrEnum):
    """Who wants a change."""

    PERSON = "person"
    CLUSTER = "cluster"
    """The leader, by a rule that somebody gave it: autoscaling, a rollback, a schedule."""


class DesiredChange(Struct, frozen=True):
    services: Mapping[ServiceId, ServiceSpec] = field(default_factory=dict)
    """As they are to be; all others stay as they are."""
    nodes: Mapping[NodeId, Node | None] = field(default_factory=dict)
    """Likewise; None for one that is to be forgotten."""
    run: JobRun | None = None
    """To be begun."""
    beside: Sequence[RunId] = ()
    """Earlier runs of the same job that are not over."""
    declares: StackName | None = None
    """A stack that is declared as a whole: its services that are not among these go."""
    scales: ServiceId | None = None
    """Whose number of tasks is set. It is among the services, as are those that have as many tasks as it."""
    restarts: ServiceId | None = None
    """Likewise, whose tasks are to be replaced."""
    rotates_to: str = ""
    """The id of a secret's value that is written with the change; nothing else of the services changes."""

    @classmethod
    def of_stack(cls, spec: StackSpec) -> "DesiredChange":
        name = StackName(spec.name)
        services = {service_id(name, each): service for each, service in sorted(spec.services.items())}
        return cls(services, declares=name)

    def others(self, state: ClusterState) -> list[ServiceId]:
        """The services that stay as they are."""
        return [
            id_
            for id_, each in sorted(state.services.items())
            if id_ not in self.services and each.value.stack != self.declares
        ]


class AdmissionContext(Struct, frozen=True):
    """What the agreed state does not say of the nodes."""

    agents: Mapping[int, Sequence[str]] = field(default_factory=dict)
    """By port: the names of the nodes whose agent listens there itself."""
    others: Mapping[int, Sequence[str]] = field(default_factory=dict)
    """Likewise, where programs listen that are none of the cluster's."""
    nodes: int = 0
    """How many are known."""
    free: range = FREE_PORTS
    """Where a port is picked from that is published at no number of its own."""
    http_ports: Sequence[int] = HTTP_PORTS
    """Where nodes answer for services that have an ingress."""
    behind: Sequence[str] = ()
    """The names of those that are to be upgraded before all that is new can be used."""
    unverified: Mapping[str, str] = field(default_factory=dict)
    """By image: why its signature could not be verified."""
    addresses: frozenset[str] = frozenset()
    """Of the nodes, floating ones included."""

    @classmethod
    def of(
        cls,
        observed: ObservedState,
        free: range,
        http_ports: Sequence[int] = HTTP_PORTS,
        behind: Sequence[str] = (),
    ) -> "AdmissionContext":
        agents: dict[int, list[str]] = defaultdict(list)
        others: dict[int, list[str]] = defaultdict(list)
        alive = [node for node in observed.nodes.values() if node.liveness is Liveness.ALIVE]
        for node in sorted(alive, key=lambda each: each.name):
            for port in node.ports.agent:
                agents[port].append(node.name)
            for port in node.ports.others:
                others[port].append(node.name)
        addresses = frozenset(
            each
            for node in observed.nodes.values()
            for each in (node.address.host, *(node.facts.vips if node.facts else ()))
        )
        return cls(dict(agents), dict(others), len(alive), free, http_ports, behind, addresses=addresses)


NOTHING_KNOWN = AdmissionContext()


class Review(Struct, frozen=True):
    """What a rule judges."""

    state: ClusterState
    change: DesiredChange
    who: Who
    context: AdmissionContext
    now: float
