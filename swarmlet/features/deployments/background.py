"""The leader's access to one waiting deployment while it plans or rehearses it."""

import asyncio
from collections.abc import Awaitable, Callable, Collection

from swarmlet.api.agent_context import AgentContext
from swarmlet.api.authorization import withhold_unsanitized_clones
from swarmlet.api.transactions import TooManyConflicts, commit_change
from swarmlet.cluster.duty import INTERRUPTED, Term
from swarmlet.cluster.pki.vault import NoDataKey
from swarmlet.cluster.raft.leader_calls import TooManyWrites
from swarmlet.features.deployments.core.log import LineKind, LogEvent
from swarmlet.features.deployments.logs import DeploymentLogs
from swarmlet.features.deployments.plan.gate import refuse
from swarmlet.features.deployments.plan.inputs import load_inputs
from swarmlet.features.deployments.plan.planning import Planner
from swarmlet.model.deployments import Deployment, DeploymentStatus
from swarmlet.model.redaction import Redactor, label_variables
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, Versioned
from swarmlet.workloads.controllers.stacks.lifecycle import build_end
from swarmlet.workloads.encryption.variables import decrypt_variables

TRANSIENT_ERRORS = (*INTERRUPTED, NoDataKey, TooManyConflicts, TooManyWrites)
"""After these, a stage is started again."""
Build = Callable[[ClusterState, Versioned[Deployment]], Transaction | Awaitable[Transaction]]


class DeploymentMoved(Exception):
    """The deployment has left the stage that is being worked on, as by being cancelled or superseded."""


class Background:
    """The leader's handle on one stage (queued or rehearsing) of one deployment, valid for one Raft term."""

    def __init__(self, agent: AgentContext, term: Term, logs: DeploymentLogs, deployment: Deployment) -> None:
        self.agent = agent
        self._term = term
        self._logs = logs
        self.deployment = deployment
        """The deployment as it was when this stage began."""
        self._redactor = Redactor()
        """Hides the request's variables, which an error may quote."""

    def has_moved(self) -> bool:
        """Return whether the deployment has left this stage."""
        return self._find(self._term.state) is None

    async def commit(self, build: Build) -> None:
        """Commit a transaction, provided that the deployment is still in this stage. Raises `DeploymentMoved`."""

        async def build_guarded(state: ClusterState) -> Transaction:
            self._term.require_current()
            stored = self._find(state)
            if stored is None:
                raise DeploymentMoved
            transaction = build(state, stored)
            if not isinstance(transaction, Transaction):
                transaction = await transaction
            return transaction.with_preconditions(stored.unchanged_precondition)

        await commit_change(self.agent, build_guarded, on_submit=lambda _: None)

    async def load_planner(self, unset_variables: Collection[str] = ()) -> Planner:
        """Parse the deployment's stored request. Raises `AdmissionError`."""
        state = self._term.state.copy()
        inputs = await asyncio.to_thread(load_inputs, state, self.agent.vault, self.deployment, self._term.now())
        for name in unset_variables:
            inputs.request.variables.pop(name, None)
        variables = decrypt_variables(state, self.agent.vault, self.deployment.stack) | inputs.request.variables
        self._redactor = Redactor(label_variables(variables.items()))
        principal = withhold_unsanitized_clones(self.agent, inputs.principal)
        return await Planner.load(self.agent, self.deployment.stack, inputs._replace(principal=principal))

    async def plan(self) -> None:
        """Plan the deployment again, and activate it or let it wait. Raises `AdmissionError`."""
        planner = await self.load_planner()
        steps = []

        async def build(_state: ClusterState, stored: Versioned[Deployment]) -> Transaction:
            step = await planner.build_step(stored.value, stored)
            self.require_uploads(step.reply.missing_bundles)
            steps.append(step)
            return step.transaction

        await self.commit(build)
        await planner.finish(steps[-1])

    def require_uploads(self, missing_bundles: Collection[str]) -> None:
        """Raise `AdmissionError` if a plan needs files that only the client has."""
        if missing_bundles:
            raise refuse(self.deployment, "needs mounted files that the cluster no longer has: deploy again")

    async def log(self, kind: LineKind, *lines: str) -> None:
        """Add lines to the deployment's log."""
        now = self._term.now()
        # The index keeps equal lines of a program's output, which would otherwise be logged only once.
        events = [LogEvent(kind, line, now, f"{now} {index}") for index, line in enumerate(lines)]
        await self._logs.add_events(self.deployment, events)

    def redact(self, text: str) -> str:
        """Return an error's text without the values of the request's variables."""
        return self._redactor.redact(text)

    async def fail(self, reason: str, details: str) -> None:
        """End the deployment as failed. Every reader of the stack sees `reason`, and `details` go to the log."""
        if details and details != reason:
            await self.log(LineKind.ERROR, *self.redact(details).splitlines())
        now = self._term.now()
        await self.commit(lambda state, stored: build_end(state, stored, DeploymentStatus.FAILED, now, reason))

    def _find(self, state: ClusterState) -> Versioned[Deployment] | None:
        """Return the deployment's stored record, or None if it is gone or has left this stage."""
        stored = state.deployments.get(self.deployment.stack, {}).get(self.deployment.number)
        if stored is None:
            return None
        # Numbers start again when a stack is removed and redeployed, so the number alone identifies no deployment.
        is_same_deployment = stored.value.created_at == self.deployment.created_at
        return stored if is_same_deployment and stored.value.status is self.deployment.status else None
