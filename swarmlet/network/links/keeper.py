"""Manages one host's links: one loop reconciles the kernel with the plan, and another probes the peers.

- A peer is *agreed* once its link is in the kernel. Only then are its probes answered, so no peer sends too early.
- A link is *open* while its probes succeed (`probing`). A closed link keeps its route for existing connections.
- This process's own settings override what an agent or a previous process recorded about this node.
- A process that takes over links reports nothing about them until its probes have had time to succeed.
"""

import asyncio
import secrets
from collections.abc import Callable
from contextlib import suppress
from ipaddress import IPv4Network, ip_address
from pathlib import Path
from typing import Any

import structlog

from swarmlet._util.nftables import CannotProgram
from swarmlet._util.task_scope import TaskScope
from swarmlet.cluster.transport.sockets import lacks_resources
from swarmlet.model.ids import NodeId
from swarmlet.network.links.choice import (
    LinkEnd,
    LinkKind,
    LinkReport,
    LinkRoster,
    kinds_between,
    why_no_link,
    why_silent,
)
from swarmlet.network.links.host import HostLinks, HostSurvey
from swarmlet.network.links.layout import LinkDevices, LinkLayout, PlannedLink
from swarmlet.network.links.memory import LinkMemory
from swarmlet.network.links.packets import ProbePacket, probe_address, source_of
from swarmlet.network.links.probe_device import ProbeDevice
from swarmlet.network.links.probing import CLOSES_AFTER, ROUND_S, LinkProber
from swarmlet.network.protocol.messages import Setup

LINKS_MAX = 255
"""The number of subnets in the default range. Each link costs ten packets a second and 150 conntrack entries."""
RETRY_S = 1.0
NOT_FORWARDING = "net.ipv4.ip_forward is off here, as before a host's first container"

log = structlog.get_logger()


