"""Wires gossip: the seal of its datagrams, its core and its driver all judge peers by the node's `TrustStore`."""

import asyncio
import time
from random import SystemRandom

from swarmlet.agent.from_config import gossip_settings
from swarmlet.cluster.gossip.core.gossip import Gossip
from swarmlet.cluster.gossip.core.messages import Member
from swarmlet.cluster.gossip.datagrams import DatagramEndpoint
from swarmlet.cluster.gossip.encryption.pair_seal import PairSealer
from swarmlet.cluster.gossip.encryption.signers import GossipSigners
from swarmlet.cluster.gossip.memberlist import Memberlist
from swarmlet.cluster.identity.trust_store import TrustStore
from swarmlet.cluster.pki.node_key import NodeKey
from swarmlet.cluster.raft.storage import DataDirectory
from swarmlet.cluster.transport import PeerNetwork
from swarmlet.node.config import Config, advertised_address


def gossip_of(
    config: Config, data: DataDirectory, key: NodeKey, trust: TrustStore, network: PeerNetwork
) -> tuple[Member, DatagramEndpoint, Memberlist]:
    now = asyncio.get_running_loop().time()
    signers = GossipSigners(data.node_id, key, trust, time.time)
    datagrams = DatagramEndpoint(config.address, PairSealer(signers, now))
    # Peers refuse every name but that of its identity.
    name = signers.name_of(data.node_id) or config.name
    local = Member(data.node_id, name, advertised_address(config), data.next_generation())
    gossip = Gossip(local, config.cluster, gossip_settings(config), SystemRandom(), now, signers)
    return local, datagrams, Memberlist(gossip, datagrams, network)
