"""Admission rules for published ports: conflict detection and dynamic port allocation.

- A published port listens on every node, so it belongs to one service. The first owner keeps it: only newly added ports
  are checked.
- Until its rollout is done, a service also holds the ports of its rollback revision.
- Ports of a `network_mode: host` service cannot be published by others. Two such services may use the same port; the
  scheduler keeps them on different nodes.
- The two HTTP ports are shared by all services with an ingress, and cannot be published while any has one.
- The agents' own ports are reserved, as are ports that other programs use on every node (such as 22). A port that is in
  use on only some nodes is published on the rest. For single addresses, see `model.listen_addresses`.

A port published without a number (`ports: ["80"]`) keeps its previous one while that is in range. A new one is derived
from the service's name, so redeploys usually get the same port and a dry run predicts it. Ports in any revision history
are avoided, since a rollback may need them.
"""

import zlib
from collections import defaultdict
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from itertools import chain

from msgspec import Struct
from msgspec.structs import replace

from swarmlet.model.ids import ServiceId, StackName, stack_of
from swarmlet.model.listen_addresses import list_obstacles
from swarmlet.model.objects import SERVICES
from swarmlet.model.quantities import format_name_list
from swarmlet.model.revisions import RolloutState
from swarmlet.model.spec import WILDCARD_ADDRESSES, PublishedPort, ServiceSpec
from swarmlet.model.state import ClusterState
from swarmlet.workloads.admission.change import AdmissionContext, AdmissionReview, DesiredChange
from swarmlet.workloads.admission.refusals import AdmissionError, AdmissionRefusal, RefusalKind

INGRESS = "x-swarmlet.ingress"
"""The Compose key to which refusals about ingress routes point."""
DNS_PORT = 53
RESOLVER_STUB = "127.0.0.53"
STOP_PROGRAM = "choose another port, or stop that program"


class PortClaim(Struct, frozen=True):
    """A service's current or requested use of a node port."""

    service: ServiceId
    number: int
    port: PublishedPort
    on_host: bool = False
    """Its tasks bind the port directly on their nodes (host networking)."""
    by_ingress: bool = False
    """The port is one of the shared ingress ports."""
    for_rollback: bool = False
    """The port is reserved for a possible rollback."""

    @property
    def key(self) -> tuple[object, ...]:
        """The identity of this use of a node port, which ignores the container's target port."""
        port = self.port
        return self.service, self.number, port.host_address, port.protocol, self.on_host, self.by_ingress

    def conflicts_with(self, other: "PortClaim") -> bool:
        """Return whether two uses of node ports conflict."""
        # The scheduler keeps host-network tasks with the same port on different nodes, and all routes share the
        # ingress.
        is_shared = (self.on_host and other.on_host) or (self.by_ingress and other.by_ingress)
        return not is_shared and (self.port.clashes_with(other.port) or self._may_get_clients_of(other))

    def _may_get_clients_of(self, other: "PortClaim") -> bool:
        """Return whether two stacks publish one port on different addresses that one host name can resolve to.

        For example, a client of `localhost` may connect to 127.0.0.1 or to ::1, and so reach the wrong stack.
        """
        is_same_port = (self.number, self.port.protocol) == (other.number, other.port.protocol)
        if not is_same_port or stack_of(self.service) == stack_of(other.service):
            return False
        addresses = {self.port.host_address, other.port.host_address}
        return addresses == {"127.0.0.1", "::1"} or not addresses.isdisjoint(WILDCARD_ADDRESSES)

    def to_refusal(
        self, rule: str, why: str, kind: RefusalKind = RefusalKind.INVALID, remedy: str = "choose another port"
    ) -> AdmissionRefusal:
        """Build the admission error that rejects this use of a node port."""
        if self.by_ingress:
            message = f"cannot use ingress, which needs port {self.number} on the nodes: {why}"
            key = INGRESS
        else:
            message = f"cannot use port {self.number}: {why}; {remedy}"
            key = f"ports.{self.number}"
        return AdmissionRefusal(rule, SERVICES + self.service, f"'{self.service}' {message}", kind, key=key)


