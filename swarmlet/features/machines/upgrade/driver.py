"""The leader's loop in a rolling upgrade: poll the nodes, let `core` decide, and commit the decision."""

import asyncio
from collections.abc import Callable
from functools import partial

import structlog

from swarmlet.cluster.duty import LeaderDuty, StepResult, Term
from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.cluster.transport import CallFailed, PeerNetwork, Rpc, TrustLevel
from swarmlet.features.machines.bootstrap.releases import build_release_change, get_releases
from swarmlet.features.machines.upgrade.core import Member, Survey, decide
from swarmlet.features.machines.upgrade.protocol import NodeReport, ReportRequest
from swarmlet.model.objects import Node, NodeStatus
from swarmlet.model.releases.upgrades import UpgradeState
from swarmlet.model.transaction import build_write

UPGRADE_REPORT = Rpc("upgrade.report", ReportRequest, NodeReport, TrustLevel.VOTER, timeout_s=5.0)
POLL_INTERVAL_S = 1.0

log = structlog.get_logger()


class UpgradeDriver:
    """Drives the committed upgrade while this node leads."""

    def __init__(self, consensus: Consensus, network: PeerNetwork, now: Callable[[], float], grace_s: float) -> None:
        self._consensus = consensus
        self._network = network
        self._now = now
        self.grace_s = grace_s
        """How long a node may be down before it counts as lost (`scheduling.agent_grace`)."""

    async def survey(self, upgrade_id: str = "") -> Survey:
        """Poll all nodes for their releases and their progress in an upgrade."""

        async def poll(node: Node) -> Member:
            try:
                return Member(node.name, await self._network.call(node.id, UPGRADE_REPORT, ReportRequest(upgrade_id)))
            except CallFailed:
                is_lost = node.status is not NodeStatus.UP and self._now() - node.status_since > self.grace_s
                return Member(node.name, is_lost=is_lost)

        consensus = self._consensus
        nodes = [stored.value for stored in consensus.replica.state.nodes.values()]
        replies = await asyncio.gather(*map(poll, nodes))
        members = {node.id: member for node, member in zip(nodes, replies, strict=True)}
        return Survey(members, consensus.raft.membership.voters, consensus.leader_id, self._now())

    def build_duty(self) -> LeaderDuty:
        """Return the duty that drives an active upgrade."""
        return LeaderDuty(
            name="upgrade",
            purpose="drive the upgrade",
            begin=lambda term: partial(self._step, term),
            has_work=lambda state: state.upgrade is not None and state.upgrade.value.is_active,
            pause_s=POLL_INTERVAL_S,
            interval_s=POLL_INTERVAL_S,
        )

    async def _step(self, term: Term) -> StepResult:
        """Run one round: poll the nodes, commit the next step, and transfer leadership if the decision asks for it."""
        consensus = self._consensus
        stored = term.state.upgrade
        assert stored is not None
        survey = await self.survey(stored.value.id)
        term.require_current()
        if consensus.raft.membership.is_joint:
            return StepResult()  # the set of voters is changing, so the quorum checks would be unreliable

        decision = decide(stored.value, survey)
        upgrade = decision.upgrade
        if upgrade != stored.value:
            reason = f"upgrade to {upgrade.release.id}: {upgrade.activity or upgrade.state}"
            transaction = build_write(upgrade, stored, reason)
            # The upgrade has ended. Clear the target release, and on success make it the cluster's current one.
            if not upgrade.is_active:
                state = consensus.replica.state
                has_succeeded = upgrade.state is UpgradeState.SUCCEEDED
                releases = (
                    {"current": upgrade.release, "previous": get_releases(state).current} if has_succeeded else {}
                )
                release_change = build_release_change(state, reason, survey.now, target=None, **releases)
                transaction = transaction.merge(release_change)
            if not await term.commit(transaction):
                return StepResult()
            log.info("upgrade_step", reason=reason, failure=upgrade.failure)

        if decision.successor is not None:
            consensus.transfer_leadership(decision.successor)
        return StepResult()
