"""Evaluates the alert rules on the leader. `quorum_watch` reports that there is none."""

from collections.abc import Callable
from functools import partial
from math import inf

from swarmlet._util.task_scope import TaskScope
from swarmlet.cluster.duty import LeaderDuty, Step, StepResult, Term
from swarmlet.cluster.gossip.memberlist import Memberlist
from swarmlet.cluster.pki.vault import Vault
from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.cluster.raft.voter_clocks import VoterClocks
from swarmlet.features.alerts.core.cluster_rules import AlertContext, evaluate_cluster_rules
from swarmlet.features.alerts.core.deliveries import delivery_problems
from swarmlet.features.alerts.core.deployment_rules import (
    evaluate_deployment_rules,
    evaluate_regressions,
    evaluate_request_errors,
    evaluate_update_reminders,
)
from swarmlet.features.alerts.core.image_rules import check_image_copies
from swarmlet.features.alerts.core.incidents import AlertCondition
from swarmlet.features.alerts.core.pool_rules import evaluate_pool_rules
from swarmlet.features.alerts.core.reboot_rules import check_reboot, hold_expected_conditions
from swarmlet.features.alerts.core.service_rules import evaluate_service_rules
from swarmlet.features.alerts.core.volume_rules import evaluate_volume_rules
from swarmlet.features.alerts.core.vulnerability_rules import check_new_vulnerabilities
from swarmlet.features.alerts.deploy_results import DeployResultSender
from swarmlet.features.alerts.dispatcher import AlertDispatcher, VerdictProvider
from swarmlet.features.alerts.heartbeat import HeartbeatSender
from swarmlet.features.alerts.incident_store import MemoryIncidentStore, RaftIncidentStore
from swarmlet.model.state import ClusterState
from swarmlet.outbound.rules import OutboundRules

# The rules are evaluated every INTERVAL_S while a condition or incident is active. Otherwise they are evaluated when
# the state or the gossip changes, and at least every HEALTHY_INTERVAL_S.
INTERVAL_S = 1.0
HEALTHY_INTERVAL_S = 10.0
RULES = (
    evaluate_cluster_rules,
    evaluate_service_rules,
    evaluate_deployment_rules,
    evaluate_regressions,
    evaluate_request_errors,
    evaluate_update_reminders,
    evaluate_volume_rules,
    evaluate_pool_rules,
    check_image_copies,
    check_new_vulnerabilities,
    check_reboot,
)


class AlertEvaluator:
    """Evaluator of the alert rules."""

    def __init__(
        self,
        consensus: Consensus,
        state: Callable[[], ClusterState],
        membership: Memberlist,
        clocks: VoterClocks,
        vault: Vault,
        outbound: OutboundRules,
        verdict: VerdictProvider,
        cluster: str,
        agent_grace_s: float,
        local_incidents: MemoryIncidentStore,
    ) -> None:
        self._consensus = consensus
        self._membership = membership
        self._clocks = clocks
        self._state = state
        self._vault = vault
        self._outbound = outbound
        self.agent_grace_s = agent_grace_s
        self.senders = TaskScope("alert deliveries")
        """The tasks that send notifications. They keep running when this node stops being the leader.

        A cancelled task could not record that it has succeeded, and the next leader would send the alert again.
        """
        self._raft_incidents = RaftIncidentStore(consensus, term=None)
        self._local_incidents = local_incidents
        # The leader's incidents are replicated. A node without a leader must keep its incident itself.
        self._leader_dispatcher, self.local_dispatcher = (
            AlertDispatcher(store, state, vault, outbound, cluster, verdict, self.senders.spawn)
            for store in (self._raft_incidents, self._local_incidents)
        )
        self._deploy_results = DeployResultSender(consensus, vault, outbound, cluster, self.senders.spawn)

    def build_duty(self) -> LeaderDuty:
        """Return the duty that evaluates all rules."""
        return LeaderDuty(
            name="alerts",
            purpose="evaluate the alert rules",
            begin=self._begin_term,
            signals=[self._membership.changed],
            pause_s=INTERVAL_S,  # the shortest time between passes
            interval_s=HEALTHY_INTERVAL_S,  # the longest
        )

    def _begin_term(self, term: Term) -> Step:
        self._leader_dispatcher.begin_term(RaftIncidentStore(self._consensus, term))
        return partial(self._evaluate_rules, HeartbeatSender(term, self._consensus, self._vault, self._outbound))

    async def _evaluate_rules(self, heartbeats: HeartbeatSender) -> StepResult:
        """Run one pass on the leader: send deploy results, evaluate all rules, update incidents, send heartbeats."""
        context = self.build_context()
        self._deploy_results.start_due(context.now)
        conditions: list[AlertCondition] = []
        for rule in RULES:
            conditions.extend(hold_expected_conditions(context, rule(context)))
        opened = await self._leader_dispatcher.process_conditions(conditions, context.now)
        heartbeats.start_due(conditions, opened)
        # Conditions and open incidents have running timers, so they need another evaluation even if nothing changes.
        has_timers = conditions or any(incident.resolved_at is None for incident in self._raft_incidents.all())
        return StepResult(wake_at=context.now + INTERVAL_S if has_timers else inf, problems=heartbeats.list_problems())

    def problems(self) -> list[str]:
        """Return a message for each receiver that notifications fail to reach."""
        incidents = [*self._raft_incidents.all(), *self._local_incidents.all()]
        return [*delivery_problems(self._state(), incidents), *self._deploy_results.problems()]

    def build_context(self) -> AlertContext:
        """Return the cluster as this node sees it now."""
        consensus = self._consensus
        unresponsive = set()
        for follower, progress in consensus.raft.replication_progress().items():
            if not progress.recently_active:
                unresponsive.add(follower)
        return AlertContext(
            self._state(),
            self._membership.observed(),
            consensus.node_id,
            self._clocks.now(),
            consensus.raft.membership.voters,
            frozenset(unresponsive - {consensus.node_id}),
            self.agent_grace_s,
            self._clocks.clock_jumped_at,
            has_leader=consensus.leader_id is not None,
        )
