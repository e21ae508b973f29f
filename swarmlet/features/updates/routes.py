"""Routes that list, check and apply the updates of images."""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from itertools import chain

from swarmlet.api.agent_context import AgentContext, ClusterSnapshot
from swarmlet.api.call import Call, note_for_audit
from swarmlet.api.problems import NotFound
from swarmlet.api.queries import StackQuery
from swarmlet.api.routes import Routes
from swarmlet.api.schema import WriteReply
from swarmlet.api.schema.stacks import DeployReply
from swarmlet.errors import SwarmletError, quote_for_message
from swarmlet.features.deployments.plan.only_images import refuse_update
from swarmlet.features.updates import endpoints, registries
from swarmlet.features.updates.core import policy
from swarmlet.features.updates.core.candidates import Candidate, Group
from swarmlet.features.updates.core.watches import get_watch
from swarmlet.features.updates.endpoints import CHECK_S_MAX, CheckRequest, UpdateRequest, UpdateStatus, UpdateView
from swarmlet.features.updates.groups import load_groups
from swarmlet.features.updates.submission import Submission
from swarmlet.features.updates.views import UpdateViews
from swarmlet.model.ids import StackName, service_id
from swarmlet.model.image_versions import UpdateKind
from swarmlet.model.state import ClusterState
from swarmlet.model.warnings import WarningKind
from swarmlet.node.registries.errors import RateLimited
from swarmlet.workloads.admission.refusals import require_stack

CHECKS_AT_ONCE = 4
INSPECTIONS_MAX = 12
"""How many new images one request looks at. Docker Hub counts each as a pull, which a deploy may need."""

routes = Routes()


@routes.view(endpoints.LIST_UPDATES, by_voter=True)
async def list_updates(snapshot: ClusterSnapshot, call: Call[None, StackQuery]) -> list[UpdateView]:
    """List the updates that the last checks have found, and those that were applied. No registry is asked."""
    stacks = []
    for stack in sorted(snapshot.state.stacks):
        is_wanted = call.query.stack in (None, stack) and not snapshot.state.is_copy(stack)
        if is_wanted and call.principal.can_read(stack):
            stacks.append(stack)
    rows_by_stack = await snapshot.build_views(partial(_list_rows, call.agent), stacks)
    return list(chain.from_iterable(rows_by_stack))


@routes.handle(endpoints.CHECK_UPDATES, by_voter=True)
async def check_updates(call: Call[CheckRequest]) -> WriteReply:
    """Ask the registries about a stack's images. A registry's failure shows in the listing, and is no error."""
    await call.catch_up()
    agent = call.agent
    request = call.body
    stack = StackName(call.path["stack"])
    repositories = set[str]()
    for group in _select_groups(agent, stack, request.services):
        for member in group.members:
            watch = get_watch(call.state, member.image.repository)
            is_recent = call.now() - watch.checked_at < request.age_s_max and member.image.tag in watch.followed_tags
            if not is_recent:
                repositories.add(watch.repository)
    limit = asyncio.Semaphore(CHECKS_AT_ONCE)

    async def check(repository: str) -> None:
        async with limit:
            await registries.check_repository(agent, repository, is_thorough=True, extra_tag=request.tag)

    # What is not done in time stays as the last check has left it.
    with suppress(TimeoutError):
        async with asyncio.timeout(CHECK_S_MAX):
            await asyncio.gather(*map(check, repositories))
            await _inspect_newest(agent, stack, _select_groups(agent, stack, request.services))
    return WriteReply(revision=call.state.revision)


@routes.handle(endpoints.APPLY_UPDATES, by_voter=True)
async def apply_updates(call: Call[UpdateRequest]) -> DeployReply:
    """Create a deployment for the updates that the last check has found. It is rehearsed, and changes only images."""
    await call.catch_up()
    request = call.body
    stack = StackName(call.path["stack"])
    candidates = []
    obstacles = []
    for group in _select_groups(call.agent, stack, request.services):
        candidate, obstacle = policy.choose_requested(
            call.state, stack, group.admit_pre_release(request.to), request.to
        )
        candidates += [candidate] if candidate else []
        obstacles += [obstacle] if obstacle else []
    if not candidates and obstacles:
        raise refuse_update(stack, "; ".join(obstacles))
    if not candidates and request.to not in list(UpdateKind):
        raise NotFound(f"{quote_for_message(request.to)} is no newer version of these images: see 'swarmlet update'")
    if not candidates:
        return DeployReply(revision=call.state.revision, changed=[])

    submission = Submission(call.agent, call.principal, stack, candidates, window="")
    await submission.require_no_drift()
    reply = await submission.commit(request.accepted_risks, lambda _: None, partial(note_for_audit, call.request))
    reply.warnings += map(WarningKind.SKIPPED_UPDATE.describe, obstacles)
    call.revision = reply.revision
    return reply


def _list_rows(agent: AgentContext, snapshot: ClusterSnapshot, stack: StackName) -> list[UpdateView]:
    try:
        groups = load_groups(agent, snapshot.state, stack)
    except SwarmletError as error:  # it concerns only this stack
        return [UpdateView(stack=stack, status=UpdateStatus.UNKNOWN, remark=str(error))]
    views = UpdateViews(snapshot.state, stack, agent.config.current.updates, snapshot.now)
    rows: list[UpdateView] = []
    for group in groups:
        rows += views.list_open(group)
    return [*rows, *views.list_unfollowed(), *views.list_done()]


def _select_groups(agent: AgentContext, stack: StackName, services: Sequence[str]) -> list[Group]:
    """Return the groups of some services, or all groups. Raises `SwarmletError`."""
    state: ClusterState = agent.consensus.replica.state
    require_stack(state, stack)
    if state.is_copy(stack):
        raise refuse_update(stack, "it is a clone: update the stack that it was made from")
    groups = load_groups(agent, state, stack)
    for name in services:
        if service_id(stack, name) not in state.services:
            raise NotFound(f"{stack} has no service {quote_for_message(name)}: see 'swarmlet ps {stack}'")
        if not any(name in group.names for group in groups):
            raise refuse_update(stack, f"{name} does not run a tag of an upstream registry: deploy a new image instead")
    return [group for group in groups if not services or not set(services).isdisjoint(group.names)]


async def _inspect_newest(agent: AgentContext, stack: StackName, groups: Sequence[Group]) -> None:
    """Find out the age of the newest updates, and have the likeliest one of each group scanned."""
    likeliest: list[Candidate] = []
    others: list[Candidate] = []
    for group in groups:
        newest = group.list_newest()
        compatible = [candidate for candidate in newest if candidate.kind is not UpdateKind.MAJOR]
        likeliest += (compatible or newest)[-1:]
        others += [candidate for candidate in newest if candidate not in likeliest]

    inspection_count = 0
    for candidate in (*likeliest, *others):
        for change in candidate.changes:
            is_new = change.sighting.built_at is None
            inspection_count += is_new
            if inspection_count > INSPECTIONS_MAX:
                return
            try:
                if is_new or candidate in likeliest:
                    await registries.inspect_change(agent, change)
                if candidate in likeliest:
                    await registries.request_scan(agent, stack, change)
            except RateLimited:
                return
            except SwarmletError:
                continue  # the update is listed without its age
