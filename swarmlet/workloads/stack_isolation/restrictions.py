"""Record what a stack refuses, and impose that on the services of its copy.

Files that are deployed to a clone decide about the traffic between its own services. They can add restrictions for
all other clients, and remove none. A service is compared with the original's service of the same name.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping

from swarmlet.model.clones import OriginalRoute, OriginalService, Restrictions
from swarmlet.model.host_names import format_stack_label
from swarmlet.model.ids import StackName
from swarmlet.model.service.callers import AllowedSource, intersect_ranges
from swarmlet.model.service.ingress import ForwardAuth, HttpPolicy, HttpRoute, SharedMiddleware
from swarmlet.model.service.placement import Constraint, Placement, ServiceAffinity
from swarmlet.model.spec import WILDCARD_ADDRESSES, MountKind, PublishedPort, ServiceSpec, default_network_name
from swarmlet.model.state import ClusterState
from swarmlet.model.volumes import VolumeOptions
from swarmlet.workloads.stack_isolation.names import CopyNames
from swarmlet.workloads.stack_isolation.route_restrictions import (
    DENIED,
    add_restrictions,
    follow_routes,
    restrict_routes,
)


def list_public_ports(spec: ServiceSpec) -> list[int]:
    """Return the TCP ports of a service that the nodes publish on the addresses where they serve the ingress."""
    targets = []
    for port in spec.template.published_ports:
        if port.protocol == "tcp" and port.host_address in ("", *WILDCARD_ADDRESSES):
            targets.append(port.target)
    return targets


def record_service(original: ServiceSpec, copy: ServiceSpec) -> OriginalService:
    """Return the restrictions of a service, given the copy that was derived from it."""
    volumes = []
    for mount in copy.template.mounts:
        if mount.kind is MountKind.VOLUME and mount.source:
            volumes.append(mount.source)
    return OriginalService(
        allow_from=copy.allow_from,
        isolated=copy.isolated,
        shared_networks=copy.unlisted_networks,
        ports=copy.template.ports,
        public_ports=tuple(list_public_ports(original)),
        constraints=copy.placement.constraints,
        affinities=copy.placement.affinities,
        volumes=tuple(volumes),
        volume_options=copy.volume_options,
    )


class RouteRecorder:
    """Records the routes of a stack, with all that the cluster adds to them."""

    def __init__(self, state: ClusterState, stack: StackName, names: CopyNames, hosts: Mapping[str, str]) -> None:
        """`hosts` has the copy's host name for each one that it serves."""
        self._state = state
        self._stack = stack
        self._names = names
        self._hosts = hosts
        self._middlewares: dict[str, SharedMiddleware] = {}
        self._own_middlewares = set[str]()
        for stored in state.services.values():
            self._middlewares |= stored.value.spec.middlewares
            if stored.value.stack == stack:
                self._own_middlewares.update(stored.value.spec.middlewares)

    def record_routes(self, specs: Mapping[str, ServiceSpec], copied: Collection[str]) -> Iterator[OriginalRoute]:
        """Yield the routes of services. Those of a service that is not `copied` deny all requests."""
        for name, spec in specs.items():
            for route, policy in spec.served_routes:
                is_served = name in copied and policy.is_proxied
                restrictions = self._find_restrictions(spec, route, policy) if is_served else DENIED
                yield self._describe(name, route, policy, restrictions)

    def record_foreign_routes(self, hosts: Collection[str]) -> Iterator[OriginalRoute]:
        """Yield a denial for each route with which another stack takes a part of these hosts."""
        for _, stored in sorted(self._state.services.items()):
            if stored.value.stack == self._stack:
                continue
            for route, policy in stored.value.spec.served_routes:
                if route.host in hosts:
                    matching = HttpPolicy(is_exact=policy.is_exact, is_string_prefix=policy.is_string_prefix)
                    yield self._describe("", route, matching, DENIED)

    def _describe(self, service: str, route: HttpRoute, policy: HttpPolicy, restrictions: HttpPolicy) -> OriginalRoute:
        target = HttpPolicy(
            is_exact=policy.is_exact,
            is_string_prefix=policy.is_string_prefix,
            strips_path=policy.strips_path,
            rewrites=policy.rewrites,
            is_passthrough=policy.is_passthrough,
        )
        return OriginalRoute(
            host=route.host,
            copy_host=self._hosts.get(route.host, ""),
            path=route.path,
            service=service,
            port=route.port,
            policy=add_restrictions(target, restrictions),
        )

    def _find_restrictions(self, spec: ServiceSpec, route: HttpRoute, policy: HttpPolicy) -> HttpPolicy:
        """Return a policy with which the copy's host refuses what a route refuses under its own."""
        defaults = sorted(name for name, middleware in self._middlewares.items() if middleware.is_default)
        # A default ends with the stack that defines it, whereas a route that names it then denies all requests.
        own_defaults = [name for name in defaults if name in self._own_middlewares and name not in policy.middlewares]

        # Patterns and auth services decide by the host name, which is another one in the copy.
        depends_on_host = bool(policy.regex_redirects or policy.forward_auth)
        for name in (*defaults, *policy.middlewares):
            middleware = self._middlewares.get(name)
            if middleware is not None and (middleware.regex_redirects or middleware.forward_auth):
                depends_on_host = True
        original_hosts = policy.original_hosts
        if depends_on_host and self._hosts.get(route.host) != route.host:
            original_hosts += (self._choose_example_host(route.host),)

        # An empty value removes the client's header, which a service may rely on.
        removed_headers = {name: "" for name, value in policy.request_headers.items() if not value}
        restrictions = policy.model_copy(
            update={
                "middlewares": (*own_defaults, *policy.middlewares),
                "forward_auth": tuple(map(self._rename_approver, policy.forward_auth)),
                "original_hosts": original_hosts,
                "request_headers": removed_headers,
            }
        )
        return add_restrictions(restrictions, _describe_callers(spec, route.port))

    def _rename_approver(self, auth: ForwardAuth) -> ForwardAuth:
        return auth.model_copy(update={"service": self._names.rename_service(auth.service)})

    def _choose_example_host(self, pattern: str) -> str:
        """Return a host name that a route's host matches."""
        label = format_stack_label(self._names.stack)
        if not pattern:
            return self._hosts.get(pattern, label)
        return pattern.replace("*", label)


