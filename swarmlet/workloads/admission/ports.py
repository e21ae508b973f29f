"""Who holds which port of the nodes, and who may not have it.

Rules:
- A published port listens on every node, so in the whole cluster it is one service's. Who had it first keeps it: only
  ports that a change brings are judged, never those that its service publishes already.
- Until a rollout is done its service also holds the ports of the revision that it may have to go back to.
- A task on its node's own network (`network_mode: host`) listens there itself: its ports can't be published by others.
  Two such services may want the same port, on different nodes; that is for the scheduler.
- All nodes answer HTTP at two ports together, for every service that has an ingress: while one has, nobody publishes
  them.
- What the agents listen on themselves is nobody's; nor is what other programs have on every node, such as port 22.
  Where they have it on some nodes, it is published on the rest.

Ports that are published without a number (`ports: ["80"]`) get one:
a service keeps the one that it has, for as long as that is in the range. A new one is derived from the
service's name, so that what is removed and deployed again mostly has its old port, and a plan foresees the same as a
deploy. It is one that nobody holds or has on record, since everybody may go back to what is on record.
"""

import zlib
from collections import defaultdict
from collections.abc import Container, Iterable, Iterator, Sequence
from itertools import chain

from msgspec import Struct
from msgspec.structs import replace

from swarmlet.model.ids import ServiceId, StackName
from swarmlet.model.objects import SERVICES
from swarmlet.model.revisions import RolloutState
from swarmlet.model.spec import PublishedPort, ServiceSpec
from swarmlet.model.state import ClusterState
from swarmlet.workloads.admission.change import AdmissionContext, DesiredChange, Review
from swarmlet.workloads.admission.refusals import AdmissionRefusal, RefusalKind, Refused, named

INGRESS = "x-swarmlet.ingress"


class Claim(Struct, frozen=True):
    """A service holds a port, or wants it."""

    service: ServiceId
    number: int
    port: PublishedPort
    on_host: bool = False
    """Its tasks listen there themselves, each on its node."""
    by_ingress: bool = False
    """Nodes answer there for it, and for others."""
    for_return: bool = False
    """It is the port of the revision that the service may have to go back to."""

    @property
    def key(self) -> tuple[object, ...]:
        """What makes it the same claim: where the port leads does not."""
        port = self.port
        return self.service, self.number, port.host_address, port.protocol, self.on_host, self.by_ingress

    def excludes(self, other: "Claim") -> bool:
        is_shared = (self.on_host and other.on_host) or (self.by_ingress and other.by_ingress)
        return not is_shared and self.port.clashes_with(other.port)

    def refused(self, rule: str, why: str, kind: RefusalKind = RefusalKind.INVALID) -> AdmissionRefusal:
        message, key = f"can't have port {self.number}: {why}; choose another port", f"ports.{self.number}"
        if self.by_ingress:
            message, key = f"can't have an ingress, for which nodes need port {self.number}: {why}", INGRESS
        return AdmissionRefusal(rule, SERVICES + self.service, f"'{self.service}' {message}", kind, key=key)


def ports_are_free(review: Review) -> Iterator[AdmissionRefusal]:
    new = new_claims(review)
    if not new:
        return
    taken: dict[int, list[Claim]] = defaultdict(list)
    keys = {claim.key for claim in new}
    staying = (claim for claim in _wanted(review) if claim.key not in keys)
    for claim in (*_held(review, review.change.others(review.state)), *staying):
        taken[claim.number].append(claim)
    for claim in new:
        other = next((each for each in taken[claim.number] if claim.excludes(each)), None)
        if other is not None:
            yield claim.refused("port-taken", _why(claim, other), RefusalKind.IN_THE_WAY)
        taken[claim.number].append(claim)


def ports_are_not_the_nodes(review: Review) -> Iterator[AdmissionRefusal]:
    known = review.context
    for claim in new_claims(review):
        agents, others = known.agents.get(claim.number, ()), known.others.get(claim.number, ())
        if agents and not claim.on_host:
            yield claim.refused("port-reserved", f"swarmlet's own agent listens there on {named(agents)}")
        if others and len(others) == known.nodes and claim.port.protocol == "tcp":
            yield claim.refused("port-reserved", f"another program listens there on every node ({named(others)})")


def new_claims(review: Review, *, but_returned: bool = False) -> list[Claim]:
    """The ports that the change brings: those that its services do not publish now.

    `but_returned`: without those that were kept for the way back.
    """
    held_before = _held(review, [id_ for id_ in review.change.services if id_ in review.state.services])
    own = {claim.key for claim in held_before if but_returned or not claim.for_return}
    return [claim for claim in _wanted(review) if claim.key not in own]


def _held(review: Review, services: Iterable[ServiceId]) -> Iterator[Claim]:
    for id_, spec, for_return in held(review.state, services):
        yield from _claims(id_, spec, review.context.http_ports, for_return=for_return)