def check_port_conflicts(review: AdmissionReview) -> Iterator[AdmissionRefusal]:
    """Reject new port claims that conflict with another claim."""
    new_claims = new_port_claims(review)
    if not new_claims:
        return

    # The first owner keeps a port, so existing claims come first, including those that the changed services keep.
    claims_by_number: dict[int, list[PortClaim]] = defaultdict(list)
    for claim in _existing_claims(review, review.change.unchanged_services(review.state)):
        claims_by_number[claim.number].append(claim)
    new_keys = {claim.key for claim in new_claims}
    for claim in _desired_claims(review):
        if claim.key not in new_keys:
            claims_by_number[claim.number].append(claim)

    for claim in new_claims:
        for earlier_claim in claims_by_number[claim.number]:
            if claim.conflicts_with(earlier_claim):
                yield claim.to_refusal("port-taken", _describe_conflict(claim, earlier_claim), RefusalKind.CONFLICT)
                break
        claims_by_number[claim.number].append(claim)


def check_reserved_ports(review: AdmissionReview) -> Iterator[AdmissionRefusal]:
    """Reject new claims of ports that an agent uses, or that other programs use on every node."""
    context = review.context
    for claim in new_port_claims(review):
        agent_nodes = context.agent_ports.get(claim.number, ())
        if agent_nodes and not claim.on_host:
            why = f"swarmlet's own agent listens there on {format_name_list(agent_nodes)}"
            yield claim.to_refusal("port-reserved", why)

        obstacles_by_node = _find_foreign_listeners(claim, context)
        is_occupied_everywhere = bool(obstacles_by_node) and len(obstacles_by_node) == context.live_node_count
        # A port that is occupied on only some nodes is allowed, and is published on the others.
        if is_occupied_everywhere and claim.port.protocol == "tcp":
            yield _refuse_occupied_port(claim, obstacles_by_node)


def _find_foreign_listeners(claim: PortClaim, context: AdmissionContext) -> dict[str, Sequence[str]]:
    """Return the nodes on which another program is in a claim's way, each with its addresses, or none for all."""
    obstacles_by_node: dict[str, Sequence[str]] = {}
    for node in context.foreign_ports.get(claim.number, ()):
        addresses = context.foreign_addresses.get((node, claim.number), ())
        # Only a published port can leave single addresses out. The ingress and a task's own socket need the wildcard.
        if not addresses or claim.by_ingress or claim.on_host:
            obstacles_by_node[node] = addresses
        elif obstacles := list_obstacles(claim.port.host_address, addresses):
            obstacles_by_node[node] = obstacles
    return obstacles_by_node


def _refuse_occupied_port(claim: PortClaim, obstacles_by_node: Mapping[str, Sequence[str]]) -> AdmissionRefusal:
    """Build the refusal of a port that other programs use on every node, with the remedy that fits their addresses."""
    nodes = format_name_list(list(obstacles_by_node))
    if not all(obstacles_by_node.values()):
        why = f"another program listens there on every node ({nodes})"
        return claim.to_refusal("port-reserved", why, remedy=STOP_PROGRAM)

    addresses = sorted(set(chain.from_iterable(obstacles_by_node.values())))
    if claim.number == DNS_PORT and RESOLVER_STUB in addresses:
        why = f"systemd-resolved listens on {RESOLVER_STUB} on every node ({nodes})"
        remedy = 'set DNSStubListener=no in /etc/systemd/resolved.conf, or publish "53:53" without host networking'
        return claim.to_refusal("port-reserved", why, remedy=remedy)

    why = f"another program listens on {format_name_list(addresses)} with that port, on every node ({nodes})"
    remedy = f'name a free address, as in "ADDRESS:{claim.number}:{claim.port.target}", or stop that program'
    if claim.by_ingress:
        why += "; stop that program, or set proxy.listen_address to a free address on each node"
    elif claim.on_host:
        remedy = STOP_PROGRAM
    return claim.to_refusal("port-reserved", why, remedy=remedy)


