"""Which services of a stack answer HTTP from outside, and where: as `x-swarmlet: ingress` says, else as their labels
for Traefik or Caddy do (`proxy_labels`).

What somebody says here and can't be had is refused. Of labels, which were written for another program, it is a warning.
"""

import re
from collections import defaultdict
from collections.abc import Iterable, Mapping

from msgspec.structs import replace

from swarmlet.model.service.container import NetworkMode
from swarmlet.model.service.ingress import HttpRoute
from swarmlet.model.spec import HttpProbe, ServiceSpec, TcpProbe
from swarmlet.workloads.compose.marks import Node
from swarmlet.workloads.compose.proxy_labels import caddy, traefik
from swarmlet.workloads.compose.proxy_labels.words import HostAndPath, Label, LabelledRoute
from swarmlet.workloads.compose.reading import StackReading, nearest, refused
from swarmlet.workloads.compose.scalars import pairs
from swarmlet.workloads.compose.service.ingress import HTTP_PORT, ROUTES_MAX, is_proxy_label, port_of
from swarmlet.workloads.compose.service.service import WrittenService

Services = Mapping[str, WrittenService]
_PROXY = re.compile(r"(^|/)(traefik|caddy-docker-proxy)([:@]|$)")
_HTTP_PORTS = frozenset({80, 443})


def with_ingress(services: Services, declared: Services, reading: StackReading) -> Services:
    """`declared`: with those that are left out, whose labels others may refer to."""
    stack = _Stack(services, declared, reading)
    for name, service in services.items():
        if service.keys.ours.has("ingress"):
            stack.take_declared(name, service)
    for name, service in services.items():
        if not service.keys.ours.has("ingress"):
            stack.take_labelled(name, service)
    for name, service in services.items():
        stack.check_analysis(name, service)
    return {name: stack.completed(name, service) for name, service in services.items()}


class _Stack:
    def __init__(self, services: Services, declared: Services, reading: StackReading) -> None:
        self._services, self._reading = services, reading
        self._owners: dict[HostAndPath, str] = {}
        self._routes: dict[str, list[HttpRoute]] = defaultdict(list)
        self._ports: dict[str, set[int]] = defaultdict(set)
        """Where services are asked, as far as that is certain."""
        everybodys = (label for service in declared.values() for label in _labels(service))
        self._middlewares = traefik.grouped(everybodys, "middlewares")
        self._proxy = reading.given.proxy or next((name for name in services if _is_proxy(services[name])), "")

    def completed(self, name: str, service: WrittenService) -> WrittenService:
        if not self._routes[name] and not self._ports[name]:
            return service
        template = service.spec.template.model_copy(update={"ingress_ports": tuple(sorted(self._ports[name]))})
        spec = service.spec.model_copy(update={"ingress": tuple(self._routes[name]), "template": template})
        return replace(service, spec=spec)

    def check_analysis(self, name: str, service: WrittenService) -> None:
        """A canary that the ingress never asks would wait for ever."""
        canary = service.spec.rollout.canary
        is_asked = self._ports[name] or any(each.policy and not each.policy.redirect for each in self._routes[name])
        if canary is not None and canary.analysis is not None and not is_asked:
            message = "has an analysis, which needs requests from the ingress: write 'ingress', or remove 'analysis'"
            service.keys.ours.rollout.refuse("canary", message)

    # What is said here

    def take_declared(self, name: str, service: WrittenService) -> None:
        ours = service.keys.ours
        node = ours.node_of("ingress")
        if ours.ingress and (why := _against(service.spec)):
            ours.refuse("ingress", why)
            return
        for written in ours.ingress:
            with self._reading.collecting():
                named = _named_ports(service) or _probed_ports(service.spec)
                port = port_of(named)
                if port is None and written.port is None and not written.redirect:
                    ports = ", ".join(map(str, sorted(named)))
                    raise refused(written.node, f"the service names several ports ({ports}), write 'port: …' here")
                for route in written.routes(port or HTTP_PORT):
                    if (owner := self._owner_of(route, name)) is not None:
                        message = f"services.{owner} answers at {_place(route)} already, write another host or path"
                        raise refused(written.node, message)
                    self._add(name, self._with_canary(route, name, written.node))
        if len(self._routes[name]) > ROUTES_MAX and node is not None:
            self._reading.refuse(node, f"has more than {ROUTES_MAX} hosts and paths, write fewer")

    def _with_canary(self, route: HttpRoute, name: str, node: Node) -> HttpRoute:
        """With the other service's id. Raises `ComposeError`."""
        policy = route.policy
        if policy is None or policy.canary is None:
            return route
        other = policy.canary.service
        if other not in self._services or other == name:
            remedy = nearest(other, [each for each in self._services if each != name], "the name of one")
            raise refused(node, f"canary: {other} is no other service of this stack, {remedy}")
        if why := _against(self._services[other].spec):
            raise refused(node, f"canary: {other} {why}")
        self._ports[other].add(route.port)
        canary = policy.canary.model_copy(update={"service": f"{self._reading.stack}.{other}"})
        return route.model_copy(update={"policy": policy.model_copy(update={"canary": canary})})

    # What labels say

    def take_labelled(self, name: str, service: WrittenService) -> None:
        labels, warn = _labels(service), self._reading.warn
        if not labels or _is_switched_off(labels):
            return
        if self._proxy:
            told = "which has the ports for HTTP: without it, every node answers by itself"
            warn(labels[0].node, f"labels for Traefik and Caddy are left to {self._proxy}, {told}")
            return
        found = [*traefik.routes_of(labels, self._middlewares, warn), *caddy.routes_of(labels, warn)]
        if found and (why := _against(service.spec) or (len(found) > ROUTES_MAX and "has too many hosts and paths")):
            warn(labels[0].node, f"nobody answers by these labels: the service {why}")
            return
        for each in found:
            self._add_labelled(each, name, service)

    def _add_labelled(self, found: LabelledRoute, name: str, service: WrittenService) -> None:
        named = _named_ports(service) or _probed_ports(service.spec)
        route = found.route(port_of(named) or HTTP_PORT)
        if owner := self._owner_of(route, name):
            message = f"services.{owner} answers at {found.place} already, write another host or path"
            self._reading.warn(found.node, message)
            return
        is_certain = found.port is not None or bool(named)
        if not is_certain and not found.policy.redirect:
            remedy = "where it listens at another one, write 'expose: [\"8080\"]'"
            self._reading.warn(found.node, f"no port is named, so the service is asked at {HTTP_PORT}: {remedy}")
        self._add(name, route, is_certain=is_certain)

    def _owner_of(self, route: HttpRoute, name: str) -> str | None:
        """Who answers at this place already. If nobody does, it is this service's now."""
        place = _place(route)
        if place in self._owners:
            return self._owners[place]
        self._owners[place] = name
        return None

    def _add(self, name: str, route: HttpRoute, *, is_certain: bool = True) -> None:
        self._routes[name].append(route)
        if is_certain and route.policy is not None and not route.policy.redirect:
            self._ports[name].add(route.port)


