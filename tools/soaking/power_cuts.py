"""Cut the power at random moments of pushes, pulls, builds, deploys, moves, restores and backups.

After each cut the hosts boot, and nobody repairs anything. Every service must return, every operation must come to an
end, and everything that was acknowledged must be there. An operation that fails before its cut is a violation too, so
damage that only a later release meets is found as well.

The seed fixes the operations, their victims, and the share of each operation's usual duration that precedes its cut.
"""

import json
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack, contextmanager, suppress
from http.client import HTTPException
from itertools import count, cycle, islice
from math import inf
from random import Random
from threading import Event
from typing import Any, NamedTuple

from lab.cluster import Agent, ApiFailure, Cluster, NotYet, eventually, fetch_body
from lab.hosts import NamespaceHost
from lab.image_layouts import Layout, find_unreadable, write_layout
from lab.ledger import DATA, Ledger
from lab.projects import NOTES_PORT, NotesProject
from lab.volumes import Volume, boot
from soaking.timeline import Timeline, Violation

WITHIN_S = 90.0
POLL_S = 0.2
SHARES = (0.1, 1.3)
"""The cut comes after this share of the usual duration, or as soon as the operation has been acknowledged."""
ALL_HOSTS_SHARE = 0.5
BALLAST_MB = 8
SITE_PORT, DATABASE_PORT = 8080, 6001
SNAPSHOT_SLACK_S = 2.0
"""A restore point may lack the commits from this long before its time."""


class Interrupted(Exception):
    """The power was cut before the operation had ended."""


class Session(NamedTuple):
    """The user's side of one operation."""

    agent: Agent
    is_cut: Event

    def wait_for(self, what: str, condition: Callable[[], Any]) -> Any:
        def check() -> Any:
            if self.is_cut.is_set():
                raise Interrupted
            return condition()

        return eventually(what, check, WITHIN_S, POLL_S / 4)

    def wait_for_deployment(self, stack: str, number: int) -> None:
        def find_outcome() -> dict[str, Any] | None:
            deployment: dict[str, Any] = self.agent.get(f"/v1/stacks/{stack}/deployments/{number}")
            return deployment if deployment["ended_at"] else None

        deployment = self.wait_for(f"deployment {number} of {stack} ends", find_outcome)
        assert deployment["status"] == "healthy", deployment


Operation = Callable[[Session], None]


class Workload:
    """Something that users change, with a record of the changes that swarmlet has acknowledged."""

    def __init__(self, lab: Cluster) -> None:
        self._cluster = lab

    def list_operations(self) -> list[Operation]:
        """Return the operations, in an order in which they work on a new cluster."""
        raise NotImplementedError

    @contextmanager
    def in_use(self) -> Iterator[None]:
        """Prepare an operation, and run clients during the block."""
        yield

    def verify(self) -> None:
        """Wait until the workload has returned, and raise `AssertionError` if it has lost something."""
        raise NotImplementedError

    def _wait_until_healthy(self, stack: str) -> list[dict[str, Any]]:
        """Wait until a stack is healthy and its deployments have ended, and return them, the newest first."""
        agent = self._cluster.agents[0]

        def find_deployments() -> list[dict[str, Any]]:
            deployments = list(agent.get(f"/v1/stacks/{stack}/deployments?consistency=linearizable")["items"])
            view = agent.get(f"/v1/stacks/{stack}")
            states = [(service["name"], service["state"], service["problem"]) for service in view["services"]]
            if view["state"] != "healthy" or not all(deployment["ended_at"] for deployment in deployments):
                raise NotYet(states, deployments[0])
            return deployments

        return list(eventually(f"{stack} is healthy", find_deployments, WITHIN_S, POLL_S))

    def _wait_until_served(self, port: int, path: str, versions: Sequence[str]) -> None:
        def is_served() -> bool:
            bodies = [fetch_body(address, port, path) for address in self._cluster.addresses]
            if not all(body.split() and body.split()[-1] in versions for body in bodies):
                raise NotYet(bodies)
            return True

        eventually(f"port {port} serves one of {versions} at {path}", is_served, WITHIN_S, POLL_S)


