"""Keeps an Envoy running, and its configuration equal to what the ingress knows.

Rules:
- Make before break: Envoy hears of a cluster before a route leads there, and loses it after none does any more.
- An Envoy that ends or hangs is started again. A configuration that it refuses is offered again. `problem` tells both.
- A successor's Envoy listens beside this one (SO_REUSEPORT) before this one drains.
"""

import asyncio
import time
from contextlib import closing, suppress
from typing import TYPE_CHECKING

import structlog

from swarmlet.backoff import Backoff
from swarmlet.model.ids import Address, TaskId
from swarmlet.traffic.ingress.access_log import LoggedRequest
from swarmlet.traffic.ingress.envoy import xds
from swarmlet.traffic.ingress.envoy.clusters import cluster, cluster_name, embedded_clusters
from swarmlet.traffic.ingress.envoy.listeners import LogLine, can_show, listeners
from swarmlet.traffic.ingress.envoy.process import EnvoyDirectory, EnvoyProcess, EnvoyRefuses
from swarmlet.traffic.ingress.envoy.routes import direct_endpoints, route_configuration, route_key
from swarmlet.traffic.ingress.envoy.sockets import EnvoySockets
from swarmlet.traffic.ingress.exchange import CLIENT_GONE
from swarmlet.traffic.ingress.rules import Rule
from swarmlet.traffic.ingress.serving import ServedRule
from swarmlet.traffic.messages import Setup
from swarmlet.traffic.table import PortProblem, PublishedAddress

if TYPE_CHECKING:
    from swarmlet.traffic.ingress.engine import Ingress

RESTARTS, OFFERS = Backoff(first_s=0.1, longest_s=30.0), Backoff(first_s=0.1, longest_s=10.0)
LOOK_EVERY_S = 1.0

log = structlog.get_logger()


