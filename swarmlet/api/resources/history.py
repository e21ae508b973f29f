"""Routes for the metrics history and for Prometheus's service discovery. Any node serves them, without a quorum."""

from contextlib import suppress
from ipaddress import ip_address
from typing import Annotated

from aiohttp import web
from pydantic import Field

from swarmlet._util.diagnostic_threads import run_in_diagnostic_thread
from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.api.authorization import Permission, PermissionScope, check_permission, principal_of, requires_permission
from swarmlet.api.problems import NotFound
from swarmlet.api.queries import Query, ReadQuery, parse_whole_number, query_validator
from swarmlet.api.requests import PEER, ApiRoutes, json_response, parse_query, read_cluster_snapshot
from swarmlet.api.schema.history import (
    DeployMark,
    HistorySeries,
    MetricsHistoryView,
    MissingNode,
    ScrapeTargetGroup,
    ScrapeTargets,
)
from swarmlet.model.ids import API_PORT, Address, NodeId
from swarmlet.model.observed import Liveness
from swarmlet.monitoring.history.points import HOST, RANGE_S_MAX, Metric, Point
from swarmlet.monitoring.history.service import HistoryRequest

DEPLOYS_MAX = 200

routes = ApiRoutes()


def _parse_range(text: str, name: str) -> int:
    if not 0 < (range_s := parse_whole_number(text, name)) <= RANGE_S_MAX:
        raise web.HTTPBadRequest(text=f"{name} is {text}; expected 1 to {RANGE_S_MAX} seconds (seven days)")
    return range_s


class HistoryQuery(Query):
    """The query parameters that select a metrics history."""

    stack: str | None = None
    service: str | None = None
    node: str | None = None
    range_s: Annotated[int, Field(ge=1, le=RANGE_S_MAX), query_validator(_parse_range)] = 3_600


@routes.get("/v1/metrics/history", query=(ReadQuery, HistoryQuery), returns=MetricsHistoryView)
@requires_permission(Permission.READ, PermissionScope.FILTERED)
async def get_metrics_history(request: web.Request) -> web.Response:
    """Return the last `range_s` seconds of metrics for a `service`, or else a `stack`, or else the whole hosts.

    `node` selects one node. The metrics of hosts require the read permission in the whole cluster.
    """
    snapshot, options = await read_cluster_snapshot(request), parse_query(request, HistoryQuery)
    subject = options.service or options.stack or HOST
    check_permission(principal_of(request), Permission.READ, subject.partition(".")[0] if subject else None)
    if subject and subject not in (snapshot.state.services if options.service else snapshot.state.stacks):
        kind = "service" if options.service else "stack"
        raise NotFound(f"there is no {kind} {subject!r}: see 'swarmlet {kind} ls'")
    nodes = {node for node in _list_members(snapshot) if options.node in (None, node, snapshot.node_name(node))}
    if options.node is not None and not nodes:
        raise NotFound(f"there is no node {options.node!r}: see 'swarmlet node ls'")
    down = {node: "it is down" for node in nodes if snapshot.observed.liveness(node) in (Liveness.DEAD, Liveness.LEFT)}
    query = HistoryRequest(subject, options.range_s, snapshot.now)
    merged = await request.app[PEER].history.query(nodes - down.keys(), query)
    missing = sorted((snapshot.node_name(node), reason) for node, reason in (down | merged.missing).items())
    view = MetricsHistoryView(
        step_s=query.steps.step,
        timestamps=list(query.steps),
        deploys=_list_deploys(snapshot, subject, query.steps.start),
        series=await run_in_diagnostic_thread(_build_series, merged.points),
        missing=[MissingNode(node=node, reason=reason) for node, reason in missing],
    )
    return json_response(view, snapshot.state.revision)


@routes.get("/v1/metrics/targets", query=ReadQuery, returns=ScrapeTargets)
@requires_permission(Permission.READ)
async def list_scrape_targets(request: web.Request) -> web.Response:
    """List every node's API address for Prometheus's `http_sd_configs`, including nodes that are down."""
    snapshot, peer, groups = await read_cluster_snapshot(request), request.app[PEER], []
    for node in sorted(_list_members(snapshot), key=snapshot.node_name):
        labels = {"cluster": peer.cluster, "node": snapshot.node_name(node)}
        groups.append(ScrapeTargetGroup(targets=[str(_find_api_address(snapshot, node, peer.node_id))], labels=labels))
    return json_response(ScrapeTargets(groups), snapshot.state.revision)


def _list_members(snapshot: ClusterSnapshot) -> set[NodeId]:
    return {*snapshot.state.nodes, *filter(snapshot.is_member, snapshot.observed.nodes)}


def _find_api_address(snapshot: ClusterSnapshot, node: NodeId, own: NodeId) -> Address:
    """Return where to scrape a node. Another node's loopback address would lead Prometheus to the wrong agent."""
    observed = snapshot.observed.nodes.get(node)
    host = observed.address.host if observed else snapshot.node_name(node)
    listen = observed.facts.api_listen if observed and observed.facts else None
    if listen is None:
        return Address(host, API_PORT)
    with suppress(ValueError):
        ip = ip_address(listen.host)
        if not ip.is_unspecified and (node == own or not ip.is_loopback):
            return listen
    return Address(host, listen.port)


def _build_series(points: list[Point]) -> HistorySeries:
    series = {metric.name.lower(): [point.mean(metric) for point in points] for metric in Metric}
    for percent in (50, 95, 99):
        series[f"latency_p{percent}_s"] = [point.estimate_latency_s(percent / 100) for point in points]
    return HistorySeries(**series)


def _list_deploys(snapshot: ClusterSnapshot, subject: str, since: float) -> list[DeployMark]:
    deploys = sorted(
        (stored.value.started_at, service, number)
        for service, revisions in snapshot.state.history.items()
        if subject in (HOST, service, service.partition(".")[0])
        for number, stored in revisions.items()
        if stored.value.started_at >= since
    )
    return [DeployMark(at=at, service=service, revision=number) for at, service, number in deploys[-DEPLOYS_MAX:]]
