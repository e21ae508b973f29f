"""Routes that show the Raft members and set the voters."""

from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.api.call import Call
from swarmlet.api.routes import Routes
from swarmlet.api.schema import RaftRole
from swarmlet.cluster.raft.core.durable import Membership
from swarmlet.cluster.raft.log_positions import LogPositions
from swarmlet.features.nodes import endpoints
from swarmlet.features.nodes.schema.cluster import VotersReply, VotersRequest, VotersView, VoterView
from swarmlet.model.ids import NodeId
from swarmlet.model.observed import Liveness
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction
from swarmlet.workloads.controllers import voters as voter_commands

BEHIND_ENTRIES = 1_000
"""The lag above which a member is reported as behind. Less is normal under load."""
routes = Routes()


@routes.view(endpoints.GET_VOTERS)
async def get_voters(snapshot: ClusterSnapshot, call: Call) -> VotersView:
    """List the Raft members with their health and replication lag. The lag is null if the leader does not respond."""
    agent = call.agent
    positions = await agent.log_positions.fetch()
    return voters_view(snapshot, agent.consensus.raft.membership, agent.consensus.raft.term, positions)


@routes.handle(endpoints.SET_VOTERS)
async def put_voters(call: Call[VotersRequest]) -> VotersReply:
    """Set the Raft voters, or let the leader choose them."""
    agent = call.agent
    request = call.body
    names = request.voters

    def make(state: ClusterState) -> Transaction:
        if names is None:
            return voter_commands.unpin_voters(state)
        membership = agent.consensus.raft.membership
        return voter_commands.pin_voters(state, agent.membership.observed(), membership.voters, names)

    await call.commit(make)
    warnings = [] if names is None else voter_commands.voter_count_warnings(len(set(names)))
    return VotersReply(revision=call.revision, warnings=warnings)


def voters_view(
    snapshot: ClusterSnapshot, membership: Membership, term: int, positions: LogPositions | None
) -> VotersView:
    """Build the API representation of the Raft membership."""
    stored = snapshot.state.voter_list
    listed = frozenset(stored.value.nodes) if stored else None
    members = membership.members | (listed or frozenset())
    items = [_build_voter_view(snapshot, node, membership, listed, positions) for node in members]
    return VotersView(
        automatic=listed is None,
        listed=sorted(map(snapshot.node_name, listed or ())),
        changing=membership.is_joint,
        term=term,
        leader=snapshot.node_name(snapshot.leader) if snapshot.leader else None,
        last_index=positions.last_index if positions else None,
        problem=_describe_problem(snapshot, membership, listed),
        items=sorted(items, key=lambda view: (not view.votes, view.name, view.id)),
    )


def _build_voter_view(
    snapshot: ClusterSnapshot,
    node: NodeId,
    membership: Membership,
    listed: frozenset[NodeId] | None,
    positions: LogPositions | None,
) -> VoterView:
    """Describe one Raft member. `listed` is the operator's list of voters, or None if the leader chooses them."""
    observed = snapshot.observed.nodes.get(node)
    position = positions.of.get(node) if positions else None
    # The lag is the number of log entries that the leader has and this member lacks.
    lag = positions.last_index - position.match_index if positions and position else None

    liveness = observed.liveness if observed else None
    health: str
    if liveness is not Liveness.ALIVE:
        health = liveness or "unknown"
    elif position is not None and not position.recently_active:
        health = "silent"
    elif lag is not None and lag > BEHIND_ENTRIES:
        health = "behind"
    else:
        health = "healthy"

    return VoterView(
        id=node,
        name=snapshot.node_name(node),
        role=snapshot.roles.get(node, RaftRole.NONE),
        votes=membership.is_voter(node),
        listed=listed is not None and node in listed,
        zone=observed.facts.zone if observed and observed.facts else "",
        health=health,
        match_index=position.match_index if position else None,
        lag=lag,
    )


def _describe_problem(snapshot: ClusterSnapshot, membership: Membership, listed: frozenset[NodeId] | None) -> str:
    """Return why the voters cannot change or differ from the operator's list (`listed`); otherwise ""."""
    if snapshot.leader is None:
        return "no leader: nothing can be changed until a majority of voters is back"
    if membership.is_joint:
        return "the voters are being changed"
    if listed is None or listed == membership.voters:
        return ""
    waiting = sorted(map(snapshot.node_name, listed - membership.voters))
    if waiting:
        condition = "all its nodes have the log and a majority is alive"
        return f"the list takes effect once {condition}; waiting for {', '.join(waiting)}"
    return "the list takes effect once a majority of its nodes is alive"
