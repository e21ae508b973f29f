"""The leader's duty that follows repositories, and the RPC by which a webhook wakes it."""

from collections import Counter

from typing_extensions import override

from swarmlet._util.waiting import ChangeSignal
from swarmlet.agent.component import AgentComponent, CounterGroups
from swarmlet.agent.components.cluster import ClusterComponent
from swarmlet.api.agent_context import AgentContext
from swarmlet.cluster.duty import LeaderDuty, Step, Term
from swarmlet.cluster.raft.leader_calls import NoLeader
from swarmlet.cluster.transport import EMPTY, Rpc, TrustLevel
from swarmlet.model.frozen import FrozenModel
from swarmlet.model.git import GIT_ATTEMPTS, GIT_SOURCES
from swarmlet.model.ids import NodeId
from swarmlet.model.state import ClusterState


class PollRequest(FrozenModel):
    """A request to read a stack's repository now."""

    stack: str


REQUEST_POLL = Rpc("git.poll", PollRequest, EMPTY, TrustLevel.VOTER, timeout_s=5.0)
PAUSE_S = 0.1
INTERVAL_S = 60.0


class GitComponent(AgentComponent):
    """Runs a `Follower` while this node leads."""

    def __init__(self, agent: AgentContext) -> None:
        self._agent = agent
        self._network = agent.get(ClusterComponent).network
        self._requested = set[str]()
        """The stacks for which a webhook has arrived. The `Follower` shares this set, and empties it in each round."""
        self._woken = ChangeSignal()
        self._counters = Counter[str]()
        self._network.serve(REQUEST_POLL, self._note_request)

    async def request_poll(self, stack: str) -> None:
        """Make the leader read a stack's repository now. Raises `NoLeader` or `CallFailed`."""
        if (leader := self._agent.consensus.leader_id) is None:
            raise NoLeader(0.0, "")
        await self._network.call(leader, REQUEST_POLL, PollRequest(stack=stack))

    async def _note_request(self, _caller: NodeId, request: PollRequest) -> None:
        if request.stack in self._agent.consensus.replica.state.tables[GIT_SOURCES].objects:
            self._requested.add(request.stack)
            self._woken.notify()

    @override
    def duties(self) -> list[LeaderDuty]:
        duty = LeaderDuty(
            name="git",
            purpose="follow Git repositories",
            begin=self._begin,
            has_work=_has_work,
            modules=("swarmlet.features.git.follower",),
            signals=[self._woken],
            pause_s=PAUSE_S,
            interval_s=INTERVAL_S,
        )
        return [duty]

    @override
    def counters(self) -> CounterGroups:
        return {"git_follower": self._counters}

    def _begin(self, term: Term) -> Step:
        from swarmlet.features.git.follower import Follower

        return Follower(self._agent, self._requested, self._counters, term).step


def _has_work(state: ClusterState) -> bool:
    # Attempts outlast their source until the duty has removed them with their previews.
    has_records = state.tables[GIT_SOURCES].objects or state.tables[GIT_ATTEMPTS].objects
    return bool(has_records) and not state.unreadable
