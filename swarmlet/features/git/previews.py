"""Create the clone (an isolated copy of a stack) in which a pull request is deployed as a preview."""

import asyncio

from msgspec.structs import replace

from swarmlet._util.waiting import wait_until
from swarmlet.api.agent_context import AgentContext
from swarmlet.api.transactions import commit_change
from swarmlet.cluster.duty import Term
from swarmlet.features.clones.creation import CloneBuilder
from swarmlet.features.clones.endpoints import CloneRequest
from swarmlet.features.git.core.attempts import AttemptEnded, find_active_attempt, is_preview
from swarmlet.features.git.core.planning import is_data_source_unchanged, refuse_missing_choice
from swarmlet.features.git.core.remotes import GitFailed
from swarmlet.model.access import AccessGrant, AccessRole, Principal, withhold_no_stack
from swarmlet.model.clones import CloneStep
from swarmlet.model.git import GitAttempt, GitSource
from swarmlet.model.ids import StackName
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction
from swarmlet.workloads.controllers.stacks.commands import build_stack_removal
from swarmlet.workloads.encryption.templates import ensure_state_key

NO_DOMAIN = "previews need a domain: run 'swarmlet cluster settings set ingress.domain=DOMAIN'"


async def prepare_preview(agent: AgentContext, term: Term, source: GitSource, attempt: GitAttempt) -> None:
    """Create a pull request's clone or renew it, and wait for its data. The caller sets the deadline.

    Raises `AttemptEnded`, `GitFailed` or `AdmissionError`.
    """
    name = attempt.stack
    options = source.options.previews
    assert options is not None
    domain = agent.config.current.ingress.domain
    if not domain:
        raise GitFailed(NO_DOMAIN)
    if options.lacks_choice_of_secrets:  # the attempt was planned by an earlier version
        raise refuse_missing_choice(source.stack)

    parent = StackName(options.data_from or source.stack)
    is_empty = options.data_from is None
    request = CloneRequest(name=name, ttl_s=options.ttl_s, is_empty=is_empty, sanitizer=list(options.sanitizer))
    grant = AccessGrant(role=AccessRole.DEPLOYER, stacks=(name, parent))
    # This principal only creates the clone, and its grant covers the parent too.
    principal = Principal(f"preview:{source.stack}", (grant,), find_withheld=withhold_no_stack)
    key = await ensure_state_key(agent.consensus, agent.vault)
    builder = CloneBuilder(agent, key, principal, parent, request)

    async def build(state: ClusterState) -> Transaction:
        stored = find_active_attempt(state, attempt)
        if stored is None:
            raise AttemptEnded
        if is_preview(state, name, source.stack):
            # The clone exists from an earlier attempt, so only its expiry is put off.
            transaction = state.clones[name].build_update(expires_at=term.now() + options.ttl_s)
        elif not is_data_source_unchanged(state, source):
            raise GitFailed(f"{parent} has been removed")
        else:
            snapshot = replace(agent.take_snapshot(), state=state.copy())
            transaction = await asyncio.to_thread(builder.build, snapshot, source.stack, domain)
        return transaction.with_preconditions(stored.unchanged_precondition)

    def is_settled() -> bool:
        clone = term.state.clones.get(name)
        return clone is None or clone.value.step in (CloneStep.CREATED, CloneStep.FAILED)

    await commit_change(agent, build, on_submit=lambda _: None)
    await wait_until(is_settled, agent.consensus.replica.changed)

    clone = term.state.clones.get(name)
    if clone is not None and clone.value.error and name in term.state.stacks:
        await term.commit(build_stack_removal(term.state, name))  # so that the next attempt makes a new one
        raise GitFailed(clone.value.error)
