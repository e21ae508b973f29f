"""Notices within a minute that a repository has stopped serving a backup or a restore.

restic waits and retries for many minutes, which is right for a long transfer, but it prints nothing that tells a slow
server from a dead one. Its bytes cannot be counted either: it may run in the volume helper, and over ssh. So a second
restic asks the repository for its locks. That only informs users, and never ends the work.
"""

import asyncio
from collections.abc import Callable

from swarmlet.features.backups.core.methods import BackupFailed
from swarmlet.features.backups.restic import Restic
from swarmlet.model.volumes import RepositoryStall

PROBE_INTERVAL_S = 15.0
"""Also the delay of the first probe, so that short work needs none."""
PROBE_TIMEOUT_S = 30.0
CAUSE_CHARACTERS_MAX = 300


async def watch_repository(
    restic: Restic, repository: str, clock: Callable[[], float], report: Callable[[RepositoryStall | None], None]
) -> None:
    """Probe a repository until cancelled, and report each stall and its end. `clock` returns the Unix time."""
    stall = None
    try:
        while True:
            await asyncio.sleep(PROBE_INTERVAL_S)
            since = stall.since if stall else clock()
            cause = await _probe(restic)
            stall = None if cause is None else RepositoryStall(repository=repository, since=since, cause=cause)
            report(stall)
    finally:
        report(None)


async def _probe(restic: Restic) -> str | None:
    """Return None if the repository responds, its error if it refuses, and an empty string if it is silent."""
    try:
        async with asyncio.timeout(PROBE_TIMEOUT_S):
            await restic.probe()
    except TimeoutError:
        return ""
    except BackupFailed as error:
        return str(error)[:CAUSE_CHARACTERS_MAX]
    return None
