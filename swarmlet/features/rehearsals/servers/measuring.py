"""The profiles and the locks of a database server. Each call runs one client in the server's container."""

import asyncio
from collections.abc import Sequence

from swarmlet.features.databases.interface import Absent
from swarmlet.features.databases.sql import ProfileFailed
from swarmlet.features.databases.table import ENGINES
from swarmlet.features.rehearsals.core.locks import LockTracker
from swarmlet.features.rehearsals.core.profiles import DatabaseProfile, Engine, TablePlan
from swarmlet.features.rehearsals.servers.profiling import ServerProfiler
from swarmlet.features.rehearsals.servers.session import ClientExited, Execute, Session, run_client

PROFILE_TIMEOUT_S = 600.0
OBSERVATION_TIMEOUT_S = 120.0
OBSERVATION_INTERVAL_S = 0.2
TOO_SLOW = "The database did not answer in time. Rehearse again when its node is less busy."
PROFILINGS = {Engine(row.name): row.profiling for row in ENGINES.values() if not isinstance(row.profiling, Absent)}


async def profile_server(
    execute: Execute, engine: Engine, directory: str, plans: Sequence[TablePlan]
) -> list[DatabaseProfile]:
    """Profile the server on a data directory in a container. Raises `ServerNotRunning` and `ProfileFailed`."""
    profiling = PROFILINGS[engine]

    async def profile(session: Session) -> list[DatabaseProfile]:
        return await ServerProfiler(session, engine, profiling.dialect, plans).profile()

    try:
        async with asyncio.timeout(PROFILE_TIMEOUT_S):
            return await run_client(execute, profiling, (directory,), profile)
    except TimeoutError:
        raise ProfileFailed(TOO_SLOW) from None


async def watch_locks(execute: Execute, engine: Engine, directory: str, tracker: LockTracker) -> None:
    """Feed a tracker (one for each server) until cancelled, or return once the server has gone away.

    Call it again with the same tracker after a restart. Raises `ServerNotRunning` and `ProfileFailed`.
    """
    profiling = PROFILINGS[engine]
    loop = asyncio.get_running_loop()

    async def watch(session: Session) -> None:
        probe = profiling.create_probe(session)
        async with asyncio.timeout(OBSERVATION_TIMEOUT_S):
            await probe.prepare()
        while True:
            async with asyncio.timeout(OBSERVATION_TIMEOUT_S):
                locks = await probe.observe()
            tracker.observe(loop.time(), locks)
            await asyncio.sleep(OBSERVATION_INTERVAL_S)

    try:
        await run_client(execute, profiling, (directory, *profiling.probe_options), watch)
    except ClientExited as error:
        if not profiling.means_shutdown(error.code):
            raise
    except TimeoutError:
        raise ProfileFailed(TOO_SLOW) from None
    finally:
        tracker.interrupt()
