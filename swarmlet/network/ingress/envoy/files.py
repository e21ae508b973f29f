"""What one Envoy has read, and when it is to read what has changed since. Decision record 0146.

Rules:
- A change holds at once: the routes that it outdates are turned off, and the embedded engine serves in their place.
- Envoy reads routes and listeners whole, which may take seconds, and no switch meanwhile. So changes are gathered for
  these files, the longer the more time a file has taken. What nobody can stand in for waits for nothing.
- Make before break: Envoy hears of a cluster before a route leads there, and loses it after none does any more.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Container, Mapping
from functools import partial
from typing import TYPE_CHECKING

import structlog
from msgspec import Struct

from swarmlet.model.ids import Address
from swarmlet.network.ingress.envoy import xds
from swarmlet.network.ingress.envoy.clusters import cluster, cluster_name, embedded_clusters
from swarmlet.network.ingress.envoy.listeners import listeners
from swarmlet.network.ingress.envoy.process import EnvoyProcess, EnvoyRefuses
from swarmlet.network.ingress.envoy.routes import direct_endpoints, outdated, route_configuration, route_key
from swarmlet.network.ingress.envoy.sockets import EnvoySockets
from swarmlet.network.ingress.rules import ANY_HOST, Rule
from swarmlet.network.ingress.serving import ServedRule
from swarmlet.network.protocol.messages import Setup
from swarmlet.network.protocol.table import RoutedEndpoint

if TYPE_CHECKING:
    from swarmlet.network.ingress.engine import Ingress

GATHER_FACTOR, GATHER_MAX_S = 10.0, 15.0
"""A change waits for others so many times as long as Envoy took for the file the last time."""

Rules = dict[Rule, bool]
"""All of them, and whether Envoy serves each one itself."""

log = structlog.get_logger()


class Gathering(Struct):
    """Of the changes of one file."""

    took_s: float = 0.0
    since: float | None = None
    """When the file was first found outdated."""

    def due_at(self, now: float) -> float:
        """The file is outdated."""
        self.since = now if self.since is None else self.since
        return self.since + min(GATHER_FACTOR * self.took_s, GATHER_MAX_S)


class EnvoyFiles:
    def __init__(self, ingress: "Ingress", setup: Setup) -> None:
        self._ingress, self._setup = ingress, setup
        self.served: dict[str, ServedRule] = {}
        """By their names in Envoy's access log."""
        ports = {"https": setup.https_port, "http": setup.http_port}
        self._ports = {scheme: port for scheme, port in ports.items() if port}
        self._clusters: dict[str, xds.Message] = {}
        self._off: set[str] = set()
        self._routed: dict[str, Rules] = {}
        """By scheme."""
        self._listening: _Listening | None = None
        self._gatherings = {file: Gathering() for file in (*self._ports, "listeners")}

    @property
    def has_routes(self) -> bool:
        return bool(self._routed)

    @property
    def has_listeners(self) -> bool:
        """Envoy has taken the last ones that it was offered."""
        return self._listening is not None

    async def update(self, envoy: EnvoyProcess, sockets: EnvoySockets, *, hurries: bool) -> float | None:
        """In how many seconds to call it again; None: Envoy has read all. Raises `EnvoyRefuses` and `OSError`.

        It lets Envoy read one large file at most, so that the next change need not wait for the others.
        """
        clusters, in_use = self._make_clusters(sockets)
        if clusters != self._clusters:
            await self._switch(envoy, self._wanted(self._clusters.keys() & clusters.keys()))
            await envoy.apply(xds.CLUSTERS, list(clusters.values()))
            self._clusters = clusters
        sockets.keep(in_use)
        wanted = self._wanted(clusters)  # anew after each wait: what was outdated meanwhile must not be turned on
        if await self._switch(envoy, wanted):
            return 0.0
        return await self._read_large(envoy, wanted, hurries)

    def _direct_endpoints(self, served: ServedRule) -> list[RoutedEndpoint]:
        return [] if self._setup.trusted_proxies else direct_endpoints(served.rule, served.route)

    def _make_clusters(self, sockets: EnvoySockets) -> tuple[dict[str, xds.Message], set[Address | str]]:
        """For the rules that Envoy can serve itself; and where their tasks are."""
        clusters, in_use = embedded_clusters(), set[Address | str]()
        for each in self._ingress.served_rules():
            if (endpoints := self._direct_endpoints(each)) and (name := cluster_name(each.rule)) not in clusters:
                try:
                    places = sockets.places(each.route.service, endpoints)
                except OSError as error:
                    log.warning("envoy_socket_not_opened", service=each.rule.service, problem=str(error))
                    continue
                clusters[name] = cluster(name, places, is_http2=each.rule.is_http2)
                in_use.update(places.values())
        return clusters, in_use

    def _wanted(self, clusters: Container[str]) -> dict[str, Rules]:
        """By scheme, as the ingress has it now. `clusters`: to which routes may lead."""
        self.served = {route_key(each.rule): each for each in self._ingress.served_rules()}
        is_direct = {
            each.rule: bool(self._direct_endpoints(each)) and cluster_name(each.rule) in clusters
            for each in self.served.values()
        }
        is_plain = {rule: direct and not self._ingress.may_redirect(rule) for rule, direct in is_direct.items()}
        return {scheme: is_direct if scheme == "https" else is_plain for scheme in self._ports}

    async def _switch(self, envoy: EnvoyProcess, wanted: dict[str, Rules]) -> bool:
        """Turns outdated routes off, and all others on. Whether there was anything to do."""
        off = {switch for scheme, read in self._routed.items() for switch in outdated(scheme, read, wanted[scheme])}
        if off == self._off:
            return False
        await envoy.switch(off - self._off, on=self._off - off)
        self._off = off
        return True

    async def _read_large(self, envoy: EnvoyProcess, wanted: dict[str, Rules], hurries: bool) -> float | None:
        reads: dict[str, Callable[[], Awaitable[None]]] = {
            scheme: partial(self._read_routes, envoy, scheme, rules)
            for scheme, rules in wanted.items()
            if rules != self._routed.get(scheme)
        }
        now, listening = time.monotonic(), _Listening.of(self._ingress)
        if listening != self._listening:
            reads["listeners"] = partial(self._read_listeners, envoy, listening)
        for file in self._gatherings.keys() - reads:
            self._gatherings[file].since = None
        if not reads:
            return None
        due_at = {file: now if hurries else self._gatherings[file].due_at(now) for file in reads}
        if listening.is_urgent_after(self._listening):
            due_at["listeners"] = now
        file = min(due_at, key=due_at.__getitem__)  # of equals the first: routes are there before listeners name them
        if due_at[file] > now:
            return due_at[file] - now
        await reads[file]()
        self._gatherings[file] = Gathering(took_s=time.monotonic() - now)
        return 0.0

    async def _read_routes(self, envoy: EnvoyProcess, scheme: str, rules: Rules) -> None:
        routes = await asyncio.to_thread(route_configuration, scheme, self._ports[scheme], rules)
        try:
            await envoy.apply(xds.routes_of(scheme), [routes])
        except EnvoyRefuses as error:
            # Old routes may let in clients that the new ones keep out. The embedded engine serves all instead.
            log.error("envoy_refuses_routes", problem=str(error))
            await envoy.apply(xds.routes_of(scheme), [route_configuration(scheme, self._ports[scheme], {})])
        self._routed[scheme] = rules

    async def _read_listeners(self, envoy: EnvoyProcess, listening: "_Listening") -> None:
        self._listening = None  # Envoy takes the good listeners of a file that it refuses
        made = list(listeners(self._setup, self._ingress.certificates, listening.pems)) if listening.has_rules else []
        await envoy.apply(xds.LISTENERS, made)
        self._listening = listening