def new_port_claims(review: AdmissionReview, *, exclude_rollback_ports: bool = False) -> list[PortClaim]:
    """Return the port claims that the change adds to its services.

    A port that a service only has reserved for a rollback counts as new, unless `exclude_rollback_ports` is set.
    """
    existing_ids = [id_ for id_ in review.change.services if id_ in review.state.services]
    existing_keys = set()
    for claim in _existing_claims(review, existing_ids):
        is_in_use_now = not claim.for_rollback
        if is_in_use_now or exclude_rollback_ports:
            existing_keys.add(claim.key)
    return [claim for claim in _desired_claims(review) if claim.key not in existing_keys]


def _existing_claims(review: AdmissionReview, services: Iterable[ServiceId]) -> Iterator[PortClaim]:
    """Yield the ports that deployed services use now, or that a rollback of them would need."""
    for id_, spec, for_rollback in current_and_rollback_specs(review.state, services):
        yield from _list_claims(id_, spec, review.context.http_ports, for_rollback=for_rollback)


def current_and_rollback_specs(
    state: ClusterState, services: Iterable[ServiceId]
) -> Iterator[tuple[ServiceId, ServiceSpec, bool]]:
    """Yield (service, spec, is rollback spec) for each current spec and each spec that a rollback may restore."""
    for id_ in services:
        service = state.services[id_].value
        yield id_, service.spec, False

        # Until the rollout of the current revision is done, it may be rolled back to the last healthy revision.
        rollout = state.rollouts.get(id_)
        is_rolled_out = (
            rollout is not None
            and rollout.value.revision == service.revision
            and rollout.value.state is RolloutState.DONE
        )
        if not is_rolled_out:
            rollback_revision = state.last_healthy_revision(id_, service.revision)
            if rollback_revision is not None:
                yield id_, rollback_revision.spec, True


def find_port_owner(state: ClusterState, services: Iterable[ServiceId], ports: Sequence[int]) -> str:
    """Return the first of `services` that publishes or binds one of these TCP ports, or an empty string.

    Use of the shared ingress ports through a route does not count.
    """
    for id_, spec, _ in current_and_rollback_specs(state, services):
        for claim in _list_claims(id_, spec, http_ports=()):
            if claim.number in ports and claim.port.protocol == "tcp":
                return id_
    return ""


def find_http_port_owner(state: ClusterState, context: AdmissionContext, ignored_stack: StackName) -> str:
    """Return the service or program outside `ignored_stack` that occupies an ingress port, or an empty string."""
    other_services = [id_ for id_, service in state.services.items() if service.value.stack != ignored_stack]
    if owner := find_port_owner(state, other_services, context.http_ports):
        return owner
    for port in context.http_ports:
        occupied_nodes = context.foreign_ports.get(port, ())
        if context.live_node_count and len(occupied_nodes) == context.live_node_count:
            return "another program on every node"
    return ""


def _desired_claims(review: AdmissionReview) -> Iterator[PortClaim]:
    """Yield the ports that the changed services would use after the change."""
    for id_, spec in review.change.services.items():
        yield from _list_claims(id_, spec, review.context.http_ports)


def _list_claims(
    service: ServiceId, spec: ServiceSpec, http_ports: Sequence[int], *, for_rollback: bool = False
) -> Iterator[PortClaim]:
    """Yield the node ports that a spec uses: published ports, host-network ports and the ingress ports."""
    for port in spec.template.published_ports:
        if port.published is not None:
            yield PortClaim(service, port.published, port, for_rollback=for_rollback)

    host_ports = {(port.target, port.protocol) for port in spec.template.ports_on_host}
    for number, protocol in sorted(host_ports):
        port = PublishedPort(target=number, published=number, protocol=protocol)
        yield PortClaim(service, number, port, on_host=True, for_rollback=for_rollback)

    if spec.served_routes:
        for number in http_ports:
            port = PublishedPort(target=number, published=number)
            yield PortClaim(service, number, port, by_ingress=True, for_rollback=for_rollback)


