"""A PostgreSQL service, and clients that record every commit it acknowledges.

The table is created once, so a server on an empty volume rejects the clients, and a server on a stale copy loses rows.
One client writes through each host, including hosts that are cut off from their peers. Servers are counted in `/proc`,
independently of swarmlet's reports.
"""

import contextlib
import os
import select
import subprocess
import threading
import time
from collections.abc import Iterable, Iterator
from itertools import count, pairwise
from pathlib import Path
from typing import Any, NamedTuple

from lab.cluster import Cluster, NotYet, eventually

IMAGE = "docker.io/library/postgres:17"
DATA = "/var/lib/postgresql/data"
PASSWORD = "ledger-password"
COMMIT_PAUSE_S = 0.1
RECONNECT_PAUSE_S = 0.25
RESPONSE_TIMEOUT_S = 2.0
"""A client then reconnects. Its commit may have succeeded, but does not count as acknowledged."""
FENCE_AFTER_RESUME_S = 1.0
"""Nothing can end a process of a suspended host. Its lease guard must do so this soon after the host has resumed."""
COUNT_SERVERS_EVERY_S = 0.2
AVAILABLE_WITHIN_S = 120.0
QUERY_TIMEOUT_S = 600.0


class Commit(NamedTuple):
    """When a commit was sent and acknowledged, in Unix time."""

    sent_at: float
    acknowledged_at: float


class LedgerViolation(AssertionError):
    """The database was empty, lost a commit or ran twice."""


