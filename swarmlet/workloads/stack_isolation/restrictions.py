"""Record a stack's access and placement restrictions, and impose them on the services of its isolated copy.

New Compose files can be deployed to a clone. They decide freely about the traffic between the clone's own services. For
all other clients they can add restrictions, but cannot remove any of the original's. Each service is compared with the
original's service of the same name.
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
    restrict_routes,
    update_recorded_routes,
)


def list_public_ports(spec: ServiceSpec) -> list[int]:
    """Return a service's container ports that are published over TCP on the same node addresses as the ingress."""
    targets = []
    for port in spec.template.published_ports:
        if port.protocol == "tcp" and port.host_address in ("", *WILDCARD_ADDRESSES):
            targets.append(port.target)
    return targets


def record_service(original: ServiceSpec, copy: ServiceSpec) -> OriginalService:
    """Return the restrictions of an original service. Most are read from its copy, which has the copy's names."""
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
    """Records the ingress routes of an original stack, including the restrictions that shared middlewares add."""

    def __init__(self, state: ClusterState, stack: StackName, names: CopyNames, hosts: Mapping[str, str]) -> None:
        """Record the routes of `stack`. `hosts` maps its ingress hosts to those of its copy."""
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

    def record_routes(self, specs: Mapping[str, ServiceSpec], copied_names: Collection[str]) -> Iterator[OriginalRoute]:
        """Yield a record of each route. A route that the copy cannot serve is recorded as denying all requests."""
        for name, spec in specs.items():
            for route, policy in spec.served_routes:
                is_served = name in copied_names and policy.is_proxied
                restrictions = self._find_restrictions(spec, route, policy) if is_served else DENIED
                yield self._build_record(name, route, policy, restrictions)

    def record_foreign_routes(self, hosts: Collection[str]) -> Iterator[OriginalRoute]:
        """Yield a denying record for each route with which another stack serves a path on one of these hosts."""
        for _, stored in sorted(self._state.services.items()):
            if stored.value.stack == self._stack:
                continue
            for route, policy in stored.value.spec.served_routes:
                if route.host in hosts:
                    path_matching = HttpPolicy(is_exact=policy.is_exact, is_string_prefix=policy.is_string_prefix)
                    yield self._build_record("", route, path_matching, DENIED)

    def _build_record(
        self, service: str, route: HttpRoute, policy: HttpPolicy, restrictions: HttpPolicy
    ) -> OriginalRoute:
        """Return the record of a route that matches and forwards like `policy`, and refuses like `restrictions`."""
        routing = HttpPolicy(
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
            policy=add_restrictions(routing, restrictions),
            is_path_private=route.is_path_private,
        )

    def _find_restrictions(self, spec: ServiceSpec, route: HttpRoute, policy: HttpPolicy) -> HttpPolicy:
        """Return a policy that makes the copy refuse the requests that this route of the original refuses."""
        default_middlewares = sorted(name for name, middleware in self._middlewares.items() if middleware.is_default)
        # A default middleware stops applying when the stack that defines it is removed, whereas a route that names a
        # missing middleware denies all requests. So the copy names the original's defaults, in order to fail closed.
        own_default_middlewares = [
            name for name in default_middlewares if name in self._own_middlewares and name not in policy.middlewares
        ]

        # Redirect patterns and auth services may decide by the host name, which differs in the copy. So the copy's
        # requests are also checked as if they had been sent to the original's host name.
        depends_on_host = bool(policy.regex_redirects or policy.forward_auth)
        for name in (*default_middlewares, *policy.middlewares):
            middleware = self._middlewares.get(name)
            if middleware is not None and middleware.forward_auth:
                depends_on_host = True
        original_hosts = policy.original_hosts
        copy_has_other_host = self._hosts.get(route.host) != route.host
        if depends_on_host and copy_has_other_host:
            original_hosts += (self._choose_example_host(route.host),)

        # An empty value removes that header from the client's request, and the service may rely on that for security.
        removed_headers = {name: "" for name, value in policy.request_headers.items() if not value}
        restrictions = policy.model_copy(
            update={
                "middlewares": (*own_default_middlewares, *policy.middlewares),
                "forward_auth": tuple(map(self._rename_auth_service, policy.forward_auth)),
                "original_hosts": original_hosts,
                "request_headers": removed_headers,
            }
        )
        return add_restrictions(restrictions, _convert_allow_from(spec, route.port))

    def _rename_auth_service(self, auth: ForwardAuth) -> ForwardAuth:
        """Return a forward-auth setting that asks the copy's auth service instead of the original's."""
        return auth.model_copy(update={"service": self._names.rename_service(auth.service)})

    def _choose_example_host(self, pattern: str) -> str:
        """Return a concrete host name that matches a route's host, which may be a wildcard or empty for any host."""
        label = format_stack_label(self._names.stack)
        if not pattern:  # any name matches, so use the copy's name for this route if it has one
            return self._hosts.get("", label)
        return pattern.replace("*", label)


