"""Routes that inspect, cordon, drain, label, taint, promote and remove nodes, and rebalance tasks."""

import time
from collections import defaultdict
from collections.abc import Callable

from aiohttp import web

from swarmlet.api.peer import Moment
from swarmlet.api.queries import Query, ReadQuery
from swarmlet.api.requests import PEER, ApiRoutes, answer, aside, body, commit, query, write
from swarmlet.api.rights import Right, needs
from swarmlet.api.schema import Listing
from swarmlet.api.schema import cluster as schema
from swarmlet.api.schema.cluster import DrainView, NodeView
from swarmlet.model.identity import NodeRole
from swarmlet.model.ids import NodeId, ServiceId
from swarmlet.model.objects import NODES, Desired, Drain, Node, NodeStatus
from swarmlet.model.observed import Liveness, NodeProblems, Phase
from swarmlet.model.service.placement import Taint, TaintEffect
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction
from swarmlet.network.protocol.table import PublishedAddress
from swarmlet.workloads.admission import unknown
from swarmlet.workloads.controllers.nodes import commands as nodes
from swarmlet.workloads.controllers.nodes import roles
from swarmlet.workloads.controllers.nodes.commands import UnwantedTaint
from swarmlet.workloads.controllers.placement.rebalance import Rebalancing, rebalance

routes = ApiRoutes()


class NodeQuery(Query):
    """The query parameter that selects a node."""

    node: str | None = None


@routes.shows("/v1/nodes")
@needs(Right.READ)
def list_nodes(snapshot: Moment, request: web.Request) -> list[NodeView]:
    """List the nodes."""
    return node_views(snapshot)


@routes.shows("/v1/nodes/{node}")
@needs(Right.READ)
def get_node(snapshot: Moment, request: web.Request) -> NodeView:
    """Return a node by name or id."""
    matches = nodes_called(snapshot, request.match_info["node"])
    # If several nodes share the name, prefer the one that is up, as node updates do.
    return min(matches, key=lambda view: view.status != NodeStatus.UP)


@routes.patch("/v1/nodes/{node}", body=schema.NodeChange)
@needs(Right.OPERATE)
async def change_node(request: web.Request) -> web.Response:
    """Cordon or uncordon a node, or change its labels and taints."""
    name, wanted = request.match_info["node"], await body(request, schema.NodeChange)
    taints = [Taint(key=taint.key, value=taint.value, effect=TaintEffect(taint.effect)) for taint in wanted.taints]
    untaint = [
        UnwantedTaint(taint.key, TaintEffect(taint.effect) if taint.effect else None) for taint in wanted.untaint
    ]
    return await write(
        request,
        lambda state: nodes.change(
            state, name, cordoned=wanted.cordoned, labels=wanted.labels, taints=taints, untaint=untaint
        ),
    )


@routes.put("/v1/nodes/{node}/drain", body=schema.DrainRequest)
@needs(Right.OPERATE)
async def drain_node(request: web.Request) -> web.Response:
    """Move all tasks off a node.

    `GET /v1/nodes/NAME` shows the progress, and `PATCH` with `cordoned: false` ends the drain.
    """
    name, wanted = request.match_info["node"], await body(request, schema.DrainRequest)
    now = time.time()
    return await write(request, lambda state: nodes.drain(state, name, now, wanted.deadline_s))


@routes.get("/v1/traffic", query=NodeQuery, returns=Listing[schema.CarriedView])
@needs(Right.READ, by_voter=lambda request: query(request, NodeQuery).node not in (None, request.app[PEER].name))
async def show_traffic(request: web.Request) -> web.Response:
    """List the ports and endpoints of this node's proxy, or with `node=NAME` another node's."""
    peer = request.app[PEER]
    snapshot, name = peer.moment(), query(request, NodeQuery).node
    selected = [peer.node_id] if name is None else [NodeId(view.id) for view in nodes_called(snapshot, name)]
    rows = [
        schema.CarriedView.of(
            endpoint,
            port=str(PublishedAddress(port.host, port.port, port.protocol)),
            service=port.service,
            clients=port.active,
            node=snapshot.node_name(NodeId(endpoint.node)) if endpoint else "",
        )
        for node in selected
        for port in await peer.traffic(node)
        for endpoint in port.endpoints or (None,)
    ]
    return answer(Listing[schema.CarriedView](revision=snapshot.state.revision, items=rows), snapshot.state.revision)


