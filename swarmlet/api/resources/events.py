"""One event stream (server-sent events) of what is agreed and of what is observed.

Agreed changes carry their revision as the event's id, so a client resumes with `Last-Event-ID` or `?from=REVISION`
and misses none: only the last change of a transaction has an id, so one that was cut off within a transaction gets
all of it again. Observed changes (task and node status) are sent as they are seen from here and are not replayed: a
client that resumes reads the present status instead.

A client that can't be told all it missed is told so, never silently left out: 410 when it asks, and a last event
`compacted` when it falls behind while it follows (it was too slow, or this peer took over a snapshot).
"""

import time
from collections.abc import Callable, Iterator
from itertools import pairwise

from aiohttp import web

from swarmlet._util.waiting import listening, wait_at_most
from swarmlet.api.peer import Peer
from swarmlet.api.queries import Query, WholeNumber, whole_number
from swarmlet.api.requests import PEER, ApiRoutes, query, streamed
from swarmlet.api.rights import Right, Scope, needs, principal_of
from swarmlet.api.schema.cluster import EVENTS_TYPE, EventView
from swarmlet.cluster.store import Change, Compacted
from swarmlet.model.access import Principal
from swarmlet.model.objects import ASLEEP, SERVICES, STACKS, TASKS, TEMPLATES
from swarmlet.model.observed import Health, ObservedState
from swarmlet.model.releases.reading import text_field
from swarmlet.model.revisions import HISTORY, ROLLOUTS
from swarmlet.model.service.autoscale import AUTOSCALING
from swarmlet.model.service.job import JOB_RUNS, JOBS, ONE_OFF_RUNS
from swarmlet.model.state import ClusterState

KEEPALIVE_S = 15.0
NAMED_BY_STACK = (STACKS, SERVICES, ROLLOUTS, HISTORY, AUTOSCALING, ASLEEP, JOBS)
routes = ApiRoutes()


class EventsQuery(Query):
    from_: WholeNumber | None = None


@routes.get("/v1/events", query=EventsQuery, returns=EVENTS_TYPE)
@needs(Right.READ, Scope.FILTERED)
async def stream_events(request: web.Request) -> web.StreamResponse:
    peer = request.app[PEER]
    last = await _start_revision(request, peer)
    async with streamed(request, {"Content-Type": EVENTS_TYPE, "Cache-Control": "no-store"}) as response:
        await _follow(peer, principal_of(request), last, response)
    return response


async def _follow(peer: Peer, principal: Principal, last: int, response: web.StreamResponse) -> None:
    """Until there is a gap."""
    await response.write(f"id: {last}\n: follow\n\n".encode())
    observed, epoch = peer.membership.observed(), peer.consensus.machine.epoch
    alive_at = time.monotonic() + KEEPALIVE_S
    with listening(peer.consensus.applied, peer.membership.changed) as woken:
        while True:
            woken.clear()
            try:
                changes = _changes_after(peer, last, epoch)
            except Compacted as error:
                told = EventView(
                    revision=peer.consensus.store.revision, kind="compacted", key="", message=str(error), at=time.time()
                )
                await response.write(_frame(told))
                return
            last = changes[-1].revision if changes else last
            shown = [each for each in changes if _may_see(principal, each)]
            for change, following in pairwise((*shown, None)):
                assert change is not None, "only the end has nothing"
                kind = "put" if change.value is not None else "delete"
                event = EventView.of(change, kind=kind, message=change.reason, at=time.time())
                is_last = following is None or following.revision != change.revision
                await response.write(_frame(event, event_id=change.revision if is_last else None))
            now_observed = peer.membership.observed()
            for event in observed_events(observed, now_observed, peer.consensus.replica.state, last, principal.sees):
                await response.write(_frame(event))
            observed = now_observed
            # Also while much happens: it may all be of stacks that this client does not see.
            if time.monotonic() >= alive_at or not await wait_at_most(woken, alive_at - time.monotonic()):
                await response.write(b": alive\n\n")
                alive_at = time.monotonic() + KEEPALIVE_S


def _may_see(principal: Principal, change: Change) -> bool:
    """The deletion of a task or run does not say whose it was, so only readers of the whole cluster see it."""
    if change.key.startswith(TEMPLATES):
        return principal.may(Right.INSPECT)  # their names are digests of declared values
    if principal.may(Right.READ):
        return True
    if change.key.startswith(NAMED_BY_STACK):
        return principal.sees(change.key.partition("/")[2])
    if change.key.startswith((TASKS, JOB_RUNS, ONE_OFF_RUNS)) and change.value is not None:
        return principal.sees(text_field(change.value, "service"))
    return False


def _changes_after(peer: Peer, revision: int, epoch: int) -> list[Change]:
    """Raises `Compacted`, also where the store was replaced by one that has not come so far."""
    store = peer.consensus.store
    if peer.consensus.machine.epoch != epoch and revision > store.revision:
        raise Compacted(revision, store.revision)
    return store.changes_since(revision)


async def _start_revision(request: web.Request, peer: Peer) -> int:
    """Raises 400 for what is no revision, 410 for one that can't be followed from."""
    revision = query(request, EventsQuery).from_
    if last_event := request.headers.get("Last-Event-ID"):
        revision = whole_number(last_event, "from")
    if revision is None:
        return peer.consensus.store.revision
    if revision > peer.consensus.store.revision:
        # This peer may be behind. If all that was ever acknowledged does not reach it, it is of another history.
        await peer.consensus.barrier()
    try:
        _changes_after(peer, revision, epoch=-1)
    except Compacted as error:
        raise web.HTTPGone(text=f"{error}; read the present state and follow from its revision") from error
    return revision


def _frame(event: EventView, event_id: int | None = None) -> bytes:
    lines = [] if event_id is None else [f"id: {event_id}"]
    lines += [f"event: {event.kind}", f"data: {event.model_dump_json()}"]
    return ("\n".join(lines) + "\n\n").encode()


def observed_events(
    before: ObservedState, after: ObservedState, state: ClusterState, revision: int, sees: Callable[[str], bool] = bool
) -> Iterator[EventView]:
    """What differs between two moments, a line for each node and task that changed. `sees`: a service."""
    now = time.time()
    for node_id, node in after.nodes.items():
        known = before.nodes.get(node_id)
        if known is node:
            continue
        if known is None or known.liveness is not node.liveness:
            yield EventView(
                revision=revision, kind="node", key=node_id, message=f"{node.name} is {node.liveness}", at=now
            )
        for task, status in node.tasks.items():
            assigned = state.tasks.get(task)
            if not sees(status.service) or (assigned is not None and assigned.value.node != node_id):
                continue
            was = known.tasks.get(task) if known else None
            if was is None or (was.phase, was.health, was.message) != (status.phase, status.health, status.message):
                health = "" if status.health is Health.UNKNOWN else status.health
                words = (f"{status.service} on {node.name}:", status.phase, health, status.message)
                message = " ".join(word for word in words if word)
                yield EventView(revision=revision, kind="task", key=task, message=message, at=now)
