"""Wires gossip: the seal of its datagrams, its core and its driver all judge peers by the node's `TrustStore`."""

import asyncio
import time
from random import SystemRandom

from swarmlet.agent.from_config import gossip_settings
from swarmlet.config import Config, advertised_address
from swarmlet.drivers.gossip.memberlist import Memberlist
from swarmlet.drivers.identity.trust_store import TrustStore
from swarmlet.gossip.core import Gossip
from swarmlet.gossip.messages import Member
from swarmlet.security.gossip.signers import GossipSigners
from swarmlet.security.gossip.staged_seal import StagedSealer
from swarmlet.security.node_key import NodeKey
from swarmlet.security.seal import DatagramSealer
from swarmlet.storage import DataDirectory
from swarmlet.transport import PeerNetwork
from swarmlet.transport.datagrams import DatagramEndpoint


def gossip_of(
    config: Config, data: DataDirectory, key: NodeKey, trust: TrustStore, shared: DatagramSealer, network: PeerNetwork
) -> tuple[Member, DatagramEndpoint, Memberlist]:
    now = asyncio.get_running_loop().time()
    signers = GossipSigners(data.node_id, key, trust, time.time)
    datagrams = DatagramEndpoint(config.address, StagedSealer(shared, signers, now))
    # Peers refuse every name but that of its identity.
    name = signers.name_of(data.node_id) or config.name
    local = Member(data.node_id, name, advertised_address(config), data.next_generation())
    gossip = Gossip(local, config.cluster, gossip_settings(config), SystemRandom(), now, signers)
    return local, datagrams, Memberlist(gossip, datagrams, network)