class Ledger:
    """One database, published on a port of all hosts."""

    def __init__(self, cluster: Cluster, port: int) -> None:
        self.cluster, self.port = cluster, port
        self.commits: dict[int, Commit] = {}
        self._server_name = f"{cluster.workspace.path.name}-{port}"
        self._numbers = count(1)
        self._violations: set[str] = set()

    def service(self, *volumes: str, version: object = 1, **keys: Any) -> dict[str, Any]:
        """Return the Compose service. A new `version` causes a rollout."""
        return {
            "image": IMAGE,
            "command": ["postgres", "-c", f"cluster_name={self._server_name}"],
            "environment": {"POSTGRES_PASSWORD": PASSWORD, "VERSION": str(version)},
            "ports": [f"{self.port}:5432"],
            "volumes": list(volumes),
            **keys,
        }

    def create(self) -> None:
        """Create the table in a new database, with its first row."""
        self.query("CREATE TABLE IF NOT EXISTS ledger (number bigint PRIMARY KEY)")
        for host in self.cluster.hosts:
            host.sync()  # unlike the public image, the lab's does not sync a new database
        self.commit()

    def query(self, statement: str) -> str:
        """Run an idempotent statement through any host, waiting for the database if necessary."""

        def attempt() -> list[str]:
            errors = []
            for agent in self.cluster.alive():
                argv = [*self._psql(agent.host.address), "--command", statement]
                done = subprocess.run(argv, capture_output=True, text=True, timeout=QUERY_TIMEOUT_S, check=False)
                if done.returncode == 0:
                    return [done.stdout.strip()]
                if '"ledger" does not exist' in done.stderr:
                    raise LedgerViolation(f"the database on port {self.port} is empty")
                errors.append(done.stderr.strip())
            raise NotYet(*errors)

        (output,) = eventually(f"port {self.port} serves a query", attempt, AVAILABLE_WITHIN_S, RECONNECT_PAUSE_S)
        return str(output)

    def commit(self) -> None:
        """Commit one row."""
        number, sent_at = next(self._numbers), time.time()
        self.query(f"INSERT INTO ledger VALUES ({number}) ON CONFLICT DO NOTHING")
        self.commits[number] = Commit(sent_at, time.time())

    @contextlib.contextmanager
    def writing(self) -> Iterator[None]:
        """Commit through every host and count the servers during the block."""
        stop = threading.Event()
        threads = [threading.Thread(target=self._write, args=(address, stop)) for address in self.cluster.addresses]
        threads.append(threading.Thread(target=self._watch_servers, args=(stop,)))
        for thread in threads:
            thread.start()
        try:
            self.wait_for_commit()
            yield
        finally:
            stop.set()
            for thread in threads:
                thread.join()

    def wait_for_commit(self) -> float:
        """Wait until a client's commit that is sent from now on is acknowledged, and return when that happened."""
        now = time.time()

        def find() -> float | None:
            self._raise_violations()
            return min((last for first, last in list(self.commits.values()) if first > now), default=None)

        return float(eventually(f"port {self.port} accepts a commit", find, AVAILABLE_WITHIN_S, COMMIT_PAUSE_S))

    def verify(self, windows: Iterable[tuple[float, float]] = ()) -> list[Commit]:
        """Check that every acknowledged commit is in the table, then commit again, so that this copy is the newest.

        Commits in one of the `windows` (since, until) may be missing. They are returned, and no longer expected.
        """
        expected, windows = dict(self.commits), list(windows)
        missing = expected.keys() - set(map(int, self.query("SELECT number FROM ledger").split()))
        lost = [expected[number] for number in sorted(missing)]
        unreported = [
            commit
            for commit in lost
            if not any(since <= commit.acknowledged_at and commit.sent_at <= until for since, until in windows)
        ]
        if unreported:
            self._violations.add(
                f"{len(unreported)} of {len(expected)} acknowledged commits are lost, from "
                f"{unreported[0].sent_at:.2f} to {unreported[-1].acknowledged_at:.2f}; reported windows: {windows}"
            )
        self._raise_violations()
        for number in missing:
            del self.commits[number]
        self.commit()
        return lost

    def longest_outage_s(self, since: float) -> float:
        """Return the longest interval between two acknowledgements after a Unix time."""
        times = sorted(commit.acknowledged_at for commit in list(self.commits.values()))
        return max(later - earlier for earlier, later in pairwise(times) if later > since)

    def servers(self) -> set[str]:
        """Return the PID namespace of each container in which this database runs."""
        # Two passes: a single one could see a server that then exits, and later its successor.
        found = {process: namespace for process in Path("/proc").glob("[0-9]*") if (namespace := self._server(process))}
        return {namespace for process, namespace in found.items() if self._server(process)}

    def _server(self, process: Path) -> str | None:
        with contextlib.suppress(OSError):
            command = (process / "cmdline").read_bytes()
            if command.startswith(b"postgres") and self._server_name.encode() in command:
                return None if _belongs_to_copy(process) else str((process / "ns/pid").readlink())
        return None

    def _watch_servers(self, stop: threading.Event) -> None:
        excused_until: dict[str, float] = {}
        while not stop.wait(COUNT_SERVERS_EVERY_S):
            now = time.monotonic()
            for process in Path("/proc").glob("[0-9]*"):
                if (namespace := self._server(process)) and _is_stopped(process):
                    excused_until[namespace] = now + FENCE_AFTER_RESUME_S
            if sum(excused_until.get(namespace, 0) < now for namespace in self.servers()) > 1:
                self._violations.add(f"two servers ran at once at {time.strftime('%T')}")

    def _raise_violations(self) -> None:
        if self._violations:
            raise LedgerViolation(f"the database on port {self.port}: {'; '.join(sorted(self._violations))}")

    def _write(self, address: str, stop: threading.Event) -> None:
        pipes: dict[str, Any] = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        while not stop.is_set():
            with subprocess.Popen(self._psql(address), bufsize=0, **pipes) as client:
                with contextlib.suppress(BrokenPipeError):
                    while self._commit_through(client) and not stop.wait(COMMIT_PAUSE_S):
                        pass
                client.kill()
            stop.wait(RECONNECT_PAUSE_S)

    def _commit_through(self, client: subprocess.Popen[bytes]) -> bool:
        assert client.stdin is not None and client.stdout is not None
        number, sent_at = next(self._numbers), time.time()
        client.stdin.write(f"INSERT INTO ledger VALUES ({number}) RETURNING number;\n".encode())
        if not select.select([client.stdout], [], [], RESPONSE_TIMEOUT_S)[0]:
            return False
        response = os.read(client.stdout.fileno(), 4096)
        if b'"ledger" does not exist' in response:
            self._violations.add("a server ran on an empty volume")
        if response.strip() != str(number).encode():
            return False
        self.commits[number] = Commit(sent_at, time.time())
        return True

    def _psql(self, address: str) -> list[str]:
        # Debian's /usr/bin/psql is a Perl wrapper, which would triple the cost of reconnecting.
        program = max(Path("/usr/lib/postgresql").glob("*/bin/psql"), default=Path("psql"))
        server = f"host={address} port={self.port} user=postgres password={PASSWORD} connect_timeout=2 sslmode=disable"
        return [str(program), "--no-psqlrc", "--no-align", "--tuples-only", "--quiet", "--set=ON_ERROR_STOP=1", server]


def _is_stopped(process: Path) -> bool:
    with contextlib.suppress(OSError):
        return (process / "stat").read_text().rpartition(") ")[2].startswith("T")
    return False


def _belongs_to_copy(process: Path) -> bool:
    """Return whether a process runs in the container of a test restore or a clone, or in one that loads a dump."""
    if (process / "oom_score_adj").read_text().strip() == "1000":  # copies give way to production
        return True
    while process.name != "0" and (process / "comm").read_text() != "conmon\n":
        process = process.with_name((process / "stat").read_text().rpartition(")")[2].split()[1])
    return b"swarmlet-restore-" in (process / "cmdline").read_bytes()
