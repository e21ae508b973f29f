"""Routes that show the Raft members and set the voters."""

from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.api.call import Call
from swarmlet.api.routes import Routes
from swarmlet.features.nodes import endpoints
from swarmlet.features.nodes.schema.cluster import VotersReply, VotersRequest, VotersView
from swarmlet.features.nodes.views import voters_view
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction
from swarmlet.workloads.controllers import voters as voter_commands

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
