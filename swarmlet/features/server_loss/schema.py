"""Models for the predicted loss of a server."""

from pydantic import Field

from swarmlet.api.schema import ApiModel
from swarmlet.features.server_loss.outcomes import LostWrites, Outage, Weakness


class ServerLossView(ApiModel):
    """What the sudden loss of one server would do to a stack."""

    node: str
    outage: Outage
    downtime_s: float | None
    """The time until the last replacement task is created, to which its start adds. Null if that does not happen."""
    services: list[str]
    """The services that have no ready task."""
    dependents: list[str]
    """The other services that have one of those in their `depends_on`, directly or not."""
    lost_writes: LostWrites
    data_at: float | None
    """The time of the replica or the backup that is left, if later writes are lost."""
    weakness: Weakness | None
    summary: str

    @property
    def is_survived(self) -> bool:
        """Whether the stack recovers without a person, and with its data."""
        return self.outage is not Outage.UNTIL_RETURN and self.lost_writes.is_brief


class StackLossView(ApiModel):
    """What the loss of any one server would do to a stack."""

    stack: str
    summary: str
    """The worst case, in a few sentences."""
    next_step: str = ""
    servers: list[ServerLossView] = Field(default_factory=list)
    """The servers whose loss would affect it, the worst first."""

    @property
    def line(self) -> str:
        """The summary and the next step."""
        return f"{self.summary} {self.next_step}".rstrip()

    @property
    def answer(self) -> tuple[Outage, LostWrites, Weakness | None]:
        """The worst case, without the names and times that any deploy may change."""
        if not self.servers:
            return Outage.NONE, LostWrites.NONE, None
        return self.servers[0].outage, self.servers[0].lost_writes, self.servers[0].weakness

    @property
    def survives(self) -> bool:
        """Whether the stack recovers from the loss of any one server."""
        return all(server.is_survived for server in self.servers)
