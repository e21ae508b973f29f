"""The leader's duty that keeps the request records, and stores the verdicts on deployments that are on probation.

A record is stored with a delay, so a new leader lacks the last minutes of it. It then needs a few more requests.
"""

from contextlib import suppress
from math import inf

from swarmlet.api.agent_context import AgentContext
from swarmlet.cluster.duty import StepResult, Term
from swarmlet.errors import SwarmletError
from swarmlet.features.deployments.probation import requests, verdicts
from swarmlet.features.deployments.probation.reporting import OutcomeReporter
from swarmlet.features.deployments.probation.verdicts import Batch
from swarmlet.features.deployments.undo import quiescence
from swarmlet.features.diagnosis.decisive_line import find_decisive_line
from swarmlet.model.deployments import Deployment
from swarmlet.model.ids import StackName
from swarmlet.model.probation import REQUEST_RECORDS, Probation, RequestRecord
from swarmlet.model.transaction import Transaction, Versioned, build_write
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.memory.recall import build_regression_memory

SAVE_S = 900.0
EVENTFUL_SAVE_S = 15.0
"""The delay for a record with a new shape or a strong episode, which a quiet site may not show again for days."""
DOUBT_POLL_S = 5.0
LOG_LOOKBACK_S = 120.0


class ProbationDuty:
    """The duty's state during one term."""

    def __init__(self, agent: AgentContext, reporter: OutcomeReporter, term: Term) -> None:
        self._agent = agent
        self._reporter = reporter
        self._term = term
        self._records: dict[tuple[StackName, int], RequestRecord] = {}
        """By the stack and the revision that has created it, since a later stack can have the same name."""
        self._unsaved_since: dict[StackName, float] = {}
        self._accused_stacks: set[StackName] = set()

    async def step(self) -> StepResult:
        """Add the latest outcomes to the records, and judge each stack's current deployment."""
        inputs = self._agent.take_snapshot().reconcile_input
        state = inputs.state
        batches = self._reporter.take_batches()
        earlier_records, self._records = self._records, {}
        transactions: list[Transaction] = []
        faults: dict[str, Exception] = {}
        for name, stack in state.stacks.items():
            current = state.current_deployment(name)
            if current is None or state.is_copy(name):
                continue
            record = earlier_records.get((name, stack.created)) or self._load_record(name, stack.created)
            try:
                record = verdicts.update_record(inputs, current.value, record, batches.get(name, ()))
                transactions += self._judge(inputs, current, record, batches.get(name, []))
                transactions += self._save(record)
            except Exception as error:  # noqa: BLE001 - it fails only this stack
                faults[f"stack {name}"] = error
            self._records[name, stack.created] = record

        self._unsaved_since = {name: at for name, at in self._unsaved_since.items() if name in state.stacks}
        has_timers = any(requests.has_episodes(record) for record in self._records.values())
        return StepResult(transactions, inputs.now + DOUBT_POLL_S if has_timers else inf, faults=faults)

    def _load_record(self, stack: StackName, stack_created: int) -> RequestRecord:
        stored = self._term.state.tables[REQUEST_RECORDS].objects.get(stack)
        return stored.value if stored and stored.revision > stack_created else RequestRecord(stack=stack)

    def _judge(
        self, inputs: ReconcileInput, stored: Versioned[Deployment], record: RequestRecord, batches: list[Batch]
    ) -> list[Transaction]:
        deployment = stored.value
        if deployment.is_quiescent and deployment.probation and batches and requests.count_requests(record):
            return [quiescence.build_watch_end(stored, "it has answered requests", inputs.now)]
        probation = verdicts.judge_probation(inputs, deployment, record)
        if probation is None or deployment.stack in self._accused_stacks:
            return []
        if probation.regression is None:
            return [verdicts.build_probation_change(inputs.state, stored, probation)]
        self._accused_stacks.add(deployment.stack)
        self._term.spawn(self._accuse(stored, probation))
        return []

    async def _accuse(self, stored: Versioned[Deployment], probation: Probation) -> None:
        """Store a regression with the decisive line of its service's log, which a rollback would bury."""
        regression = probation.regression
        assert regression is not None
        stack = stored.value.stack
        try:
            since = max(stored.value.applied_at, regression.at - LOG_LOOKBACK_S)
            with suppress(SwarmletError, TimeoutError):
                line = await find_decisive_line(self._agent, stack, regression.service, since)
                probation = probation.model_copy(
                    update={"regression": regression.model_copy(update={"log_line": line})}
                )
            state = self._term.state
            verdict = verdicts.build_probation_change(state, stored, probation)
            await self._term.commit(verdict.merge(build_regression_memory(state, self._agent.vault, stored.value)))
        finally:
            self._accused_stacks.discard(stack)

    def _save(self, record: RequestRecord) -> list[Transaction]:
        """Return the write of a record if it is due."""
        now = self._term.now()
        stored = self._term.state.tables[REQUEST_RECORDS].objects.get(record.stack)
        saved = stored.value if stored else RequestRecord(stack=record.stack)
        if record == saved or (stored is None and not record.shapes and record.outage is None):
            self._unsaved_since.pop(record.stack, None)
            return []

        is_urgent = (record.alert is None) != (saved.alert is None) or (
            stored and record.deployment != saved.deployment
        )
        has_new_shape = len(record.shapes) > len(saved.shapes)
        is_in_doubt = any(requests.is_in_doubt(record, symptom, now) for symptom in verdicts.REQUEST_SYMPTOMS)
        delay_s = EVENTFUL_SAVE_S if has_new_shape or is_in_doubt else SAVE_S
        if not is_urgent and now - self._unsaved_since.setdefault(record.stack, now) < delay_s:
            return []
        self._unsaved_since.pop(record.stack, None)
        return [build_write(record, stored, f"record the requests of {record.stack}")]
