"""The agent's side of its host's traffic process: finds or starts it, tells it the routes, and hears its problems.

Rules:
- What changed is routed anew at once. Every `FULL_PASS_EVERY_S` all services are, a few at a time, and the process is
  told the whole table, so that nothing lingers. One whose routes can't be derived keeps those that it had; that is
  told, and tried again every `FAULT_RETRY_S`.
- The process is started with the first published port, and again at once when it is gone. One that was started by
  another release, or for another address, is asked for a successor; one that reads another format is told nothing else.
"""

import asyncio
import os
import signal
import socket
import struct
import subprocess
import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, cast

import structlog

from swarmlet._util.waiting import Signal, listening, wait_at_most
from swarmlet.cluster.pki.peer_gate import PeerGate
from swarmlet.cluster.pki.peer_tls import PeerContexts
from swarmlet.errors import SwarmletError
from swarmlet.model.dirty import changed
from swarmlet.model.ids import Address, NodeId, ServiceId, TaskId
from swarmlet.model.observed import Liveness, ObservedNode, ObservedState, TaskStatus
from swarmlet.model.state import ClusterState
from swarmlet.model.subnets import own_subnet
from swarmlet.network.certificates.host import HostCertificates
from swarmlet.network.dataplane.launch import KEPT_SUFFIX, OUTPUT_NAME, command, environment, launch, prepare_handover
from swarmlet.network.ingress.canary_counter import CountsByTask
from swarmlet.network.ingress.measures import Measured
from swarmlet.network.links.choice import LinkReport, LinkRoster
from swarmlet.network.protocol.directory import NamedService
from swarmlet.network.protocol.messages import (
    ALIVE_EVERY_S,
    RULES_MENDED,
    SOCKET_NAME,
    ControlKind,
    Setup,
    Start,
    log_told,
    read_all,
    short_path,
    write,
)
from swarmlet.network.protocol.table import HERE, PortProblem, PublishedAddress, RoutesByPort, Stamp, Update, trimmed
from swarmlet.network.proxy.call_notes import CallNoteRequests
from swarmlet.network.routing.egress_policy import EgressBuilder
from swarmlet.network.routing.relay_sources import RelaySources
from swarmlet.network.routing.routes import RouteTable, RouteTableBuilder, clients_here, route_to_all_here

FAULT_RETRY_S = 5.0
FULL_PASS_EVERY_S = 60.0
AGAIN_AT_ONCE, AGAIN_EVERY_S = 20, 0.1
"""Services; some milliseconds of the event loop."""
CONNECT_RETRY_S = 0.02
START_RETRY_S = 1.0
PATIENCE_S = 5.0
SILENT_CHECKS_MAX = 6
CREDENTIALS = struct.Struct("3i")
SHOWN_WITHIN_S = 2.0
NO_ANSWER = "published ports: the traffic process does not answer, and is told no changes"
GONE_HINT = f"another one is found or started at once; one that crashed says why in {OUTPUT_NAME}{KEPT_SUFFIX}"

log = structlog.get_logger()


class NoTraffic(SwarmletError):
    """Nothing can be shown of this node's traffic."""


