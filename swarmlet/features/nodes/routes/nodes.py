"""Routes that inspect, cordon, drain, label, taint, promote and remove nodes, and rebalance tasks."""

from collections.abc import Callable

from aiohttp import web

from swarmlet.api import common_endpoints
from swarmlet.api.agent_context import AGENT, ClusterSnapshot
from swarmlet.api.call import Call
from swarmlet.api.container_losses import measure_container_losses
from swarmlet.api.routes import Routes
from swarmlet.api.schema import WriteReply
from swarmlet.api.schema.nodes import NodeView
from swarmlet.cluster.pki.join_tokens import list_valid_tokens
from swarmlet.cluster.pki.joining import NEW_TOKEN_HINT
from swarmlet.dataplane.protocol.table import PublishedAddress
from swarmlet.features.nodes import endpoints
from swarmlet.features.nodes.endpoints import NodeQuery
from swarmlet.features.nodes.losses import list_node_losses
from swarmlet.features.nodes.schema import cluster as schema
from swarmlet.features.nodes.schema.cluster import (
    DrainRequest,
    NodeChange,
    ProxyTrafficView,
    RebalanceReply,
    RebalanceRequest,
    RoleChange,
    RoleChangeReply,
)
from swarmlet.features.nodes.views import find_nodes, node_views
from swarmlet.model.activity import ActivityKind, add_event, build_activity
from swarmlet.model.identity import NodeRole
from swarmlet.model.ids import NodeId
from swarmlet.model.losses import Loss, LossKind
from swarmlet.model.objects import NodeStatus
from swarmlet.model.service.placement import Taint, TaintEffect
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction
from swarmlet.model.warnings import WarningKind
from swarmlet.network.routing.stats_rpc import ProxyStatsRpc
from swarmlet.workloads.controllers.nodes import commands as nodes
from swarmlet.workloads.controllers.nodes import roles
from swarmlet.workloads.controllers.nodes.commands import TaintSelector
from swarmlet.workloads.controllers.placement.rebalance import RebalancePlan, plan_rebalance

routes = Routes()


@routes.view(common_endpoints.LIST_NODES)
def list_nodes(snapshot: ClusterSnapshot, call: Call) -> list[NodeView]:
    """List the nodes."""
    return node_views(snapshot)


@routes.view(endpoints.GET_NODE)
def get_node(snapshot: ClusterSnapshot, call: Call) -> NodeView:
    """Return a node by name or id."""
    matches = find_nodes(snapshot, call.path["node"])
    # If several nodes share the name, prefer the one that is up, as node updates do.
    return min(matches, key=lambda view: view.status != NodeStatus.UP)


@routes.handle(endpoints.CHANGE_NODE)
async def change_node(call: Call[NodeChange]) -> WriteReply:
    """Cordon or uncordon a node, or change its labels, taints and SSH destination."""
    name = call.path["node"]
    request = call.body
    taints = []
    for taint in request.taints:
        taints.append(Taint(key=taint.key, value=taint.value, effect=TaintEffect(taint.effect)))
    untaint = []
    for selector in request.untaint:
        effect = TaintEffect(selector.effect) if selector.effect else None
        untaint.append(TaintSelector(selector.key, effect))

    def build(state: ClusterState) -> Transaction:
        update = nodes.build_node_update(
            state,
            name,
            cordoned=request.cordoned,
            labels=request.labels,
            taints=taints,
            untaint=untaint,
            ssh=request.ssh,
        )
        node = nodes.find_stored_node(state, name).value
        if request.cordoned in (None, node.cordoned):
            return update
        action = "cordoned" if request.cordoned else "uncordoned"
        if node.drain is not None:
            action = "ended the drain of"
        return add_event(update, call.now(), "", f"{call.principal.name} {action} node {node.name}")

    return await call.commit(build)


