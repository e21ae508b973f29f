"""The ingress: hosts and paths with their services, the nodes that answer, and what becomes of a request."""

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
    url: str = ""


@routes.shows("/v1/ingress")
@needs(Right.READ, Scope.FILTERED)
def show_ingress(moment: Moment, request: web.Request) -> IngressView:
    services = (each.value for id_, each in sorted(moment.state.services.items()) if principal_of(request).sees(id_))
    certificates = served(moment.state, hosts_of(moment.state), moment.now)
    places = [place for service in services for place in _places(moment, service, certificates)]
    nodes = _ingress_nodes(moment)
    drained = {id_ for id_, node in moment.state.nodes.items() if node.value.drain}
    return IngressView(
        revision=moment.state.revision,
        places=sorted(places, key=lambda each: (each.host, each.path, not each.exact)),
        nodes=[
            AnsweringNode(node=each.name, address=each.address.host, problems=_closed(moment, each)) for each in nodes
        ],
        round_robin=tuple(each.address.host for each in nodes if each.id not in drained and not _closed(moment, each)),
        vips=tuple(_vips(nodes)),
    )


@routes.get("/v1/ingress/trace", query=(ReadQuery, UrlQuery), returns=RequestTrace)
@needs(Right.READ)
async def trace(request: web.Request) -> web.Response:
    """`url=`: as a browser has it."""
    # An agent that nobody asks for it does without the engine's modules.
    from swarmlet.network.routing.ingress_tracing import TracedRequest, trace_request

    url, node = query(request, UrlQuery).url, request.app[PEER].node_id
    try:
        asked = TracedRequest.of(url)
    except ValueError as error:
        raise web.HTTPBadRequest(text=str(error)) from None
    moment, steps = await aside(request, lambda at: trace_request(at.state, at.observed, node, asked, at.now))
    told = [TraceStep(**each._asdict()) for each in steps]
    view = RequestTrace(url=url, arrives=all(step.passes for step in steps), steps=told)
    return answer(view, moment.state.revision)


def _places(moment: Moment, service: Service, certificates: Mapping[str, Certificate]) -> Iterator[AnsweredPlace]:
    running = [each.value for each in moment.state.tasks_of(service.id) if each.value.desired is Desired.RUN]
    for route, policy in service.spec.answered:
        yield AnsweredPlace(
            host=route.host or ANY_HOST,
            path=route.path,
            exact=policy.is_exact,
            service=service.id,
            port=route.port,
            ready=sum(map(moment.is_ready, running)),
            wanted=len(running),
            http=policy.plain,
            redirect=policy.redirect,
            canary=policy.canary.service if policy.canary else "",
            canary_percent=policy.canary.percent if policy.canary else 0,
            certificate=certificates[route.host].issuer if route.host in certificates else "",
        )


def _ingress_nodes(moment: Moment) -> list[ObservedNode]:
    alive = (node for node in moment.observed.nodes.values() if node.liveness is Liveness.ALIVE)
    return sorted((node for node in alive if node.takes_ingress), key=lambda each: each.name)


def _closed(moment: Moment, node: ObservedNode) -> list[str]:
    return [f"port {port}: {why}" for port in moment.http_ports if (why := why_closed(node, port))]


def _vips(nodes: list[ObservedNode]) -> Iterator[FloatingAddress]:
    told = {node.name: node.facts.vips for node in nodes if node.facts}
    for address in sorted({address for vips in told.values() for address in vips}):
        statuses = {name: vips.get(address, NOT_CONFIGURED) for name, vips in told.items()}
        yield FloatingAddress(
            address=address,
            holder=next((name for name, each in statuses.items() if each.is_held), None),
            standby=[name for name, each in statuses.items() if not each.is_held and not each.problem],
            problems={name: each.problem for name, each in statuses.items() if each.problem},
        )
