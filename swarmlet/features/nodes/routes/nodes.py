"""Routes that inspect, cordon, drain, label, taint, promote and remove nodes, and rebalance tasks."""

from collections import defaultdict
from collections.abc import Callable

from swarmlet.api.agent_context import AGENT, ClusterSnapshot
from swarmlet.api.call import Call
from swarmlet.api.routes import Routes
from swarmlet.api.schema import RaftRole, WriteReply
from swarmlet.cluster.pki.join_tokens import list_valid_tokens
from swarmlet.cluster.pki.joining import NEW_TOKEN_HINT
from swarmlet.dataplane.protocol.table import PublishedAddress
from swarmlet.features.images.distribution.placement import count_last_copies, count_leaving_blobs
from swarmlet.features.nodes import endpoints
from swarmlet.features.nodes.endpoints import NodeQuery
from swarmlet.features.nodes.schema import cluster as schema
from swarmlet.features.nodes.schema.cluster import (
    DrainRequest,
    DrainView,
    NodeChange,
    NodeView,
    ProxyTrafficView,
    RebalanceReply,
    RebalanceRequest,
    RoleChange,
    RoleChangeReply,
)
from swarmlet.features.volumes.core.health import describe_drain_progress, find_drain_obstacle
from swarmlet.features.volumes.core.retained import describe_retained_data
from swarmlet.model.activity import ActivityKind, build_activity
from swarmlet.model.identity import NodeRole
from swarmlet.model.ids import NodeId, ServiceId
from swarmlet.model.objects import NODES, DesiredTaskState, Drain, Node, NodeStatus
from swarmlet.model.observed import Liveness, NodeProblems
from swarmlet.model.service.placement import Taint, TaintEffect
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction
from swarmlet.model.volume_claims import Replica
from swarmlet.network.routing.stats_rpc import ProxyStatsRpc
from swarmlet.workloads.admission import not_found_error
from swarmlet.workloads.controllers.nodes import commands as nodes
from swarmlet.workloads.controllers.nodes import roles
from swarmlet.workloads.controllers.nodes.commands import TaintSelector
from swarmlet.workloads.controllers.placement.rebalance import RebalancePlan, plan_rebalance
from swarmlet.workloads.controllers.view.task import occupies_node
from swarmlet.workloads.controllers.volumes.waits import immovable_reason

routes = Routes()


@routes.view(endpoints.LIST_NODES)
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

    return await call.commit(
        lambda state: nodes.build_node_update(
            state,
            name,
            cordoned=request.cordoned,
            labels=request.labels,
            taints=taints,
            untaint=untaint,
            ssh=request.ssh,
        )
    )


@routes.handle(endpoints.DRAIN_NODE)
async def drain_node(call: Call[DrainRequest]) -> WriteReply:
    """Move all tasks off a node.

    `GET /v1/nodes/NAME` shows the progress, and `PATCH` with `cordoned: false` ends the drain.
    """
    name = call.path["node"]
    request = call.body
    now = call.now()
    return await call.commit(lambda state: nodes.build_node_drain(state, name, now, request.deadline_s))