def update_recorded_restrictions(
    recorded: Restrictions, current: Restrictions, *, updates_constraints: bool
) -> Restrictions:
    """Return a clone's recorded restrictions, updated with its parent's current ones.

    Both must be decrypted. The clone may still have a service or route that the parent has removed, so a removal never
    lifts a restriction.

    Args:
        updates_constraints: Whether to adopt the parent's current placement constraints, which may move tasks.
    """
    services = {}
    # A service that the parent has removed keeps its restrictions, and loses its ports and shared networks.
    for name, removed_service in recorded.services.items():
        if name not in current.services:
            services[name] = removed_service.model_copy(update={"ports": (), "public_ports": (), "shared_networks": ()})
    for name, service in current.services.items():
        recorded_service = recorded.services.get(name) or _infer_restrictions_of_new_service(
            service.volumes, recorded.services.values()
        )
        # Affinities and size limits are not updated. A new affinity could keep a task off the node that has its data,
        # and a lower size limit could make its writes fail.
        unchanged_fields = {
            "affinities": recorded_service.affinities,
            "volume_options": recorded_service.volume_options,
        }
        constraints = service.constraints if updates_constraints else recorded_service.constraints
        services[name] = service.model_copy(update={**unchanged_fields, "constraints": constraints})
    return update_recorded_routes(recorded, current).model_copy(update={"services": services})


def impose_restrictions(
    stack: StackName, copies: Mapping[str, ServiceSpec], restrictions: Restrictions
) -> dict[str, ServiceSpec]:
    """Return the services of the clone `stack` with the restrictions of its record. Raises `AdmissionError`.

    The services may already have these restrictions. Password hashes and other sensitive strings are compared, so the
    services and the record must be either both decrypted or both encrypted.
    """
    restricted = {name: restrict_service(stack, spec, restrictions) for name, spec in copies.items()}
    return restrict_routes(stack, restricted, restrictions)


def close_service(stack: StackName, spec: ServiceSpec) -> ServiceSpec:
    """Return a service of the copy `stack` that only the copy's tasks can reach, also through routes and ports."""
    own_networks = [name for name in spec.networks if name not in spec.unlisted_networks]
    own_networks = own_networks or [default_network_name(stack)]
    callers = _restrict_callers(stack, spec.allow_from, original_callers=(), own_networks=own_networks)
    return spec.model_copy(update={"allow_from": callers})


def restrict_service(stack: StackName, spec: ServiceSpec, restrictions: Restrictions) -> ServiceSpec:
    """Return a service of the copy `stack` with the original's restrictions, apart from those of routes."""
    if restrictions.is_closed:
        spec = close_service(stack, spec)
    mounted_sources = {mount.source for mount in spec.template.mounts}
    original = restrictions.services.get(spec.name) or _infer_restrictions_of_new_service(
        mounted_sources, restrictions.services.values()
    )

    # `unlisted_networks` are shared with other stacks. The service stays only in those that the record allows.
    shared_networks = [name for name in spec.unlisted_networks if name in original.shared_networks]
    forbidden_networks = set(spec.unlisted_networks) - set(shared_networks)
    networks = {name: aliases for name, aliases in spec.networks.items() if name not in forbidden_networks}
    own_networks = [name for name in networks if name not in shared_networks]
    if not own_networks:
        own_networks = [default_network_name(stack)]

    # The service may publish only the ports that the record allows.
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


def _infer_restrictions_of_new_service(
    mounted_sources: Collection[str], originals: Collection[OriginalService]
) -> OriginalService:
    """Return the restrictions for a service that the original stack does not have.

    The service may be one of the original's under a new name. So it gets the placement rules of each original service
    with which it shares a volume, and the constraints that all of them have.
    """
    constraints = _list_common_constraints(originals)
    affinities: list[ServiceAffinity] = []
    for original in originals:
        if any(volume in mounted_sources for volume in original.volumes):
            constraints += original.constraints
            affinities += original.affinities
    return OriginalService(
        isolated=all(original.isolated for original in originals),
        constraints=tuple(constraints),
        affinities=tuple(affinities),
    )


