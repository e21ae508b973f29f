"""Evaluates the alert rules: all of them on the leader, and `quorum-lost` on a voter that has no leader."""

from collections.abc import Callable
from math import inf

from swarmlet._util.task_scope import TaskScope
from swarmlet._util.waiting import sleep_until_next_interval
from swarmlet.cluster.duty import LeaderDuty, Step, StepResult, Term
from swarmlet.cluster.gossip.memberlist import Memberlist
from swarmlet.cluster.pki.vault import Vault
from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.cluster.raft.voter_clocks import VoterClocks
from swarmlet.features.alerts.core.cluster_rules import AlertContext, check_quorum_lost, evaluate_cluster_rules
from swarmlet.features.alerts.core.deliveries import delivery_problems
from swarmlet.features.alerts.core.image_rules import check_image_copies
from swarmlet.features.alerts.core.incidents import AlertCondition
from swarmlet.features.alerts.core.pool_rules import evaluate_pool_rules
from swarmlet.features.alerts.core.service_rules import evaluate_service_rules
from swarmlet.features.alerts.core.volume_rules import evaluate_volume_rules
from swarmlet.features.alerts.core.vulnerability_rules import check_new_vulnerabilities
from swarmlet.features.alerts.deploy_results import DeployResultSender
from swarmlet.features.alerts.dispatcher import AlertDispatcher, VerdictProvider
from swarmlet.features.alerts.incident_store import MemoryIncidentStore, RaftIncidentStore
from swarmlet.model.alerts import RECEIVERS
from swarmlet.model.state import ClusterState
from swarmlet.outbound.rules import OutboundRules

# While nothing is wrong, no timer is running, and changes of the state or of gossip start an evaluation.
INTERVAL_S = 1.0
HEALTHY_INTERVAL_S = 10.0
RULES = (
    evaluate_cluster_rules,
    evaluate_service_rules,
    evaluate_volume_rules,
    evaluate_pool_rules,
    check_image_copies,
    check_new_vulnerabilities,
)


class AlertEvaluator:
    """Evaluator of the alert rules that apply to this node's Raft role."""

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
    ) -> None:
        self._consensus = consensus
        self._membership = membership
        self._clocks = clocks
        self._state = state
        self.agent_grace_s = agent_grace_s
        self.senders = TaskScope("alert deliveries")
        """They outlast the term: a cancelled sender could not record its success, and the alert would be repeated."""
        self._stored = RaftIncidentStore(consensus)
        self._local = MemoryIncidentStore()
        self._as_leader, self._as_voter = (
            AlertDispatcher(store, state, vault, outbound, cluster, verdict, self.senders.spawn)
            for store in (self._stored, self._local)
        )
        self._results = DeployResultSender(consensus, vault, outbound, cluster, self.senders.spawn)

    def build_duty(self) -> LeaderDuty:
        """Return the duty that evaluates all rules."""
        return LeaderDuty(
            name="alerts",
            purpose="evaluate the alert rules",
            begin=self._begin,
            signals=[self._membership.changed],
            pause_s=INTERVAL_S,
            interval_s=HEALTHY_INTERVAL_S,
        )

    async def watch_quorum(self) -> None:
        """Evaluate `quorum-lost`, which no leader can report, until cancelled."""
        while True:
            await sleep_until_next_interval(INTERVAL_S)
            if self._state().tables[RECEIVERS].objects:  # its incident cannot be stored, only sent
                is_leaderless = self._consensus.is_voter and self._consensus.leader_id is None
                if not is_leaderless:
                    self._local.drop_undelivered()
                conditions = [*check_quorum_lost(self._facts())] if is_leaderless else []
                await self._as_voter.process_conditions(conditions, self._clocks.now())

    def _begin(self, term: Term) -> Step:
        self._as_leader.begin_term(RaftIncidentStore(self._consensus, term))
        return self._evaluate_rules

    async def _evaluate_rules(self) -> StepResult:
        facts = self._facts()
        self._results.start_due(facts.now)
        conditions: list[AlertCondition] = []
        for rule in RULES:
            conditions.extend(rule(facts))
        await self._as_leader.process_conditions(conditions, facts.now)
        has_timers = conditions or any(incident.resolved_at is None for incident in self._stored.all())
        return StepResult(wake_at=facts.now + INTERVAL_S if has_timers else inf)

    def problems(self) -> list[str]:
        """Return a message for each receiver that notifications fail to reach."""
        incidents = [*self._stored.all(), *self._local.all()]
        return [*delivery_problems(self._state(), incidents), *self._results.problems()]

    def _facts(self) -> AlertContext:
        consensus = self._consensus
        silent = set()
        for follower, progress in consensus.raft.replication_progress().items():
            if not progress.recently_active:
                silent.add(follower)
        return AlertContext(
            self._state(),
            self._membership.observed(),
            consensus.node_id,
            self._clocks.now(),
            consensus.raft.membership.voters,
            frozenset(silent - {consensus.node_id}),
            self.agent_grace_s,
            self._clocks.clock_jumped_at,
        )