def held(state: ClusterState, services: Iterable[ServiceId]) -> Iterator[tuple[ServiceId, ServiceSpec, bool]]:
    """What services are, and what they may have to go back to (`True`), so that nobody else gets what they had then."""
    for id_ in services:
        service = state.services[id_].value
        yield id_, service.spec, False
        stored = state.rollouts.get(id_)
        if stored is None or stored.value.revision != service.revision or stored.value.state is not RolloutState.DONE:
            before = state.last_healthy(id_, service.revision)
            if before is not None:
                yield id_, before.spec, True


def who_answers_http(state: ClusterState, known: AdmissionContext, besides: StackName) -> str:
    """Who has a port that nodes need for an ingress; empty where they can have them all."""
    for id_, spec, _ in held(state, [id_ for id_, each in state.services.items() if each.value.stack != besides]):
        if any(claim.number in known.http_ports and claim.port.protocol == "tcp" for claim in _claims(id_, spec, ())):
            return id_
    taken = any(len(known.others.get(port, ())) == known.nodes for port in known.http_ports)
    return "another program on every node" if known.nodes and taken else ""


def _wanted(review: Review) -> Iterator[Claim]:
    for id_, spec in review.change.services.items():
        yield from _claims(id_, spec, review.context.http_ports)


def _claims(
    service: ServiceId, spec: ServiceSpec, http_ports: Sequence[int], *, for_return: bool = False
) -> Iterator[Claim]:
    for port in spec.template.published_ports:
        if port.published is not None:
            yield Claim(service, port.published, port, for_return=for_return)
    for number, protocol in sorted({(port.target, port.protocol) for port in spec.template.ports_on_host}):
        port = PublishedPort(target=number, published=number, protocol=protocol)
        yield Claim(service, number, port, on_host=True, for_return=for_return)
    for number in http_ports if spec.answered else ():
        port = PublishedPort(target=number, published=number)
        yield Claim(service, number, port, by_ingress=True, for_return=for_return)


def _why(claim: Claim, other: Claim) -> str:
    if claim.by_ingress and other.service == claim.service:
        return "it has that port itself; take it out of its 'ports'"
    if other.service == claim.service and not other.by_ingress:
        return "it publishes that port twice"
    if other.for_return:
        return f"'{other.service}' keeps it until its rollout is done"
    if other.on_host:
        return f"tasks of '{other.service}' listen there themselves (network_mode: host)"
    if other.by_ingress:
        return f"nodes answer there for all that have an ingress, as '{other.service}' has"
    return f"it is published by '{other.service}' already"


def with_numbers(review: Review) -> DesiredChange:
    """Raises `Refused`."""
    state, change, nodes = review.state, review.change, review.context
    if all(port.published for spec in change.services.values() for port in spec.template.ports):
        return change
    given = {claim.number for claim in _wanted(review)}
    taken = {*given, *nodes.agents, *nodes.others, *_on_record(review)}
    services = {}
    for id_, spec in change.services.items():
        stored, ports = state.services.get(id_), list[PublishedPort]()
        before = stored.value.spec.template.published_ports if stored else ()
        for port in spec.template.ports:
            number = port.published or _number(id_, port, before, nodes.free, given, taken)
            given.add(number)
            taken.add(number)
            ports.append(port.model_copy(update={"published": number, "choice": None}))
        template = spec.template.model_copy(update={"ports": tuple(ports)})
        services[id_] = spec.model_copy(update={"template": template})
    return replace(change, services=services)


def _number(
    service: ServiceId,
    port: PublishedPort,
    before: Iterable[PublishedPort],
    free: range,
    given: Container[int],
    taken: Container[int],
) -> int:
    """The one that the port has, unless the change gives it to another one, or a new one that is not `taken`."""
    choice = range(port.choice[0], port.choice[1] + 1) if port.choice else free
    protocol = "" if port.protocol == "tcp" else f"/{port.protocol}"
    first = zlib.crc32(f"{service} {port.host_address} {port.target}{protocol}".encode())
    place = port.target, port.host_address, port.protocol
    kept = (
        each.published
        for each in before
        if (each.target, each.host_address, each.protocol) == place and each.published in choice
    )
    for number in kept:
        if number and number not in given:
            return number
    for number in chain(choice[first % len(choice) :], choice[: first % len(choice)]):
        if number not in taken:
            return number
    message = (
        f"'{service}' can't publish its port {port.target}: none from {choice[0]} to {choice[-1]} is free; choose "
        f'one yourself ("8080:{port.target}")'
    )
    raise Refused(AdmissionRefusal("no-free-port", SERVICES + service, message, key=f"ports.{port.target}"))


def _on_record(review: Review) -> Iterator[int]:
    for id_, service in review.state.services.items():
        revisions = (each.value.spec for each in review.state.history.get(id_, {}).values())
        for spec in (service.value.spec, *revisions):
            yield from (claim.number for claim in _claims(id_, spec, review.context.http_ports))
