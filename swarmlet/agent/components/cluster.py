"""This node's membership in the cluster: its identity, the peer transport, gossip and Raft."""

import asyncio
import time
from contextlib import AsyncExitStack
from functools import partial
from random import SystemRandom

from typing_extensions import override

from swarmlet._util import interpreter
from swarmlet._util.connection_budget import ConnectionBudget
from swarmlet._util.counters import flatten_counters
from swarmlet._util.supervision import Loop
from swarmlet._util.waiting import subscribe_to_signals, wait_for_event
from swarmlet.agent.component import AgentComponent, CounterGroups
from swarmlet.agent.from_config import (
    gossip_settings,
    raft_settings,
)
from swarmlet.agent.peer_authorization import AppliedTrust
from swarmlet.agent.peers import KnownPeers
from swarmlet.cluster.gossip.core.gossip import Gossip
from swarmlet.cluster.gossip.core.messages import Member
from swarmlet.cluster.gossip.duplicate_nodes import DuplicateNodeGuard
from swarmlet.cluster.gossip.encryption.signers import GossipSigners
from swarmlet.cluster.gossip.memberlist import Memberlist
from swarmlet.cluster.identity.trust_store import TrustStore
from swarmlet.cluster.pki.credentials import NodeCredentials
from swarmlet.cluster.pki.node_key import NodeKey
from swarmlet.cluster.pki.text_keys import StateKeyring
from swarmlet.cluster.pki.vault import Vault
from swarmlet.cluster.raft.consensus import Consensus, ConsensusHooks
from swarmlet.cluster.raft.core.durable import Membership
from swarmlet.cluster.raft.state_guard import StateDivergenceGuard
from swarmlet.cluster.raft.state_refresh import StateRefresh
from swarmlet.cluster.raft.state_transfer import StateTransfer
from swarmlet.cluster.raft.storage import DataDirectory, RaftStorage, finish_log_archiving
from swarmlet.cluster.raft.voter_clocks import VoterClocks
from swarmlet.cluster.reachability.routes import RouteFinder
from swarmlet.cluster.transport import PeerHooks, PeerNetwork
from swarmlet.cluster.transport.listener import JoinHandler
from swarmlet.model.identity import NodeRole
from swarmlet.model.ids import NodeId
from swarmlet.model.observed import Address
from swarmlet.model.releases.versions import FIRST_LEVEL, GUARDED_LEVEL
from swarmlet.model.state import ClusterState
from swarmlet.node.config import Config, advertised_address
from swarmlet.node.config.live import LiveConfig
from swarmlet.workloads.controllers.nodes import feature_level
from swarmlet.workloads.encryption.commits import encrypt_texts

HANDOVER_S = 1.0
"""How long a stopping leader waits for another voter to take over."""


