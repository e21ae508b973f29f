"""Look at host paths without letting a hung file system block the agent, and report them to the leader.

A call on an unreachable NFS mount may never return. Each path therefore gets at most one thread, which is not in the
event loop's pool and does not delay the agent's exit. A path that does not respond is unknown, never absent.
"""

import asyncio
import os
import threading
from collections.abc import Callable
from contextlib import suppress
from enum import Enum, auto
from pathlib import Path

from swarmlet._util import strict_paths
from swarmlet._util.waiting import ChangeSignal, subscribe_to_signals, wait_for_event
from swarmlet.model.host_devices import LISTED_DIRECTORIES, LISTED_PATHS_MAX, UNLISTED_PATTERN
from swarmlet.model.observed import HostPathReport
from swarmlet.model.state import ClusterState
from swarmlet.model.volume_claims import unassigned_host_paths

PROBE_TIMEOUT_S = 2.0
THREADS_MAX = 256
REPORT_INTERVAL_S = 5.0
"""How often devices are listed, and paths are looked at again while the leader has not chosen their node."""
PAUSE_S = 0.1
"""The shortest time between two reports, which bounds the work during a large deploy."""


class PathState(Enum):
    """What is at a host path."""

    MISSING = auto()
    EMPTY = auto()
    HAS_CONTENT = auto()
    """A directory with entries, another kind of file, or a path that the agent may not read."""
    UNKNOWN = auto()


def read_path_state(path: str) -> PathState:
    """Return what is at a path. Blocks, possibly forever."""
    try:
        with os.scandir(path) as entries:
            return PathState.HAS_CONTENT if any(entries) else PathState.EMPTY
    except FileNotFoundError:
        return PathState.MISSING
    except NotADirectoryError:
        return _read_file_state(path)
    except PermissionError:
        return PathState.HAS_CONTENT
    except (OSError, ValueError):
        return PathState.UNKNOWN


def _read_file_state(path: str) -> PathState:
    """Return the state of a path that is not a directory: it is a file, or it lies below one."""
    try:
        return PathState.HAS_CONTENT if strict_paths.lexists(Path(path)) else PathState.MISSING
    except OSError:
        return PathState.UNKNOWN


def list_devices(root: str = "") -> list[str]:
    """List the devices below `root`, in the form of `model.host_devices`. They are in memory, so this cannot hang."""
    paths: list[str] = []
    for directory in LISTED_DIRECTORIES:
        try:
            entries = [f"{directory}/{name}" for name in os.listdir(root + directory)]  # noqa: PTH208
        except OSError:
            continue
        # A name that is not UTF-8 cannot be sent, and no Compose file can name it.
        entries = [entry for entry in entries if entry.isprintable() and not UNLISTED_PATTERN.match(entry)]
        if len(paths) + len(entries) < LISTED_PATHS_MAX:
            paths += [f"{directory}/", *sorted(entries)]
    return paths


class HostPathProber:
    """Reads the state of host paths, with a deadline."""

    def __init__(self, read: Callable[[str], PathState], timeout_s: float = PROBE_TIMEOUT_S) -> None:
        self._read = read
        self._timeout_s = timeout_s
        self._pending: dict[str, asyncio.Future[PathState]] = {}

    async def probe(self, path: str) -> PathState:
        """Return what is at a path, or UNKNOWN if its file system does not respond in time."""
        # Callers share one thread per path. That thread removes the path from `_pending` when it has a result.
        if path not in self._pending:
            if len(self._pending) >= THREADS_MAX:
                return PathState.UNKNOWN
            loop = asyncio.get_running_loop()
            # The call may never return, so it must neither occupy the loop's thread pool nor delay the agent's exit.
            threading.Thread(target=self._run, args=(path, loop), name="host-path", daemon=True).start()
            self._pending[path] = loop.create_future()
        result = self._pending[path]
        await asyncio.wait([result], timeout=self._timeout_s)
        return result.result() if result.done() else PathState.UNKNOWN

    async def report(
        self,
        state: Callable[[], ClusterState],
        changed: ChangeSignal,
        publish: Callable[[HostPathReport | None], None],
        read_devices: Callable[[], list[str]] = list_devices,
    ) -> None:
        """Publish this node's devices, and whether each host path without a node has content here, until cancelled."""
        published: dict[str, bool] = {}
        with subscribe_to_signals(changed) as woken:
            while True:
                woken.clear()
                paths = sorted(unassigned_host_paths(state()))
                states = await asyncio.gather(*map(self.probe, paths))
                has_content = dict.fromkeys(read_devices(), True)
                for path, path_state in zip(paths, states, strict=True):
                    if path_state is not PathState.UNKNOWN:
                        has_content[path] = path_state is PathState.HAS_CONTENT
                if has_content != published:
                    published = has_content
                    publish(HostPathReport(has_content=has_content) if has_content else None)

                await asyncio.sleep(PAUSE_S)
                await wait_for_event(woken, REPORT_INTERVAL_S)

    def _run(self, path: str, loop: asyncio.AbstractEventLoop) -> None:
        """Read a path's state in its own thread, and pass the result to the event loop."""
        path_state = self._read(path)
        with suppress(RuntimeError):  # the loop has been closed
            loop.call_soon_threadsafe(lambda: self._pending.pop(path).set_result(path_state))
