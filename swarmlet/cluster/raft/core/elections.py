"""A server that wants to lead, and how others answer it.

Rules of candidates (§5.2; thesis §9.6):
- It first asks whether it would be elected, then stands.
- A pre-candidate has forgotten its leader. If it went on to count itself as hearing one, two servers that have both
  lost it would refuse each other for ever.
- Of two whose pre-votes cross, the one with the higher id gives way if it would vote for the other. Both would be
  granted, and their split vote would cost an election timeout (decision 149).
Rules of voters, the same in every role:
- A vote goes to a log that is at least as up to date as the voter's own (§5.4.1), once a term, on disk first.
- A server that hears a leader helps nobody to depose it, whatever term they are in (thesis §4.2.3); a leader hears
  itself for as long as a quorum answers it. An election that the leader itself asked for is the exception.
- A server whose disk lost what it had acknowledged votes for nobody until it has caught up (`Server.lost_tail`).
- Who has just started may have heard a leader a moment before it stopped, and sticks to it.
- Who asks need not be in the voter's membership, nor the voter in its own: either may be behind (thesis §4.1).
"""

from swarmlet.cluster.raft.core.events import Role
from swarmlet.cluster.raft.core.membership import VoteResult, vote_result
from swarmlet.cluster.raft.core.messages import Message, PreVoteRequest, PreVoteResponse, VoteRequest, VoteResponse
from swarmlet.cluster.raft.core.server import Lead, Server, StartElection, StepDown, Transition
from swarmlet.model.ids import NodeId


class Candidate:
    def __init__(self, server: Server, election: StartElection) -> None:
        assert server.may_be_needed, "only voters campaign, and who was one until lately"
        self._server = server
        self._pre_vote = election.pre_vote
        self._votes: dict[NodeId, bool] = {}
        server.leader_id = None
        server.restart_election_timer()
        if self._pre_vote:
            self._ask_whether()
        else:
            self._stand(election.by_transfer)

    @property
    def role(self) -> Role:
        return Role.PRE_CANDIDATE if self._pre_vote else Role.CANDIDATE

    @property
    def due_at(self) -> float:
        return self._server.election_deadline

    def tick(self) -> Transition | None:
        server = self._server
        if server.now < server.election_deadline:
            return None
        return StartElection(pre_vote=True) if server.may_campaign else StepDown(server.term, None)

    def receive(self, sender: NodeId, message: Message) -> Transition | None:
        """Messages of the server's own term, and granted pre-votes for the next one."""
        match message:
            case PreVoteResponse(term, granted) if self._pre_vote:
                # A refusal says the refuser's term; a grant that is not for the next term is from an earlier try.
                if not granted or term == self._server.term + 1:
                    return self._count(sender, granted)
            case VoteResponse(granted=granted) if not self._pre_vote:
                return self._count(sender, granted)
        return None

    def meet(self, rival: NodeId, asked: PreVoteRequest) -> Transition | None:
        """This server has granted that pre-vote."""
        server = self._server
        gives_way = self._pre_vote and asked.term == server.term + 1 and rival < server.node_id
        return StepDown(server.term, None) if gives_way else None

    def finish(self) -> Transition | None:
        """A lone voter has won its pre-vote without asking anybody."""
        return self._verdict() if self._pre_vote else None

    def _ask_whether(self) -> None:
        server = self._server
        self._votes[server.node_id] = True
        request = PreVoteRequest(server.term + 1, server.log.last_index, server.log.last_term)
        for voter in self._other_voters():
            server.outbox.send(voter, request)

    def _stand(self, by_transfer: bool) -> None:
        """Its own vote, too, counts only once it is on disk: it goes the same way as the others."""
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
        return self._verdict()

    def _verdict(self) -> Transition | None:
        match vote_result(self._server.membership, self._votes):
            case VoteResult.WON:
                return StartElection(pre_vote=False) if self._pre_vote else Lead()
            case VoteResult.LOST:
                return StepDown(self._server.term, None)
            case VoteResult.PENDING:
                return None


def answer_pre_vote(server: Server, sticks_to_leader: bool, sender: NodeId, asked: PreVoteRequest) -> bool:
    """Changes nothing here: only says how a vote would go. Returns whether it is granted."""
    granted = (
        asked.term > server.term
        and server.lost_tail is None
        and not sticks_to_leader
        and server.log.is_behind(asked.last_index, asked.last_term)
    )
    term = asked.term if granted else server.term
    server.outbox.send(sender, PreVoteResponse(term, granted))
    return granted


def answer_vote(server: Server, sender: NodeId, asked: VoteRequest) -> None:
    """For a request in the server's own term."""
    free = server.voted_for == sender or (server.voted_for is None and server.leader_id is None)
    sticks = server.hears_leader and not asked.by_transfer
    granted = (
        free and not sticks and server.lost_tail is None and server.log.is_behind(asked.last_index, asked.last_term)
    )
    if granted:
        server.vote_for(sender)
        server.restart_election_timer()
    server.outbox.send_when_persisted(sender, VoteResponse(server.term, granted))
