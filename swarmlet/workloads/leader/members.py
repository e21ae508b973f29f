"""The leader's background job for Raft membership: it chooses the voters and raises the cluster's feature level."""

import time
from collections.abc import Mapping
from functools import partial
from math import inf

import structlog

from swarmlet.cluster.duty import LeaderDuty, StepResult, Term
from swarmlet.cluster.gossip.memberlist import Memberlist
from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.model.identity import NodeRole
from swarmlet.model.ids import NodeId
from swarmlet.model.observed import Liveness
from swarmlet.workloads.controllers import voters
from swarmlet.workloads.controllers.nodes import feature_level
from swarmlet.workloads.leader.downtimes import NodeDowntimeTracker, read_liveness
from swarmlet.workloads.leader.failure_quorum import FailureQuorum
from swarmlet.workloads.leader.handover import hand_over_after_failures

PAUSE_S = 0.02
"""The pause between two steps."""
RESYNC_S = 5.0
"""The longest interval between two steps. Changes in membership start a step sooner."""
HANDOVER_WAIT_S = 1.0
"""How long a leadership transfer gets before it is requested again."""

log = structlog.get_logger()


class MemberController:
    """Commits the decisions of `controllers.voters` and `feature_level`."""

    def __init__(
        self, consensus: Consensus, membership: Memberlist, failures: FailureQuorum, downtimes: NodeDowntimeTracker
    ) -> None:
        self._consensus = consensus
        self._membership = membership
        self._failure_quorum = failures
        self._downtimes = downtimes
        self.settings = voters.DEFAULT_SETTINGS

    def build_duty(self) -> LeaderDuty:
        """Return the duty that manages the members."""
        duty = LeaderDuty(
            name="members",
            purpose="manage the voters",
            begin=lambda term: partial(self._step, term, time.monotonic()),
            signals=(self._membership.changed, self._failure_quorum.changed),
            pause_s=PAUSE_S,
            interval_s=RESYNC_S,
        )
        return hand_over_after_failures(duty, self._consensus)

    async def _step(self, term: Term, leader_since: float) -> StepResult:
        """Raise the feature level if all members support a higher one, and make the next change of voters."""
        membership = self._consensus.raft.membership
        members = membership.voters | membership.learners
        if change := feature_level.raise_feature_level(term.state, self._membership.observed(), members):
            await term.commit(change)
            term.require_current()
        wait_s = await self._change_voters(term, leader_since)
        return StepResult(wake_at=term.now() + wait_s)

    async def _change_voters(self, term: Term, leader_since: float) -> float:
        """Make the next change of Raft's membership, and return the seconds until another may be due.

        The result is 0 after a change, and `inf` if the mere passing of time makes no change due.
        """
        now = time.monotonic()
        gossip_view = self._observe_members(term, leader_since, now)
        voter_list = self._consensus.replica.state.voter_list
        voters_chosen_by_operator = frozenset(voter_list.value.nodes) if voter_list else None
        raft_status = self._read_raft_status()

        # If the leader itself is no longer allowed to vote, it first transfers the leadership.
        barred_from_voting = gossip_view.workers  # a worker is a node that must not vote
        if raft_status.leader in barred_from_voting:
            responsive_nodes = raft_status.match_index.keys()
            successors = (raft_status.voters - barred_from_voting) & responsive_nodes
            if successors:
                self._consensus.transfer_leadership(min(successors))  # any of them will do
                return HANDOVER_WAIT_S

        change = voters.next_membership_change(raft_status, gossip_view, now, voters_chosen_by_operator, self.settings)
        if change is None:
            wait_s = voters.next_membership_check_s(raft_status, gossip_view, now, self.settings)
            return inf if wait_s is None else wait_s
        await self._consensus.change_membership(change)
        log.info("membership_changed", change=str(change))
        return 0.0

    def _observe_members(self, term: Term, leader_since: float, now: float) -> voters.GossipView:
        """Return the liveness, zone and voting eligibility of each node: from gossip, corrected by the store."""
        state = self._consensus.replica.state
        local_liveness = read_liveness(self._membership)
        self._downtimes.observe(local_liveness, now)
        liveness = self._failure_quorum.confirmed_liveness(local_liveness)
        gone_since = self._downtimes.gone_since(state.nodes, now, term.now())

        # A node that reboots keeps its vote. Three voters would otherwise shrink to one, and five to three for good.
        for node in filter(state.is_rebooting, state.nodes):
            gone_since.pop(node, None)

        # A dead member without a `Node` object counts as having left. A node with too old a release is not added.
        for node in self._list_forgotten_members(liveness):
            liveness[node] = Liveness.LEFT
            gone_since.setdefault(node, leader_since)
        for node in self._list_outdated_joiners(liveness):
            del liveness[node]

        # A node without a role is unknown or removed. It counts as having left long ago, so it leaves Raft at once.
        roles = {node: state.role_of(node) for node in liveness.keys() | self._consensus.raft.membership.members}
        for node, role in roles.items():
            if role is None:
                liveness[node] = Liveness.LEFT
                gone_since[node] = -inf

        zones = {}
        outbound_only_nodes = set()
        for observed in self._membership.observed().nodes.values():
            if observed.facts:
                zones[observed.id] = observed.facts.zone
            if observed.connectivity.is_outbound_only:
                outbound_only_nodes.add(observed.id)

        # A node that accepts no connections must not become a voter. But if it already votes, it keeps its vote,
        # because a network fault in one direction must not shrink the set of voters.
        ineligible_nodes = outbound_only_nodes - self._read_raft_status().voters
        workers = frozenset(
            node for node, role in roles.items() if role is not NodeRole.VOTER or node in ineligible_nodes
        )
        return voters.GossipView(liveness, gone_since, zones, workers)

    def _list_forgotten_members(self, liveness: Mapping[NodeId, Liveness]) -> list[NodeId]:
        """Return the dead or unknown Raft members that have no `Node` object, which count as departed."""
        membership = self._consensus.raft.membership
        members = membership.voters | membership.learners
        unrecorded_members = members - self._consensus.replica.state.nodes.keys()
        return [node for node in unrecorded_members if liveness.get(node) in (None, Liveness.DEAD)]

    def _list_outdated_joiners(self, liveness: Mapping[NodeId, Liveness]) -> list[NodeId]:
        """Return the nodes outside Raft whose release is too old for the cluster's feature level."""
        membership = self._consensus.raft.membership
        observed = self._membership.observed()
        joining = liveness.keys() - membership.voters - membership.learners
        level = self._consensus.replica.state.active_feature_level
        return [node for node in joining if feature_level.node_feature_level(observed, node) < level]

    def _read_raft_status(self) -> voters.ConsensusStatus:
        """Return Raft's membership, and the replication progress of the nodes that have answered recently."""
        raft = self._consensus.raft
        match_index = {}
        for node, progress in raft.replication_progress().items():
            if progress.recently_active:
                match_index[node] = progress.match_index
        return voters.ConsensusStatus(
            leader=self._consensus.node_id,
            voters=raft.membership.voters,
            learners=raft.membership.learners,
            commit_index=raft.commit_index,
            match_index=match_index,
            change_in_flight=raft.membership.is_joint,
        )