class _Listening(Struct, frozen=True):
    """What listeners are made from."""

    has_rules: bool
    pems: dict[str, bytes]
    challenges: Mapping[str, bytes]

    @classmethod
    def of(cls, ingress: "Ingress") -> "_Listening":
        pems = {host: each.pem for host, each in ingress.certificates.told.items()}
        hosts = {each.rule.host for each in ingress.served_rules()}
        if ANY_HOST not in hosts:
            pems.pop(ANY_HOST, None)  # or Envoy would show it for a new name
        return cls(bool(hosts), pems, ingress.certificates.challenges.certificates)

    def is_urgent_after(self, read: "_Listening | None") -> bool:
        """The embedded engine can't stand in for a port, nor for a name that Envoy has a certificate for."""
        if read is None or (read.has_rules, read.challenges) != (self.has_rules, self.challenges):
            return True
        shown = ((read.shown_for(host), self.shown_for(host)) for host in {*read.pems, *self.pems})
        return any(before and after and before != after for before, after in shown)

    def shown_for(self, host: str) -> bytes | None:
        """Envoy's wildcard stands for any number of labels."""
        labels = host.split(".")
        names = host, *(".".join(["*", *labels[start:]]) for start in range(1, len(labels))), ANY_HOST
        return next((self.pems[name] for name in names if name in self.pems), None)
