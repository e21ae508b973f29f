"""Carry the outcomes of each node's requests to the leader.

They are evidence, and not a ledger. Whatever cannot be delivered is dropped, since later requests replace it.
"""

import asyncio
import time
from collections import defaultdict, deque
from collections.abc import Iterable
from contextlib import suppress
from typing import Annotated

from msgspec import Meta, Struct

from swarmlet._util.waiting import ChangeSignal, wait_until
from swarmlet.api.agent_context import AgentContext
from swarmlet.cluster.transport import EMPTY, CallFailed, PeerNetwork, Rpc, TrustLevel
from swarmlet.dataplane.ingress.outcome_counter import LATENCY_BOUNDS_S, PATH_BYTES_MAX, ShapeOutcomes
from swarmlet.features.deployments.probation.verdicts import Batch
from swarmlet.model.ids import NodeId, StackName
from swarmlet.model.probation import PROBATION_LEVEL
from swarmlet.network.routing.reports import DataPlaneReports

PAUSE_S = 1.0
PAUSE_PER_NODE_S = 0.1
"""The leader gets about ten reports a second from a large cluster."""
COLLECTION_DELAY_S = 1.5
"""How old a response may be when the data plane reports it."""
OUTCOMES_MAX = 2_000
REPORTS_MAX = 500
COUNT_MAX = 10**9


class OutcomeReport(Struct, frozen=True):
    """The outcomes of one node's latest requests."""

    outcomes: Annotated[list[ShapeOutcomes], Meta(max_length=OUTCOMES_MAX)]
    age_s: Annotated[float, Meta(ge=0, le=3600)]


REPORT_OUTCOMES = Rpc("deployments.report-outcomes", OutcomeReport, EMPTY, TrustLevel.MEMBER, timeout_s=5.0)


class OutcomeReporter:
    """Both ends of `REPORT_OUTCOMES`."""

    def __init__(self, agent: AgentContext, network: PeerNetwork, data_plane: DataPlaneReports) -> None:
        self._agent = agent
        self._network = network
        self._data_plane = data_plane
        self._inbox: deque[tuple[float, list[ShapeOutcomes]]] = deque(maxlen=REPORTS_MAX)
        self.received = ChangeSignal()
        network.serve(REPORT_OUTCOMES, self._on_report)

    async def run(self) -> None:
        """Send this node's outcomes whenever it has some, until cancelled."""
        pending = self._data_plane.outcomes
        consensus = self._agent.consensus
        collected_at = time.monotonic()
        while True:
            if not pending:
                await wait_until(lambda: bool(pending), self._data_plane.outcomes_arrived)
                collected_at = time.monotonic()
            age_s = time.monotonic() - collected_at + COLLECTION_DELAY_S
            collected_at = time.monotonic()
            report = OutcomeReport(sum_outcomes(pending)[:OUTCOMES_MAX], age_s)
            pending.clear()
            state = consensus.replica.state
            if consensus.leader_id is not None and state.active_feature_level >= PROBATION_LEVEL:
                with suppress(CallFailed):
                    await self._network.call(consensus.leader_id, REPORT_OUTCOMES, report)
            await asyncio.sleep(PAUSE_S + PAUSE_PER_NODE_S * len(state.nodes))

    def take_batches(self) -> dict[StackName, list[Batch]]:
        """Return and forget the outcomes that have arrived, as one batch for each stack and report."""
        batches = defaultdict[StackName, list[Batch]](list)
        while self._inbox:
            since, outcomes = self._inbox.popleft()
            outcomes_by_stack = defaultdict[StackName, list[ShapeOutcomes]](list)
            for outcome in outcomes:
                outcomes_by_stack[StackName(outcome.stack)].append(outcome)
            for stack, own_outcomes in outcomes_by_stack.items():
                batches[stack].append(Batch(own_outcomes, since))
        return batches

    async def _on_report(self, sender: NodeId, report: OutcomeReport) -> None:
        observed = self._agent.take_snapshot().observed.nodes.get(sender)
        if self._agent.consensus.is_leader and observed is not None and observed.serves_ingress:
            outcomes = [outcome for outcome in report.outcomes if _is_well_formed(outcome)]
            self._inbox.append((self._agent.clocks.now() - report.age_s, outcomes))
            self.received.notify()


def sum_outcomes(outcomes: Iterable[ShapeOutcomes]) -> list[ShapeOutcomes]:
    """Return one entry for each shape."""
    totals: dict[tuple[str, str, str], ShapeOutcomes] = {}
    for outcome in outcomes:
        key = outcome.stack, outcome.service, outcome.request
        total = totals.get(key)
        totals[key] = outcome if total is None else total.plus(outcome)
    return list(totals.values())


def _is_well_formed(outcome: ShapeOutcomes) -> bool:
    """Return whether an outcome is within the limits of a record. A worker is not fully trusted."""
    counts = (*outcome.latencies, outcome.errors, outcome.gateway_errors, outcome.refusals)
    has_short_texts = len(outcome.service) + len(outcome.request) <= 2 * PATH_BYTES_MAX
    has_all_buckets = len(outcome.latencies) == len(LATENCY_BOUNDS_S) + 1
    return has_short_texts and has_all_buckets and all(0 <= count <= COUNT_MAX for count in counts)
