"""Commits a change that is derived from the cluster state, and derives it again after a conflict."""

import asyncio
import random
import secrets
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress

from swarmlet._util.backoff import Backoff
from swarmlet._util.waiting import subscribe_to_signals, wait_for_event
from swarmlet.api.agent_context import AgentContext
from swarmlet.cluster.raft.leader_calls import NoLeader
from swarmlet.cluster.transport import RemoteError
from swarmlet.errors import SwarmletError
from swarmlet.model.losses import LossRefused
from swarmlet.model.releases.versions import SUPPORTED_LEVEL
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction
from swarmlet.workloads.admission import AdmissionError
from swarmlet.workloads.admission.limits import check_stored_bytes
from swarmlet.workloads.controllers.nodes.feature_level import outdated_node_names

BuildTransaction = Callable[[ClusterState], Transaction | Awaitable[Transaction]]
# Concurrent deploys with secrets all write the stored encryption key, so only one of them succeeds per attempt. The
# limit is high enough for the others to take their turns.
CONFLICT_ATTEMPTS_MAX = 20
CONFLICT_BACKOFF = Backoff(0.01, 0.5)
SALT_BYTES = 8
FEATURE_LEVEL_WAIT_S = 3.0
"""How long to wait for the leader to raise the feature level after an upgrade or cluster creation."""


class TooManyConflicts(SwarmletError):
    """A change met a write conflict on every attempt."""

    def __init__(self) -> None:
        super().__init__(
            f"the same objects were modified concurrently {CONFLICT_ATTEMPTS_MAX} times in a row: try again"
        )


def new_salt() -> str:
    """Return a salt for revision hashes, so that nobody can guess a revision's contents from its hash."""
    return secrets.token_hex(SALT_BYTES)


async def preview_change(agent: AgentContext, build: BuildTransaction) -> Transaction:
    """Return the transaction that `commit_change` would submit first. Raises `AdmissionError`."""
    await wait_for_feature_level(agent)
    return await _build(agent, build)


async def commit_change(
    agent: AgentContext, build: BuildTransaction, on_submit: Callable[[Transaction], None]
) -> tuple[int, Transaction]:
    """Commit the transaction that `build` derives from the current state, and return it with its revision.

    Args:
        build: Called again whenever another writer has changed the same objects in the meantime.
        on_submit: Called before each submission, so the caller knows of it even if the outcome stays unknown.

    Raises:
        AdmissionError: If `build` refuses the change.
        TooManyConflicts: If every attempt met a conflict.
    """
    await wait_for_feature_level(agent)
    has_caught_up = False
    for attempt in range(1, CONFLICT_ATTEMPTS_MAX + 1):
        transaction = await _build(agent, build)
        if transaction.operations:
            on_submit(transaction)
            result = await agent.consensus.submit(transaction)
            if result.succeeded:
                return result.revision, transaction
            await asyncio.sleep(random.uniform(0, CONFLICT_BACKOFF.delay_s(attempt)))  # nosec B311 # no secret
        elif has_caught_up:
            # There is nothing to write. That is trusted only once this replica is known to be up to date.
            return agent.consensus.store.revision, transaction
        # The conflict, or the apparent lack of changes, may be due to a stale replica: catch up.
        await agent.consensus.read_barrier()
        has_caught_up = True
    raise TooManyConflicts


async def wait_for_feature_level(agent: AgentContext) -> None:
    """Wait briefly for the leader to raise the feature level, the format version that all nodes understand.

    This lets a write just after an upgrade use the new features. Returns at once if older nodes hold the level back.
    """
    consensus = agent.consensus
    deadline = time.monotonic() + FEATURE_LEVEL_WAIT_S
    with subscribe_to_signals(consensus.replica.changed, agent.membership.changed) as changed:
        while (state := consensus.replica.state).feature_level is None or state.active_feature_level < SUPPORTED_LEVEL:
            changed.clear()
            if outdated_node_names(state, agent.membership.observed()) or time.monotonic() >= deadline:
                return
            await wait_for_event(changed, deadline - time.monotonic())


async def _build(agent: AgentContext, build: BuildTransaction) -> Transaction:
    """Build the transaction. If it is refused, catch up and try again, since this replica may be stale."""

    async def build_from_replica() -> Transaction:
        transaction = build(agent.consensus.replica.state)
        if not isinstance(transaction, Transaction):
            transaction = await transaction
        check_stored_bytes(agent.consensus.replica.state, agent.consensus.store, transaction)
        return transaction

    try:
        return await build_from_replica()
    except (AdmissionError, LossRefused):
        # Without a leader, decide from local state. A refusal is safe: nothing was written.
        with suppress(NoLeader, RemoteError):
            await agent.consensus.read_barrier()
        return await build_from_replica()