def _place(route: HttpRoute) -> HostAndPath:
    return HostAndPath(route.host, route.path, is_exact=route.policy is not None and route.policy.is_exact)


def _against(spec: ServiceSpec) -> str:
    """Why nobody can be let in to a service."""
    if spec.job is not None:
        return "is a job, which ends and answers nobody: remove one of the two"
    if spec.template.options.network is NetworkMode.NONE:
        return "has no network (network_mode: none): remove one of the two"
    if spec.allow_from is not None and not any(caller.addresses for caller in spec.allow_from):
        return "lets in nobody from outside (allow_from): write addresses there, too, as in 0.0.0.0/0"
    return ""


def _named_ports(service: WrittenService) -> set[int]:
    """By `ports` and `expose`."""
    published = {port.target for port in service.spec.template.ports if port.protocol == "tcp"}
    exposed = (each.removesuffix("/tcp") for each in service.keys.expose)
    return published | {int(each) for each in exposed if each.isascii() and each.isdecimal()}


def _probed_ports(spec: ServiceSpec) -> set[int]:
    checks = (spec.template.health_check, spec.template.readiness)
    return {each.probe.port for each in checks if each and isinstance(each.probe, HttpProbe | TcpProbe)}


def _is_proxy(service: WrittenService) -> bool:
    """Whether it has the ports at which nodes would answer, or reads labels itself."""
    published = {port.published for port in service.spec.template.published_ports if port.protocol == "tcp"}
    return not published.isdisjoint(_HTTP_PORTS) or _PROXY.search(service.spec.template.image) is not None


def _labels(service: WrittenService) -> list[Label]:
    """Those for proxies, whichever way they are written."""
    keys = service.keys
    own, of_files = keys.node_of("labels"), keys.node_of("label_file")
    found = {pair.name: Label(pair.name, pair.value or "", pair.node) for pair in keys.deploy.labels}
    if of_files is not None:
        found |= {name: Label(name, value, of_files) for name, value in keys.label_file.items()}
    if own is not None:
        found |= {pair.name: Label(pair.name, pair.value or "", pair.node) for pair in pairs(own)}
    return [label for label in found.values() if is_proxy_label(label.name)]


def _is_switched_off(labels: Iterable[Label]) -> bool:
    return any(label.name.lower() == traefik.ENABLE and label.value.strip().lower() == "false" for label in labels)