class Registry(Workload):
    """Pushed images and secrets. Each version has one of both."""

    def __init__(self, lab: Cluster) -> None:
        super().__init__(lab)
        self._numbers = count(1)
        self._secrets: set[str] = set()
        self._images: dict[str, Layout] = {}

    def list_operations(self) -> list[Operation]:
        return [self.push]

    def push(self, session: Session) -> None:
        self.publish(session)

    def publish(self, session: Session) -> str:
        """Create a new version's secret and push its image, and return the version."""
        version = f"v{next(self._numbers)}"
        layout = write_layout(self._cluster.workspace.path / "layouts" / version, version, BALLAST_MB)
        session.agent.cli("secret", "create", version, "--stack=site", f"--command=printf {version}")
        self._secrets.add(version)
        session.agent.cli("image", "push", str(layout.path), f"site/web:{version}")
        self._images[f"site/web:{version}"] = layout
        return version

    def verify(self) -> None:
        agents = self._cluster.agents
        secrets = agents[0].get("/v1/secrets?consistency=linearizable")["items"]
        lost_secrets = self._secrets - {secret["name"] for secret in secrets}
        assert not lost_secrets, f"acknowledged secrets are lost: {lost_secrets}"
        for agent, (name, layout) in zip(cycle(agents), self._images.items()):
            agent.get("/v1/status?consistency=linearizable")
            problems = find_unreadable(agent, name, layout)
            assert not problems, f"an acknowledged image is lost: {problems}"


class Site(Workload):
    """A web server on every host, which runs a pushed image and serves its secret."""

    def __init__(self, lab: Cluster, registry: Registry) -> None:
        super().__init__(lab)
        self._registry = registry
        self._next_version = ""
        self._versions: list[str] = []
        """The last version that was reported healthy, and later ones whose deployment was interrupted."""

    def list_operations(self) -> list[Operation]:
        return [self.pull]

    @contextmanager
    def in_use(self) -> Iterator[None]:
        self._next_version = self._registry.publish(Session(self._cluster.agents[0], Event()))
        yield

    def pull(self, session: Session) -> None:
        version = self._next_version
        web = {
            "image": f"swarmlet.internal/site/web:{version}",
            "command": ["sh", "-c", "cat /run/secrets/word >/www/word; exec web"],
            "secrets": [{"source": version, "target": "word"}],
            "ports": [f"{SITE_PORT}:8080"],
            "stop_grace_period": "0s",
            "deploy": {"mode": "global", "update_config": {"parallelism": 0}},
        }
        compose = {"services": {"web": web}, "secrets": {version: {"external": True}}}
        self._versions.append(version)
        reply = self._cluster.deploy("site", json.dumps(compose), session.agent)
        session.wait_for_deployment("site", reply["deployment"])
        self._versions = [version]

    def verify(self) -> None:
        self._wait_until_healthy("site")
        for path in ("/", "/word"):
            self._wait_until_served(SITE_PORT, path, self._versions)


class Builds(Workload):
    """A service whose image a node builds."""

    def __init__(self, lab: Cluster) -> None:
        super().__init__(lab)
        self._project = NotesProject(lab, has_volume=True)
        self._numbers = count(1)
        self._versions: list[str] = []

    def list_operations(self) -> list[Operation]:
        return [self.build]

    def build(self, session: Session) -> None:
        version = f"v{next(self._numbers)}"
        self._project.edit(version)
        self._versions.append(version)
        self._project.deploy("--remote", agent=session.agent)
        self._versions = [version]

    def verify(self) -> None:
        self._wait_until_healthy(self._project.stack)
        self._wait_until_served(NOTES_PORT, "/", self._versions)


