"""The possible outcomes of a server's loss. Each enumeration lists its least harmful member first."""

from enum import StrEnum


class Outage(StrEnum):
    """For how long a stack is down."""

    NONE = "none"
    TEMPORARY = "temporary"
    """The cluster starts its services on other servers."""
    UNTIL_RETURN = "until-return"
    """It waits for the server, or for a person."""


class LostWrites(StrEnum):
    """The writes that are lost if the server never returns."""

    NONE = "none"
    UNCONFIRMED = "unconfirmed"
    """The last seconds of the writes that the HTTP ingress has not acknowledged."""
    LAST_SECONDS = "last-seconds"
    SINCE_REPLICA = "since-replica"
    SINCE_BACKUP = "since-backup"
    ALL = "all"

    @property
    def is_brief(self) -> bool:
        """Whether at most some seconds of writes are lost."""
        return self in (LostWrites.NONE, LostWrites.UNCONFIRMED, LostWrites.LAST_SECONDS)


class Weakness(StrEnum):
    """The reason for an outage or a loss that a user could remove."""

    ONE_SERVER = "one-server"
    """All ready tasks of a service are on the server."""
    APART = "apart"
    """The server has the files of a database that is on another server."""
    REPLICA_BEHIND = "replica-behind"
    """No available node has a replica that is in sync."""
    MAX_LAG = "max-lag"
    """The wait for the lease exceeds the volume's `max_lag`."""
    NO_LEASE = "no-lease"
    """A task writes to a replicated volume without a lease, so it is not certain to stop."""
    NO_PLACE = "no-place"
    """The other servers lack room, or the placement rules exclude them."""
    ONE_COPY = "one-copy"
    UNREPLICABLE = "unreplicable"
    """The data is in a host path, in an external volume with one copy, or in the volume of a global service."""
    QUORUM = "quorum"