def _list_common_constraints(originals: Collection[OriginalService]) -> list[Constraint]:
    """Return the placement constraints that all of a stack's services have. They keep its secrets off other nodes."""
    counts = Counter[Constraint]()
    for original in originals:
        counts.update(dict.fromkeys(original.constraints, 1))  # a repeated constraint counts once per service
    return [constraint for constraint, count in counts.items() if count == len(originals)]


def _restrict_callers(
    stack: StackName,
    callers: tuple[AllowedSource, ...] | None,
    original_callers: tuple[AllowedSource, ...] | None,
    own_networks: Collection[str],
) -> tuple[AllowedSource, ...] | None:
    """Return `callers` (an `allow_from` list) narrowed to admit no outside client that `original_callers` refuses.

    Entries for the copy's own services and networks are always kept. None allows all clients.
    """
    if original_callers is None or callers == original_callers:
        return callers

    def is_inside(caller: AllowedSource) -> bool:
        caller_stack, _, _ = caller.service.partition(".")
        return caller_stack == stack or caller.network in own_networks

    original_outsiders = [caller for caller in original_callers if not is_inside(caller)]
    # The new spec allows everyone, so allow the copy's own networks and the original's outside clients.
    if callers is None:
        insiders = [AllowedSource(network=network) for network in own_networks]
        return (*insiders, *original_outsiders)

    # Otherwise narrow each of the new spec's outside entries to what the original allows too.
    allowed = []
    for caller in callers:
        if is_inside(caller) or caller in original_callers:
            allowed.append(caller)
            continue
        for outsider in original_outsiders:
            allowed += _intersect_callers(caller, outsider)
    return tuple(dict.fromkeys(allowed))


def _intersect_callers(first: AllowedSource, second: AllowedSource) -> list[AllowedSource]:
    """Return entries of `allow_from` for the clients and ports that two entries both allow."""
    if first.ports and second.ports:
        ports = tuple(port for port in first.ports if port in second.ports)
        if not ports:
            return []
    else:
        ports = first.ports or second.ports  # an empty list allows all ports, so the other list decides

    # Address ranges can overlap in part. Services and networks match only if they are the same.
    if first.addresses and second.addresses:
        ranges = intersect_ranges([first.addresses], (second.addresses,))
        return [AllowedSource(addresses=addresses, ports=ports) for addresses in ranges]
    is_same_client = (first.service, first.network) == (second.service, second.network)
    return [first.model_copy(update={"ports": ports})] if is_same_client else []


def _restrict_placement(placement: Placement, original: OriginalService) -> Placement:
    """Return a service's placement rules combined with those of the original service."""
    # Where the original requires a value, as in `node.hostname==a`, its constraint replaces the copy's. No node could
    # satisfy two different values, and the data is on the node that the original requires.
    fixed_attributes = {constraint.attribute for constraint in original.constraints if constraint.equal}
    constraints = list(original.constraints)
    for constraint in placement.constraints:
        if constraint.attribute not in fixed_attributes:
            constraints.append(constraint)

    unique_constraints = tuple(dict.fromkeys(constraints))
    unique_affinities = tuple(dict.fromkeys((*original.affinities, *placement.affinities)))
    return placement.model_copy(update={"constraints": unique_constraints, "affinities": unique_affinities})


def _restrict_volume_sizes(spec: ServiceSpec, originals: Iterable[OriginalService]) -> dict[str, VolumeOptions]:
    """Return a service's volume options, with each size limit at most as high as the original's."""
    mounted_sources = {mount.source for mount in spec.template.mounts}
    options = dict(spec.volume_options)
    for original in originals:
        for source, original_options in original.volume_options.items():
            if source not in mounted_sources:
                continue
            own_options = options.get(source)
            has_lower_limit = own_options is not None and own_options.size_bytes < original_options.size_bytes
            if not has_lower_limit:
                options[source] = original_options
    return options


def _identify_port(port: PublishedPort) -> tuple[str, int, str]:
    """Return the identity of a published port without its number on the nodes, which differs in a copy."""
    return port.host_address, port.target, port.protocol


def _convert_allow_from(spec: ServiceSpec, port: int) -> HttpPolicy:
    """Convert a service's `allow_from` to the equivalent policy for its ingress routes to a port."""
    if spec.allow_from is None:
        return HttpPolicy()
    ranges = []
    for caller in spec.allow_from:
        applies_to_port = not caller.ports or port in caller.ports
        if applies_to_port and caller.addresses:
            ranges.append(caller.addresses)
    # A route's empty list allows everyone, so it must become a denial.
    return HttpPolicy(allow_from=tuple(ranges), is_denied=not ranges)