class ClusterComponent(AgentComponent):
    """Membership and consensus, on which all other components build."""

    def __init__(self, config: Config, data: DataDirectory, on_join: JoinHandler) -> None:
        self.config = config
        self.data = data
        self.node_id = data.node_id
        self.key = NodeKey.load_or_create(data.path)
        self.vault = Vault(self.key)
        self.trust = TrustStore(data.path)
        gate = self.trust.current.build_authorizer(self.trust.roots)
        self.credentials = NodeCredentials(self.key, self.trust.bundle, gate)
        self.peers = KnownPeers(data, config.join)
        self.descriptor_limit = interpreter.raise_descriptor_limit()
        self.budget = ConnectionBudget.from_descriptor_limit(self.descriptor_limit)
        # The lambdas refer to objects that need the network, and are built below.
        peer_hooks = PeerHooks(
            is_authorized=lambda peer, rpc: self.applied_trust.may_call(peer, rpc),  # noqa: PLW0108
            list_gateways=lambda: self.routes.list_gateways(),  # noqa: PLW0108
            is_alive=lambda node: self.routes.is_alive(node),  # noqa: PLW0108
            list_warm_peers=list,  # always empty: only the data plane keeps idle connections to peers
            on_join=on_join,
        )
        self.network = PeerNetwork(
            self.node_id, self.credentials, config.address, self._route_to, self.budget, hooks=peer_hooks
        )

        self.local_member, self.membership = _create_gossip(config, data, self.key, self.trust, self.network)
        self.routes: RouteFinder = RouteFinder(self.network, self.membership, self.is_voter)
        self._duplicate_detector = DuplicateNodeGuard(
            self.network,
            self.local_member.address,
            str(data.path),
            lambda: self.membership.duplicate_node_address,
            self.membership.duplicate_node_seen,
            remember=data.save_address,  # `start` looks for a duplicate at the saved address
        )

        finish_log_archiving(data.raft_log)
        self.storage = RaftStorage.open(data.raft_log)
        self.applied_trust: AppliedTrust = AppliedTrust(self.trust, self.network)
        consensus_hooks = ConsensusHooks(
            on_follower_silent=self.membership.probe_now,
            round_trip_to=self.membership.response_time_s,
            may_lead=self._may_lead,
            encrypt_texts=partial(encrypt_texts, self.vault),
            load_text_keys=partial(StateKeyring.load, self.vault),
        )
        self.consensus = Consensus(
            self.node_id,
            raft_settings(config),
            self.storage,
            self.network,
            SystemRandom(),
            consensus_hooks,
        )

        self.settings = LiveConfig(config, self.consensus.replica, lambda: self.storage.lineage)
        # Host clock: the cluster's clock is this one, corrected.
        self.clocks = VoterClocks(self.consensus, self.network, time.time)
        transfer = StateTransfer(self.consensus, self.network)
        self._state_guard = StateDivergenceGuard(self.consensus, self.membership, transfer)
        self._state_refresh = StateRefresh(self.consensus, transfer)

    @property
    def state(self) -> ClusterState:
        """This node's replica of the desired state."""
        return self.consensus.replica.state

    def is_voter(self, node: NodeId) -> bool:
        """Return whether the trust store gives a node the role of a voter."""
        return self.trust.current.role_of(node) is NodeRole.VOTER

    def address_of(self, node: NodeId) -> Address | None:
        """Return a peer's address from gossip, or else the last one saved on disk."""
        return self.membership.address(node) or self.peers.address(node)

    def _may_lead(self, node: NodeId, raft_members: Membership) -> bool:
        """Return whether a node may lead, vote and write. One that has missed a migration would write old formats."""
        if self.membership.find_level(node) == FIRST_LEVEL and self.state.active_feature_level >= GUARDED_LEVEL:
            return False
        return self.applied_trust.may_lead(node, raft_members)

    def _route_to(self, node: NodeId) -> Address | None:
        """Return the address at which this node can connect to a peer, which may differ from the advertised one."""
        return self.membership.route(node) or self.peers.address(node)

    @override
    async def start(self, resources: AsyncExitStack) -> None:
        resources.push_async_callback(asyncio.to_thread, self.storage.close)
        await self.network.start()
        resources.push_async_callback(self.network.close)
        await resources.enter_async_context(self.membership.datagrams)
        # If the data directory was cloned, the original agent may still run at the address that was saved in it.
        await self._duplicate_detector.check(self.data.last_address())
        await asyncio.to_thread(self.data.save_address, advertised_address(self.config))

    @override
    def configure(self, config: Config) -> None:
        self.consensus.quota.size_bytes_max = config.store.size_max

    @override
    def critical_loops(self) -> list[Loop]:
        # Two agents with one identity would cast two votes, so the second one must end.
        return [self.consensus.run, self._duplicate_detector.run]

    @override
    def loops(self) -> list[Loop]:
        return [
            self._gossip,
            partial(self.membership.watch_trust_changes, self.trust.changed),
            self.membership.publish_distances,
            partial(self.trust.run, self.consensus.replica),
            self.clocks.run,
            self._state_guard.run,
            self._state_refresh.run,
            self._follow_feature_level,
            partial(self.peers.run, self.membership, self.consensus, self.network),
        ]

    @override
    def open(self) -> None:
        self.network.inbound.open()

    @override
    async def stop(self) -> None:
        # A leader hands over first, so that the cluster need not wait for an election timeout.
        if self.consensus.is_leader:
            with subscribe_to_signals(self.consensus.role_changed) as changed:
                self.consensus.transfer_leadership()
                if self.consensus.is_leader:  # the transfer has not completed yet
                    await wait_for_event(changed, HANDOVER_S)
        self.membership.leave()

    @override
    def problems(self) -> list[str]:
        consensus = self.consensus
        problems = self._state_guard.problems() + self.budget.problems(asyncio.get_running_loop().time())
        problems += consensus.problems() + consensus.replica.problems() + self.settings.problems()
        problems += feature_level.version_skew_warnings(self.state, self.membership.observed())
        if (quota_problem := consensus.quota.nearly_full_warning(consensus.store)) is not None:
            problems.append(quota_problem)
        if consensus.is_leader and (clock_problem := self.clocks.problem()) is not None:
            problems.append(clock_problem)
        if (foreign_peer := self.network.wrong_cluster_error()) is not None:
            problems.append(str(foreign_peer))

        if not consensus.is_cluster_formed:
            problems.append("this node does not belong to a cluster yet: no peer has added it")
        return problems

    @override
    def counters(self) -> CounterGroups:
        return {
            "datagrams": flatten_counters(self.membership.datagrams.counters),
            "peers": flatten_counters(self.network.counters),
            "api": {"shed_for_memory": self.budget.memory.shed_count},
            "gossip": flatten_counters(self.membership.counters),
            "records": {"undecodable": self.membership.undecodable, "unpublishable": self.membership.unpublishable},
            "storage": self.consensus.counters,
            "state": self._state_guard.counters,
        }

    async def _gossip(self) -> None:
        self.membership.join(self.peers.seed_addresses())
        await self.membership.run()

    async def _follow_feature_level(self) -> None:
        """Keep gossip and the data directory informed of the feature level, the formats that all nodes understand."""
        is_locked_out = False
        with subscribe_to_signals(self.consensus.replica.changed) as changed:
            while True:
                changed.clear()
                self.membership.set_feature_level(self.state.active_feature_level)
                if self.state.active_feature_level >= GUARDED_LEVEL and not is_locked_out:
                    await asyncio.to_thread(self.data.lock_out_earlier_releases)
                    is_locked_out = True
                await changed.wait()


def _create_gossip(
    config: Config, data: DataDirectory, key: NodeKey, trust: TrustStore, network: PeerNetwork
) -> tuple[Member, Memberlist]:
    """Create this node's gossip member record, and the member list that starts with it."""
    now = asyncio.get_running_loop().time()
    # Host clock: it checks the validity of certificates, as TLS does.
    signers = GossipSigners(data.node_id, key, trust, time.time)
    # Peers reject any name other than the one in this node's identity.
    name = signers.name_of(data.node_id) or config.name
    local = Member(data.node_id, name, advertised_address(config), data.next_generation())
    gossip = Gossip(local, config.cluster, gossip_settings(config), SystemRandom(), now, signers)
    return local, Memberlist(gossip, config.address, signers, network)
