"""One Envoy process: its directory, configuration files, logs and admin API.

- The files contain private keys, so they are kept in memory (/dev/shm), in a directory that only its owner can enter
  and that it keeps locked. The next owner on this host removes unlocked directories.
- Envoy exits with its parent process, since it would receive no more endpoint updates.
- Files are replaced atomically, and count as applied once Envoy reports their version.
"""

import asyncio
import fcntl
import json
import os
import shutil
import tempfile
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from itertools import count
from pathlib import Path
from subprocess import PIPE
from urllib.parse import urlencode

import structlog
from envoy import get_envoy_path

from swarmlet._util.atomic_file import write_atomically
from swarmlet._util.child_process import ChildProcess, start_child
from swarmlet.errors import SwarmletError
from swarmlet.network.ingress.envoy import xds
from swarmlet.network.protocol.lifecycle import DRAIN_MAX_S
from swarmlet.network.protocol.messages import DataPlaneConfig

TMPFS_DIRECTORY = Path("/dev/shm")  # nosec B108 # for mkdtemp
PREFIX, BOOTSTRAP = "swarmlet-envoy-", "bootstrap.json"
ADMIN_TIMEOUT_S, POLL_INTERVAL_S = 30.0, 0.01
LINE_BYTES_MAX, LOGGED_CHARACTERS_MAX = 64 << 20, 300
"""Envoy's errors may quote a whole file. Only the beginning, which contains no key, is logged."""

log = structlog.get_logger()


class EnvoyConfigRejected(SwarmletError):
    """Envoy rejected a configuration and keeps the previous one."""


class EnvoyDirectory:
    """A private, locked, in-memory directory for Envoy's files."""

    def __init__(self) -> None:
        """Remove stale directories and create a new one. Raises `OSError`."""
        for other in TMPFS_DIRECTORY.glob(f"{PREFIX}*/{BOOTSTRAP}"):  # that file is only written once the lock is held
            with suppress(OSError):  # still in use, or owned by another user
                os.close(_lock_directory(other.parent))
                shutil.rmtree(other.parent)
        self.path = Path(tempfile.mkdtemp(prefix=PREFIX, dir=TMPFS_DIRECTORY))
        self._lock = _lock_directory(self.path)

    def close(self) -> None:
        """Delete the directory and release its lock."""
        shutil.rmtree(self.path, ignore_errors=True)
        os.close(self._lock)