class Database(Workload):
    """PostgreSQL on a volume without replicas, which may lose a commit only to a restore."""

    def __init__(self, lab: Cluster) -> None:
        super().__init__(lab)
        self._ledger, self._volume = Ledger(lab, DATABASE_PORT), Volume(lab, "shop_data")
        self._numbers = count(1)
        self._deployment = 0
        """The newest deployment that was accepted."""
        self._new_primary: Agent | None = None
        self._new_backup = ""
        self._undone: list[tuple[float, float]] = []
        self._undone_row = 0
        """A row that an acknowledged restore has removed."""

    def list_operations(self) -> list[Operation]:
        moves = [self.move] if len(self._cluster.agents) > 1 else []
        return [self.deploy, self.restore, self.backup, *moves]

    @contextmanager
    def in_use(self) -> Iterator[None]:
        if not self._deployment:
            self._create()
        with self._ledger.writing():
            yield

    def _create(self) -> None:
        agent = self._cluster.agents[0]
        self.deploy(Session(agent, Event()))
        self._ledger.create()
        assert isinstance(agent.host, NamespaceHost)
        (agent.host.srv / "backups").mkdir()
        agent.cli("backup", "repository", "set", "vault", "nodes" if self._cluster.agents[1:] else "/srv/backups")

    def deploy(self, session: Session) -> None:
        service = self._ledger.service(f"data:{DATA}", version=next(self._numbers))
        compose = {"services": {"db": service}, "volumes": {"data": {}}}
        self._deployment = self._cluster.deploy("shop", json.dumps(compose), session.agent)["deployment"]
        session.wait_for_deployment("shop", self._deployment)

    def restore(self, session: Session) -> None:
        points = session.agent.get("/v1/stacks/shop/timeline")["items"]
        point = next(point for point in points if point["kind"] != "replaced" and not point["unavailable"])
        since = point["taken_at"] - SNAPSHOT_SLACK_S
        newest_row = max(list(self._ledger.commits))
        self._undone = [(since, inf)]
        reply = session.agent.request("POST", "/v1/stacks/shop/restore", {"id": point["id"], "again": True})
        self._deployment = reply["number"]
        session.wait_for_deployment("shop", self._deployment)
        self._undone, self._undone_row = [(since, time.time())], newest_row

    def backup(self, session: Session) -> None:
        session.agent.cli("backup", "shop", "--repository=vault")
        self._new_backup = session.agent.get("/v1/stack-backups/shop")["sets"][-1]["id"]

    def move(self, session: Session) -> None:
        agents = self._cluster.agents
        target = agents[agents.index(self._volume.primary()) - 1]
        started = self._volume.start_move(target, session.agent)

        def has_ended() -> bool:
            operation = session.agent.get(f"/v1/volumes/{self._volume.name}")["operation"]
            return bool(operation and operation["id"] == started and operation["is_finished"])

        session.wait_for("the move ends", has_ended)
        assert self._volume.primary(session.agent) is target, self._volume.inspect(session.agent)
        self._new_primary = target

    def verify(self) -> None:
        primary = self._volume.wait_until_settled()
        assert self._new_primary in (None, primary), f"an acknowledged move is undone: the data is on {primary.name}"
        newest = self._wait_until_healthy("shop")[0]
        assert newest["number"] >= self._deployment, f"the accepted deployment {self._deployment} is lost"
        self._ledger.verify(self._undone)
        undone_rows = self._ledger.query(f"SELECT number FROM ledger WHERE number = {self._undone_row}")
        assert not undone_rows, "an acknowledged restore is undone"
        self._verify_backup()
        self._new_primary, self._new_backup, self._undone, self._undone_row = None, "", [], 0

    def _verify_backup(self) -> None:
        agent = self._cluster.agents[0]

        def is_idle() -> bool:
            return agent.get("/v1/stack-backups/shop")["state"] not in ("requested", "running", "testing")

        eventually("no backup runs", is_idle, WITHIN_S, POLL_S)
        if self._new_backup:
            file = self._cluster.workspace.path / f"backup-{self._new_backup}"
            # restic checks the hash of everything that it reads.
            agent.cli("backup", "download", self._volume.name, str(file), f"--backup={self._new_backup}")
            file.unlink()