def follow_restrictions(former: Restrictions, present: Restrictions, *, moves_tasks: bool) -> Restrictions:
    """Return a clone's next record, given what its parent refuses now. Both must be decrypted.

    The clone may still have a service or route that the parent has removed, so a removal never opens anything.

    Args:
        moves_tasks: Whether to follow the parent's placement constraints.
    """
    services = {}
    for name, removed in former.services.items():
        if name not in present.services:
            services[name] = removed.model_copy(update={"ports": (), "public_ports": (), "shared_networks": ()})
    for name, service in present.services.items():
        before = former.services.get(name) or _describe_new_service(service.volumes, former.services.values())
        # A new affinity could keep a task from its data, and a lower size limit could cut off its writes.
        kept_fields = {"affinities": before.affinities, "volume_options": before.volume_options}
        constraints = service.constraints if moves_tasks else before.constraints
        services[name] = service.model_copy(update={**kept_fields, "constraints": constraints})
    return follow_routes(former, present).model_copy(update={"services": services})


def impose_restrictions(
    stack: StackName, copies: Mapping[str, ServiceSpec], restrictions: Restrictions
) -> dict[str, ServiceSpec]:
    """Return the services of the clone `stack` with the restrictions of its record. Raises `AdmissionError`.

    The services may have been restricted before. Their texts and the record's must be both decrypted or both stored.
    """
    restricted = {name: restrict_service(stack, spec, restrictions) for name, spec in copies.items()}
    return restrict_routes(stack, restricted, restrictions)


def close_service(stack: StackName, spec: ServiceSpec) -> ServiceSpec:
    """Return a service of the copy `stack` that only the copy's tasks can reach. That closes its routes and ports."""
    own_networks = [name for name in spec.networks if name not in spec.unlisted_networks]
    callers = _restrict_callers(stack, spec.allow_from, (), own_networks or [default_network_name(stack)])
    return spec.model_copy(update={"allow_from": callers})


def restrict_service(stack: StackName, spec: ServiceSpec, restrictions: Restrictions) -> ServiceSpec:
    """Return a service of the copy `stack` with the original's restrictions, apart from those of routes."""
    if restrictions.is_closed:
        spec = close_service(stack, spec)
    sources = {mount.source for mount in spec.template.mounts}
    original = restrictions.services.get(spec.name) or _describe_new_service(sources, restrictions.services.values())

    # The copy stays in another stack's network only if the record allows that network.
    shared_networks = [name for name in spec.unlisted_networks if name in original.shared_networks]
    closed_networks = set(spec.unlisted_networks) - set(shared_networks)
    networks = {name: aliases for name, aliases in spec.networks.items() if name not in closed_networks}
    own_networks = [name for name in networks if name not in shared_networks]
    if not own_networks:
        own_networks = [default_network_name(stack)]

    allowed_ports = set(map(_identify_port, original.ports))
    ports = [port for port in spec.template.ports if _identify_port(port) in allowed_ports]
    return spec.model_copy(
        update={
            "template": spec.template.model_copy(update={"ports": tuple(ports)}),
            "networks": networks,
            "unlisted_networks": tuple(shared_networks),
            "isolated": spec.isolated or original.isolated,
            "allow_from": _restrict_callers(stack, spec.allow_from, original.allow_from, own_networks),
            "placement": _restrict_placement(spec.placement, original),
            "volume_options": _restrict_volume_sizes(spec, restrictions.services.values()),
        }
    )


