"""Admission rule: each ingress host and path, and each middleware name, belongs to one service in the cluster.

As with ports, the current owner keeps a route, including routes it needs for a rollback until its rollout is done. Only
newly added routes are checked.
"""

from collections.abc import Iterator
from typing import NamedTuple

from swarmlet.model.ids import ServiceId
from swarmlet.model.objects import SERVICES
from swarmlet.model.spec import ServiceSpec
from swarmlet.workloads.admission.change import AdmissionReview
from swarmlet.workloads.admission.ports import INGRESS, current_and_rollback_specs
from swarmlet.workloads.admission.refusals import AdmissionRefusal, RefusalKind


class IngressLocation(NamedTuple):
    """The host and path that an ingress route matches."""

    host: str
    path: str
    is_exact: bool

    def __str__(self) -> str:
        return f"{self.host or 'any host'}{self.path}{' (exact)' if self.is_exact else ''}"


class _Owner(NamedTuple):
    service: ServiceId
    for_rollback: bool
    """The service's current spec lacks the route, but the revision that a rollback would restore has it."""


def check_ingress_conflicts(review: AdmissionReview) -> Iterator[AdmissionRefusal]:
    """Reject new ingress routes whose host and path belong to another service."""
    new_locations = new_ingress_locations(review)
    if not new_locations:
        return

    # The services that the change does not touch keep their routes.
    owners: dict[IngressLocation, _Owner] = {}
    unchanged_ids = review.change.unchanged_services(review.state)
    for id_, spec, for_rollback in current_and_rollback_specs(review.state, unchanged_ids):
        for location in _list_locations(spec):
            owners.setdefault(location, _Owner(id_, for_rollback))

    for id_, location in new_locations:
        # Within the change, the first service to ask for a free location gets it.
        owner = owners.setdefault(location, _Owner(id_, for_rollback=False))
        if owner.service == id_:
            continue
        why = "keeps it until its rollout is done" if owner.for_rollback else "already serves it"
        message = f"'{id_}' cannot serve {location}: '{owner.service}' {why}; write another host or path"
        yield AdmissionRefusal("route-conflict", SERVICES + id_, message, RefusalKind.CONFLICT, key=INGRESS)


def check_middleware_conflicts(review: AdmissionReview) -> Iterator[AdmissionRefusal]:
    """Reject shared middlewares whose name belongs to another service."""
    change = review.change
    if not any(spec.middlewares for spec in change.services.values()):
        return

    owners: dict[str, ServiceId] = {}
    for id_, spec, _ in current_and_rollback_specs(review.state, change.unchanged_services(review.state)):
        for name in spec.middlewares:
            owners[name] = id_

    for id_, spec in change.services.items():
        for name in spec.middlewares:
            owner = owners.setdefault(name, id_)
            if owner != id_:
                message = f"'{id_}' cannot define the middleware '{name}': '{owner}' already does; write another name"
                yield AdmissionRefusal(
                    "route-conflict", SERVICES + id_, message, RefusalKind.CONFLICT, key="x-swarmlet.middlewares"
                )


def new_ingress_locations(review: AdmissionReview) -> list[tuple[ServiceId, IngressLocation]]:
    """Return the hosts and paths that the change adds to its services.

    A location is not new if the service has it now, or in the revision that a rollback would restore.
    """
    existing_ids = [id_ for id_ in review.change.services if id_ in review.state.services]
    existing_locations = set()
    for id_, spec, _ in current_and_rollback_specs(review.state, existing_ids):
        for location in _list_locations(spec):
            existing_locations.add((id_, location))

    new_locations = []
    for id_, spec in review.change.services.items():
        for location in _list_locations(spec):
            if (id_, location) not in existing_locations:
                new_locations.append((id_, location))
    return new_locations


def _list_locations(spec: ServiceSpec) -> list[IngressLocation]:
    return [IngressLocation(route.host, route.path, policy.is_exact) for route, policy in spec.served_routes]
