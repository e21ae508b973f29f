"""Routes for the metrics history and for Prometheus's service discovery. Any node serves them, without a quorum."""

import asyncio
from importlib import import_module
from ipaddress import ip_address

from aiohttp import web
from msgspec.structs import asdict

from swarmlet._util.diagnostic_threads import run_in_diagnostic_thread
from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.api.authorization import check_permission
from swarmlet.api.call import Call
from swarmlet.api.problems import NotFound
from swarmlet.api.routes import Routes
from swarmlet.features.metrics import endpoints
from swarmlet.features.metrics.endpoints import HistoryQuery
from swarmlet.features.metrics.history.host import HostUsage
from swarmlet.features.metrics.history.points import HOST, Metric, Point
from swarmlet.features.metrics.history.service import HistoryRequest, MetricsHistory
from swarmlet.features.metrics.schema import (
    DeployMark,
    HistorySeries,
    HostUsageView,
    MetricsHistoryView,
    MissingNode,
    ScrapeTargetGroup,
    ScrapeTargets,
)
from swarmlet.model.access import Permission
from swarmlet.model.ids import API_PORT, Address, NodeId
from swarmlet.model.observed import Liveness

DEPLOYS_MAX = 200

METRICS_TYPE = "text/plain; version=0.0.4; charset=utf-8"
routes = Routes()


@routes.view(endpoints.GET_METRICS_HISTORY)
async def get_metrics_history(snapshot: ClusterSnapshot, call: Call[None, HistoryQuery]) -> MetricsHistoryView:
    """Return the last `range_s` seconds of metrics for a `service`, or else a `stack`, or else the whole hosts.

    `node` selects one node. The metrics of hosts require the read permission in the whole cluster.
    """
    options = call.query
    subject = options.service or options.stack or HOST
    stack = None if subject == HOST else subject.partition(".")[0]
    check_permission(call.principal, Permission.READ, stack)
    known_subjects = snapshot.state.services if options.service else snapshot.state.stacks
    if subject != HOST and subject not in known_subjects:
        kind = "service" if options.service else "stack"
        listing = "swarmlet service ls" if options.service else "swarmlet ls"
        raise NotFound(f"there is no {kind} {subject!r}: see '{listing}'")

    nodes = set()
    for node in _list_members(snapshot):
        if options.node in (None, node, snapshot.node_name(node)):
            nodes.add(node)
    if options.node is not None and not nodes:
        raise NotFound(f"there is no node {options.node!r}: see 'swarmlet machine ls'")
    down = {}
    for node in nodes:
        if snapshot.observed.liveness(node) in (Liveness.DEAD, Liveness.LEFT):
            down[node] = "it is down"

    query = HistoryRequest(subject, options.range_s, snapshot.now)
    merged = await call.agent.get(MetricsHistory).query(nodes - down.keys(), query)
    missing = sorted((snapshot.node_name(node), reason) for node, reason in (down | merged.missing).items())
    return MetricsHistoryView(
        step_s=query.steps.step,
        timestamps=list(query.steps),
        deploys=_list_deploys(snapshot, subject, query.steps.start),
        series=await run_in_diagnostic_thread(_build_series, merged.points),
        missing=[MissingNode(node=node, reason=reason) for node, reason in missing],
    )


@routes.view(endpoints.LIST_HOST_USAGE)
async def list_host_usage(snapshot: ClusterSnapshot, call: Call) -> list[HostUsageView]:
    """List the CPU, memory and disk that each host uses in all, including for programs other than tasks."""

    async def fetch(node: NodeId) -> HostUsageView:
        is_down = snapshot.observed.liveness(node) in (Liveness.DEAD, Liveness.LEFT)
        usage = HostUsage() if is_down else await call.agent.get(MetricsHistory).fetch_host_usage(node)
        return HostUsageView(node=node, **asdict(usage))

    return await asyncio.gather(*map(fetch, sorted(_list_members(snapshot))))


@routes.view(endpoints.LIST_SCRAPE_TARGETS)
async def list_scrape_targets(snapshot: ClusterSnapshot, call: Call) -> ScrapeTargets:
    """List every node's API address for Prometheus's `http_sd_configs`, including nodes that are down."""
    agent = call.agent
    groups = []
    for node in sorted(_list_members(snapshot), key=snapshot.node_name):
        labels = {"cluster": agent.cluster, "node": snapshot.node_name(node)}
        groups.append(ScrapeTargetGroup(targets=[str(_find_api_address(snapshot, node, agent.node_id))], labels=labels))
    return ScrapeTargets(groups)


def _list_members(snapshot: ClusterSnapshot) -> set[NodeId]:
    return {*snapshot.state.nodes, *filter(snapshot.is_member, snapshot.observed.nodes)}


def _find_api_address(snapshot: ClusterSnapshot, node: NodeId, local_node: NodeId) -> Address:
    """Return the address at which Prometheus should scrape a node.

    This is the address on which the node's API listens, unless that is a wildcard or another node's loopback address,
    which would lead Prometheus to the wrong agent. Then the node's cluster address is used.
    """
    observed = snapshot.observed.nodes.get(node)
    host = observed.address.host if observed else snapshot.node_name(node)
    listen = observed.facts.api_listen if observed and observed.facts else None
    if listen is None:
        return Address(host, API_PORT)
    try:
        ip = ip_address(listen.host)
    except ValueError:  # it is not an IP address
        return Address(host, listen.port)
    is_remote_loopback = ip.is_loopback and node != local_node
    if ip.is_unspecified or is_remote_loopback:
        return Address(host, listen.port)
    return listen


def _build_series(points: list[Point]) -> HistorySeries:
    series = {}
    for metric in Metric:
        series[metric.name.lower()] = [point.mean(metric) for point in points]
    for percent in (50, 95, 99):
        series[f"latency_p{percent}_s"] = [point.estimate_latency_s(percent / 100) for point in points]
    return HistorySeries(**series)


def _list_deploys(snapshot: ClusterSnapshot, subject: str, since: float) -> list[DeployMark]:
    """Return the latest deploys of a service or stack, or of all services for `HOST`, oldest first."""
    deploys = []
    for service, revisions in snapshot.state.history.items():
        stack = service.partition(".")[0]
        if subject not in (HOST, service, stack):
            continue
        for number, stored in revisions.items():
            if stored.value.started_at >= since:
                deploys.append((stored.value.started_at, service, number))
    deploys.sort()

    marks = []
    for started_at, service, number in deploys[-DEPLOYS_MAX:]:
        marks.append(DeployMark(at=started_at, service=service, revision=number))
    return marks


@routes.handle(endpoints.SCRAPE_METRICS)
async def scrape(call: Call) -> web.Response:
    """Return this node's metrics in Prometheus's text format."""
    # Imported on first use, because the Prometheus library takes 1 MB of memory.
    metrics = await asyncio.to_thread(import_module, "swarmlet.features.metrics.prometheus")
    content = metrics.render_metrics(call.agent, call.agent.counters)
    return web.Response(body=content, headers={"Content-Type": METRICS_TYPE})
