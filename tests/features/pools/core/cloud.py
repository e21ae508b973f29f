"""A modelled provider that fails, times out and lies, and the truth behind its responses."""

from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from heapq import heappush
from itertools import count
from math import inf
from random import Random

from msgspec.structs import replace

from swarmlet.features.machines.providers.interface import ProviderFailed, ProviderRefused, Server, SoldOut
from swarmlet.model.ids import NO_NODE, NodeId
from swarmlet.model.machines import Machine

CLUSTER = "cluster"
START = 1_000_000.0
OMISSIONS_IN_A_ROW_MAX = 3


class Violation(AssertionError):
    """An invariant does not hold."""


@dataclass
class Timeline:
    """The simulated time, the events that are due later, and a record of what has happened."""

    now: float = START
    events: list[tuple[float, int, Callable[[], object]]] = field(default_factory=list)
    log: list[str] = field(default_factory=list)
    seen: Counter[str] = field(default_factory=Counter)
    _order: Iterator[int] = field(default_factory=count)

    def after(self, delay_s: float, action: Callable[[], object]) -> None:
        heappush(self.events, (self.now + delay_s, next(self._order), action))

    def note(self, kind: str, detail: object = "") -> None:
        self.seen[kind] += 1
        self.log.append(f"{self.now - START:7.0f} {kind} {detail}")


@dataclass
class TrueServer:
    """A server as it really is."""

    tags: Server
    machine: Machine | None
    """None if another cluster created it."""
    created_at: float
    deleted_at: float = inf
    node: NodeId = NO_NODE
    is_off: bool = False
    """It was never started."""
    is_excused: bool = False
    """No client could have counted it: it came after the settling time, or the provider confirmed a false deletion."""


@dataclass
class Cloud:
    """One account, shared by all pools and by other clusters."""

    time: Timeline
    rng: Random
    on_created: Callable[[TrueServer], None]
    on_deleted: Callable[[TrueServer], None]
    fault_rate: float = 0.0
    planned: list[str] = field(default_factory=list)
    """Faults that happen at their next opportunity."""
    sold_out: set[tuple[str, str]] = field(default_factory=set)
    servers: list[TrueServer] = field(default_factory=list)
    _omissions: Counter[tuple[str, str]] = field(default_factory=Counter)

    @property
    def own(self) -> list[TrueServer]:
        return [server for server in self.servers if server.machine and server.deleted_at == inf]

    def happens(self, fault: str, weight: float = 1.0) -> bool:
        if fault in self.planned:
            self.planned.remove(fault)
        elif self.rng.random() >= self.fault_rate * weight:
            return False
        self.time.note(fault)
        return True

    def add_foreign(self, cluster_id: str) -> None:
        tags = Server(f"s{len(self.servers)}", cluster_id, f"{self.rng.getrandbits(48):012x}")
        self.servers.append(TrueServer(tags, None, self.time.now))

    def create(self, machine: Machine) -> Server | Exception:
        if (machine.offer.size, machine.offer.location) in self.sold_out:
            self.time.note("sold out")
            return SoldOut("sold out")
        if self.happens("create refused", 0.5):
            return ProviderRefused("quota exceeded")
        if self.happens("create lost", 0.5):
            return ProviderFailed("timed out")
        if self.happens("create late", 0.5):
            self.time.after(self.rng.uniform(100, 270), lambda: self._add(machine))
            return ProviderFailed("timed out")
        if self.happens("create very late", 0.3):
            self.time.after(self.rng.uniform(900, 3000), lambda: self._add(machine, is_excused=True))
            return ProviderFailed("timed out")
        if self.happens("create undone", 0.3):
            self.servers.append(TrueServer(self._tag(machine), machine, self.time.now, deleted_at=self.time.now))
            return self.servers[-1].tags
        if self.happens("start failed", 0.3):
            return replace(self._add(machine, is_off=True), problem="start_server failed")
        if self.happens("start failed unnoticed", 0.3):
            return self._add(machine, is_off=True)
        if self.happens("create duplicated", 0.5):
            self.time.after(self.rng.uniform(0, 20), lambda: self._add(machine, is_excused=True))
        server = self._add(machine)
        return ProviderFailed("timed out") if self.happens("create unconfirmed") else server

    def list_servers(self, pool: str) -> list[Server] | Exception:
        if self.happens("listing failed"):
            return ProviderFailed("503")
        as_of = self.time.now - (self.rng.uniform(1, 90) if self.happens("listing stale") else 0)
        is_empty, listed = self.happens("listing empty", 0.5), list[Server]()
        for server in (server for server in self.servers if server.created_at <= as_of < server.deleted_at):
            key = pool, server.tags.id
            may_omit = self._omissions[key] < OMISSIONS_IN_A_ROW_MAX
            is_omitted = may_omit and (is_empty or self.rng.random() < self.fault_rate)
            self._omissions[key] = self._omissions[key] + 1 if is_omitted else 0
            is_off = server.is_off or self.happens("listing shows off", 0.3)
            listed += [] if is_omitted else [replace(server.tags, problem="it is off" if is_off else "")]
        foreign = [server for server in self.servers if not server.machine]
        if foreign and self.own and self.happens("listing with wrong tags", 0.2):
            wrong = Server(self.rng.choice(foreign).tags.id, CLUSTER, self.own[-1].tags.machine_id)
            return [wrong, *(server for server in listed if server.id != wrong.id)]
        return listed

    def delete(self, target: Server) -> Exception | None:
        server = next(server for server in self.servers if server.tags.id == target.id)
        if server.deleted_at < inf:
            return None
        if server.tags != target or self.happens("delete refused", 0.5):
            return ProviderRefused("its tags differ, or it is locked")
        if self.happens("delete lost"):
            return ProviderFailed("timed out")
        # The caller may never have seen the duplicate of a server that it has deleted.
        is_false = self.happens("delete falsely confirmed", 0.3)
        for other in (other for other in self.own if other.tags.machine_id == target.machine_id):
            other.is_excused |= is_false or other is not server
        if not is_false:
            server.deleted_at = self.time.now
            self.on_deleted(server)
        return ProviderFailed("timed out") if self.happens("delete unconfirmed") else None

    def _tag(self, machine: Machine) -> Server:
        return Server(f"s{len(self.servers)}", CLUSTER, machine.id)

    def _add(self, machine: Machine, *, is_excused: bool = False, is_off: bool = False) -> Server:
        tags = self._tag(machine)
        self.servers.append(TrueServer(tags, machine, self.time.now, is_excused=is_excused, is_off=is_off))
        self.on_created(self.servers[-1])
        return tags
