"""The profiles and the locks of a database server."""

from collections.abc import Sequence

from swarmlet.features.rehearsals.core.locks import LockTracker
from swarmlet.features.rehearsals.core.profiles import DatabaseProfile, Engine, TablePlan
from swarmlet.features.rehearsals.servers.session import Execute


async def profile_server(
    execute: Execute, engine: Engine, directory: str, plans: Sequence[TablePlan]
) -> list[DatabaseProfile]:
    """Profile the server on a data directory in a container. Raises only `ServerNotRunning` and `ProfileFailed`."""
    raise NotImplementedError


async def watch_locks(execute: Execute, engine: Engine, directory: str, tracker: LockTracker) -> None:
    """Feed a tracker (one for each server) until cancelled, or return once the server has gone away.

    Call it again with the same tracker after a restart. Raises `ServerNotRunning` and `ProfileFailed`.
    """
    raise NotImplementedError