def _describe_new_service(sources: Collection[str], originals: Collection[OriginalService]) -> OriginalService:
    """Return the restrictions of a service that the original lacks. It may be a renamed one, with that one's data."""
    constraints = _list_common_constraints(originals)
    affinities: list[ServiceAffinity] = []
    for original in originals:
        if any(volume in sources for volume in original.volumes):
            constraints += original.constraints
            affinities += original.affinities
    return OriginalService(
        isolated=all(original.isolated for original in originals),
        constraints=tuple(constraints),
        affinities=tuple(affinities),
    )


def _list_common_constraints(originals: Collection[OriginalService]) -> list[Constraint]:
    """Return the constraints of a whole stack, which keep its secrets from other nodes."""
    counts = Counter[Constraint]()
    for original in originals:
        counts.update(dict.fromkeys(original.constraints, 1))
    return [constraint for constraint, count in counts.items() if count == len(originals)]


def _restrict_callers(
    stack: StackName,
    callers: tuple[AllowedSource, ...] | None,
    original_callers: tuple[AllowedSource, ...] | None,
    own_networks: Collection[str],
) -> tuple[AllowedSource, ...] | None:
    """Return an `allow_from` that admits no more clients from outside the copy than the original's. None allows all."""
    if original_callers is None or callers == original_callers:
        return callers

    def is_inside(caller: AllowedSource) -> bool:
        return caller.service.partition(".")[0] == stack or caller.network in own_networks

    outsiders = [caller for caller in original_callers if not is_inside(caller)]
    if callers is None:
        insiders = [AllowedSource(network=network) for network in own_networks]
        return (*insiders, *outsiders)
    allowed = []
    for caller in callers:
        if is_inside(caller) or caller in original_callers:
            allowed.append(caller)
            continue
        for outsider in outsiders:
            allowed += _intersect_callers(caller, outsider)
    return tuple(dict.fromkeys(allowed))


def _intersect_callers(first: AllowedSource, second: AllowedSource) -> list[AllowedSource]:
    """Return entries of `allow_from` for the clients and ports that two entries both allow."""
    ports = first.ports or second.ports
    if first.ports and second.ports:
        ports = tuple(port for port in first.ports if port in second.ports)
        if not ports:
            return []
    if first.addresses and second.addresses:
        ranges = intersect_ranges([first.addresses], (second.addresses,))
        return [AllowedSource(addresses=addresses, ports=ports) for addresses in ranges]
    is_same = (first.service, first.network) == (second.service, second.network)
    return [first.model_copy(update={"ports": ports})] if is_same else []


def _restrict_placement(placement: Placement, original: OriginalService) -> Placement:
    # If both name a node, no node could satisfy them, and the data is on the original's.
    fixed_attributes = {constraint.attribute for constraint in original.constraints if constraint.equal}
    constraints = list(original.constraints)
    for constraint in placement.constraints:
        if constraint.attribute not in fixed_attributes:
            constraints.append(constraint)

    unique_constraints = tuple(dict.fromkeys(constraints))
    unique_affinities = tuple(dict.fromkeys((*original.affinities, *placement.affinities)))
    return placement.model_copy(update={"constraints": unique_constraints, "affinities": unique_affinities})


def _restrict_volume_sizes(spec: ServiceSpec, originals: Iterable[OriginalService]) -> dict[str, VolumeOptions]:
    sources = {mount.source for mount in spec.template.mounts}
    options = dict(spec.volume_options)
    for original in originals:
        for source, limited in original.volume_options.items():
            if source in sources and limited.size_bytes <= options.get(source, limited).size_bytes:
                options[source] = limited
    return options


def _identify_port(port: PublishedPort) -> tuple[str, int, str]:
    return port.host_address, port.target, port.protocol


def _describe_callers(spec: ServiceSpec, port: int) -> HttpPolicy:
    """Return the restriction that a service's `allow_from` puts on its routes to a port."""
    if spec.allow_from is None:
        return HttpPolicy()
    ranges = []
    for caller in spec.allow_from:
        applies_to_port = not caller.ports or port in caller.ports
        if applies_to_port and caller.addresses:
            ranges.append(caller.addresses)
    # A route's empty list allows everyone, so it must become a denial.
    return HttpPolicy(allow_from=tuple(ranges), is_denied=not ranges)