class EnvoyProcess:
    """A running Envoy process and the client for its admin API."""

    def __init__(self, directory: Path, process: ChildProcess) -> None:
        self._directory, self.pid = directory, process.pid
        self._process = process
        self._versions, self._last_warning = count(1), ""

    @classmethod
    @asynccontextmanager
    async def launch(cls, directory: Path, setup: DataPlaneConfig) -> AsyncIterator["EnvoyProcess"]:
        """Run Envoy, initially without listeners, and kill it on exit. Raises `OSError`."""
        write_atomically(directory / BOOTSTRAP, json.dumps(xds.build_bootstrap(setup.descriptors // 3)).encode())
        for subscription in (xds.CLUSTERS, xds.LISTENERS):
            write_atomically(directory / subscription.file, xds.encode_discovery_response("0", []))
        argv = (
            *("setpriv", "--pdeathsig", "KILL", str(get_envoy_path()), "--config-path", BOOTSTRAP),
            *("--concurrency", str(setup.cores), "--disable-hot-restart", "--file-flush-interval-msec", "200"),
            *("--drain-strategy", "immediate", "--drain-time-s", str(int(DRAIN_MAX_S))),
            *("--log-level", "warn", "--log-format", "%v", "--log-format-escaped"),
        )
        async with start_child(argv, cwd=directory, stdout=PIPE, stderr=PIPE, line_bytes_max=LINE_BYTES_MAX) as process:
            yield cls(directory, process)

    async def read_access_log(self, on_line: Callable[[str], None]) -> None:
        """Call `on_line` for each line of Envoy's access log until it ends."""
        rest = ""
        while data := await self._process.stdout.read(1 << 16):
            *lines, rest = (rest + data.decode("latin-1")).split("\n")
            for line in lines:
                on_line(line)

    async def watch_stderr(self) -> None:
        """Log Envoy's warnings, and raise `ChildProcessError` when it exits."""
        async for line in self._process.stderr:
            message = line.decode(errors="replace").partition("-----BEGIN")[0].strip()[:LOGGED_CHARACTERS_MAX]
            self._last_warning = message
            log.warning("envoy_warning", problem=message)
        raise ChildProcessError(f"it exited with status {await self._process.wait()}. {self._last_warning}".strip())

    async def apply(self, subscription: xds.Subscription, resources: Sequence[xds.Message]) -> None:
        """Write an xDS file and wait until Envoy has applied it. Raises `EnvoyConfigRejected` and `OSError`."""
        version = str(next(self._versions))
        content = xds.encode_discovery_response(version, resources)
        refusals = _count_rejections(await self.stats())
        await asyncio.to_thread(write_atomically, self._directory / subscription.file, content)
        if_missing = "" if subscription.is_read_from_start else version
        async with asyncio.timeout(ADMIN_TIMEOUT_S):
            while (stats := await self.stats()).get(subscription.stat, if_missing) != version:
                if _count_rejections(stats) > refusals:
                    raise EnvoyConfigRejected(f"it rejected {subscription.file}: {self._last_warning}")
                await asyncio.sleep(POLL_INTERVAL_S)

    async def toggle_routes(self, off: Iterable[str], on: Iterable[str]) -> None:
        """Disable and enable routes by their runtime keys. Raises `OSError`.

        Uses the admin API, because checking whether a file was loaded takes Envoy 20 ms with 500 certificates.
        """
        response = await self._admin_request("POST /runtime_modify", dict.fromkeys(off, "0") | dict.fromkeys(on, ""))
        if not response.startswith("HTTP/1.1 200"):
            raise ChildProcessError(f"it failed to disable routes: {response[:LOGGED_CHARACTERS_MAX]}")

    async def wait_until_live(self) -> None:
        """Wait until Envoy's workers have started. Raises `TimeoutError`."""
        async with asyncio.timeout(ADMIN_TIMEOUT_S):
            while True:
                with suppress(FileNotFoundError, ConnectionError):
                    if (await self.stats()).get("listener_manager.workers_started") == "1":
                        return
                await asyncio.sleep(POLL_INTERVAL_S)

    async def drain(self) -> None:
        """Close the listeners, and each connection after its next response. Raises `OSError`."""
        await self._admin_request("POST /healthcheck/fail")
        await self._admin_request("POST /drain_listeners")

    async def stats(self) -> dict[str, str]:
        """Fetch Envoy's statistics by name. Raises `OSError`."""
        pairs = (line.partition(": ") for line in (await self._admin_request("GET /stats")).splitlines())
        return {name: value.strip('"') for name, _, value in pairs}

    async def _admin_request(self, request: str, form: Mapping[str, str] = {}) -> str:
        body = urlencode(form)
        fields = f"Content-Type: application/x-www-form-urlencoded\r\nContent-Length: {len(body)}\r\n"
        async with asyncio.timeout(ADMIN_TIMEOUT_S):
            reader, writer = await asyncio.open_unix_connection(str(self._directory / xds.ADMIN_SOCKET))
            try:
                writer.write(f"{request} HTTP/1.1\r\nHost: admin\r\nConnection: close\r\n{fields}\r\n{body}".encode())
                return (await reader.read(-1)).decode()
            finally:
                writer.close()


def _count_rejections(stats: dict[str, str]) -> int:
    return sum(int(value) for name, value in stats.items() if name.endswith((".update_rejected", ".update_failure")))


def _lock_directory(directory: Path) -> int:
    """Lock a directory and return the descriptor that holds the lock. Raises `OSError`."""
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        os.close(descriptor)
        raise
    return descriptor
