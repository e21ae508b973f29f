"""Routes for alerts, receivers and silences. Only admins may set receivers, since voters connect to their addresses."""

import re
import secrets
from functools import reduce
from typing import Any

from aiohttp import web

from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.api.call import Call
from swarmlet.api.routes import Routes
from swarmlet.api.schema import WriteReply
from swarmlet.errors import escape_unprintable, quote_for_message
from swarmlet.features.alerts import endpoints
from swarmlet.features.alerts.core.deliveries import describe_delivery, find_silence, stored_incidents
from swarmlet.features.alerts.endpoints import AlertsQuery
from swarmlet.features.alerts.incident_store import MemoryIncidentStore
from swarmlet.features.alerts.schema import IncidentView, ReceiverRequest, ReceiverView, SilenceRequest, SilenceView
from swarmlet.features.alerts.sending import TEST, AlertNotification, NotificationNotDelivered, notify_receiver
from swarmlet.model import transaction
from swarmlet.model.access import Permission
from swarmlet.model.alerts import INCIDENTS, RECEIVERS, SILENCES, AlertReceiver, AlertSilence, Incident, ReceiverKind
from swarmlet.model.frozen import encode
from swarmlet.model.ids import NAME_PATTERN
from swarmlet.model.losses import Loss, LossKind
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, Versioned
from swarmlet.workloads.admission.refusals import AdmissionError, AdmissionRefusal, RefusalKind

RECEIVERS_MAX = 16
SILENCES_MAX = 100
RETRIED_MAX = 100
"""The most incidents whose delivery is retried when their receiver is updated."""
routes = Routes()


@routes.view(endpoints.LIST_ALERTS)
def list_alerts(snapshot: ClusterSnapshot, call: Call[None, AlertsQuery]) -> list[IncidentView]:
    """List open incidents, newest first, and with `all` also inhibited and resolved ones.

    A node without a leader adds its own `quorum-lost`. The other incidents are then as the last leader has left them.
    """
    local = call.agent.get(MemoryIncidentStore)
    incidents = {incident.id: incident for incident in stored_incidents(snapshot.state)}
    if unstored := local.firing or local.pending:
        incidents[unstored.id] = unstored

    views = []
    for incident in sorted(incidents.values(), key=lambda incident: -incident.opened_at):
        is_requested = call.query.all or (incident.resolved_at is None and not incident.is_inhibited)
        if is_requested and call.principal.has_permission(Permission.READ, incident.stack or None):
            views.append(_view(snapshot, incident, is_pending=incident is local.pending))
    return views


def _view(snapshot: ClusterSnapshot, incident: Incident, *, is_pending: bool) -> IncidentView:
    if is_pending:
        state = "pending"
    elif incident.resolved_at:
        state = "resolved"
    elif incident.is_inhibited:
        state = "inhibited"
    elif incident.is_clearing:
        state = "clearing"
    elif find_silence(snapshot.state, incident, snapshot.now):
        state = "silenced"
    else:
        state = "firing"
    deliveries = {name: describe_delivery(delivery) for name, delivery in incident.deliveries.items()}
    return IncidentView.from_sources(incident, state=state, deliveries=deliveries)


@routes.view(endpoints.LIST_RECEIVERS)
def list_receivers(snapshot: ClusterSnapshot, _call: Call) -> list[ReceiverView]:
    """List the alert receivers."""
    views = []
    for _, stored in sorted(snapshot.state.tables[RECEIVERS].objects.items()):
        views.append(ReceiverView.from_sources(stored.value))
    return views


@routes.handle(endpoints.SET_RECEIVER)
async def set_receiver(call: Call[ReceiverRequest]) -> WriteReply:
    """Create or replace an alert receiver. It is notified of open incidents that it has not received."""
    name = call.path["receiver"]
    request = call.body
    if not re.fullmatch(NAME_PATTERN, name):
        raise web.HTTPBadRequest(
            text=f"{quote_for_message(name)} is not a valid name: use lower-case letters, digits, - and _"
        )

    def build_transaction(state: ClusterState) -> Transaction:
        receivers = state.tables[RECEIVERS].objects
        address = request.address
        _check_capacity(RECEIVERS, len(receivers.keys() - {name}), RECEIVERS_MAX)
        # The transaction for the data key must commit together with the address that the key encrypts.
        data_key_transaction, encrypt = call.agent.vault.prepare_encryption(state)
        fields: dict[str, Any] = dict(request, address=encrypt(encode(address)))
        if address.kind is ReceiverKind.HEARTBEAT:
            fields["send_resolved"] = False
        receiver = AlertReceiver(name=name, kind=address.kind, server=address.server, **fields)
        reason = f"{'heartbeats' if receiver.is_heartbeat else 'alerts'} go to {name} at {address.server}"
        change = transaction.build_write(receiver, receivers.get(name), reason)
        delivery_resets = _clear_failed_deliveries(state, name)
        return reduce(Transaction.merge, delivery_resets, change.merge(data_key_transaction))

    return await call.commit(build_transaction)


