"""The profiles and the locks of a database server. Each call runs one client in the server's container."""

import asyncio
from collections.abc import Sequence

from swarmlet.features.databases.engines import logins
from swarmlet.features.databases.engines.lock_probes import MysqlProbe, PostgresqlProbe
from swarmlet.features.databases.sql import ProfileFailed
from swarmlet.features.rehearsals.core.locks import LockTracker
from swarmlet.features.rehearsals.core.profiles import DatabaseProfile, Engine, TablePlan
from swarmlet.features.rehearsals.servers.profiling import ServerProfiler
from swarmlet.features.rehearsals.servers.session import ClientExited, Execute, Session, run_client

PROFILE_TIMEOUT_S = 600.0
OBSERVATION_TIMEOUT_S = 120.0
OBSERVATION_INTERVAL_S = 0.2
LOGIN_SCRIPTS = {Engine.POSTGRESQL: logins.POSTGRESQL, Engine.MYSQL: logins.MYSQL}
SHUTDOWN_CODES = ("", "57P01", "57P02", "57P03")
TOO_SLOW = "The database did not answer in time. Rehearse again when its node is less busy."


async def profile_server(
    execute: Execute, engine: Engine, directory: str, plans: Sequence[TablePlan]
) -> list[DatabaseProfile]:
    """Profile the server on a data directory in a container. Raises `ServerNotRunning` and `ProfileFailed`."""
    command = ("sh", "-c", LOGIN_SCRIPTS[engine], "swarmlet", directory)
    try:
        async with asyncio.timeout(PROFILE_TIMEOUT_S):
            return await run_client(execute, command, lambda session: ServerProfiler(session, engine, plans).profile())
    except TimeoutError:
        raise ProfileFailed(TOO_SLOW) from None


async def watch_locks(execute: Execute, engine: Engine, directory: str, tracker: LockTracker) -> None:
    """Feed a tracker (one for each server) until cancelled, or return once the server has gone away.

    Call it again with the same tracker after a restart. Raises `ServerNotRunning` and `ProfileFailed`.
    """
    loop = asyncio.get_running_loop()

    async def watch(session: Session) -> None:
        probe = PostgresqlProbe(session) if engine is Engine.POSTGRESQL else MysqlProbe(session)
        async with asyncio.timeout(OBSERVATION_TIMEOUT_S):
            await probe.prepare()
        while True:
            async with asyncio.timeout(OBSERVATION_TIMEOUT_S):
                locks = await probe.observe()
            tracker.observe(loop.time(), locks)
            await asyncio.sleep(OBSERVATION_INTERVAL_S)

    # MySQL's probes are meant to fail, so its client must carry on after errors, and no error explains its exit.
    options = ("--force",) if engine is Engine.MYSQL else ()
    try:
        await run_client(execute, ("sh", "-c", LOGIN_SCRIPTS[engine], "swarmlet", directory, *options), watch)
    except ClientExited as error:
        if engine is Engine.POSTGRESQL and error.code not in SHUTDOWN_CODES:
            raise
    except TimeoutError:
        raise ProfileFailed(TOO_SLOW) from None
    finally:
        tracker.interrupt()