class EnvoyFront:
    def __init__(self, ingress: "Ingress", setup: Setup) -> None:
        self._ingress, self._setup = ingress, setup
        self.problem, self.connections = "", 0
        """`connections`: of clients, while it drains."""
        self.settled = asyncio.Event()
        """Envoy follows all that the ingress knows, or `problem` says why not."""
        self._changed, self._is_leaving = asyncio.Event(), False
        self._clusters: dict[str, xds.Message] = {}
        self._routed: dict[str, dict[Rule, bool]] = {}
        """By scheme: what Envoy's routes were made from."""
        self._listening: object = None
        """What its listeners were made from."""
        self._served: dict[str, ServedRule] = {}
        ingress.scope.spawn(self._supervise())

    async def wait_until_it_serves(self) -> None:
        """Or until it waits for a port. Raises `ChildProcessError` where Envoy does not run."""
        await self.settled.wait()
        if not self._routed and self.problem:
            raise ChildProcessError(self.problem)

    def port_problems(self) -> tuple[PortProblem, ...]:
        """While Envoy may not listen. A floating address leaves such a node."""
        ports = (self._setup.http_port, self._setup.https_port) if self.problem and self._listening is None else ()
        return tuple(PortProblem(PublishedAddress("", port), self.problem) for port in ports if port)

    def note_change(self) -> None:
        self.settled.clear()
        self._changed.set()

    def stop_accepting(self) -> None:
        if not self._is_leaving:
            self._is_leaving = True
            self.connections = 1  # until Envoy has said how many it has
            self._changed.set()

    async def _supervise(self) -> None:
        failures = 0
        while not self._is_leaving:
            begun = time.monotonic()
            try:
                await self._run()
            except* OSError as errors:
                self._tell(str(errors.exceptions[0]) or "it does not answer")
            except* Exception:
                log.exception("envoy_front_failed")
                self._tell("the log of this node has the details")
            failures = 1 if time.monotonic() > begun + RESTARTS.longest_s else failures + 1
            await asyncio.sleep(RESTARTS.delay_s(failures))
        self.connections = 0

    async def _run(self) -> None:
        """One Envoy, until it fails."""
        self._clusters, self._routed, self._listening = {}, {}, None
        with closing(EnvoyDirectory()) as directory, closing(EnvoySockets(self._ingress, directory.path)) as sockets:
            async with EnvoyProcess.started(directory.path, self._setup) as envoy, asyncio.TaskGroup() as tasks:
                tasks.create_task(envoy.watch())
                tasks.create_task(envoy.read_access_log(self._count))
                await envoy.wait_until_live()
                log.info("envoy_started", pid=envoy.pid)
                await self._follow(envoy, sockets)
                await envoy.drain()
                while True:
                    self.connections = int((await envoy.stats()).get("http.ingress.downstream_cx_active", 0))
                    await asyncio.sleep(LOOK_EVERY_S)

    async def _follow(self, envoy: EnvoyProcess, sockets: EnvoySockets) -> None:
        refusals = 0
        while not self._is_leaving:
            self._changed.clear()
            try:
                await self._configure(envoy, sockets)
            except EnvoyRefuses as error:
                refusals += 1
                self._tell(str(error))
                await self._wait_for_change(OFFERS.delay_s(refusals))
                continue
            refusals, told = 0, self._ingress.certificates.told
            unshown = ", ".join(host for host, each in told.items() if not can_show(each.pem))
            self.problem = unshown and f"Envoy can't show the certificate of {unshown}: import one by RSA or ECDSA"
            while not self._changed.is_set():
                self.settled.set()
                await envoy.stats()  # raises where it hangs
                await self._wait_for_change(LOOK_EVERY_S)

    async def _wait_for_change(self, limit_s: float) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(limit_s):
                await self._changed.wait()

    async def _configure(self, envoy: EnvoyProcess, sockets: EnvoySockets) -> None:
        """Raises `EnvoyRefuses` and `OSError`."""
        self._served = {route_key(each.rule): each for each in self._ingress.served_rules()}
        clusters, in_use, is_direct = embedded_clusters(), set[Address | str](), dict[Rule, bool]()
        for each in self._served.values():
            endpoints = [] if self._setup.trusted_proxies else direct_endpoints(each.rule, each.route)
            is_direct[each.rule] = bool(endpoints)
            if endpoints and (name := cluster_name(each.rule)) not in clusters:
                try:
                    places = sockets.places(each.route.service, endpoints)
                except OSError as error:
                    log.warning("envoy_socket_not_opened", service=each.rule.service, problem=str(error))
                    is_direct[each.rule] = False
                    continue
                clusters[name] = cluster(name, places, is_http2=each.rule.is_http2)
                in_use.update(places.values())
        await self._apply_clusters(envoy, self._clusters | clusters)
        await self._apply_routes(envoy, "https", self._setup.https_port, is_direct)
        is_plain = {rule: direct and not self._ingress.may_redirect(rule) for rule, direct in is_direct.items()}
        await self._apply_routes(envoy, "http", self._setup.http_port, is_plain)
        await self._apply_clusters(envoy, clusters)
        sockets.keep(in_use)
        await self._apply_listeners(envoy)

    async def _apply_clusters(self, envoy: EnvoyProcess, clusters: dict[str, xds.Message]) -> None:
        if clusters != self._clusters:
            await envoy.apply(xds.CLUSTERS, list(clusters.values()))
            self._clusters = clusters

    async def _apply_routes(self, envoy: EnvoyProcess, scheme: str, port: int, rules: dict[Rule, bool]) -> None:
        if port and rules != self._routed.get(scheme):
            routes = await asyncio.to_thread(route_configuration, scheme, port, rules)
            try:
                await envoy.apply(xds.routes_of(scheme), [routes])
            except EnvoyRefuses as error:
                # Old routes may let in clients that the new ones keep out. The embedded engine serves all instead.
                log.error("envoy_refuses_routes", problem=str(error))
                await envoy.apply(xds.routes_of(scheme), [route_configuration(scheme, port, {})])
            self._routed[scheme] = rules

    async def _apply_listeners(self, envoy: EnvoyProcess) -> None:
        certificates = self._ingress.certificates
        wanted = bool(self._served), dict(certificates.told), certificates.challenges.certificates
        if wanted != self._listening:
            self._listening = None  # Envoy takes the good listeners of a file that it refuses
            await envoy.apply(xds.LISTENERS, list(listeners(self._setup, certificates)) if self._served else [])
            self._listening = wanted

    def _count(self, text: str) -> None:
        """The embedded engine counts its own requests. Their routes have no name."""
        served = self._served.get(text.partition("\t")[0])
        if served is None:
            return
        line = LogLine(*text.split("\t", len(LogLine._fields) - 1))
        status, took_s = int(line.status or 0) or CLIENT_GONE, int(line.took_us or 0) / 1e6
        self._ingress.count(served, TaskId(line.task), status, took_s)
        if (access_log := self._ingress.access_log) is not None and access_log.wants():
            asked = line.id, line.client, line.method, line.authority.partition(":")[0], line.path
            LoggedRequest(*asked, status, round(took_s * 1000, 1), int(line.sent_bytes), served.rule.service).tell()

    def _tell(self, problem: str) -> None:
        if self.problem != (problem := f"Envoy: {problem}"):
            log.error("envoy_failed", problem=problem)
        self.problem, self._listening = problem, None
        self.settled.set()
