"""The one place where all of it is wired together: the parts of an agent, what each hears of the others, their order.

Nothing is decided here.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from random import SystemRandom
from typing import Any

import structlog

import swarmlet
from swarmlet import interpreter
from swarmlet.agent.facts import Facts, keep_address, tell_problems
from swarmlet.agent.from_config import gossip_settings, open_runtime, ordering_of, raft_settings, virtual_addresses
from swarmlet.agent.peer_calls import TaskCalls, TrafficCalls, may_ask
from swarmlet.agent.peers import KnownPeers
from swarmlet.agent.process_names import ProcessNames
from swarmlet.api.peer import Peer
from swarmlet.api.server import make_app, serve
from swarmlet.config import Config, advertised_address
from swarmlet.connection_budget import ConnectionBudget
from swarmlet.controllers.addresses import without_subnet
from swarmlet.controllers.certificates.problems import problems_of_certificates
from swarmlet.controllers.nodes import feature_level
from swarmlet.controllers.outcome import ControllerSettings
from swarmlet.controllers.scaling.autoscale import autoscaled_on
from swarmlet.controllers.scaling.sleep import is_woken
from swarmlet.controllers.voters import VoterSettings
from swarmlet.counting import counters_of
from swarmlet.drivers.canaries import CanaryReporter
from swarmlet.drivers.certificates.host import HostCertificates
from swarmlet.drivers.certificates.imports import CertificateFilesLoop, Imports
from swarmlet.drivers.certificates.leader import CertificateKeeper
from swarmlet.drivers.certificates.records import AgreedRecords
from swarmlet.drivers.exclusive_leases import ExclusiveLeases
from swarmlet.drivers.gossip.death_quorum import DeathQuorum, HostProbes
from swarmlet.drivers.gossip.formation import Formation
from swarmlet.drivers.gossip.memberlist import Memberlist
from swarmlet.drivers.gossip.twins import Twins
from swarmlet.drivers.keyring import Keyring, KeyRotation
from swarmlet.drivers.leadership import Leadership
from swarmlet.drivers.raft.consensus import Consensus
from swarmlet.drivers.raft.log_positions import LogPositionCalls
from swarmlet.drivers.raft.state_guard import StateGuard
from swarmlet.drivers.raft.state_refresh import StateRefresh
from swarmlet.drivers.raft.state_transfer import StateTransfer
from swarmlet.drivers.sleepers import Sleepers
from swarmlet.drivers.voter_clocks import VoterClocks
from swarmlet.drivers.waiting import listening, wait_at_most
from swarmlet.errors import SwarmletError
from swarmlet.gossip.core import Gossip
from swarmlet.gossip.messages import Member
from swarmlet.model.ids import NodeId, ServiceId, TaskId
from swarmlet.model.kinds import KINDS
from swarmlet.model.objects import ADDRESSES
from swarmlet.model.observed import HOST_PORTS_KEY, USAGE_KEY, USES_KEY, Address
from swarmlet.model.subnets import own_subnet
from swarmlet.node.host_news import HostPortsLoop, ImageCacheLoop, given_ports
from swarmlet.node.loop import NodeLoop
from swarmlet.node.settings import NodeSettings
from swarmlet.node.usage.loop import UsageLoop
from swarmlet.node.watchdog import Watchdog
from swarmlet.runtime.interface import ENGINES_CHOICE, ContainerNetwork, Runtime
from swarmlet.runtime.lease_files import LEASES_DIR, LeaseFiles
from swarmlet.security.keyring import KeyRing, load_or_make_ring
from swarmlet.security.node_key import NodeKey
from swarmlet.security.peer_certificates import PeerCredentials
from swarmlet.security.seal import DatagramSealer
from swarmlet.security.vault import Vault
from swarmlet.storage import DataDirectory, RaftStorage, finish_setting_aside
from swarmlet.traffic.egress.policy import EGRESS_SINCE
from swarmlet.traffic.feeder import Traffic
from swarmlet.traffic.links.offers import roster_of
from swarmlet.traffic.messages import Setup, version_of
from swarmlet.traffic.names.fences import SHUT_IN_LINKS
from swarmlet.traffic.names.host_networks import ROUTES, network_within
from swarmlet.traffic.names.kernel import name_server_of
from swarmlet.traffic.relay import RelayServer
from swarmlet.traffic.vip.binding import KernelBinding
from swarmlet.traffic.vip.calls import VipCalls, keep_voters_connected
from swarmlet.traffic.vip.keeper import VipKeeper, why_ineligible
from swarmlet.transport import PeerNetwork
from swarmlet.transport.datagrams import DatagramEndpoint

LEADER_RETRY_S = 0.2
HEARD_WITHIN_S = 5.0
"""What this node says of its tasks, by the others."""
HANDOVER_S = 1.0
"""A leader that stops waits so long for another one to take over."""

log = structlog.get_logger()


class Agent:
    """The parts of one agent. `opened` builds and connects them; `run` runs them until it is told to stop."""

    def __init__(self, config: Config, data: DataDirectory, ring: KeyRing, runtime: Runtime) -> None:
        rng = SystemRandom()
        self.config, self.data = config, data
        self.node_id = data.node_id
        self.key = NodeKey.load_or_make(data.path)
        self.peers = KnownPeers(data, config.join)
        now = asyncio.get_running_loop().time()
        virtual, self._names_problem = virtual_addresses(config), ""
        if virtual and (own := network_within(virtual, ROUTES.read_text())):
            self._names_problem = (
                f"services have no names on this node: proxy.virtual_addresses ({virtual}) overlaps a network of this "
                f"host ({own}), choose another range on all nodes"
            )
            virtual = ""
        self._containers = config.proxy.task_addresses if virtual else ""
        if self._containers and (own := network_within(self._containers, ROUTES.read_text())):
            self._names_problem = (
                f"tasks here have no addresses that other nodes know: proxy.task_addresses ({self._containers}) "
                f"overlaps a network of this host ({own}), choose another range on all nodes"
            )
            self._containers = ""
        self._names_at = name_server_of(virtual) if virtual else ""
        """Where tasks ask for names."""
        self._credentials = PeerCredentials(ring, self.node_id)
        self._sealer = DatagramSealer(ring, config.cluster, now)
        descriptors = interpreter.raise_descriptor_limit()
        self._budget = ConnectionBudget.of(descriptors)
        self.network = PeerNetwork(self.node_id, self._credentials, config.address, self._address_of, self._budget)
        self.datagrams = DatagramEndpoint(config.address, self._sealer)
        local = Member(self.node_id, config.name, advertised_address(config), data.next_generation())
        gossip = Gossip(local, config.cluster, gossip_settings(config), rng, now)
        self.membership = Memberlist(gossip, self.datagrams, self.network)
        self.twins = Twins(
            self.network,
            local.address,
            str(data.path),
            lambda: self.membership.twin_address,
            self.membership.twin_seen,
            data.save_address,
        )
        self.keyring = Keyring(
            ring,
            config.cluster_key_path,
            self.network,
            self.membership,
            self._renew_keys,
            lambda: self.datagrams.counters.dropped_foreign,
        )
        finish_setting_aside(data.raft_log)
        self.storage = RaftStorage.open(data.raft_log)
        self.consensus = Consensus(
            self.node_id,
            raft_settings(config),
            self.storage,
            self.network,
            rng,
            config.raft.snapshot_every,
            config.store.size_max,
        )
        self.consensus.on_silent = self.membership.miss
        self.network.permit(partial(may_ask, self.consensus, self.membership))
        self.log_positions = LogPositionCalls(self.consensus, self.network)
        self.rotation = KeyRotation(self.keyring, self.network, self.membership, lambda: self.consensus.replica)
        self.formation = Formation(
            config.bootstrap_expect, config.join, data, self.consensus, self.membership, self.network
        )
        transfer = StateTransfer(self.consensus, self.network)
        self.state_guard = StateGuard(self.consensus, self.membership, transfer)
        self.state_refresh = StateRefresh(self.consensus, transfer)
        self.deaths = DeathQuorum(self.consensus, self.membership, self.network)
        self.hosts = HostProbes(self.membership, config.scheduling.agent_grace, lambda: self.consensus.votes)
        self.node_loop = NodeLoop(
            self.node_id,
            config.name,
            runtime,
            self.membership.publish_task,
            settings=NodeSettings(drain_s=config.proxy.drain_s, has_names=bool(virtual)),
            devices=config.resources.named_devices,
            network=self._network_of,
            is_proven=lambda task: is_woken(self.consensus.replica.state, task),
        )
        self.facts = Facts(config, self.consensus, self.membership)
        self.image_cache = ImageCacheLoop(runtime, lambda: self.node_loop.changes, self.facts.take_cache)
        self.usage = UsageLoop(
            runtime,
            self.node_loop.statuses,
            lambda: autoscaled_on(self.node_id, self.consensus.replica.state),
            lambda: len(self.membership.members()),
            partial(self.membership.publish, USAGE_KEY),
        )
        self.exclusive = ExclusiveLeases(
            self.consensus, self.network, self.node_loop, LeaseFiles(data.path / LEASES_DIR)
        )
        clocks = VoterClocks(self.consensus, self.network)
        self.leadership = Leadership(
            self.consensus,
            self.membership,
            self.deaths,
            self.hosts,
            clocks,
            VoterSettings(dead_after_s=config.autopilot.dead_after),
            ControllerSettings(
                agent_grace_s=config.scheduling.agent_grace,
                rebalance=config.scheduling.rebalance == "gentle",
                virtual_addresses=virtual,
                task_addresses=config.proxy.task_addresses if virtual else "",
            ),
            self.exclusive.leases,
        )
        relays = Address(config.address.host, config.address.port + 1)
        self.traffic = Traffic(
            data.path,
            Setup(
                version_of(swarmlet.__version__),
                self.node_id,
                config.proxy.listen_address,
                relays,
                config.scheduling.agent_grace,
                descriptors,
                config.proxy.cores,
                virtual,
                self._containers,
                config.proxy.direct,
                config.proxy.unencrypted_networks,
                config.ingress.http_port if config.takes_ingress else 0,
                config.ingress.https_port if config.takes_ingress else 0,
                config.ingress.trusted_proxies,
                config.ingress.access_log,
                has_envoy=config.ingress.engine == "envoy",
            ),
            self._credentials,
            lambda: self.keyring.ring.ids,
            lambda: self.storage.lineage,
        )
        self.traffic.ingress_ports = config.ingress.ports
        self.process_names = ProcessNames(config, runtime, self.traffic, self.consensus)
        if config.proxy.direct and self._containers:
            self.traffic.roster = partial(roster_of, self.node_id, self._containers, lambda: self.keyring.ring.primary)
        vault = Vault(lambda: self.keyring.ring)
        self.certificates = CertificateKeeper(
            self.consensus, vault, config.cluster, ordering_of(config, vault, clocks.now), clocks.now
        )
        self.host_certificates = HostCertificates(vault, (config.name, local.address.host))
        self.traffic.certificates = self.host_certificates
        self.imports = Imports(AgreedRecords(self.consensus), vault)
        files = [(each.cert, each.key) for each in config.ingress.certificates]
        self.certificate_files = CertificateFilesLoop(files, self.imports)
        self._old_relays = RelayServer(self._task_endpoint, self._budget)
        """Of nodes of the release before, and of those whom a firewall keeps from the traffic process's own port."""
        self.network.on_relay(self._old_relays)
        self.host_ports = HostPortsLoop(
            (*range(config.address.port, relays.port + 3), config.api.listen.port),
            lambda: given_ports(self.consensus.replica.state, self.node_id, config.ingress.ports),
            partial(self.membership.publish, HOST_PORTS_KEY),
        )
        self.sleepers = Sleepers(self.consensus, partial(self.membership.publish, USES_KEY))
        self.traffic.on_rules_mended = self.node_loop.check_network
        self.traffic.on_use = self.sleepers.used
        self.canaries = CanaryReporter(
            self.traffic.poll_canaries, self.membership.publish_canary, lambda: len(self.membership.members())
        )
        self.traffic.on_counted = self.canaries.add
        vip_calls = VipCalls(self.consensus, self.network)
        self.vips = [
            VipKeeper(address, KernelBinding(address), vip_calls, self._why_no_vip, self.facts.take_vip)
            for address in (config.ingress.vip if config.takes_ingress else ())
        ]
        self.watchdog = Watchdog(is_urgent=lambda: self.consensus.votes)
        self._open_api: Callable[[], None] = lambda: None
        self.task_calls = TaskCalls(self.node_id, self.node_loop, self.network)
        self.traffic_calls = TrafficCalls(self.node_id, self.traffic, self.network)

    @classmethod
    @asynccontextmanager
    async def opened(cls, config: Config, ring: KeyRing | None, token: str | None) -> AsyncIterator["Agent"]:
        async with AsyncExitStack() as stack:
            data = stack.enter_context(DataDirectory.open(config.data_dir, config.cluster, config.name))
            found_ring = ring or load_or_make_ring(config.cluster_key_path)
            runtime = open_runtime(config, data.path, data.node_id)
            stack.push_async_callback(runtime.close)
            agent = cls(config, data, found_ring, runtime)
            stack.push_async_callback(asyncio.to_thread, agent.storage.close)
            await agent.network.start()
            stack.push_async_callback(agent.network.close)
            await stack.enter_async_context(agent.datagrams)
            stack.push_async_callback(agent._old_relays.close)
            stack.push_async_callback(agent.sleepers.close)
            app = make_app(agent.peer(), token, agent.counters)
            api = serve(app, config.api.listen, config.api.unix, agent._budget.api)
            agent._open_api = await stack.enter_async_context(api)
            stack.enter_context(agent.watchdog)
            yield agent

    def peer(self) -> Peer:
        """What the API sees of this agent."""
        return Peer(
            cluster=self.config.cluster,
            name=self.config.name,
            consensus=self.consensus,
            membership=self.membership,
            log_positions=self.log_positions,
            rotation=self.rotation,
            logs=self.task_calls.logs,
            retry=self.task_calls.retry,
            traffic=self.traffic_calls.show,
            imports=self.imports,
            problems=self._problems,
            served=lambda: self.traffic.served,
            links=lambda: self.traffic.links,
            free_ports=range(self.config.proxy.free_ports[0], self.config.proxy.free_ports[1] + 1),
            http_ports=self.config.ingress.ports,
            has_names=bool(self.config.proxy.virtual_addresses),
        )

    async def run(self, stop: asyncio.Event) -> None:
        if not (self.consensus.formed or self.config.bootstrap or self.config.bootstrap_expect or self.config.join):
            log.warning("nobody_to_join", hint="give join, bootstrap or bootstrap_expect in the configuration")
        log.info("agent_started", node=self.node_id, name=self.config.name, version=swarmlet.__version__)
        if self.config.bootstrap and self.consensus.is_blank:
            await self.consensus.bootstrap()
        await self.twins.check(self.data.last_address())
        await asyncio.to_thread(self.data.save_address, advertised_address(self.config))
        self.facts.publish()
        await asyncio.to_thread(self.exclusive.adopt)
        self.membership.join(self.peers.all())
        parts: tuple[Coroutine[Any, Any, None], ...] = (
            self.consensus.run(),
            self.membership.run(),
            self.twins.run(),
            self.keyring.run(),
            self.formation.run(),
            self.deaths.run(),
            self.hosts.run(),
            self.leadership.run(),
            self.state_guard.run(),
            self.state_refresh.run(),
            self.node_loop.run(),
            self.exclusive.run(),
            *(vip.run() for vip in self.vips),
            *([keep_voters_connected(self.consensus, self.network)] if self.config.ingress.vip else ()),
            self.certificates.run(),
            self.certificate_files.run(),
            self.usage.run(),
            self.canaries.run(lambda: self.consensus.replica.state, self.consensus.replica.changed),
            self.image_cache.run(),
            self._feed_node_loop(),
            self.process_names.run(),
            self.traffic.run(
                lambda: self.consensus.replica.state,
                self.membership.observed,
                self.node_loop.statuses,
                self.consensus.replica.changed,
                self.membership.changed,
            ),
            self._feed_membership(),
            self.facts.run(),
            keep_address(self.config, self.membership, self.data),
            tell_problems(
                (self.node_loop, self.formation, self.process_names), self.traffic, self.consensus, self.membership
            ),
            self.host_ports.run(),
            interpreter.give_memory_back(),
            self.peers.run(self.membership, self.consensus, self.network),
        )
        async with asyncio.TaskGroup() as group:
            running = [group.create_task(part) for part in parts]
            await asyncio.sleep(0)
            # Every part has begun: whoever asks now finds all that an answer needs.
            self.network.inbound.open()
            self._open_api()
            await stop.wait()
            log.info("agent_stopping", node=self.node_id)
            await asyncio.gather(*(vip.stop() for vip in self.vips))
            await self._hand_over()
            self.membership.leave()
            await self._old_relays.drain(self.config.proxy.drain_s)
            for task in running:
                task.cancel()

    async def _hand_over(self) -> None:
        if not self.consensus.is_leader:
            return
        with listening(self.consensus.role_changed) as changed:
            self.consensus.transfer_leadership()
            if self.consensus.is_leader:
                await wait_at_most(changed, HANDOVER_S)

    # What one part hears of another

    async def _feed_node_loop(self) -> None:
        """This node's assignments, once it is certain that they are not an old copy: before that nothing is stopped."""
        while True:
            try:
                await self.consensus.barrier()
                self.traffic.be_certain()
                break
            except SwarmletError as error:
                log.info("waiting_for_a_leader", error=str(error))
                await asyncio.sleep(LEADER_RETRY_S)
        if self._containers:
            await self.traffic.wait_for_fences()
        is_first = True
        with listening(self.consensus.replica.changed) as changed:
            while True:
                changed.clear()
                state = self.consensus.replica.state
                self.node_loop.desired(state.tasks_on(self.node_id), state.unreadable_tasks())
                if is_first:
                    is_first = False
                    asyncio.get_running_loop().call_later(HEARD_WITHIN_S, self.facts.has_told_of_tasks)
                await changed.wait()

    def _network_of(self, service: ServiceId) -> ContainerNetwork:
        state = self.consensus.replica.state
        if not self._names_at or state.level < KINDS[ADDRESSES].since:
            return ENGINES_CHOICE  # an older agent may come back here
        stored = state.services.get(service)
        links = SHUT_IN_LINKS if stored is not None and stored.value.spec.isolated else ""
        subnet = own_subnet(state, self.node_id, self._containers)
        return ContainerNetwork(self._names_at, subnet, links, forwards_dns=state.level >= EGRESS_SINCE)

    def _why_no_vip(self, address: str) -> str:
        state, observed = self.consensus.replica.state, self.membership.observed()
        return why_ineligible(address, self.node_id, state, observed) or self.traffic.why_no_ingress()

    async def _feed_membership(self) -> None:
        with listening(self.consensus.replica.changed) as changed:
            while True:
                changed.clear()
                self.membership.reached(self.consensus.replica.state.level)
                await changed.wait()

    def _renew_keys(self, ring: KeyRing) -> None:
        self._sealer.rotate(ring, asyncio.get_running_loop().time())
        self._credentials.renew(ring)
        self.traffic.renew_certificates()
        self.certificates.ring_changed.set()

    def _address_of(self, node: NodeId) -> Address | None:
        return self.membership.address(node) or self.peers.address(node)

    def _task_endpoint(self, task: TaskId, target_port: int, _protocol: str) -> Address | None:
        status = self.node_loop.statuses().get(task)
        if status is None:
            return None
        for endpoint in status.endpoints:
            if endpoint.target_port == target_port:
                return Address(endpoint.host, endpoint.port)
        return Address(status.address, target_port) if status.address and status.ready else None

    # What people see

    def _problems(self) -> list[str]:
        problems = [*self.node_loop.problems(), *self.traffic.problems(), *self.state_guard.problems()]
        problems += [self._names_problem] if self._names_problem else []
        problems += without_subnet(self.consensus.replica.state, self.node_id, self._containers)
        problems += self._budget.problems(asyncio.get_running_loop().time())
        problems += [problem for vip in self.vips for problem in vip.problems()]
        problems += [*self.process_names.problems(), *self.consensus.problems()]
        problems += self.consensus.replica.problems()
        problems += feature_level.problems(self.consensus.replica.state, self.membership.observed())
        if (filling := self.consensus.quota.problem(self.consensus.store)) is not None:
            problems.append(filling)
        if (foreign := self.network.foreign_peer()) is not None:
            problems.append(str(foreign))
        if not self.consensus.formed:
            problems.append("this node does not belong to a cluster yet: no peer has added it")
            problems += self.formation.problems()
        elif self.consensus.leader_id is None:
            problems.append("no leader: nothing can be changed until a majority of voters is back")
        problems += self.deaths.problems() + self.leadership.problems()
        problems += self.certificates.problems() + self.certificate_files.problems()
        problems += self.host_certificates.problems(self.consensus.replica.state)
        problems += problems_of_certificates(self.consensus.replica.state, time.time())
        return problems

    def counters(self) -> dict[str, dict[str, int]]:
        return {
            "datagrams": counters_of(self.datagrams.counters),
            "peers": counters_of(self.network.counters),
            "gossip": counters_of(self.membership.counters),
            "records": {"undecodable": self.membership.undecodable, "unpublishable": self.membership.unpublishable},
            "leader": self.leadership.counters,
            "deaths": {"opinions_malformed": self.deaths.malformed},
            "storage": self.consensus.counters,
            "state": self.state_guard.counters,
            "exclusive": self.exclusive.counters,
            "proxy": self.traffic.counters,
            "node": self.node_loop.counters,
            "watchdog": {"event_loop_stalls": self.watchdog.stalls},
        }
