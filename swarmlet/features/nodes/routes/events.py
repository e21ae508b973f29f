"""The server-sent event stream of committed changes and observed status changes.

Committed changes use their revision as the event id, so a client can resume with `Last-Event-ID` or `?from=REVISION`
without missing any. Only a transaction's last change has an id, so an interrupted transaction is replayed in full.
Observed changes (task and node status) are not replayed: a client that resumes should read the current status.

A gap is never silent. The client gets 410 if its start revision was compacted, or a final `compacted` event if it falls
behind while following (it was too slow, or this node installed a snapshot).
"""

import time
from collections.abc import Callable, Iterator
from itertools import pairwise

from aiohttp import web

from swarmlet._util.waiting import subscribe_to_signals, wait_for_event
from swarmlet.api.agent_context import AgentContext
from swarmlet.api.call import Call
from swarmlet.api.queries import parse_whole_number
from swarmlet.api.responses import stream_response
from swarmlet.api.routes import Routes
from swarmlet.cluster.pki.text_keys import decrypt_reason
from swarmlet.cluster.store import Change, RevisionCompacted
from swarmlet.features.nodes import endpoints
from swarmlet.features.nodes.endpoints import EventsQuery
from swarmlet.features.nodes.schema.cluster import EVENTS_TYPE, EventView
from swarmlet.model.access import Permission, Principal
from swarmlet.model.kinds import SHARED_PREFIXES
from swarmlet.model.objects import ASLEEP, SERVICES, STACKS, TASKS
from swarmlet.model.observed import Health, ObservedState
from swarmlet.model.releases.tolerant_decoding import extract_string_field
from swarmlet.model.revisions import HISTORY, ROLLOUTS
from swarmlet.model.service.autoscale import AUTOSCALING
from swarmlet.model.service.job import JOB_RUNS, JOBS, ONE_OFF_RUNS
from swarmlet.model.state import ClusterState

KEEPALIVE_S = 15.0
UNKNOWN_EPOCH = -1
"""Equals no epoch of the store, so `_changes_after` rejects any revision that is ahead of the store."""
NAMED_BY_STACK = (STACKS, SERVICES, ROLLOUTS, HISTORY, AUTOSCALING, ASLEEP, JOBS)
"""The store key prefixes that are followed by a name from which the object's stack is known."""
routes = Routes()


@routes.handle(endpoints.STREAM_EVENTS)
async def stream_events(call: Call[None, EventsQuery]) -> web.StreamResponse:
    """Stream state changes and task and node status changes as server-sent events."""
    agent = call.agent
    start_revision = await _start_revision(call, agent)
    async with stream_response(call.request, {"Content-Type": EVENTS_TYPE, "Cache-Control": "no-store"}) as response:
        await _follow(agent, call.principal, start_revision, response)
    return response


async def _follow(agent: AgentContext, principal: Principal, last_revision: int, response: web.StreamResponse) -> None:
    """Write events until the client falls behind the retained history."""
    await response.write(f"id: {last_revision}\n: follow\n\n".encode())
    observed = agent.membership.observed()
    # The epoch changes when the whole store is replaced, after which the client's revision may no longer exist.
    epoch = agent.consensus.machine.epoch
    keepalive_due_at = time.monotonic() + KEEPALIVE_S
    with subscribe_to_signals(agent.consensus.applied, agent.membership.changed) as woken:
        while True:
            woken.clear()
            try:
                changes = _changes_after(agent, last_revision, epoch)
            except RevisionCompacted as error:
                last_event = EventView(
                    revision=agent.consensus.store.revision,
                    kind="compacted",
                    key="",
                    message=str(error),
                    at=agent.clocks.now(),
                )
                await response.write(_encode_event(last_event))
                return

            # Send the committed changes. Only a transaction's last change gets an event ID, so that a client that
            # reconnects in the middle of a transaction receives all of it again.
            if changes:
                last_revision = changes[-1].revision
            visible_changes = [candidate for candidate in changes if _may_see(principal, candidate)]
            for change, next_change in pairwise((*visible_changes, None)):
                assert change is not None, "the final None is never the first of a pair"
                kind = "put" if change.value is not None else "delete"
                reason = decrypt_reason(agent.consensus.replica.state, change.reason)
                event = EventView.from_sources(change, kind=kind, message=reason, at=agent.clocks.now())
                ends_transaction = next_change is None or next_change.revision != change.revision
                await response.write(_encode_event(event, event_id=change.revision if ends_transaction else None))

            # Send the status changes of nodes and tasks, which come from gossip and not from the store.
            latest_observed = agent.membership.observed()
            for event in diff_observed_state(
                observed,
                latest_observed,
                agent.consensus.replica.state,
                last_revision,
                agent.clocks.now(),
                principal.can_read,
            ):
                await response.write(_encode_event(event))
            observed = latest_observed

            # Send keep-alives even when busy: all changes may be in stacks that this client cannot see.
            if time.monotonic() >= keepalive_due_at:
                is_keepalive_due = True
            else:
                has_woken = await wait_for_event(woken, keepalive_due_at - time.monotonic())
                is_keepalive_due = not has_woken
            if is_keepalive_due:
                await response.write(b": alive\n\n")
                keepalive_due_at = time.monotonic() + KEEPALIVE_S


