"""Watches for a lost quorum on every node, since no leader can report that. `core.outages` makes the decisions.

The record of an outage is kept in a file until it is stored, so a restart neither forgets nor repeats its alert.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import structlog
from msgspec import DecodeError, msgpack

from swarmlet._util.atomic_file import write_atomically
from swarmlet._util.waiting import sleep_until_next_interval
from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.cluster.transport import EMPTY, CallFailed, PeerNetwork, Rpc, TrustLevel
from swarmlet.errors import SwarmletError
from swarmlet.features.activity.unstored import UnstoredEvents
from swarmlet.features.alerts.core import outages
from swarmlet.features.alerts.core.cluster_rules import AlertContext, check_quorum_lost, is_quorum_reporter
from swarmlet.features.alerts.core.incidents import truncate_alert_text
from swarmlet.features.alerts.core.outages import LeaderContact, Outage
from swarmlet.features.alerts.core.reboot_rules import hold_expected_conditions
from swarmlet.features.alerts.dispatcher import AlertDispatcher
from swarmlet.features.alerts.incident_store import MemoryIncidentStore
from swarmlet.model.alerts import Incident
from swarmlet.model.frozen import decode, encode
from swarmlet.model.ids import NodeId
from swarmlet.model.voting import majority

FILE = "outage"
INTERVAL_S = 1.0
ANSWERS_WAIT_S = 120.0
"""After this time, an outage is stored as this node has seen it, although too few voters have confirmed it."""
LEADER_SINCE = Rpc("alerts.leader_since", EMPTY, float, TrustLevel.VOTER, timeout_s=2.0)
"""Returns the Unix time since which a node has had a leader, or 0 if it has none."""
log = structlog.get_logger()


class QuorumWatch:
    """Shows a lost quorum in this node's alerts and events, notifies the receivers, and stores it afterwards."""

    def __init__(
        self,
        data_dir: Path,
        consensus: Consensus,
        network: PeerNetwork,
        now: Callable[[], float],
        build_context: Callable[[], AlertContext],
        incidents: MemoryIncidentStore,
        dispatcher: AlertDispatcher,
        events: UnstoredEvents,
    ) -> None:
        self._path = data_dir / FILE
        self._consensus = consensus
        self._network = network
        self._now = now
        self._build_context = build_context
        self._incidents = incidents
        self._dispatcher = dispatcher
        self._events = events
        self._contact = LeaderContact()
        self._outage: Outage | None = None
        self._saved = b""
        """The file's present content. Empty if there is no file."""
        self._load()
        network.serve(LEADER_SINCE, self._report_leader_start)

    async def run(self) -> None:
        """Watch until cancelled."""
        while True:
            await sleep_until_next_interval(INTERVAL_S)
            if self._consensus.leader_id is not None:
                self._contact.note_leader(self._now())
                await self._end_outage()
            elif self._consensus.is_cluster_formed:
                await self._follow_outage()
            await self._save()

    async def _follow_outage(self) -> None:
        """Update the record, the incident and the events, and send the notifications that are due."""
        context = self._build_context()
        outage = self._outage or Outage(context.node_name(context.local_node), context.now, self._contact.has_begun)
        outage = self._outage = outages.update_outage(outage, context)

        (condition,) = hold_expected_conditions(context, [check_quorum_lost(context)])
        is_firing = self._incidents.firing is not None or context.now - outage.began_at >= condition.hold_s
        incident = self._incidents.firing or outages.open_incident(outage, condition, self._consensus.replica.state)
        incident = incident.model_copy(update={"summary": truncate_alert_text(condition.summary), "is_clearing": False})
        if is_firing:
            self._incidents.set_firing(incident)
            self._dispatcher.start_due_deliveries([condition] if is_quorum_reporter(context) else [], context.now)
        else:
            # An election is no outage.
            self._incidents.set_pending(incident if context.absences.lacks_quorum else None)
        self._events.replace(outages.list_events(outage) if is_firing or context.absences.lacks_quorum else [])

    async def _end_outage(self) -> None:
        """Store the record now that there is a leader, and then forget it."""
        if self._outage is None:
            return
        if self._incidents.firing is not None and self._consensus.is_voter:
            self._outage = outages.update_outage(self._outage, self._build_context())
            self._incidents.set_firing(self._incidents.firing.model_copy(update={"is_clearing": True}))
            if not await self._store(self._outage, self._incidents.firing):
                return
        self._outage = None
        self._incidents.set_pending(None)
        self._events.replace([])

    async def _store(self, outage: Outage, incident: Incident) -> bool:
        """Try to hand an outage over to the cluster state, and return whether this node is done with it."""
        consensus = self._consensus
        if self._dispatcher.is_sending:
            return False  # the outcome of the delivery belongs in the record
        try:
            await consensus.read_barrier()
            if outages.awaits_verdicts(outage, consensus.replica.state, self._now()):
                return False
            voters = consensus.raft.membership.voters
            leader_starts = list(filter(None, await asyncio.gather(*map(self._fetch_leader_start, voters))))
            # Any majority includes a member of the quorum that may have gone on without this node.
            is_overdue = self._now() - outage.ended_at > ANSWERS_WAIT_S
            if len(leader_starts) < majority(len(voters)) and not is_overdue:
                return False
            record = outages.build_record(consensus.replica.state, outage, incident, leader_starts)
            return record is None or (await consensus.submit(record)).succeeded
        except (SwarmletError, TimeoutError) as error:
            log.info("outage_not_recorded", error=str(error))
            return False

    async def _report_leader_start(self, _caller: NodeId, _request: None) -> float:
        return self._contact.get_start(self._now())

    async def _fetch_leader_start(self, voter: NodeId) -> float:
        with suppress(CallFailed):
            return await self._network.call(voter, LEADER_SINCE, None)
        return 0.0

    def _load(self) -> None:
        try:
            self._saved = self._path.read_bytes()
            outage, incident = msgpack.decode(self._saved, type=tuple[Outage, bytes])
            self._incidents.set_firing(decode(Incident, incident))
            self._outage = outage
        except FileNotFoundError:
            return
        except (OSError, DecodeError, ValueError) as error:
            log.warning("outage_read_failed", file=str(self._path), error=str(error))

    async def _save(self) -> None:
        """Bring the file up to date. A failure costs only the record's survival of a restart."""
        incident = self._incidents.firing
        content = msgpack.encode((self._outage, encode(incident))) if incident else b""
        if content == self._saved:
            return
        self._saved = content
        try:
            if content:
                await asyncio.to_thread(write_atomically, self._path, content)
            else:
                await asyncio.to_thread(self._path.unlink, missing_ok=True)
        except OSError as error:
            log.warning("outage_write_failed", file=str(self._path), error=str(error))
