"""Incident storage: in the cluster state, or in a node's memory while there is no quorum."""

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
    """Storage for the one incident of a node that has no leader."""

    def __init__(self) -> None:
        self._incident: Incident | None = None
        self._is_firing = False

    @property
    def firing(self) -> Incident | None:
        """The incident, once the outage has lasted for its hold time."""
        return self._incident if self._is_firing else None

    @property
    def pending(self) -> Incident | None:
        """The incident until then. It is shown, but not sent."""
        return None if self._is_firing else self._incident

    def set_firing(self, incident: Incident) -> None:
        """Replace the incident with one that is to be sent."""
        self._incident = incident
        self._is_firing = True

    def set_pending(self, incident: Incident | None) -> None:
        """Replace the incident with one that is not due yet, or with none."""
        self._incident = incident
        self._is_firing = False

    def all(self) -> list[Incident]:
        """Return the firing incident, if there is one."""
        return [self.firing] if self.firing else []

    def get(self, id_: str) -> Incident | None:
        """Return the firing incident if it has this id."""
        return self.firing if self.firing and self.firing.id == id_ else None

    async def compare_and_swap(self, before: Incident | None, after: Incident | None) -> bool:
        """Replace the firing incident. Return False if `before` is outdated."""
        if self.firing != before:
            return False
        self._incident = after
        self._is_firing = after is not None
        return True
