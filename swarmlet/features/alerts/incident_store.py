"""Incident storage: in the cluster state, or in a voter's memory while there is no quorum."""

from typing import Protocol

from swarmlet.cluster.duty import Term
from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.features.alerts.core.deliveries import stored_incidents
from swarmlet.model.alerts import INCIDENTS, Incident
from swarmlet.model.transaction import build_write


class IncidentStore(Protocol):
    """Storage for alert incidents with compare-and-swap updates."""

    def all(self) -> list[Incident]:
        """Return all open and resolved incidents."""

    def get(self, id_: str) -> Incident | None:
        """Return the incident with this id, or None."""

    async def compare_and_swap(self, before: Incident | None, after: Incident | None) -> bool:
        """Replace an incident (None means absent). Return False if `before` is outdated.

        Raises `SwarmletError`.
        """


class RaftIncidentStore:
    """Incident storage in the Raft-replicated cluster state."""

    def __init__(self, consensus: Consensus, term: Term | None) -> None:
        """With a `term`, writes are committed as part of that leadership term. Without one, any node may write."""
        self._consensus = consensus
        self._term = term

    def all(self) -> list[Incident]:
        """Return all incidents in the committed state."""
        return stored_incidents(self._consensus.replica.state)

    def get(self, id_: str) -> Incident | None:
        """Return the committed incident with this id, or None."""
        stored = self._consensus.replica.state.tables[INCIDENTS].objects.get(id_)
        return stored.value if stored else None

    async def compare_and_swap(self, before: Incident | None, after: Incident | None) -> bool:
        """Create, update or delete an incident through Raft. Return False if `before` is outdated."""
        incident = before or after  # `before` is None for a creation, and `after` for a deletion
        assert incident is not None
        stored = self._consensus.replica.state.tables[INCIDENTS].objects.get(incident.id)
        if (stored.value if stored else None) != before:
            return False
        reason = f"alert {incident.rule} of {incident.subject}"
        if stored and after is None:
            change = stored.build_delete(reason)
        else:
            change = build_write(after or incident, stored, reason)
        if self._term is not None:  # the write belongs to one term of leadership
            return await self._term.commit(change)
        return (await self._consensus.submit(change)).succeeded


class MemoryIncidentStore:
    """In-memory incident storage for a voter that has no leader."""

    def __init__(self) -> None:
        self._incidents: dict[str, Incident] = {}

    def all(self) -> list[Incident]:
        """Return all incidents in memory."""
        return list(self._incidents.values())

    def get(self, id_: str) -> Incident | None:
        """Return the incident with this id, or None."""
        return self._incidents.get(id_)

    async def compare_and_swap(self, before: Incident | None, after: Incident | None) -> bool:
        """Create, update or delete an incident in memory. Return False if `before` is outdated."""
        if before is not None and self.get(before.id) != before:
            return False
        if after is not None:
            self._incidents[after.id] = after
        elif before is not None:
            del self._incidents[before.id]
        return True

    def drop_undelivered(self) -> None:
        """Drop the incidents that reached no receiver, once this voter has a leader again.

        If no alert could be sent, it was this voter that was cut off from the network. The leader reports such a node
        itself, so a late alert from here would only repeat that.
        """
        delivered = {}
        for incident in self.all():
            # A resolution is attempted only after the alert itself was delivered.
            if any(delivery.is_sent or delivery.is_resolution for delivery in incident.deliveries.values()):
                delivered[incident.id] = incident
        self._incidents = delivered
