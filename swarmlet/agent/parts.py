"""The one place where all of it is wired together: the parts of an agent, what each hears of the others, their order.

Nothing is decided here. Parts that belong together are wired in the modules named `*_parts`.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import AsyncExitStack, asynccontextmanager
from random import SystemRandom
from typing import Any

import structlog

import swarmlet
from swarmlet._util import interpreter
from swarmlet._util.connection_budget import ConnectionBudget
from swarmlet._util.counting import counters_of
from swarmlet._util.waiting import listening, wait_at_most
from swarmlet.agent.alert_parts import AlertParts
from swarmlet.agent.api_parts import ApiParts
from swarmlet.agent.audit_parts import AuditParts
from swarmlet.agent.facts import keep_address, tell_problems
from swarmlet.agent.from_config import (
    address_ranges,
    open_runtime,
    ordering_of,
    raft_settings,
)
from swarmlet.agent.gossip_parts import gossip_of
from swarmlet.agent.identity_parts import IdentityParts
from swarmlet.agent.node_parts import NodeParts
from swarmlet.agent.peer_rights import PeerRights
from swarmlet.agent.peers import KnownPeers
from swarmlet.agent.secret_parts import SecretParts
from swarmlet.agent.traffic_parts import TrafficParts
from swarmlet.api.peer import Peer
from swarmlet.api.resources.diagnose import verdict_of
from swarmlet.cluster.audit.log import AuditLog
from swarmlet.cluster.gossip.twins import Twins
from swarmlet.cluster.identity.authority_keeper import AuthorityKeeper
from swarmlet.cluster.identity.catch_up import TrustCatchUp
from swarmlet.cluster.identity.trust_store import TrustStore
from swarmlet.cluster.pki.credentials import NodeCredentials
from swarmlet.cluster.pki.node_key import NodeKey
from swarmlet.cluster.pki.vault import Vault
from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.cluster.raft.log_positions import LogPositionCalls
from swarmlet.cluster.raft.state_guard import StateGuard
from swarmlet.cluster.raft.state_refresh import StateRefresh
from swarmlet.cluster.raft.state_transfer import StateTransfer
from swarmlet.cluster.raft.storage import DataDirectory, RaftStorage, finish_setting_aside
from swarmlet.cluster.raft.voter_clocks import VoterClocks
from swarmlet.cluster.transport import PeerNetwork
from swarmlet.machines.doctor.cluster.survey import Surveyor
from swarmlet.model.ids import NodeId
from swarmlet.model.observed import Address
from swarmlet.network.certificates.core.problems import problems_of_certificates
from swarmlet.network.certificates.host import HostCertificates
from swarmlet.network.certificates.imports import CertificateFilesLoop, Imports
from swarmlet.network.certificates.leader import CertificateKeeper
from swarmlet.network.certificates.records import AgreedRecords
from swarmlet.node.config import Config, advertised_address
from swarmlet.node.runtime.interface import Runtime
from swarmlet.node.watchdog import Watchdog
from swarmlet.workloads.admission.policies.cel_extra import cel_problems
from swarmlet.workloads.controllers.nodes import feature_level
from swarmlet.workloads.controllers.outcome import ControllerSettings
from swarmlet.workloads.controllers.voters import VoterSettings
from swarmlet.workloads.leader.death_quorum import DeathQuorum, HostProbes
from swarmlet.workloads.leader.leadership import Leadership
from swarmlet.workloads.leader.policy_rules import keep_rules_compiled

HANDOVER_S = 1.0
"""A leader that stops waits so long for another one to take over."""

log = structlog.get_logger()


class Agent:
    """The parts of one agent. `opened` builds and connects them; `run` runs them until it is told to stop."""

    def __init__(self, config: Config, data: DataDirectory, runtime: Runtime) -> None:
        rng = SystemRandom()
        self.data, self.node_id = data, data.node_id
        self.key = NodeKey.load_or_make(data.path)
        self.trust = TrustStore(data.path)
        self.config = config
        self.audit = AuditLog(data.path, config.name, config.audit.size_max)
        self.peers = KnownPeers(data, config.join)
        ranges = address_ranges(config)
        self._credentials = NodeCredentials(self.key, self.trust.bundle)
        descriptors = interpreter.raise_descriptor_limit()
        self._budget = ConnectionBudget.of(descriptors)
        self.network = PeerNetwork(self.node_id, self._credentials, config.address, self._address_of, self._budget)
        local, self.datagrams, self.membership = gossip_of(config, data, self.key, self.trust, self.network)
        self.twins = Twins(
            self.network,
            local.address,
            str(data.path),
            lambda: self.membership.twin_address,
            self.membership.twin_seen,
            data.save_address,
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
        self.consensus.replica.state.local_node_name = config.name
        self.consensus.on_silent = self.membership.miss
        self.catch_up = TrustCatchUp(self.trust, self.consensus, self.network, lambda: self.storage.lineage)
        self.auditing = AuditParts(config, self.audit, self.network)
        self.log_positions = LogPositionCalls(self.consensus, self.network)
        self.surveyor = Surveyor(self.network, self.membership)
        transfer = StateTransfer(self.consensus, self.network)
        self.state_guard = StateGuard(self.consensus, self.membership, transfer)
        self.state_refresh = StateRefresh(self.consensus, transfer)
        self.deaths = DeathQuorum(self.consensus, self.membership, self.network)
        self.hosts = HostProbes(self.membership, config.scheduling.agent_grace, lambda: self.consensus.votes)
        vault = Vault(self.key)
        self.secrets = SecretParts(config, vault, self.network, self.membership, self.consensus, self.audit)
        self.node = NodeParts(
            config, data, ranges, runtime, self.network, self.membership, self.consensus, self.secrets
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
                virtual_addresses=ranges.virtual,
                task_addresses=config.proxy.task_addresses if ranges.virtual else "",
            ),
            self.node.exclusive.leases,
        )
        self.proxy = TrafficParts(config, self.node, self._credentials, self.key, self.storage, descriptors)
        self.traffic = self.proxy.traffic
        self.rights = PeerRights(self.trust, self.network, self.consensus, self.traffic.send_gate, self.audit)
        authority = AuthorityKeeper(self.consensus, vault, self.trust, clocks)
        self.identity = IdentityParts(
            config.cluster, self.key, self.trust, self.consensus, self.network, authority, self.peers, self.audit
        )
        self.certificates = CertificateKeeper(
            self.consensus, vault, config.cluster, ordering_of(config, vault, clocks.now), clocks.now
        )
        self.host_certificates = HostCertificates(vault, (config.name, local.address.host))
        if config.takes_ingress:
            self.traffic.certificates = self.host_certificates
        self.imports = Imports(AgreedRecords(self.consensus), vault)
        files = [(each.cert, each.key) for each in config.ingress.certificates]
        self.certificate_files = CertificateFilesLoop(files, self.imports)
        self.api = ApiParts(config, self.consensus, self.network, self.trust, vault, self._address_of)
        self.alerts = AlertParts(config, self.node, clocks, vault, lambda service: verdict_of(self.peer(), service))
        self.watchdog = Watchdog(is_urgent=lambda: self.consensus.votes)
        self._open_api: Callable[[], None] = lambda: None

    @classmethod
    @asynccontextmanager
    async def opened(cls, config: Config, token: str | None) -> AsyncIterator["Agent"]:
        async with AsyncExitStack() as stack:
            data = stack.enter_context(DataDirectory.open(config.data_dir, config.cluster, config.name))
            runtime = open_runtime(config, data.path, data.node_id)
            stack.push_async_callback(runtime.close)
            agent = cls(config, data, runtime)
            stack.push_async_callback(asyncio.to_thread, agent.storage.close)
            await agent.network.start()
            stack.push_async_callback(agent.network.close)
            await stack.enter_async_context(agent.datagrams)
            stack.push_async_callback(agent.proxy.sleepers.close)
            api = agent.api.serve(agent.peer(), token, agent.counters, agent._budget.api)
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
            surveyor=self.surveyor,
            authority=self.identity.authority,
            logs=self.node.calls.logs,
            evidence=self.node.evidence.ask,
            retry=self.node.calls.retry,
            traffic=self.proxy.calls.show,
            imports=self.imports,
            vault=self.secrets.vault,
            problems=self._problems,
            audit=self.audit,
            audit_calls=self.auditing.calls,
            served=lambda: self.traffic.reports.ingress_metrics,
            links=lambda: self.traffic.reports.links,
            free_ports=range(self.config.proxy.free_ports[0], self.config.proxy.free_ports[1] + 1),
            is_worker=self.api.is_worker,
            http_ports=self.config.ingress.ports,
        )

    async def run(self, stop: asyncio.Event) -> None:
        log.info("agent_started", node=self.node_id, name=self.config.name, version=swarmlet.__version__)
        await self.twins.check(self.data.last_address())
        await asyncio.to_thread(self.data.save_address, advertised_address(self.config))
        self.node.facts.publish()
        await asyncio.to_thread(self.node.exclusive.adopt)
        self.membership.join(self.peers.all())
        parts: tuple[Coroutine[Any, Any, None], ...] = (
            self.consensus.run(),
            self.membership.run(),
            self.membership.follow_trust(self.trust.changed),
            self.twins.run(),
            self.rights.run(),
            self.catch_up.run(),
            self.auditing.run(),
            self.trust.run(self.consensus.replica),
            *self.identity.loops(self.membership.observed),
            self._feed_credentials(),
            self.deaths.run(),
            self.hosts.run(),
            self.leadership.run(),
            keep_rules_compiled(self.consensus),
            self.state_guard.run(),
            self.state_refresh.run(),
            *self.node.loops(self.traffic),
            *self.proxy.loops(),
            self.certificates.run(),
            self.certificate_files.run(),
            self.host_certificates.keep_fetching(self.secrets.calls.certificates, self.traffic.request_reconcile),
            *self.secrets.loops(self.node.loop.send_signal),
            self._feed_membership(),
            keep_address(self.config, self.membership, self.data),
            tell_problems(
                (self.node.loop,),
                self.traffic,
                self.consensus,
                self.membership,
                self.alerts.readings,
            ),
            self.alerts.run(),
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
            await asyncio.gather(*(vip.stop() for vip in self.proxy.vips))
            await self._hand_over()
            self.membership.leave()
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

    async def _feed_membership(self) -> None:
        with listening(self.consensus.replica.changed) as changed:
            while True:
                changed.clear()
                self.membership.reached(self.consensus.replica.state.level)
                await changed.wait()

    async def _feed_credentials(self) -> None:
        with listening(self.trust.changed) as changed:
            while True:
                changed.clear()
                if self._credentials.renew(self.trust.bundle):
                    self.traffic.renew_certificates()
                await changed.wait()

    def _address_of(self, node: NodeId) -> Address | None:
        return self.membership.address(node) or self.peers.address(node)

    # What people see

    def _problems(self) -> list[str]:
        problems = [*self.node.problems(), *self.proxy.problems(), *self.state_guard.problems()]
        problems += self.identity.problems() + cel_problems(self.consensus.replica.state)
        problems += self._budget.problems(asyncio.get_running_loop().time())
        problems += self.catch_up.problems() + self.consensus.problems()
        problems += self.consensus.replica.problems() + self.auditing.problems()
        problems += feature_level.problems(self.consensus.replica.state, self.membership.observed())
        if (filling := self.consensus.quota.problem(self.consensus.store)) is not None:
            problems.append(filling)
        if (foreign := self.network.foreign_peer()) is not None:
            problems.append(str(foreign))
        if not self.consensus.formed:
            problems.append("this node does not belong to a cluster yet: no peer has added it")
        elif self.consensus.leader_id is None:
            problems.append("no leader: nothing can be changed until a majority of voters is back")
        problems += self.deaths.problems() + self.leadership.problems()
        problems += self.certificates.problems() + self.certificate_files.problems() + self.api.tls.problems()
        problems += self.secrets.problems() + self.alerts.problems()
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
            "exclusive": self.node.exclusive.counters,
            "proxy": self.traffic.reports.counters,
            "node": self.node.loop.counters,
            "watchdog": {"event_loop_stalls": self.watchdog.stalls},
        }