def _may_see(principal: Principal, change: Change) -> bool:
    """Return True if the principal may see a change.

    The deletion of a task or run names no stack, so it requires cluster-wide read permission.
    """
    if change.key.startswith(tuple(SHARED_PREFIXES)):
        return principal.has_permission(Permission.INSPECT)  # these keys contain digests of configured values
    if principal.has_permission(Permission.READ):  # cluster-wide
        return True
    if change.key.startswith(NAMED_BY_STACK):
        _, _, object_name = change.key.partition("/")
        return principal.can_read(object_name)
    if change.key.startswith((TASKS, JOB_RUNS, ONE_OFF_RUNS)) and change.value is not None:
        return principal.can_read(extract_string_field(change.value, "service"))
    return False


def _changes_after(agent: AgentContext, revision: int, epoch: int) -> list[Change]:
    """Return the changes after a revision. `epoch` counts the store's replacements when the stream began.

    Raises `RevisionCompacted` if the changes are no longer retained, or if the store was replaced by an older one.
    """
    store = agent.consensus.store
    was_store_replaced = agent.consensus.machine.epoch != epoch
    if was_store_replaced and revision > store.revision:
        raise RevisionCompacted(revision, store.revision)
    return store.changes_since(revision)


async def _start_revision(call: Call[None, EventsQuery], agent: AgentContext) -> int:
    """Return the revision to stream from. Raises 400 if it is malformed and 410 if it is unavailable."""
    revision = call.query.from_
    if last_event := call.request.headers.get("Last-Event-ID"):
        revision = parse_whole_number(last_event, "from")
    if revision is None:
        return agent.consensus.store.revision
    if revision > agent.consensus.store.revision:
        # This node may be lagging, so catch up with the leader. A revision that is still ahead afterwards comes from a
        # different history of the store.
        await agent.consensus.read_barrier()
    try:
        # Only check that the revision is available. With `UNKNOWN_EPOCH`, one that is ahead of the store is rejected.
        _changes_after(agent, revision, epoch=UNKNOWN_EPOCH)
    except RevisionCompacted as error:
        raise web.HTTPGone(text=f"{error}; read the current state and follow from its revision") from error
    return revision


def _encode_event(event: EventView, event_id: int | None = None) -> bytes:
    """Encode an event in the wire format of server-sent events."""
    lines = [] if event_id is None else [f"id: {event_id}"]
    lines += [f"event: {event.kind}", f"data: {event.model_dump_json()}"]
    return ("\n".join(lines) + "\n\n").encode()


def diff_observed_state(
    before: ObservedState,
    after: ObservedState,
    state: ClusterState,
    revision: int,
    now: float,
    can_read_service: Callable[[str], bool] = bool,  # by default, every non-empty id passes
) -> Iterator[EventView]:
    """Yield an event for each node and task whose observed status changed. `can_read_service` filters by service id."""
    for node_id, node in after.nodes.items():
        previous_node = before.nodes.get(node_id)
        if previous_node is node:
            continue  # an unchanged node keeps the same object
        if previous_node is None or previous_node.liveness is not node.liveness:
            yield EventView(
                revision=revision, kind="node", key=node_id, message=f"{node.name} is {node.liveness}", at=now
            )

        for task, status in node.tasks.items():
            assigned = state.tasks.get(task)
            # Skip tasks that the client may not see, and reports from a node that the task is not assigned to.
            if not can_read_service(status.service) or (assigned is not None and assigned.value.node != node_id):
                continue
            previous = previous_node.tasks.get(task) if previous_node else None
            summary = (status.phase, status.health, status.message)
            if previous is None or (previous.phase, previous.health, previous.message) != summary:
                health = "" if status.health is Health.UNKNOWN else status.health
                parts = (f"{status.service} on {node.name}:", status.phase, health, status.message)
                message = " ".join(part for part in parts if part)
                yield EventView(revision=revision, kind="task", key=task, message=message, at=now)