def _describe_conflict(claim: PortClaim, other: PortClaim) -> str:
    """Explain why `claim` cannot have the port that the earlier claim `other` has."""
    if claim.by_ingress and other.service == claim.service:
        return "it publishes that port itself; remove it from its 'ports'"
    if other.service == claim.service and not other.by_ingress:
        return "it publishes that port twice"
    if other.for_rollback:
        return f"'{other.service}' keeps it until its rollout is done"
    if other.on_host:
        return f"tasks of '{other.service}' listen there themselves (network_mode: host)"
    if other.by_ingress:
        return f"nodes serve ingress on that port, which '{other.service}' uses"
    cause = f"it is published by '{other.service}' already"
    if claim.by_ingress:
        return f"{cause}; give that service 'x-swarmlet: {{ingress: HOST}}' instead of the port"
    return cause


def allocate_dynamic_ports(review: AdmissionReview) -> DesiredChange:
    """Return the change with a number allocated to each dynamically published port. Raises `AdmissionError`."""
    change = review.change
    context = review.context
    if not any(map(_has_dynamic_port, change.services.values())):
        return change

    # The numbers that this change uses. A port keeps its previous number unless it is among them.
    assigned_numbers = {claim.number for claim in _desired_claims(review)}
    # A newly chosen number must also avoid those of agents, of other programs, and of all revisions.
    taken_numbers = {*assigned_numbers, *context.agent_ports, *context.foreign_ports, *_ports_in_history(review)}

    services = {}
    for id_, spec in change.services.items():
        stored = review.state.services.get(id_)
        previous_ports = stored.value.spec.template.published_ports if stored else ()
        ports = []
        for port in spec.template.ports:
            number = port.published
            if not number:
                number = _allocate_port(
                    id_, port, previous_ports, context.dynamic_port_range, assigned_numbers, taken_numbers
                )
            assigned_numbers.add(number)
            taken_numbers.add(number)
            # `choice` is the range from which to allocate, and is obsolete once the port has a number.
            ports.append(port.model_copy(update={"published": number, "choice": None}))
        template = spec.template.model_copy(update={"ports": tuple(ports)})
        services[id_] = spec.model_copy(update={"template": template})
    return replace(change, services=services)


def _has_dynamic_port(spec: ServiceSpec) -> bool:
    """Return whether the spec publishes a port without a number, which must then be allocated."""
    return any(not port.published for port in spec.template.ports)


def _allocate_port(
    service: ServiceId,
    port: PublishedPort,
    previous_ports: Iterable[PublishedPort],
    default_range: range,
    assigned_numbers: Container[int],
    taken_numbers: Container[int],
) -> int:
    """Choose the number for a dynamically published port: its previous number if possible, or else a free one.

    Args:
        assigned_numbers: The numbers that this change uses already. Only these rule out the previous number.
        taken_numbers: The numbers that a new choice must avoid: also those of agents, programs and other revisions.
    """
    choices = default_range
    if port.choice:  # the Compose file gives a range from which to choose
        first_number, last_number = port.choice
        choices = range(first_number, last_number + 1)

    port_identity = (port.target, port.host_address, port.protocol)
    for previous in previous_ports:
        is_same_port = (previous.target, previous.host_address, previous.protocol) == port_identity
        number = previous.published
        if is_same_port and number and number in choices and number not in assigned_numbers:
            return number

    # The search starts at a hash of the port's identity, so that a dry run predicts the number.
    protocol_suffix = "" if port.protocol == "tcp" else f"/{port.protocol}"  # as in Compose: `80`, `53/udp`
    checksum = zlib.crc32(f"{service} {port.host_address} {port.target}{protocol_suffix}".encode())
    start = checksum % len(choices)
    for number in chain(choices[start:], choices[:start]):
        if number not in taken_numbers:
            return number

    message = (
        f"'{service}' can't publish its port {port.target}: none from {choices[0]} to {choices[-1]} is free; choose "
        f'one yourself ("8080:{port.target}")'
    )
    raise AdmissionError(AdmissionRefusal("no-free-port", SERVICES + service, message, key=f"ports.{port.target}"))


def _ports_in_history(review: AdmissionReview) -> Iterator[int]:
    """Yield the port numbers in all services' current specs and revision histories, which a rollback may need."""
    for id_, service in review.state.services.items():
        specs = [service.value.spec]
        for revision in review.state.history.get(id_, {}).values():
            specs.append(revision.value.spec)
        for spec in specs:
            for claim in _list_claims(id_, spec, review.context.http_ports):
                yield claim.number