class Traffic:
    def __init__(
        self,
        directory: Path,
        setup: Setup,
        contexts: PeerContexts,
        lineage: Callable[[], tuple[str, int, str]],
    ) -> None:
        """`directory`: this node's own. `lineage`: which log the agreed state is of."""
        self._directory, self._setup, self._contexts = directory, setup, contexts
        self._lineage = lineage
        self._routes, self._table = RouteTableBuilder(setup.node), RouteTable()
        self._egress, self._sources = EgressBuilder(setup.node), RelaySources()
        self._here_from: tuple[object, ...] = ()
        self._here = route_to_all_here(ClusterState(), ObservedState(), setup.node)
        self._clients: tuple[dict[str, ServiceId], bool, str] = {}, False, ""
        """Whose task has which address here, whether these are all, and their subnet."""
        self._named: tuple[NamedService, ...] = ()
        self._told_services: tuple[tuple[Any, ...], ...] = ()
        """As they are told."""
        self._told_names: dict[ControlKind, tuple[object, ...]] = {}
        self._nodes: Mapping[NodeId, ObservedNode] = {}
        self._full_pass_at = time.monotonic() + FULL_PASS_EVERY_S
        self._again: list[ServiceId] = []
        """Those that have not had their turn since then."""
        self._is_certain = False
        self._has_ports = asyncio.Event()
        if setup.virtual:
            self._has_ports.set()  # tasks ask for names from their first moment
        self._needs_pass = Signal()
        self._is_fenced = asyncio.Event()
        self._process: asyncio.StreamWriter | None = None
        self._outdated: asyncio.StreamWriter | None = None
        """The process that is to have a successor; it may be the one that is told all."""
        self._process_id = 0
        self._told: RoutesByPort | None = None
        """What the process knows; None where it needs the whole table."""
        self._port_problems: tuple[PortProblem, ...] = ()
        self._problems: tuple[str, ...] = ()
        self._heard, self._is_expected = False, False
        """Whether the process has said something since the last check, and whether it should have."""
        self._start_problem = ""
        self._missed_since = time.monotonic()
        self.counters: dict[str, int] = {}
        self.served: tuple[Measured, ...] = ()
        """By the ingress."""
        self.certificates: HostCertificates | None = None
        """Of the ingress."""
        self.ingress_ports: tuple[int, ...] = ()
        """Of the cluster, also where this node does not answer."""
        self.roster: Callable[[ClusterState, ObservedState], LinkRoster] | None = None
        """Of the nodes to which there may be links; None where this one has none."""
        self.links: dict[NodeId, LinkReport] = {}
        self.on_use: Callable[[ServiceId], None] = lambda _service: None
        """Told each second of a service that is used and sleeps otherwise."""
        self.on_rules_mended: Callable[[], None] = lambda: None
        self.on_counted: Callable[[CountsByTask], None] = lambda _counts: None
        self.notes = CallNoteRequests(lambda: self._process)
        self._asked: list[asyncio.Future[tuple[tuple[Any, ...], ...]]] = []

    async def run(
        self,
        state: Callable[[], ClusterState],
        observed: Callable[[], ObservedState],
        statuses: Callable[[], Mapping[TaskId, TaskStatus]],
        *signals: Signal,
    ) -> None:
        """Until cancelled; the process goes on then. `statuses`: of this node's tasks."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._keep_process())
            group.create_task(self._end_one_that_hangs())
            with listening(self._needs_pass, *signals) as woken:
                while True:
                    woken.clear()
                    self._reconcile(state(), observed(), dict(statuses()))
                    wait_s = FAULT_RETRY_S if self._table.faults else FULL_PASS_EVERY_S
                    await wait_at_most(woken, AGAIN_EVERY_S if self._again else wait_s)

    def be_certain(self) -> None:
        """This agent has made sure that it knows all that is agreed."""
        self._is_certain = True
        self._needs_pass.set()

    async def wait_for_fences(self) -> None:
        """After a host's boot the kernel has no rules for containers until the process has written them. Waits
        `PATIENCE_S` at most: tasks have to run without it, too, and `problems` says then that it is missing."""
        await wait_at_most(self._is_fenced, PATIENCE_S)

    def look_again(self) -> None:
        self._needs_pass.set()

    def renew_certificates(self) -> None:
        if self._process is not None:
            write(self._process, ControlKind.CERTIFICATES, *self._contexts.relay_pem)

    def tell_gate(self, gate: PeerGate) -> None:
        if self._process is not None:
            self._tell_if_new(self._process, ControlKind.GATE, *gate)

    def poll_canaries(self, limits_s: Mapping[TaskId, float]) -> None:
        """The answers come to `on_counted`."""
        if self._process is not None:
            write(self._process, ControlKind.CANARIES, limits_s)

    async def show(self) -> tuple[tuple[Any, ...], ...]:
        """What the process carries (`ControlKind.SHOWN`). Raises `NoTraffic`."""
        if self._process is None:
            raise NoTraffic(self._start_problem or "this node carries no traffic (yet)")
        write(self._process, ControlKind.SHOW)
        asked = asyncio.get_running_loop().create_future()
        self._asked.append(asked)
        try:
            async with asyncio.timeout(SHOWN_WITHIN_S):
                return cast(tuple[tuple[Any, ...], ...], await asked)
        except TimeoutError:
            raise NoTraffic("the traffic process does not answer") from None

    def port_problems(self) -> tuple[PortProblem, ...]:
        return self._port_problems

    def why_no_ingress(self) -> str:
        """What keeps this node from answering requests from outside; empty where nothing does."""
        if not self._is_certain:
            return "the node has not caught up with the cluster yet"
        if self._has_ports.is_set() and self._process is None:
            return "the traffic process does not run"
        own = PublishedAddress("", self._setup.http_port), PublishedAddress("", self._setup.https_port)
        return next((str(each) for each in self._port_problems if each.published in own), "")

    def problems(self) -> list[str]:
        missing = self._start_problem
        if not missing and self._has_ports.is_set() and self._process is None:
            missed_s = time.monotonic() - self._missed_since
            missing = NO_ANSWER if missed_s > PATIENCE_S else ""
        others = self._port_problems, self._table.conflicts, self._table.faults, self._problems
        return [*([missing] if missing else ()), *(str(problem) for each in others for problem in each)]

    # The table

    def _reconcile(self, state: ClusterState, observed: ObservedState, statuses: Mapping[TaskId, TaskStatus]) -> None:
        now = time.monotonic()
        if now >= self._full_pass_at:
            self._full_pass_at, self._again = now + FULL_PASS_EVERY_S, list(state.services)
        again, self._again = self._again[:AGAIN_AT_ONCE], self._again[AGAIN_AT_ONCE:]
        is_whole = bool(again) and not self._again
        before, self._table = self._table, self._routes.update(state, observed, again)
        for fault in set(self._table.faults) - set(before.faults):
            log.error("routes_not_derived", service=fault.service, problem=fault.reason)
        here_from = state.revision, observed.nodes.get(self._setup.node), statuses, self._is_certain
        is_other = self._table is not before
        if here_from != self._here_from:
            here, self._here_from = route_to_all_here(state, observed, self._setup.node), here_from
            is_other |= here != self._here
            self._here = here
            if self._setup.virtual:
                clients, are_all = clients_here(state, statuses, self._setup.node)
                subnet = own_subnet(state, self._setup.node, self._setup.containers)
                self._clients = clients, are_all and self._is_certain, subnet
        if self._table.routes or self._table.rules:
            self._has_ports.set()
        if is_whole:
            self._ask_for_successor()  # there is one by now, unless it could not be started
        if self._process is not None:
            self._tell_nodes(self._process, observed.nodes)
            self._tell_sources(self._process, state)
            if self._setup.virtual:
                self._tell_egress(self._process, state, observed)
                self._tell_names(self._process, Stamp(self._lineage(), state.revision))
                if self._is_certain:  # else this agent has yet to hear of most
                    self._tell_node_names(self._process, observed.nodes.values())
            if is_other or is_whole or self._told is None:
                self._tell_routes(self._process, state.revision, is_whole)
            self._tell_ingress(self._process, state)
            self._tell_roster(self._process, state, observed)

    def _tell_sources(self, process: asyncio.StreamWriter, state: ClusterState) -> None:
        if self._is_certain:
            self._tell_if_new(process, ControlKind.GUARDED, *self._sources.of(state))

    def _tell_roster(self, process: asyncio.StreamWriter, state: ClusterState, observed: ObservedState) -> None:
        if self.roster is not None:
            self._tell_if_new(process, ControlKind.ROSTER, self.roster(state, observed), self._is_certain)

    def _tell_if_new(self, process: asyncio.StreamWriter, kind: ControlKind, *what: object) -> None:
        if self._told_names.get(kind) != what:
            write(process, kind, *what)
            self._told_names[kind] = what

    def _tell_routes(self, process: asyncio.StreamWriter, revision: int, is_whole: bool) -> None:
        routes = {**self._table.routes, HERE: self._here}
        told, self._told = self._told, routes
        others: Mapping[PublishedAddress, Any] = routes
        if told is not None and not is_whole:
            others = {published: routes.get(published) for published in changed(told, routes)}
        stamp = Stamp(self._lineage(), revision)
        write(process, ControlKind.UPDATE, Update(stamp, self._is_certain, told is None or is_whole, others).pack())

    def _tell_ingress(self, process: asyncio.StreamWriter, state: ClusterState) -> None:
        """Rules after the routes that they lead to, and then the certificates of their hosts."""
        certificates = []
        if self.certificates is not None and self._table.rules:
            # Signing takes a while. Rules open the port, where handshakes fail until the certificates are there.
            certificates = [*self.certificates.news(state, {rule.host for rule in self._table.rules}, self._is_certain)]
        rules = self._is_certain, self._table.rules
        if self._told_names.get(ControlKind.INGRESS) != rules:
            stamp = Stamp(self._lineage(), state.revision)
            write(process, ControlKind.INGRESS, stamp, self._is_certain, tuple(map(trimmed, self._table.rules)))
            self._told_names[ControlKind.INGRESS] = rules
        for news in certificates:
            write(process, *news)

    def _tell_egress(self, process: asyncio.StreamWriter, state: ClusterState, observed: ObservedState) -> None:
        """Before the clients: a task that is known without its policy would be refused."""
        policy = self._egress.update(state, observed, self._table, self.ingress_ports)
        self._tell_if_new(process, ControlKind.EGRESS, policy, self._is_certain)

    def _tell_names(self, process: asyncio.StreamWriter, stamp: Stamp) -> None:
        """Services first: clients are found among them."""
        if self._table.named is not self._named:
            self._named, self._told_services = self._table.named, tuple(map(trimmed, self._table.named))
        services, clients = (self._is_certain, self._told_services), self._clients
        if self._told_names.get(ControlKind.SERVICES) != services:
            write(process, ControlKind.SERVICES, stamp, *services)
        if self._told_names.get(ControlKind.CLIENTS) != clients:
            write(process, ControlKind.CLIENTS, *clients)
        self._told_names |= {ControlKind.SERVICES: services, ControlKind.CLIENTS: clients}

    def _tell_node_names(self, process: asyncio.StreamWriter, nodes: Iterable[ObservedNode]) -> None:
        # A host that was made anew may have the name of the one before: the living one has it.
        found = {
            each.name: each.address.host for each in sorted(nodes, key=lambda each: each.liveness is Liveness.ALIVE)
        }
        self._tell_if_new(process, ControlKind.NODES, found)

    def _tell_nodes(self, process: asyncio.StreamWriter, nodes: Mapping[NodeId, ObservedNode]) -> None:
        before, self._nodes = self._nodes, nodes
        moved = []
        for id_ in changed(before, nodes):
            node, known = nodes.get(id_), before.get(id_)
            if node is None or id_ == self._setup.node:
                continue
            if known is None or known.address != node.address:
                moved.append((id_, *_relay_address(node)))
            if node.liveness is Liveness.DEAD and (known is None or known.liveness is not Liveness.DEAD):
                write(process, ControlKind.SILENT, id_)
        if moved:
            write(process, ControlKind.PEERS, moved)

    # The process

    async def _keep_process(self) -> None:
        while True:
            reader, writer = await self._connect()
            self._start_problem, connected_at = "", time.monotonic()
            self._process_id, self._is_expected = _peer_of(writer), True
            try:
                async for kind, what in read_all(reader):
                    self._on_message(writer, kind, what)
            except Exception:
                log.exception("traffic_process_not_understood")
                await asyncio.sleep(START_RETRY_S)
            finally:
                self._process = self._outdated = None
                self.links = {}
                self._is_expected = False
                self._missed_since = time.monotonic()
                writer.close()
            log.warning("traffic_process_gone", hint=GONE_HINT)
            if time.monotonic() < connected_at + START_RETRY_S:
                await asyncio.sleep(AGAIN_EVERY_S)  # it takes connections, and ends them

    async def _end_one_that_hangs(self) -> None:
        """Nobody's bytes pass through it any more. Checks are counted, not time: this agent may have stood still."""
        checks = 0
        while True:
            await asyncio.sleep(ALIVE_EVERY_S)
            checks = checks + 1 if self._is_expected and not self._heard else 0
            self._heard = False
            if checks >= SILENT_CHECKS_MAX:
                log.error("traffic_process_hangs", pid=self._process_id, hint="it is ended, and another one started")
                checks, self._is_expected = 0, False
                with suppress(ProcessLookupError):
                    os.kill(self._process_id, signal.SIGKILL)

    async def _connect(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        child: subprocess.Popen[bytes] | None = None
        while True:
            try:
                with short_path(self._directory, SOCKET_NAME) as path:
                    return await asyncio.open_unix_connection(path)
            except (FileNotFoundError, ConnectionRefusedError):
                await self._has_ports.wait()
                if child is None or child.poll() is not None:
                    child = await self._start(child)
                await asyncio.sleep(CONNECT_RETRY_S)
            except OSError as error:
                # It is this agent that lacks something: another process would be one too many.
                self._fail(f"can't be asked: {error}")
                await asyncio.sleep(START_RETRY_S)

    async def _start(self, before: subprocess.Popen[bytes] | None) -> subprocess.Popen[bytes] | None:
        """`before`: one that has just been started, and has ended."""
        output = self._directory / OUTPUT_NAME
        if before is not None:
            self._fail(f"ended as it started, with status {before.returncode}: see {output}{KEPT_SUFFIX}")
            await asyncio.sleep(START_RETRY_S)
        start = Start(self._setup, self._contexts.relay_pem, gate=self._contexts.gate)
        try:
            return await asyncio.to_thread(launch, command(self._directory), environment(), start, output)
        except OSError as error:
            self._fail(f"can't be started: {error}")
            await asyncio.sleep(START_RETRY_S)
            return None

    def _fail(self, problem: str) -> None:
        problem = f"published ports: the traffic process {problem}"
        if problem != self._start_problem:
            log.error("traffic_process_missing", problem=problem)
        self._start_problem = problem

    def _ask_for_successor(self) -> None:
        if self._outdated is None:
            return
        log.info("traffic_process_to_be_succeeded", version=self._setup.version)
        if prepare_handover(self._process_id):
            write(self._outdated, ControlKind.SUCCEED, self._setup, command(self._directory), environment())

    def _on_message(self, process: asyncio.StreamWriter, kind: str, what: tuple[Any, ...]) -> None:
        self._heard = True
        match kind:
            case ControlKind.SETUP:
                self._on_setup(process, what[0])
            case ControlKind.REFUSED:
                self._told = None
                if self._is_certain:
                    self._needs_pass.set()  # else there will be a pass as soon as this agent knows more
            case ControlKind.FENCED:
                self._is_fenced.set()
            case _:
                self._on_news(kind, what)

    def _on_news(self, kind: str, what: tuple[Any, ...]) -> None:
        """Of what the process carries."""
        match kind:
            case ControlKind.REPORT:
                self.counters, ports, self._problems = what
                self._port_problems = tuple(
                    PortProblem(PublishedAddress(*published), reason) for published, reason in ports
                )
            case ControlKind.SERVED:
                self.served = tuple(Measured(*each) for each in what[0])
            case ControlKind.LINKS:
                self.links = {node: LinkReport(*each) for node, each in what[0].items()}
            case ControlKind.USED:
                self.on_use(*what)
            case ControlKind.COUNTED:
                self.on_counted(*what)
            case ControlKind.SHOWN:
                self._on_shown(what[0])
            case ControlKind.NOTED:
                self.notes.answered(*what)
            case ControlKind.LOG:
                self._on_log(*what)

    def _on_log(self, level: str, event: str, fields: dict[str, str]) -> None:
        log_told(level, event, fields)
        if event == RULES_MENDED:
            self.on_rules_mended()

    def _on_shown(self, ports: tuple[tuple[Any, ...], ...]) -> None:
        asked, self._asked = self._asked, []
        for each in asked:
            if not each.done():
                each.set_result(ports)

    def _on_setup(self, process: asyncio.StreamWriter, setup: tuple[Any, ...]) -> None:
        self._outdated = process if setup != self._setup else None
        self._ask_for_successor()
        if setup[0].partition("/")[2] == self._setup.version.partition("/")[2]:
            self._process, self._told, self._nodes, self._told_names = process, None, {}, {}
            self.renew_certificates()
            self.tell_gate(self._contexts.gate)
            if self.certificates is not None:
                self.certificates.begin()
            self._needs_pass.set()


def _peer_of(writer: asyncio.StreamWriter) -> int:
    """The id of the process that listens there (unix(7))."""
    credentials = writer.get_extra_info("socket").getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, CREDENTIALS.size)
    return int(CREDENTIALS.unpack(credentials)[0])


def _relay_address(node: ObservedNode) -> Address:
    """A traffic process listens one port above its agent."""
    return Address(node.address.host, node.address.port + 1)
