"""Routes for alerts, receivers and silences. Only admins may set receivers, since voters connect to their addresses."""

import re
import secrets
import time
from functools import reduce
from typing import Any

from aiohttp import web

from swarmlet.api.peer import Moment
from swarmlet.api.queries import Flag, Query
from swarmlet.api.requests import PEER, ApiRoutes, answer, body, commit, query, write
from swarmlet.api.rights import Right, Scope, catch_up, needs, principal_of
from swarmlet.api.schema import WriteReply
from swarmlet.api.schema.alerts import IncidentView, ReceiverRequest, ReceiverView, SilenceRequest, SilenceView
from swarmlet.errors import one_line, shown
from swarmlet.model import transaction
from swarmlet.model.alerts import INCIDENTS, RECEIVERS, SILENCES, AlertReceiver, AlertSilence, Incident
from swarmlet.model.frozen import encode
from swarmlet.model.ids import NAME_PATTERN
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, Versioned
from swarmlet.monitoring.alerts.core.deliveries import delivery_text, silence_of, stored_incidents
from swarmlet.monitoring.alerts.sending import TEST, AlertNotification, NotDelivered, notify
from swarmlet.workloads.admission.refusals import AdmissionRefusal, RefusalKind, Refused

RECEIVERS_MAX, SILENCES_MAX = 16, 100
RETRIED_MAX = 100
"""The most incidents whose delivery is retried when their receiver is updated."""
routes = ApiRoutes()


class AlertsQuery(Query):
    """The query parameter that includes resolved incidents."""

    all: Flag = False


@routes.shows("/v1/alerts", query=AlertsQuery)
@needs(Right.READ, Scope.FILTERED)
def list_alerts(snapshot: Moment, request: web.Request) -> list[IncidentView]:
    """List open incidents, newest first, and with `all` also resolved ones.

    The list is empty if no receiver is configured.
    """
    principal, everything = principal_of(request), query(request, AlertsQuery).all
    incidents = stored_incidents(snapshot.state) if snapshot.state.tables[RECEIVERS].objects else []
    return [
        _view(snapshot, incident)
        for incident in sorted(incidents, key=lambda incident: -incident.opened_at)
        if (everything or incident.resolved_at is None) and principal.may(Right.READ, incident.stack or None)
    ]


def _view(snapshot: Moment, incident: Incident) -> IncidentView:
    state = "silenced" if silence_of(snapshot.state, incident, snapshot.now) else "firing"
    deliveries = {name: delivery_text(delivery) for name, delivery in incident.deliveries.items()}
    return IncidentView.of(incident, state="resolved" if incident.resolved_at else state, deliveries=deliveries)


@routes.shows("/v1/receivers")
@needs(Right.READ)
def list_receivers(snapshot: Moment, _request: web.Request) -> list[ReceiverView]:
    """List the alert receivers."""
    return [ReceiverView.of(stored.value) for _, stored in sorted(snapshot.state.tables[RECEIVERS].objects.items())]


@routes.put("/v1/receivers/{receiver}", body=ReceiverRequest)
@needs(Right.ADMINISTER)
async def set_receiver(request: web.Request) -> web.Response:
    """Create or replace an alert receiver. It is notified of open incidents that it has not received."""
    name, wanted = request.match_info["receiver"], await body(request, ReceiverRequest)
    if not re.fullmatch(NAME_PATTERN, name):
        raise web.HTTPBadRequest(text=f"{shown(name)} is no name: write lower-case letters, digits, - and _")

    def make(state: ClusterState) -> Transaction:
        stored, address = state.tables[RECEIVERS].objects, wanted.address
        _check_room(RECEIVERS, len(stored.keys() - {name}), RECEIVERS_MAX)
        data_key, seal = request.app[PEER].vault.sealing(state)
        fields = dict(wanted, address=seal(encode(address)))
        receiver = AlertReceiver(name=name, kind=address.kind, server=address.server, **fields)
        change = transaction.write(receiver, stored.get(name), f"alerts go to {name} at {address.server}")
        return reduce(Transaction.plus, _without_failures(state, name), change.plus(data_key))

    return await write(request, make)


