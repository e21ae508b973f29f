"""Where incidents are kept: in the store, or in a voter's memory while nothing can be stored."""

from typing import Protocol

from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.model.alerts import INCIDENTS, Incident
from swarmlet.model.transaction import write
from swarmlet.monitoring.alerts.core.deliveries import stored_incidents


class IncidentBook(Protocol):
    def all(self) -> list[Incident]: ...

    def get(self, id_: str) -> Incident | None: ...

    async def swap(self, before: Incident | None, after: Incident | None) -> bool:
        """False where `before` is out of date. Raises `SwarmletError`."""


class StoredIncidents:
    def __init__(self, consensus: Consensus) -> None:
        self._consensus = consensus

    def all(self) -> list[Incident]:
        return stored_incidents(self._consensus.replica.state)

    def get(self, id_: str) -> Incident | None:
        stored = self._consensus.replica.state.tables[INCIDENTS].objects.get(id_)
        return stored.value if stored else None

    async def swap(self, before: Incident | None, after: Incident | None) -> bool:
        incident = before or after
        assert incident is not None
        stored = self._consensus.replica.state.tables[INCIDENTS].objects.get(incident.id)
        if (stored.value if stored else None) != before:
            return False
        reason = f"alert {incident.rule} of {incident.subject}"
        change = stored.deleted(reason) if stored and after is None else write(after or incident, stored, reason)
        return (await self._consensus.submit(change)).succeeded


class LocalIncidents:
    def __init__(self) -> None:
        self._incidents: dict[str, Incident] = {}

    def all(self) -> list[Incident]:
        return list(self._incidents.values())

    def get(self, id_: str) -> Incident | None:
        return self._incidents.get(id_)

    async def swap(self, before: Incident | None, after: Incident | None) -> bool:
        if before is not None and self.get(before.id) != before:
            return False
        if after is not None:
            self._incidents[after.id] = after
        elif before is not None:
            del self._incidents[before.id]
        return True

    def drop_untold(self) -> None:
        """A voter that reached no receiver either was cut off itself, and the leader has told of that."""
        told = (each for each in self.all() if any(to.is_sent or to.is_resolution for to in each.deliveries.values()))
        self._incidents = {each.id: each for each in told}
