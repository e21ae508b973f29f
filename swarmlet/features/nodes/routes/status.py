"""Routes for the agent's health check and the cluster's status."""

from aiohttp import web

import swarmlet
from swarmlet.api.agent_context import AgentContext, ClusterSnapshot
from swarmlet.api.call import DESCRIBES_THIS_NODE, Call
from swarmlet.api.routes import Routes
from swarmlet.api.schema import RaftRole
from swarmlet.api.schema.nodes import NodeView
from swarmlet.api.service_views import service_views
from swarmlet.features.images.views import list_builders
from swarmlet.features.ingress.lookup import resolve_hosts
from swarmlet.features.nodes import endpoints
from swarmlet.features.nodes.notes import HostLookups, list_notes
from swarmlet.features.nodes.problems import report_problems
from swarmlet.features.nodes.published_passwords import list_published_passwords
from swarmlet.features.nodes.schema.cluster import StatusView
from swarmlet.features.nodes.views import node_views
from swarmlet.model.access import Permission
from swarmlet.model.ids import NodeId
from swarmlet.model.observed import Liveness
from swarmlet.model.service.placement import normalize_architecture
from swarmlet.workloads.admission.policies.notices import expiring_exception_warnings
from swarmlet.workloads.admission.volume_warnings import single_voter_warnings
from swarmlet.workloads.controllers.stacks.deployments import list_deployment_problems

routes = Routes()


def _create_host_lookups(_agent: AgentContext) -> HostLookups:
    return HostLookups(resolve_hosts)


@routes.handle(endpoints.CHECK_HEALTH)
async def healthz(call: Call) -> web.Response:
    """Return 200 while this agent is running, even without a quorum. The body names the leader, if one is known."""
    leader = call.agent.consensus.leader_id
    return web.json_response({"status": "ok", "leader": leader})


@routes.view(endpoints.GET_STATUS)
async def status(snapshot: ClusterSnapshot, call: Call) -> StatusView:
    """Return a summary of the cluster and its problems, as seen by this node."""
    agent = call.agent
    principal = call.principal
    call.request[DESCRIBES_THIS_NODE] = True

    def is_counted(stack: str) -> bool:
        """Return whether the caller may see a stack, and it is neither a clone nor a test restore."""
        return principal.can_read(stack) and not snapshot.state.is_copy(stack)

    revision = snapshot.state.revision
    services = await service_views(snapshot, is_counted)
    # Jobs and services that have run to completion are left out of the task counts, since they are meant to end.
    long_running_services = [view for view in services if not view.mode.endswith("-job") and view.status != "succeeded"]
    nodes = [node for id_, node in snapshot.observed.nodes.items() if snapshot.is_member(id_)]

    all_node_views = node_views(snapshot)
    node_problems = _list_node_problems(all_node_views, agent.node_id)
    for decision in snapshot.pool_decisions:
        if decision.problem:
            node_problems.append(f"node pool {decision.pool}: {decision.message}")

    report = report_problems(snapshot, principal, services)
    service_problems: list[str] = []
    for stack in filter(is_counted, sorted(snapshot.state.stacks)):
        service_problems += expiring_exception_warnings(snapshot.state, stack, snapshot.now)
    service_problems += list_deployment_problems(snapshot.state, is_counted)
    service_problems += list_published_passwords(snapshot.state, agent.vault, principal)
    all_services = [stored.value for _, stored in sorted(snapshot.state.services.items())]
    counted_services = [service for service in all_services if is_counted(service.stack)]
    service_problems += single_voter_warnings(snapshot.state, counted_services)

    may_read_nodes = principal.has_permission(Permission.READ)  # cluster-wide
    # A caller who may read only some stacks sees nothing about nodes.
    problems = [*report.problems, *service_problems]
    if may_read_nodes:
        problems += [*agent.problems(), *node_problems]

    architectures = [node.facts.architecture for node in nodes if node.facts]
    platforms = {f"linux/{normalize_architecture(name)}" for name in architectures if name}

    # The response names one builder per platform, and prefers this node.
    builders = {}
    platform_by_builder = list_builders(snapshot)
    for node_id in sorted(platform_by_builder, key=lambda builder: builder == agent.node_id):
        builders[platform_by_builder[node_id]] = snapshot.node_name(node_id)  # the last one wins

    return StatusView.from_sources(
        agent,
        node=agent.name,
        version=swarmlet.__version__,
        revision=revision,
        term=agent.consensus.raft.term,
        role=snapshot.roles.get(agent.node_id, RaftRole.NONE),
        leader=snapshot.node_name(snapshot.leader) if snapshot.leader else None,
        voters=sorted(snapshot.node_name(node) for node in agent.consensus.raft.membership.voters),
        nodes_alive=sum(1 for node in nodes if node.liveness is Liveness.ALIVE),
        nodes_total=len(snapshot.state.nodes.keys() | {node.id for node in nodes}),
        services=len(services),
        tasks_desired=sum(service.desired for service in long_running_services),
        tasks_ready=sum(service.ready for service in long_running_services),
        feature_level=snapshot.state.active_feature_level,
        platforms=sorted(platforms),
        builders=builders,
        needing_reboot=[view.name for view in all_node_views if view.reboot_reason and may_read_nodes],
        reboot_activity=_describe_reboot(snapshot) if may_read_nodes else "",
        problems=problems,
        outage=report.outage,
        notes=await list_notes(snapshot, is_counted, services, call.agent.get_or_create(_create_host_lookups)),
    )


def _list_node_problems(views: list[NodeView], local_node: NodeId) -> list[str]:
    """List the problems that the other nodes report. The local node's come from its components."""
    problems = []
    for view in views:
        if view.id != local_node:
            problems += [f"{view.name}: {problem}" for problem in view.problems]
    return problems


def _describe_reboot(snapshot: ClusterSnapshot) -> str:
    stored = snapshot.state.reboot
    if stored is None or not stored.value.is_active:
        return ""
    return stored.value.activity or "checking the next host"