class LinkKeeper:
    """Manager that sets up and health-checks this host's links to other nodes."""

    def __init__(self, directory: Path, setup: Setup, tell: Callable[[frozenset[str], frozenset[str]], None]) -> None:
        """Create it before the process accepts connections. `tell` receives the agreed and the open subnets."""
        self._directory, self._setup, self._tell = directory, setup, tell
        self._port = setup.relays.port - 1
        self._devices = LinkDevices.of(self._port)
        self._host, self._device = HostLinks(self._port), ProbeDevice(self._devices.probes, self._take)
        self._saved = LinkMemory.load(directory)
        self._roster = self._saved.roster
        self._quiet_rounds = CLOSES_AFTER if self._saved.paths else 0
        self._planned: tuple[object, ...] = ()
        """The inputs from which `_links` was derived."""
        self._links: dict[NodeId, PlannedLink] = {}
        self._probers: dict[NodeId, LinkProber] = {}
        self._why_closed: dict[NodeId, str] = {}
        self._agreed: dict[str, tuple[PlannedLink, LinkProber]] | None = None
        """The links that are in the kernel, by probe address. None before the first reconcile pass."""
        self._address = self._problem = ""
        self._lacking: dict[LinkKind, str] = {}
        self._told: tuple[frozenset[str], frozenset[str]] | None = None
        self._scope, self._changed = TaskScope("links"), asyncio.Event()
        self._is_over = False
        self._is_only_starved = False
        """The problem is only a lack of descriptors or memory. Links then stay open, since relays would need more."""

    def start(self) -> None:
        """Start the reconcile loop and the probe loop."""
        self._scope.spawn(self._keep())
        self._scope.spawn(self._probe())

    def learn(self, roster: tuple[Any, ...], is_certain: bool) -> None:
        """Merge a roster from the agent and trigger a reconcile pass."""
        self._roster = self._roster.followed_by(LinkRoster.of(roster), is_certain)
        self._changed.set()

    def reports(self) -> dict[NodeId, LinkReport]:
        """Return the status of the link to each peer."""
        broken = {id_: LinkReport(why_closed=self._problem) for id_ in self._roster.nodes if self._is_broken}
        return broken or {id_: self._report(id_, reason) for id_, reason in self._why_closed.items()}

    def let_go(self) -> None:
        """Stop managing links so that the next process can take over. They stay in the kernel."""
        self._is_over = True
        self._changed.set()

    async def close(self) -> None:
        """Stop both loops and release the probe device."""
        await self._scope.close()
        await self._device.release()
        self._host.close()

    # Kernel reconciliation

    async def _keep(self) -> None:
        while not self._is_over:
            self._changed.clear()
            try:
                if await self._device.acquire():
                    await self._reconcile()
                self._problem = ""
            except Exception as error:  # the next pass may succeed, whatever is wrong with the host
                problem = f"links can't be set up here: {error}"
                if problem != self._problem:
                    is_expected = isinstance(error, OSError | CannotProgram)
                    log.error("links_not_set_up", problem=str(error), exc_info=not is_expected)
                self._problem, self._agreed = problem, self._agreed or {}
                self._is_only_starved = lacks_resources(error)
            with suppress(TimeoutError):
                async with asyncio.timeout(RETRY_S if self._problem else ROUND_S):
                    await self._changed.wait()
        await self._device.release()

    async def _reconcile(self) -> None:
        setup = self._setup
        if not (setup.is_direct and setup.containers):
            await asyncio.to_thread(self._host.remove, setup.containers)
            await self._remember(LinkMemory(LinkRoster({}), {}))
            self.let_go()
            return
        survey = await asyncio.to_thread(self._host.survey)
        roster = self._roster
        links: dict[NodeId, PlannedLink] = {}
        own = roster.nodes.get(setup.node)
        if own is None or own.end is None or not IPv4Network(own.subnet).subnet_of(IPv4Network(setup.containers)):
            if self._agreed is None or self._address or self._problem:
                await asyncio.to_thread(self._host.remove, setup.containers)
            self._agreed, self._address, self._planned, self._probers, self._why_closed = {}, "", (), {}, {}
        else:
            end = LinkEnd(own.end.host, self._port, is_direct=True, trusted=setup.unencrypted_networks)
            if self._planned != (roster, survey):
                self._plan(end, survey)
                self._planned = roster, survey
            links = {id_: link._replace(path=self._probers[id_].path) for id_, link in self._links.items()}
            layout = LinkLayout(setup.containers, own.subnet, end, roster.private_key, tuple(links.values()))
            self._lacking = await asyncio.to_thread(self._host.hold, layout)
            self._address = probe_address(own.subnet)
            self._agreed = {
                probe_address(link.subnet): (link, self._probers[id_])
                for id_, link in links.items()
                if link.interfaces.keys() - self._lacking.keys()
            }
        self._announce()
        await self._remember(LinkMemory(roster, {id_: link.path for id_, link in links.items()}))

    def _plan(self, own: LinkEnd, survey: HostSurvey) -> None:
        links, probers = self._links, self._probers
        self._links, self._probers, self._why_closed = {}, {}, {}
        for id_, (subnet, end, key) in sorted(self._roster.nodes.items()):
            if id_ == self._setup.node or end is None:
                continue
            local_interface = next(
                (name for network, name in survey.networks.items() if ip_address(end.host) in network), ""
            )
            kinds = kinds_between(own, end, is_neighbour=bool(local_interface))
            if not kinds or len(self._links) >= LINKS_MAX:
                self._why_closed[id_] = why_no_link(own, end) or f"a node has at most {LINKS_MAX} links"
                continue
            tunnels = {LinkKind.VXLAN: self._devices.vxlan, LinkKind.WIREGUARD: self._devices.wireguard}
            prober = probers.get(id_)
            if prober is None or (prober.kinds, links[id_].subnet, links[id_].end.host) != (kinds, subnet, end.host):
                prober = LinkProber(kinds, secrets.randbits(62), self._saved.paths.get(id_))
            self._probers[id_] = prober
            self._links[id_] = PlannedLink(
                subnet, end, key, {kind: tunnels.get(kind, local_interface) for kind in kinds}, prober.path
            )
            self._why_closed[id_] = why_silent(kinds, end) if survey.is_forwarding else NOT_FORWARDING

    async def _remember(self, memory: LinkMemory) -> None:
        if memory != self._saved:
            self._saved = memory
            try:
                await asyncio.to_thread(memory.save, self._directory)
            except OSError as error:
                log.warning("links_not_saved", problem=str(error), hint="the next process sets them up anew")

    # Probes

    async def _probe(self) -> None:
        while not self._is_over:
            for address, (link, prober) in (self._agreed or {}).items():
                path = prober.path
                for probe in prober.next_round(link.path.mtu):
                    self._send(ProbePacket(self._address, address, probe))
                if prober.path != path:
                    self._changed.set()
                await asyncio.sleep(0)  # a write carries the packet through the whole kernel stack
            if self._agreed is not None:
                self._quiet_rounds = max(self._quiet_rounds - 1, 0)
            self._announce()
            await asyncio.sleep(ROUND_S)

    def _send(self, packet: ProbePacket) -> None:
        if key := self._roster.probe_keys.get(packet.destination):
            self._device.send(packet.pack(key))

    def _take(self, packet: bytes) -> None:
        key = self._roster.probe_keys.get(source_of(packet))
        received = ProbePacket.unpack(packet, key) if key else None
        if (
            received is None
            or not self._agreed
            or received.source not in self._agreed
            or received.destination != self._address
        ):
            return
        if received.is_answer:
            self._agreed[received.source][1].answered(received.probe)
        else:
            self._send(received.answer())

    # Reporting

    @property
    def _is_broken(self) -> bool:
        return bool(self._problem) and not self._is_only_starved

    def _announce(self) -> None:
        if self._agreed is None or self._quiet_rounds or self._is_over:
            return
        probers = {link.subnet: prober for link, prober in self._agreed.values()}
        subnets = (
            frozenset(probers),
            frozenset(to for to, prober in probers.items() if prober.is_open and not self._is_broken),
        )
        if subnets != self._told:
            before = self._told[1] if self._told else frozenset()
            for subnet in sorted(before ^ subnets[1]):
                log.info("link_closed" if subnet in before else "link_opened", subnet=subnet)
            self._told = subnets
            self._tell(*subnets)

    def _report(self, id_: NodeId, why_closed: str) -> LinkReport:
        prober = self._probers.get(id_)
        if prober is None:
            return LinkReport(why_closed=why_closed)
        if prober.is_open and self._told and self._links[id_].subnet in self._told[1]:
            return LinkReport(*self._saved.paths.get(id_, prober.path))  # the path that is in the kernel
        last = prober.kinds[-1]
        if last in self._lacking:
            cause = "not trusted by both" if last is LinkKind.WIREGUARD else "no route"
            why_closed = f"{cause}, and no {last}: {self._lacking[last]}"
        return LinkReport(why_closed=why_closed)
