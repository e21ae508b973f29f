"""Raft leader election: the candidate role, and the handling of vote requests.

Candidates (§5.2; thesis §9.6):

- A candidate runs a pre-vote before the real election.
- A pre-candidate forgets its leader. Otherwise two servers that both lost the leader would reject each other forever.
- If two pre-votes cross, the server with the higher id yields, provided it would vote for the other. Otherwise both
  would win the pre-vote, and the split vote would cost an election timeout.

Voters, in every role:

- A server votes once per term, only for a log at least as up to date as its own (§5.4.1), and persists the vote first.
- Leader stickiness: a server with recent leader contact rejects votes for any term (thesis §4.2.3), except in a
  leadership transfer. A leader counts as having contact while a quorum responds to it.
- A server whose disk lost acknowledged entries does not vote until it has caught up (`RaftState.lost_tail`).
- A server that has just started assumes recent leader contact, since it may have had it just before stopping.
- Neither the candidate nor the voter need be in the voter's membership, which may be out of date (thesis §4.1).
"""

from swarmlet.cluster.raft.core.events import Role
from swarmlet.cluster.raft.core.membership import VoteResult, vote_result
from swarmlet.cluster.raft.core.messages import Message, PreVoteRequest, PreVoteResponse, VoteRequest, VoteResponse
from swarmlet.cluster.raft.core.server import BecomeLeader, RaftState, StartElection, StepDown, Transition
from swarmlet.model.ids import NodeId


class Candidate:
    """The Raft role of a server that is running a pre-vote or an election."""

    def __init__(self, server: RaftState, election: StartElection) -> None:
        # A voter that is being removed may still campaign, until its removal is committed.
        assert server.is_possible_voter, "only voters campaign, and who was one until lately"
        self._server = server
        self._pre_vote = election.pre_vote
        self._votes: dict[NodeId, bool] = {}
        server.leader_id = None
        server.restart_election_timer()
        if self._pre_vote:
            self._start_pre_vote()
        else:
            self._start_election(election.by_transfer)

    @property
    def role(self) -> Role:
        """The pre-candidate role during the pre-vote, otherwise the candidate role."""
        return Role.PRE_CANDIDATE if self._pre_vote else Role.CANDIDATE

    @property
    def next_tick_at(self) -> float:
        """The election deadline, by which the next tick is due."""
        return self._server.election_deadline

    def tick(self) -> Transition | None:
        """Start a new pre-vote after the election timeout, or step down if this server may not campaign."""
        server = self._server
        if server.now < server.election_deadline:
            return None
        return StartElection(pre_vote=True) if server.may_campaign else StepDown(server.term, None)

    def receive(self, sender: NodeId, message: Message) -> Transition | None:
        """Count a vote response from the current term, or a granted pre-vote for the next term."""
        match message:
            case PreVoteResponse(term, granted) if self._pre_vote:
                # A grant counts only if it is for the next term, since any other is from an earlier attempt. A
                # rejection carries the responder's own term instead, so its term is not compared.
                if not granted or term == self._server.term + 1:
                    return self._count(sender, granted)
            case VoteResponse(granted=granted) if not self._pre_vote:
                return self._count(sender, granted)
        return None

    def yield_to_rival(self, rival: NodeId, request: PreVoteRequest) -> Transition | None:
        """Step down after granting a concurrent pre-vote to a rival with a lower id, to avoid a split vote."""
        server = self._server
        yields = self._pre_vote and request.term == server.term + 1 and rival < server.node_id
        return StepDown(server.term, None) if yields else None

    def finish_step(self) -> Transition | None:
        """Check the pre-vote result after handling an event, since a sole voter wins without any messages."""
        return self._election_outcome() if self._pre_vote else None

    def _start_pre_vote(self) -> None:
        server = self._server
        self._votes[server.node_id] = True
        request = PreVoteRequest(server.term + 1, server.log.last_index, server.log.last_term)
        for voter in self._other_voters():
            server.outbox.send(voter, request)

    def _start_election(self, by_transfer: bool) -> None:
        """Start the real election. The candidate's own vote also counts only once it is persisted."""
        server = self._server
        server.enter_term(server.term + 1, server.node_id)
        request = VoteRequest(server.term, server.log.last_index, server.log.last_term, by_transfer)
        for voter in self._other_voters():
            server.outbox.send_when_persisted(voter, request)
        server.outbox.send_when_persisted(server.node_id, VoteResponse(server.term, granted=True))

    def _other_voters(self) -> list[NodeId]:
        membership = self._server.membership
        return sorted((membership.voters | membership.outgoing) - {self._server.node_id})

    def _count(self, sender: NodeId, granted: bool) -> Transition | None:
        self._votes.setdefault(sender, granted)
        return self._election_outcome()

    def _election_outcome(self) -> Transition | None:
        match vote_result(self._server.membership, self._votes):
            case VoteResult.WON:
                return StartElection(pre_vote=False) if self._pre_vote else BecomeLeader()
            case VoteResult.LOST:
                return StepDown(self._server.term, None)
            case VoteResult.PENDING:
                return None


def handle_pre_vote_request(server: RaftState, sticks_to_leader: bool, sender: NodeId, request: PreVoteRequest) -> bool:
    """Respond to a pre-vote request without changing any state, and return whether it was granted.

    `sticks_to_leader` means that this server believes a leader to be alive, and so refuses to help replace it.
    """
    granted = (
        request.term > server.term
        and server.lost_tail is None  # a server whose disk has lost entries must not vote
        and not sticks_to_leader
        and server.log.is_no_newer_than(request.last_index, request.last_term)
    )
    # A rejection carries this server's term, so that a candidate that is behind can catch up.
    term = request.term if granted else server.term
    server.outbox.send(sender, PreVoteResponse(term, granted))
    return granted


def handle_vote_request(server: RaftState, sender: NodeId, request: VoteRequest) -> None:
    """Grant or reject a vote request for the server's current term."""
    # A repeated request is granted again, because the first response may have been lost. A new vote is cast only
    # while this term has no known leader.
    can_vote = server.voted_for == sender or (server.voted_for is None and server.leader_id is None)
    has_active_leader = server.has_recent_leader_contact and not request.by_transfer
    granted = (
        can_vote
        and not has_active_leader
        and server.lost_tail is None  # a server whose disk has lost entries must not vote
        and server.log.is_no_newer_than(request.last_index, request.last_term)
    )
    if granted:
        server.vote_for(sender)
        server.restart_election_timer()
    server.outbox.send_when_persisted(sender, VoteResponse(server.term, granted))