def _without_failures(state: ClusterState, receiver: str) -> list[Transaction]:
    return [
        stored.changed(deliveries={name: to for name, to in stored.value.deliveries.items() if name != receiver})
        for stored in state.tables[INCIDENTS].objects.values()
        if stored.value.resolved_at is None and (last := stored.value.deliveries.get(receiver)) and last.problem
    ][:RETRIED_MAX]


@routes.delete("/v1/receivers/{receiver}")
@needs(Right.ADMINISTER)
async def remove_receiver(request: web.Request) -> web.Response:
    """Remove an alert receiver."""
    name = request.match_info["receiver"]
    return await write(request, lambda state: _known(state, RECEIVERS, name).deleted(f"remove the receiver {name}"))


@routes.post("/v1/receivers/{receiver}/test")
@needs(Right.OPERATE)
async def send_test(request: web.Request) -> web.Response:
    """Send a test notification to a receiver, once, from the responding voter. A 409 explains a failure."""
    peer, name = request.app[PEER], request.match_info["receiver"]
    await catch_up(peer)
    state, summary = peer.consensus.replica.state, f"{principal_of(request).name} sent this test from {peer.name}"
    test = AlertNotification(
        secrets.token_hex(6), TEST, peer.cluster, TEST, name, summary, "swarmlet alert ls", time.time()
    )
    try:
        await notify(peer.vault, state, _known(state, RECEIVERS, name).value, test)
    except NotDelivered as error:
        raise NotDelivered(
            f"{peer.name} can't notify {name}: {error}; see 'swarmlet alert receiver set --help'"
        ) from None
    return answer(WriteReply(revision=state.revision), state.revision)


@routes.shows("/v1/silences")
@needs(Right.READ)
def list_silences(snapshot: Moment, _request: web.Request) -> list[SilenceView]:
    """List the active alert silences."""
    views = (SilenceView.of(stored.value) for stored in snapshot.state.tables[SILENCES].objects.values())
    return sorted((view for view in views if view.ends_at > snapshot.now), key=lambda view: view.ends_at)


@routes.post("/v1/silences", body=SilenceRequest, returns=SilenceView)
@needs(Right.OPERATE)
async def add_silence(request: web.Request) -> web.Response:
    """Mute matching alerts for a period."""
    wanted, now = await body(request, SilenceRequest), time.time()
    silence = AlertSilence(
        id=secrets.token_hex(4),
        subject=wanted.subject,
        rule=wanted.rule,
        ends_at=now + wanted.duration_s,
        reason=one_line(wanted.reason),
        created_by=principal_of(request).name,
    )

    def make(state: ClusterState) -> Transaction:
        stored = state.tables[SILENCES].objects
        ended = [silence_entry.deleted() for silence_entry in stored.values() if silence_entry.value.ends_at <= now]
        _check_room(SILENCES, len(stored) - len(ended), SILENCES_MAX)
        reason = f"silence {wanted.rule or 'all alerts'} of {wanted.subject or 'everything'}"
        return reduce(Transaction.plus, ended, transaction.write(silence, None, reason))

    revision, _ = await commit(request, make)
    return answer(SilenceView.of(silence), revision)


@routes.delete("/v1/silences/{silence}")
@needs(Right.OPERATE)
async def remove_silence(request: web.Request) -> web.Response:
    """End an alert silence."""
    id_ = request.match_info["silence"]
    return await write(request, lambda state: _known(state, SILENCES, id_).deleted(f"end the silence {id_}"))


def _known(state: ClusterState, prefix: str, name: str) -> Versioned[Any]:
    stored, kind = state.tables[prefix].objects.get(name), prefix.removesuffix("s/")
    if stored is None:
        message = f"there is no {kind} {shown(name)}: see 'swarmlet alert {kind} ls'"
        raise Refused(AdmissionRefusal(f"unknown-{kind}", prefix + name, message, kind=RefusalKind.UNKNOWN))
    return stored


def _check_room(prefix: str, count: int, most: int) -> None:
    if count >= most:
        kind = prefix.removesuffix("s/")
        message = f"there are {most} {kind}s already: remove one with 'swarmlet alert {kind} rm'"
        raise Refused(AdmissionRefusal(f"too-many-{kind}s", prefix, message, kind=RefusalKind.IN_THE_WAY))