@routes.delete("/v1/nodes/{node}")
@needs(Right.OPERATE)
async def forget_node(request: web.Request) -> web.Response:
    """Delete a node that is down and has no tasks, and revoke its identity."""
    name = request.match_info["node"]

    def make(state: ClusterState) -> Transaction:
        forgotten, id_ = nodes.forget(state, name), nodes.find(state, name).value.id
        return _removal(request, state, id_) if state.role_of(id_) else forgotten

    return await write(request, make)


@routes.post("/v1/nodes/{node}/remove", returns=schema.RightsReply)
@needs(Right.ADMINISTER)
async def remove_node(request: web.Request) -> web.Response:
    """Evict a node immediately and permanently, even if it is running. Its tasks are replaced."""
    name = request.match_info["node"]
    return await _change_rights(request, lambda state: _removal(request, state, name), takes_away=True)


@routes.put("/v1/nodes/{node}/role", body=schema.RoleChange, returns=schema.RightsReply)
@needs(Right.ADMINISTER)
async def set_node_role(request: web.Request) -> web.Response:
    """Promote a node to `voter`, or demote it to `node`."""
    name, role = request.match_info["node"], NodeRole((await body(request, schema.RoleChange)).role)
    observed = request.app[PEER].membership.observed
    return await _change_rights(
        request, lambda state: roles.set_role(state, observed(), name, role), takes_away=role is NodeRole.NODE
    )


def _removal(request: web.Request, state: ClusterState, name: str) -> Transaction:
    peer = request.app[PEER]
    raft = peer.consensus.raft.membership
    return roles.remove(state, peer.membership.observed(), (raft.voters, raft.outgoing), name)


async def _change_rights(
    request: web.Request, change: Callable[[ClusterState], Transaction], *, takes_away: bool
) -> web.Response:
    warnings: list[str] = []

    def make(state: ClusterState) -> Transaction:
        before = roles.identity_called(state, request.match_info["node"]).value
        warnings[:] = (
            [roles.AFTER_A_VOTER.format(name=before.name)] if takes_away and before.role is NodeRole.VOTER else []
        )
        return change(state)

    revision, _ = await commit(request, make)
    return answer(schema.RightsReply(revision=revision, warnings=warnings), revision)


@routes.post("/v1/rebalance", body=schema.RebalanceRequest, query=ReadQuery, returns=schema.RebalanceReply)
@needs(Right.OPERATE)
async def rebalance_cluster(request: web.Request) -> web.Response:
    """Move tasks to balance the nodes.

    The moves are committed in one transaction. Each task stops once its replacement is serving.
    """
    wanted = await body(request, schema.RebalanceRequest)
    attempts: list[tuple[Moment, Rebalancing]] = []

    async def make(_state: ClusterState | None = None) -> Transaction:
        attempts.append(await aside(request, lambda snapshot: rebalance(snapshot.situation, wanted.moves_max)))
        return attempts[-1][1].transaction

    if wanted.dry_run:
        await make()
        revision = attempts[-1][0].state.revision
    else:
        revision, _ = await commit(request, make)
    snapshot, rebalancing = attempts[-1]
    moves = [
        schema.MoveView.of(
            move,
            service=snapshot.state.tasks[move.task].value.service,
            source=snapshot.node_name(move.source),
            target=snapshot.node_name(move.target),
        )
        for move in rebalancing.moves
    ]
    return answer(schema.RebalanceReply(revision=revision, moves=moves), revision)