@routes.handle(endpoints.DRAIN_NODE)
async def drain_node(call: Call[DrainRequest]) -> WriteReply:
    """Move all tasks off a node.

    `GET /v1/nodes/NAME` shows the progress, and `PATCH` with `cordoned: false` ends the drain.
    """
    name = call.path["node"]
    request = call.body
    now = call.now()
    text = f"The tasks that remain on {name} at the deadline are stopped, even without a replacement."
    losses = [] if request.deadline_s is None else [Loss(kind=LossKind.WORK, subject=name, text=text)]
    await call.catch_up()
    node = nodes.find_stored_node(call.state, name).value
    losses += await measure_container_losses(call.agent, call.state.tasks_on(node.id))
    call.declare_losses(losses)
    event = f"{call.principal.name} began to drain node {node.name}"

    def build(state: ClusterState) -> Transaction:
        drain = nodes.build_node_drain(state, name, now, request.deadline_s)
        is_draining = nodes.find_stored_node(state, name).value.drain is not None
        return drain if is_draining else add_event(drain, now, "", event)

    return await call.commit(build)


@routes.handle(
    endpoints.LIST_TRAFFIC,
    # Only a voter may ask another node for its statistics, so a worker forwards such a request.
    by_voter=lambda request: NodeQuery.parse(request.query).node not in (None, request.app[AGENT].name),
)
async def show_traffic(call: Call[None, NodeQuery]) -> list[ProxyTrafficView]:
    """List the ports and endpoints of this node's proxy, or with `node=NAME` another node's."""
    agent = call.agent
    snapshot = agent.take_snapshot()
    name = call.query.node
    selected = [agent.node_id] if name is None else [NodeId(view.id) for view in find_nodes(snapshot, name)]

    rows = []
    for node in selected:
        for port in await agent.get(ProxyStatsRpc).fetch_ports(node):
            # A port without endpoints gets a row too.
            for endpoint in port.endpoints or (None,):
                row = schema.ProxyTrafficView.from_sources(
                    endpoint,
                    port=str(PublishedAddress(port.host, port.port, port.protocol)),
                    service=port.service,
                    clients=port.active,
                    node=snapshot.node_name(NodeId(endpoint.node)) if endpoint else "",
                )
                rows.append(row)
    return rows


@routes.handle(endpoints.FORGET_NODE)
async def forget_node(call: Call) -> RoleChangeReply:
    """Delete a node that is down and has no tasks, and revoke its identity."""
    name = call.path["node"]

    def build_transaction(state: ClusterState) -> Transaction:
        # Building the deletion also checks that the node is down and has no tasks.
        deletion = nodes.build_node_deletion(state, name)
        node_id = nodes.find_stored_node(state, name).value.id
        # A node that still has a role is a member, so its identity must be revoked as well.
        transaction = _build_removal(call, state, node_id) if state.role_of(node_id) else deletion
        _declare_node_losses(call, node_id)
        return transaction

    return await _change_role(call, build_transaction)


@routes.handle(endpoints.REMOVE_NODE)
async def remove_node(call: Call[None, endpoints.NodeRemovalQuery]) -> RoleChangeReply:
    """Evict a node immediately and permanently, even if it is running. Its tasks are replaced."""
    name = call.path["node"]
    if call.query.after_drain:
        if not call.is_dry_run:
            raise web.HTTPBadRequest(text="after_drain is only for a dry run: drain the node, and then remove it")
        await call.catch_up()
        identity = roles.find_node_identity(call.state, name).value
        _declare_node_losses(call, identity.node, is_drained_first=True)
        call.end_dry_run(f"drain and remove {identity.name}")

    def build_transaction(state: ClusterState) -> Transaction:
        removal = _build_removal(call, state, name)
        _declare_node_losses(call, roles.find_node_identity(state, name).value.node)
        return removal

    return await _change_role(call, build_transaction)


@routes.handle(endpoints.SET_NODE_ROLE)
async def set_node_role(call: Call[RoleChange]) -> RoleChangeReply:
    """Promote a node to `voter`, or demote it to `node`."""
    name = call.path["node"]
    role = NodeRole(call.body.role)
    observed = call.agent.membership.observed
    return await _change_role(call, lambda state: roles.build_role_change(state, observed(), name, role))


def _declare_node_losses(call: Call, node: NodeId, *, is_drained_first: bool = False) -> None:
    inputs = call.agent.take_snapshot().reconcile_input
    call.declare_losses(list_node_losses(inputs, node, is_drained_first=is_drained_first))


