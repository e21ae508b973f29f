"""The leader's duties that complete, restrict, expire and remove clones."""

import asyncio
from functools import partial
from math import inf

from typing_extensions import override

from swarmlet.agent.component import AgentComponent
from swarmlet.api.agent_context import AgentContext
from swarmlet.cluster.duty import INTERRUPTED, LeaderDuty, StepResult, Term
from swarmlet.cluster.pki.vault import NoDataKey
from swarmlet.errors import SwarmletError
from swarmlet.features.backup_records.records import tests_of
from swarmlet.features.clones.following import CloneUpdate, plan_closure, plan_updates
from swarmlet.features.clones.lifecycle import advance_clones
from swarmlet.model.clones import Clone
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Versioned
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.encryption.templates import ensure_state_key

PAUSE_S = 0.05
INTERVAL_S = 2.0
FOLLOWING_PAUSE_S = 0.25
RETRY_S = 60.0
"""How often a clone with a problem is tried again, since a node's labels may have changed."""
REFUSAL_RETRY_S = 2.0


class ClonesComponent(AgentComponent):
    """Runs `advance_clones` and `plan_updates` while this node leads."""

    def __init__(self, agent: AgentContext) -> None:
        self._agent = agent

    @override
    def duties(self) -> list[LeaderDuty]:
        # Both duties pause while the state has objects of a newer release that this node cannot read.
        duty = LeaderDuty(
            name="clones",
            purpose="manage clones",
            begin=lambda term: partial(self._step, term),
            has_work=lambda state: (state.clones or tests_of(state)) and not state.unreadable,
            pause_s=PAUSE_S,
            interval_s=INTERVAL_S,
        )
        following = LeaderDuty(
            name="clone_restrictions",
            purpose="give clones the restrictions of their parents",
            begin=lambda term: _ParentFollower(self._agent, term).step,
            has_work=lambda state: state.clones and not state.unreadable,
            pause_s=FOLLOWING_PAUSE_S,
            interval_s=RETRY_S,
        )
        return [duty, following]

    async def _step(self, term: Term) -> StepResult:
        observed = self._agent.membership.observed()
        voters = frozenset(self._agent.consensus.raft.membership.voters)
        jumped_at = term.clocks.clock_jumped_at
        inputs = ReconcileInput(term.state, observed, term.now(), voters=voters, clock_jumped_at=jumped_at)
        decisions = advance_clones(inputs)
        return StepResult(decisions.transactions, min(decisions.wake_at, default=inf), faults=decisions.faults)


class _ParentFollower:
    """Gives the clones their parents' restrictions whenever any stack, service or clone has changed.

    Watching only the parents is not enough, because another stack may add a route to a parent's host name.
    """

    def __init__(self, agent: AgentContext, term: Term) -> None:
        self._agent = agent
        self._term = term
        self._handled_version: tuple[int, int] | None = None
        """The result of `_compute_version` for the state that `step` last planned for."""
        self._result = StepResult()

    async def step(self) -> StepResult:
        agent = self._agent
        term = self._term
        # Repeat the last result if nothing relevant has changed and no retry is due.
        if _compute_version(term.state) == self._handled_version and term.now() < self._result.wake_at:
            return self._result
        # The vault's keys are needed to compare the passwords of parent and clone: their ciphertexts would differ.
        if not agent.vault.is_ready(term.state):
            raise NoDataKey
        key = await ensure_state_key(agent.consensus, agent.vault)
        state = term.state.copy()
        inputs = ReconcileInput(state, agent.membership.observed(), term.now())

        # Commit each clone's update. A clone whose update is refused may be more open than its parent, so it is closed.
        problems = []
        retry_s = inf  # stays infinite if no clone has a problem
        for update in await asyncio.to_thread(plan_updates, inputs, agent.vault, key):
            if refusal := await self._commit(update):
                problems.append(await self._shut_out_clients(state, update.clone, refusal))
                retry_s = REFUSAL_RETRY_S
            elif update.problem:
                problems.append(update.problem)
                retry_s = min(retry_s, RETRY_S)
        self._handled_version = _compute_version(state)
        self._result = StepResult(problems=problems, wake_at=term.now() + retry_s)
        return self._result

    async def _commit(self, update: CloneUpdate) -> str:
        """Commit an update, and return why the store has refused it; empty if it has not."""
        if not update.transaction.operations:
            return ""
        try:
            # A conflict needs no retry here: the other write changes `_compute_version`, so `step` plans again.
            await self._term.submit(update.transaction)
        except INTERRUPTED:
            raise
        except SwarmletError as error:
            return str(error)
        return ""

    async def _shut_out_clients(self, state: ClusterState, stored: Versioned[Clone], cause: str) -> str:
        """Close a clone to all outside clients, and return its problem."""
        closure = await asyncio.to_thread(plan_closure, state, stored, cause)
        if not closure.transaction.operations or await self._term.commit(closure.transaction):
            return closure.problem
        name = stored.value.name
        return f"the clone {name} may be more open than its parent ({cause}): remove it with 'swarmlet rm {name}'"


def _compute_version(state: ClusterState) -> tuple[int, int]:
    """Return a value that changes with every write or deletion of a stack, a service or a clone."""
    revisions = []
    for table in (state.stacks, state.services, state.clones):
        revisions += [stored.revision for stored in table.values()]
    return len(revisions), max(revisions, default=0)