def _clear_failed_deliveries(state: ClusterState, receiver: str) -> list[Transaction]:
    """Build updates that erase a receiver's failed deliveries of open incidents, so that they are sent again.

    All updates go into one transaction, so at most `RETRIED_MAX` are returned.
    """
    updates = []
    for stored in state.tables[INCIDENTS].objects.values():
        incident = stored.value
        last_delivery = incident.deliveries.get(receiver)
        if incident.resolved_at is None and last_delivery and last_delivery.problem:
            other_deliveries = dict(incident.deliveries)
            del other_deliveries[receiver]
            updates.append(stored.build_update(deliveries=other_deliveries))
    return updates[:RETRIED_MAX]


@routes.handle(endpoints.REMOVE_RECEIVER)
async def remove_receiver(call: Call) -> WriteReply:
    """Remove an alert receiver."""
    name = call.path["receiver"]
    text = f"The receiver {name} is removed with its credentials, and gets no more alerts or heartbeats."
    loss = Loss(kind=LossKind.SETTING, subject=name, text=text)
    return await call.commit_losing(
        loss, lambda state: _get_or_refuse(state, RECEIVERS, name).build_delete(f"remove the receiver {name}")
    )


@routes.handle(endpoints.TEST_RECEIVER)
async def send_test(call: Call) -> WriteReply:
    """Send a test notification to a receiver, once, from the responding voter. A 409 explains a failure."""
    agent = call.agent
    name = call.path["receiver"]
    await call.catch_up()
    state = agent.consensus.replica.state
    summary = f"{call.principal.name} sent this test from {agent.name}"
    test = AlertNotification(
        incident=secrets.token_hex(6),
        status=TEST,
        cluster=agent.cluster,
        rule=TEST,
        subject=name,
        summary=summary,
        command="swarmlet alert ls",
        opened_at=call.now(),
    )
    try:
        await notify_receiver(agent.outbound, agent.vault, state, _get_or_refuse(state, RECEIVERS, name).value, test)
    except NotificationNotDelivered as error:
        raise NotificationNotDelivered(
            f"{agent.name} can't notify {name}: {error}; see 'swarmlet alert receiver set --help'"
        ) from None
    return WriteReply(revision=state.revision)


@routes.view(endpoints.LIST_SILENCES)
def list_silences(snapshot: ClusterSnapshot, _call: Call) -> list[SilenceView]:
    """List the active alert silences."""
    views = (SilenceView.from_sources(stored.value) for stored in snapshot.state.tables[SILENCES].objects.values())
    active_views = [view for view in views if view.expires_at > snapshot.now]
    return sorted(active_views, key=lambda view: view.expires_at)


@routes.handle(endpoints.ADD_SILENCE)
async def add_silence(call: Call[SilenceRequest]) -> SilenceView:
    """Mute matching alerts for a period."""
    request = call.body
    now = call.now()
    silence = AlertSilence(
        id=secrets.token_hex(4),
        subject=request.subject,
        rule=request.rule,
        expires_at=now + request.duration_s,
        reason=escape_unprintable(request.reason),
        created_by=call.principal.name,
    )

    def build_transaction(state: ClusterState) -> Transaction:
        silences = state.tables[SILENCES].objects
        deletions = [stored.build_delete() for stored in silences.values() if stored.value.expires_at <= now]
        _check_capacity(SILENCES, len(silences) - len(deletions), SILENCES_MAX)
        reason = f"silence {request.rule or 'all alerts'} of {request.subject or 'everything'}"
        # One transaction adds the new silence and deletes the expired ones.
        addition = transaction.build_write(silence, None, reason)
        return reduce(Transaction.merge, deletions, addition)

    await call.commit(build_transaction)
    return SilenceView.from_sources(silence)


@routes.handle(endpoints.REMOVE_SILENCE)
async def remove_silence(call: Call) -> WriteReply:
    """End an alert silence."""
    id_ = call.path["silence"]
    text = f"The silence {id_} ends, and the alerts that it suppresses are sent."
    loss = Loss(kind=LossKind.SETTING, subject=id_, text=text)
    return await call.commit_losing(
        loss, lambda state: _get_or_refuse(state, SILENCES, id_).build_delete(f"remove the silence {id_}")
    )


def _get_or_refuse(state: ClusterState, prefix: str, name: str) -> Versioned[Any]:
    """Return a stored receiver or silence, or raise `AdmissionError`. `prefix` names its table."""
    stored = state.tables[prefix].objects.get(name)
    kind = prefix.removesuffix("s/")  # "receivers/" becomes "receiver"
    if stored is None:
        message = f"{kind} {quote_for_message(name)} not found: see 'swarmlet alert {kind} ls'"
        raise AdmissionError(AdmissionRefusal(f"unknown-{kind}", prefix + name, message, kind=RefusalKind.UNKNOWN))
    return stored


def _check_capacity(prefix: str, count: int, count_max: int) -> None:
    if count >= count_max:
        kind = prefix.removesuffix("s/")
        message = f"there are {count_max} {kind}s already: remove one with 'swarmlet alert {kind} rm'"
        raise AdmissionError(AdmissionRefusal(f"too-many-{kind}s", prefix, message, kind=RefusalKind.CONFLICT))
