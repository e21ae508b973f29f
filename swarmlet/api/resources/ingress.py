"""Routes that show the ingress's routing table and nodes, and trace a request through it."""

from collections.abc import Iterator, Mapping

from aiohttp import web

from swarmlet.api.peer import Moment
from swarmlet.api.queries import Query, ReadQuery
from swarmlet.api.requests import PEER, ApiRoutes, answer, aside, query
from swarmlet.api.rights import Right, Scope, needs, principal_of
from swarmlet.api.schema.ingress import AnsweredPlace, AnsweringNode, FloatingAddress, IngressView, RequestTrace
from swarmlet.api.schema.services import TraceStep
from swarmlet.api.service_views import why_closed
from swarmlet.model.certificates import Certificate
from swarmlet.model.objects import Desired, Service
from swarmlet.model.observed import Liveness, ObservedNode, VipStatus
from swarmlet.network.certificates.core.hosts import hosts_of, served
from swarmlet.network.ingress.rules import ANY_HOST

NOT_CONFIGURED = VipStatus(problem="its ingress.vip lacks the address")

routes = ApiRoutes()


class UrlQuery(Query):
    """The query parameter that gives the URL to trace."""

    url: str = ""


@routes.shows("/v1/ingress")
@needs(Right.READ, Scope.FILTERED)
def show_ingress(snapshot: Moment, request: web.Request) -> IngressView:
    """Return the ingress routes, the nodes that serve them, and the floating IPs."""
    services = (
        stored.value for id_, stored in sorted(snapshot.state.services.items()) if principal_of(request).sees(id_)
    )
    certificates = served(snapshot.state, hosts_of(snapshot.state), snapshot.now)
    places = [place for service in services for place in _places(snapshot, service, certificates)]
    nodes = _ingress_nodes(snapshot)
    drained = {id_ for id_, node in snapshot.state.nodes.items() if node.value.drain}
    return IngressView(
        revision=snapshot.state.revision,
        places=sorted(places, key=lambda place: (place.host, place.path, not place.exact)),
        nodes=[
            AnsweringNode(node=node.name, address=node.address.host, problems=_closed(snapshot, node)) for node in nodes
        ],
        round_robin=tuple(
            node.address.host for node in nodes if node.id not in drained and not _closed(snapshot, node)
        ),
        vips=tuple(_vips(nodes)),
    )


@routes.get("/v1/ingress/trace", query=(ReadQuery, UrlQuery), returns=RequestTrace)
@needs(Right.READ)
async def trace(request: web.Request) -> web.Response:
    """Trace how the ingress would route a request for `url`."""
    # Imported lazily to save memory on agents that never trace.
    from swarmlet.network.routing.ingress_tracing import TracedRequest, trace_request

    url, node = query(request, UrlQuery).url, request.app[PEER].node_id
    try:
        traced = TracedRequest.of(url)
    except ValueError as error:
        raise web.HTTPBadRequest(text=str(error)) from None
    snapshot, steps = await aside(request, lambda at: trace_request(at.state, at.observed, node, traced, at.now))
    step_views = [TraceStep(**step._asdict()) for step in steps]
    view = RequestTrace(url=url, arrives=all(step.passes for step in steps), steps=step_views)
    return answer(view, snapshot.state.revision)


def _places(snapshot: Moment, service: Service, certificates: Mapping[str, Certificate]) -> Iterator[AnsweredPlace]:
    running = [task.value for task in snapshot.state.tasks_of(service.id) if task.value.desired is Desired.RUN]
    for route, policy in service.spec.answered:
        yield AnsweredPlace(
            host=route.host or ANY_HOST,
            path=route.path,
            exact=policy.is_exact,
            service=service.id,
            port=route.port,
            ready=sum(map(snapshot.is_ready, running)),
            wanted=len(running),
            http=policy.plain,
            redirect=policy.redirect,
            canary=policy.canary.service if policy.canary else "",
            canary_percent=policy.canary.percent if policy.canary else 0,
            certificate=certificates[route.host].issuer if route.host in certificates else "",
        )


def _ingress_nodes(snapshot: Moment) -> list[ObservedNode]:
    alive = (node for node in snapshot.observed.nodes.values() if node.liveness is Liveness.ALIVE)
    return sorted((node for node in alive if node.takes_ingress), key=lambda node: node.name)


def _closed(snapshot: Moment, node: ObservedNode) -> list[str]:
    return [f"port {port}: {why}" for port in snapshot.http_ports if (why := why_closed(node, port))]


def _vips(nodes: list[ObservedNode]) -> Iterator[FloatingAddress]:
    vips_by_node = {node.name: node.facts.vips for node in nodes if node.facts}
    for address in sorted({address for vips in vips_by_node.values() for address in vips}):
        statuses = {name: vips.get(address, NOT_CONFIGURED) for name, vips in vips_by_node.items()}
        yield FloatingAddress(
            address=address,
            holder=next((name for name, status in statuses.items() if status.is_held), None),
            standby=[name for name, status in statuses.items() if not status.is_held and not status.problem],
            problems={name: status.problem for name, status in statuses.items() if status.problem},
        )
