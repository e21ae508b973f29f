"""Keep a deploy from opening routes or ports through something that its files lack, or past the ingress."""

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING

from swarmlet.features.deployments.plan.risks import merge_risks
from swarmlet.model.deployments import Risk, RiskKind
from swarmlet.model.ids import StackName
from swarmlet.model.objects import Service
from swarmlet.model.quantities import format_name_list
from swarmlet.model.spec import ServiceSpec, StackSpec
from swarmlet.model.state import ClusterState
from swarmlet.network.routing.opened_routes import find_lost_defaults, find_new_bypasses, find_opened_routes
from swarmlet.workloads.controllers.census import list_services

if TYPE_CHECKING:
    from swarmlet.compose import ParsedStack

EARLIER_PORTS_MAX = 1_000
"""Maximum number of ports with `mode: host` that a service remembers after its files have dropped them."""


def find_lost_protection(before: ClusterState, after: ClusterState) -> Iterator[Risk]:
    """Yield a risk for each service and each default middleware whose restriction routes of any stack would lose."""
    risks = []
    for opened in find_opened_routes(before, after):
        text = f"{opened.describe()} Check for a forgotten Compose file, unless you want that to be PUBLIC"
        risks.append(Risk(kind=RiskKind.OPENS_ACCESS, subject=opened.service, text=text))
    for bypass in find_new_bypasses(before, after):
        text = f"{bypass.describe()} The ingress needs no published port or host network, so remove that"
        risks.append(Risk(kind=RiskKind.OPENS_ACCESS, subject=bypass.service, text=text))
    yield from merge_risks(risks)
    for lost in find_lost_defaults(before, after):
        text = "If approved, they are OPEN to the clients that it refuses. Otherwise keep it, or restrict them first"
        yield Risk(kind=RiskKind.OPENS_ACCESS, subject=lost.name, text=text, measurement=lost.describe())


def find_unread_rules(parsed: "ParsedStack", deployed: Iterable[Service]) -> Iterator[Risk]:
    """Yield a risk if the first routes of some services may lack access rules that were written for another proxy.

    A service's later routes are no risk, since they were written for this cluster.
    """
    earlier_routes = {service.spec.name: _list_proxied_routes(service.spec) for service in deployed}
    served_locations = set[tuple[str, str]]().union(*earlier_routes.values())
    new_routes = set[str]()
    for name in parsed.services_with_unread_rules:
        if not earlier_routes.get(name):
            labels = _list_proxied_routes(parsed.services[name])
            new_routes.update(labels[location] for location in labels.keys() - served_locations)
    if new_routes:
        text = (
            f"{format_name_list(sorted(new_routes))} would be served WITHOUT the access rules in Traefik's own "
            "configuration (traefik.yml), or in labels that 'x-swarmlet: ingress' replaces. If there are any, first "
            "repeat them in the routes or in 'x-swarmlet: middlewares'"
        )
        yield Risk(kind=RiskKind.OPENS_ACCESS, subject=parsed.name, text=text)


def keep_host_modes(state: ClusterState, spec: StackSpec) -> StackSpec:
    """Return a spec in which the ports that its files have dropped keep their `mode: host`.

    Old tasks serve such a port until they are replaced, and again after an automatic rollback.
    """
    services = dict(spec.services)
    for service in list_services(state, StackName(spec.name)):
        new_spec = services.get(service.spec.name)
        if new_spec is None:
            continue
        dropped_ports = []
        for earlier in service.spec.host_mode_ports:
            if not any(port == earlier or port.is_declared_by(earlier) for port in new_spec.template.ports):
                dropped_ports.append(earlier)
        if dropped_ports:
            ports = (*new_spec.host_mode_ports, *dropped_ports[:EARLIER_PORTS_MAX])
            services[new_spec.name] = new_spec.model_copy(update={"host_mode_ports": ports})
    return spec.model_copy(update={"services": services})


def _list_proxied_routes(spec: ServiceSpec) -> dict[tuple[str, str], str]:
    """Return the labels of the routes that lead to a service's tasks, by host and path."""
    return {(route.host, route.path): route.label for route, policy in spec.served_routes if policy.is_proxied}