def node_views(snapshot: Moment) -> list[NodeView]:
    """Build the API representation of every node, sorted by name."""
    tasks: dict[NodeId, int] = defaultdict(int)
    for task in snapshot.state.tasks.values():
        if task.value.desired is Desired.RUN:
            tasks[task.value.node] += 1
    ids = {*filter(snapshot.is_member, snapshot.observed.nodes), *snapshot.state.nodes}
    ids.update(filter(snapshot.state.role_of, snapshot.state.identities))  # includes nodes that joined but never ran
    return sorted((_node(snapshot, node, tasks[node]) for node in ids), key=lambda view: (view.name, view.id))


def nodes_called(snapshot: Moment, wanted: str) -> list[NodeView]:
    """Return the nodes with this id or name; names may be shared. Raises `Refused` if there is none."""
    views = node_views(snapshot)
    matches = [view for view in views if wanted in (view.id, view.name)]
    if not matches:
        raise unknown("node", NODES + wanted, wanted, sorted({view.name for view in views}))
    return matches


def _node(snapshot: Moment, node: NodeId, tasks: int) -> NodeView:
    observed, stored = snapshot.observed.nodes.get(node), snapshot.state.nodes.get(node)
    facts, committed = observed.facts if observed else None, stored.value if stored else None
    reported = observed.own_problems if observed and observed.liveness is Liveness.ALIVE else NodeProblems()
    own = facts.labels if facts else {}
    ignored = sorted(own.keys() - committed.labels.keys()) if committed and committed.is_worker else []
    hint = f"a worker's own labels don't count ({', '.join(ignored)}): set them with `swarmlet node label`"
    return NodeView.of(
        facts,
        committed,
        id=node,
        name=snapshot.node_name(node),
        address=str(observed.address) if observed else "",
        liveness=observed.liveness if observed else Liveness.DEAD,
        status=committed.status if committed else "",
        role=snapshot.roles.get(node, schema.RaftRole.NONE),
        node_role=snapshot.state.role_of(node) or "",
        labels={key: own[key] for key in own if key not in ignored} | (committed.labels if committed else {}),
        tasks=tasks,
        data=sorted({location.name for location in snapshot.state.data_on(node)}),
        drain=_drain(snapshot, committed, committed.drain) if committed and committed.drain else None,
        problems=[
            *reported.messages,
            *([hint] if ignored else []),
            *(f"published port {port}: {why}" for port, why in sorted(reported.ports.items())),
        ],
    )


def _drain(snapshot: Moment, node: Node, drain: Drain) -> DrainView:
    left: dict[str, int] = defaultdict(int)
    stopping: dict[str, str] = {}
    grace_s, held, others_leave = 0.0, set[str](), False
    for task in snapshot.state.tasks_on(node.id):
        status = snapshot.status(task)
        ended = status is not None and status.phase in (Phase.STOPPED, Phase.EXITED)
        if task.desired is Desired.RUN or not (ended or node.status is not NodeStatus.UP):
            left[task.service] += 1
            grace_s = max(grace_s, task.template.stops_within_s)
            if task.desired is Desired.STOP:
                stopping[task.service] = f"is stopping, has up to {task.template.stops_within_s:g} s to end"
                others_leave = True
            elif not task.run and not ended and snapshot.eligibility.is_held_by_data(task.service):
                held.add(task.service)
            elif task.slot and not ended:  # global tasks (slot 0) wait for all others
                others_leave = True
    problems = {service: snapshot.problem(ServiceId(service)).message for service in left}
    waits_for = stopping | {service: problem for service, problem in problems.items() if problem}
    return DrainView.of(
        drain,
        left=dict(sorted(left.items())),
        waits_for=waits_for,
        stop_grace_s=grace_s,
        held_by_data=sorted(held),
        is_blocked=bool(held) and not others_leave and drain.deadline is None,
    )