@routes.handle(
    endpoints.LIST_TRAFFIC,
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

    def make(state: ClusterState) -> Transaction:
        # Building the deletion also checks that the node is down and has no tasks.
        deletion = nodes.build_node_deletion(state, name)
        node_id = nodes.find_stored_node(state, name).value.id
        return _build_removal(call, state, node_id) if state.role_of(node_id) else deletion

    return await _change_role(call, make)


@routes.handle(endpoints.REMOVE_NODE)
async def remove_node(call: Call) -> RoleChangeReply:
    """Evict a node immediately and permanently, even if it is running. Its tasks are replaced."""
    name = call.path["node"]
    return await _change_role(call, lambda state: _build_removal(call, state, name))


@routes.handle(endpoints.SET_NODE_ROLE)
async def set_node_role(call: Call[RoleChange]) -> RoleChangeReply:
    """Promote a node to `voter`, or demote it to `node`."""
    name = call.path["node"]
    role = NodeRole(call.body.role)
    observed = call.agent.membership.observed
    return await _change_role(call, lambda state: roles.build_role_change(state, observed(), name, role))


def _build_removal(call: Call, state: ClusterState, name: str) -> Transaction:
    """Return the transaction that removes a node, given by name or ID, and logs who removed it."""
    agent = call.agent
    raft = agent.consensus.raft.membership
    quorums = raft.voters, raft.outgoing
    removal = roles.build_node_removal(state, agent.membership.observed(), quorums, name, call.now())
    identity = state.identities.get(NodeId(name))
    text = f"{call.principal.name} removed node {identity.value.name if identity else name}"
    return removal.merge(build_activity(call.now(), "", text, kind=ActivityKind.NODE))


async def _change_role(call: Call, change: Callable[[ClusterState], Transaction]) -> schema.RoleChangeReply:
    """Commit a change to a node's role or membership, and return warnings about its consequences.

    When a node stops being a voter, the cluster rotates its CA. This waits for that rotation.
    """
    agent = call.agent
    former_voters: list[str] = []
    invalidated_tokens: list[str] = []

    def make(state: ClusterState) -> Transaction:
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

    await call.commit(make)

    warnings = [roles.VOTER_REMOVED_WARNING.format(name=name) for name in former_voters]
    if invalidated_tokens:
        warnings.append(f"These unused join tokens no longer work: {', '.join(invalidated_tokens)}. {NEW_TOKEN_HINT}")
    # If this node removed itself, it no longer receives the Raft log, and so cannot see the rotation finish.
    is_member = agent.consensus.replica.state.role_of(agent.node_id) is not None
    if former_voters and not (is_member and await agent.authority.wait_for_rotation(agent.membership.observed)):
        warnings.append(
            "The rotation has not finished: check 'swarmlet cluster ca status' before you issue credentials"
        )
    return schema.RoleChangeReply(revision=call.revision, warnings=warnings)


@routes.handle(endpoints.REBALANCE_CLUSTER)
async def rebalance_cluster(call: Call[RebalanceRequest]) -> RebalanceReply:
    """Move tasks to balance the nodes.

    The moves are committed in one transaction. Each task stops once its replacement is serving.
    """
    request = call.body
    attempts: list[tuple[ClusterSnapshot, RebalancePlan]] = []

    async def make(_state: ClusterState | None = None) -> Transaction:
        planned_from, plan = await call.compute_in_thread(
            lambda snapshot: plan_rebalance(snapshot.reconcile_input, request.moves_max)
        )
        attempts.append((planned_from, plan))
        return plan.transaction

    if call.is_dry_run:
        await make()
    else:
        await call.commit(make)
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


def node_views(snapshot: ClusterSnapshot) -> list[NodeView]:
    """Build the API representation of every node, sorted by name."""
    task_counts: dict[NodeId, int] = defaultdict(int)
    for task in snapshot.state.tasks.values():
        if task.value.may_start:
            task_counts[task.value.node] += 1

    node_ids = {*filter(snapshot.is_member, snapshot.observed.nodes), *snapshot.state.nodes}
    # Include the nodes that have joined but never ran.
    node_ids.update(filter(snapshot.state.role_of, snapshot.state.identities))
    last_copies = count_last_copies(snapshot.state)
    retained = describe_retained_data(snapshot.state, snapshot.observed)
    views = (
        _node_view(snapshot, node, task_counts[node], last_copies[node], retained.get(node, [])) for node in node_ids
    )
    return sorted(views, key=lambda view: (view.name, view.id))


def find_nodes(snapshot: ClusterSnapshot, requested: str) -> list[NodeView]:
    """Return the nodes with this id or name; names may be shared. Raises `AdmissionError` if there is none."""
    views = node_views(snapshot)
    matches = [view for view in views if requested in (view.id, view.name)]
    if not matches:
        raise not_found_error("node", NODES + requested, requested, sorted({view.name for view in views}))
    return matches


def _node_view(
    snapshot: ClusterSnapshot, node: NodeId, tasks: int, last_blob_copies: int, retained_data: list[str]
) -> NodeView:
    """Build a node's API representation from its stored record (`committed`) and its gossiped state (`observed`)."""
    observed = snapshot.observed.nodes.get(node)
    stored = snapshot.state.nodes.get(node)
    facts = observed.facts if observed else None
    committed = stored.value if stored else None
    usage = snapshot.observed.usage.get(node) if snapshot.observed.liveness(node) is Liveness.ALIVE else None

    # `own_labels` come from the node's configuration file. Workers are not trusted to label themselves.
    own_labels = facts.labels if facts else {}
    committed_labels = committed.labels if committed else {}
    ignored_keys = []
    if committed and committed.is_worker:
        ignored_keys = sorted(own_labels.keys() - committed_labels.keys())
    accepted_labels = {key: value for key, value in own_labels.items() if key not in ignored_keys}

    reported = observed.node_problems if observed and observed.liveness is Liveness.ALIVE else NodeProblems()
    problems = list(reported.messages)
    if ignored_keys:
        problems.append(
            f"a worker's own labels are ignored ({', '.join(ignored_keys)}): set them with `swarmlet node label`"
        )
    for port, reason in sorted(reported.ports.items()):
        problems.append(f"published port {port}: {reason}")

    return NodeView.from_sources(
        facts,
        committed,
        id=node,
        name=snapshot.node_name(node),
        address=str(observed.address) if observed else "",
        other_addresses=list(map(str, observed.connectivity.other_addresses)) if observed else [],
        is_outbound_only=observed is not None and observed.connectivity.is_outbound_only,
        liveness=observed.liveness if observed else Liveness.DEAD,
        status=committed.status if committed else "",
        round_trip_ms=snapshot.observed.distance_ms(snapshot.local_node, node) or None,
        role=snapshot.roles.get(node, RaftRole.NONE),
        node_role=snapshot.state.role_of(node) or "",
        labels=accepted_labels | committed_labels,
        tasks=tasks,
        cpus_used=sum(millicores for millicores, _ in usage.tasks.values()) / 1000 if usage else None,
        memory_used_bytes=sum(kibibytes for _, kibibytes in usage.tasks.values()) * 1024 if usage else None,
        data=sorted(volume.name for volume in snapshot.state.volumes_on(node)),
        retained_data=retained_data,
        last_blob_copies=last_blob_copies,
        drain=_drain_view(snapshot, committed, committed.drain) if committed and committed.drain else None,
        problems=problems,
    )


def _drain_view(snapshot: ClusterSnapshot, node: Node, drain: Drain) -> DrainView:
    """Describe a drain's progress: the volumes and tasks that remain on the node, and why they remain."""
    inputs = snapshot.reconcile_input
    usage = snapshot.volume_relations.usage
    # Sort the node's volumes into those that can move and those that cannot.
    volumes = [volume for volume in snapshot.state.volumes_on(node.id) if volume.is_provisioned]
    staying_volumes = {}
    moving_volumes = {}
    for volume in volumes:
        if obstacle := find_drain_obstacle(inputs, usage, volume):
            staying_volumes[volume.name] = obstacle
        else:
            moving_volumes[volume.name] = describe_drain_progress(inputs, volume)

    # Count the remaining tasks, and find out whether each can leave or is pinned to the node by its data.
    remaining_counts: dict[str, int] = defaultdict(int)
    waits_for: dict[str, str] = {}
    grace_s = 0.0
    pinned_services: set[str] = set()
    has_leaving_task = False
    for task in snapshot.state.tasks_on(node.id):
        is_stopped_on_down_node = task.desired is DesiredTaskState.STOP and node.status is not NodeStatus.UP
        if not occupies_node(task, snapshot.task_status(task)) or is_stopped_on_down_node:
            continue
        remaining_counts[task.service] += 1
        grace_s = max(grace_s, task.template.stop_timeout_s)
        if task.desired is DesiredTaskState.STOP:
            waits_for[task.service] = f"is stopping, with a grace period of {task.template.stop_timeout_s:g} s"
            has_leaving_task = True
        elif not task.run and snapshot.eligibility.is_pinned_by_data(task.service):
            group = usage.group_of(replicas=[Replica(task.service, task.slot)])
            if immovable_reason(snapshot.state, group) or staying_volumes.keys() & group.volumes:
                pinned_services.add(task.service)
            else:
                has_leaving_task = True  # the task leaves once its volumes have moved
        elif task.slot:  # tasks of global services (slot 0) leave only after all other tasks
            has_leaving_task = True

    for service in remaining_counts:
        if problem := snapshot.service_problem(ServiceId(service)).message:
            waits_for[service] = problem

    can_progress = has_leaving_task or bool(moving_volumes) or drain.deadline is not None
    return DrainView.from_sources(
        drain,
        left=dict(sorted(remaining_counts.items())),
        waits_for=waits_for,
        stop_grace_s=grace_s,
        pinned_by_data=sorted(pinned_services),
        moving_volumes=moving_volumes,
        moving_blobs=count_leaving_blobs(snapshot.state, node.id, snapshot.now) if node.status is NodeStatus.UP else 0,
        staying_volumes=staying_volumes,
        is_blocked=bool(pinned_services) and not can_progress,
    )