def list_workloads(lab: Cluster) -> list[Workload]:
    registry = Registry(lab)
    return [registry, Site(lab, registry), Builds(lab), Database(lab)]


class PowerCuts:
    """A series of cuts on a started cluster. Its methods raise `Violation`."""

    def __init__(self, lab: Cluster, workloads: Sequence[Workload], seed: int, timeline: Timeline) -> None:
        self._cluster, self._workloads, self._rng, self._timeline = lab, workloads, Random(seed), timeline
        self._owners = {operation: workload for workload in workloads for operation in workload.list_operations()}
        self._durations_s: dict[Operation, float] = {}

    def run(self, cut_count: int) -> None:
        """Run every operation undisturbed, then cut them in turn."""
        self.run_undisturbed()
        operations = self._rng.sample(list(self._owners), len(self._owners))
        counts: Counter[str] = Counter()
        for operation in islice(cycle(operations), cut_count):
            self.cut(operation, self._rng.uniform(*SHARES))
            counts[operation.__name__] += 1
        self.run_undisturbed()  # the last cuts may have left damage that only the next operation meets
        self._timeline.tell(f"{cut_count} cuts without a violation: {dict(counts)}")

    def run_undisturbed(self) -> None:
        """Run every operation once, and measure it."""
        with self._reporting_violations():
            for operation, workload in self._owners.items():
                with workload.in_use():
                    began = time.monotonic()
                    operation(Session(self._cluster.agents[0], Event()))
                    self._durations_s[operation] = time.monotonic() - began
                workload.verify()
                self._timeline.tell(f"a {operation.__name__} takes {self._durations_s[operation]:.1f} s")

    def cut(self, operation: Operation, share: float) -> None:
        """Cut the power after a share of an operation's usual duration, boot the hosts, and verify all workloads."""
        agents = self._cluster.agents
        victims = agents if self._rng.random() < ALL_HOSTS_SHARE else [self._rng.choice(agents)]
        session = Session(self._rng.choice(agents), Event())
        with self._reporting_violations(), ThreadPoolExecutor(1) as thread, ExitStack() as clients:
            clients.enter_context(self._owners[operation].in_use())
            began = time.monotonic()
            work = thread.submit(operation, session)
            is_acknowledged = bool(wait([work], share * self._durations_s[operation]).done)
            if is_acknowledged:
                work.result()
            moment = "the end" if is_acknowledged else f"{time.monotonic() - began:.1f} s"
            session.is_cut.set()
            self._cluster.cut_power(victims)
            names = ", ".join(agent.name for agent in victims)
            self._timeline.tell(f"cut of {names} at {moment} of a {operation.__name__} through {session.agent.name}")
            clients.close()
            for agent in victims:
                boot(self._cluster, agent)
            for agent in victims:
                _verify_raft_log(agent)
            self._cluster.wait_formed(WITHIN_S)
            with suppress(Interrupted, AssertionError, ApiFailure, HTTPException, OSError, RuntimeError):
                work.result()
            for workload in self._workloads:
                workload.verify()
        self._timeline.tell("everything is back")

    @contextmanager
    def _reporting_violations(self) -> Iterator[None]:
        try:
            yield
        except (AssertionError, ApiFailure, RuntimeError) as error:
            raise Violation(f"{error}\n\nTimeline:\n{self._timeline.end()}") from error


def _verify_raft_log(agent: Agent) -> None:
    """Check that a starting agent has found its log complete. Its peers could repair the log, and so hide a loss."""
    eventually(f"{agent.name} responds", lambda: agent.get("/v1/status"), WITHIN_S, POLL_S)
    assert b"log_tail_lost" not in agent.log_file.read_bytes(), f"acknowledged Raft entries of {agent.name} are lost"