def _build_removal(call: Call, state: ClusterState, name: str) -> Transaction:
    """Return the transaction that removes a node, given by name or ID, and logs who removed it."""
    agent = call.agent
    raft = agent.consensus.raft.membership
    quorums = raft.voters, raft.outgoing  # during a membership change, Raft needs a majority of both sets
    removal = roles.build_node_removal(state, agent.membership.observed(), quorums, name, call.now())
    identity = state.identities.get(NodeId(name))
    text = f"{call.principal.name} removed node {identity.value.name if identity else name}"
    return removal.merge(build_activity(call.now(), "", text, kind=ActivityKind.NODE))


async def _change_role(call: Call, change: Callable[[ClusterState], Transaction]) -> schema.RoleChangeReply:
    """Commit a change to a node's role or membership, and return warnings about its consequences.

    When a node stops being a voter, the cluster rotates its CA. This waits for that rotation.
    """
    agent = call.agent
    # `build_transaction` fills these two lists as a side effect, from the state on which the change is based.
    former_voters: list[str] = []
    invalidated_tokens: list[str] = []

    def build_transaction(state: ClusterState) -> Transaction:
        transaction = change(state)
        now = call.now()
        state_after = state.after(transaction)

        # The commit calls this function again after a conflict, so the results of an earlier attempt are replaced.
        former_voters.clear()
        for node, stored in state.identities.items():
            identity = stored.value
            if state.role_of(node) is NodeRole.VOTER and state_after.role_of(identity.node) is not NodeRole.VOTER:
                former_voters.append(identity.name)
        invalidated_tokens[:] = sorted(list_valid_tokens(state, now) - list_valid_tokens(state_after, now))
        return transaction

    await call.commit(build_transaction)

    warnings = [
        WarningKind.VOTER_REMOVED.describe(roles.VOTER_REMOVED_WARNING.format(name=name)) for name in former_voters
    ]
    if invalidated_tokens:
        warnings.append(
            WarningKind.JOIN_TOKENS_ENDED.describe(
                f"These unused join tokens no longer work: {', '.join(invalidated_tokens)}. {NEW_TOKEN_HINT}"
            )
        )
    # If this node removed itself, it no longer receives the Raft log, and so cannot see the rotation finish.
    is_member = agent.consensus.replica.state.role_of(agent.node_id) is not None
    if former_voters:
        has_rotated = is_member and await agent.authority.wait_for_rotation(agent.membership.observed)
        if not has_rotated:
            warnings.append(
                WarningKind.ROTATION_UNFINISHED.describe(
                    "The rotation has not finished: check 'swarmlet cluster ca status' before you issue credentials"
                )
            )
    return schema.RoleChangeReply(revision=call.revision, warnings=warnings)


@routes.handle(endpoints.REBALANCE_CLUSTER)
async def rebalance_cluster(call: Call[RebalanceRequest]) -> RebalanceReply:
    """Move tasks to balance the nodes.

    The moves are committed in one transaction. Each task stops once its replacement is serving.
    """
    request = call.body
    attempts: list[tuple[ClusterSnapshot, RebalancePlan]] = []

    async def build_transaction(_state: ClusterState | None = None) -> Transaction:
        planned_from, plan = await call.compute_in_thread(
            lambda snapshot: plan_rebalance(snapshot.reconcile_input, request.moves_max)
        )
        attempts.append((planned_from, plan))
        moved_tasks = [planned_from.state.tasks[move.task].value for move in plan.moves]
        call.declare_losses(await measure_container_losses(call.agent, moved_tasks))
        return plan.transaction

    if call.is_dry_run:
        await build_transaction()
    else:
        await call.commit(build_transaction)
    # A conflicting commit is planned again, so the last attempt is the plan that took effect.
    snapshot, rebalancing = attempts[-1]
    moves = []
    for move in rebalancing.moves:
        view = schema.TaskMoveView.from_sources(
            move,
            service=snapshot.state.tasks[move.task].value.service,
            source=snapshot.node_name(move.source),
            target=snapshot.node_name(move.target),
        )
        moves.append(view)
    return schema.RebalanceReply(revision=call.revision, moves=moves)
