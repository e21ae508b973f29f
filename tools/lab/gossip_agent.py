"""An agent that gossips and does nothing else: the real driver, datagrams and streams.

    python -m lab.gossip_agent NAME ADDRESS DIRECTORY [JOIN]

DIRECTORY holds the node's key and trust bundle. Logs as JSON on standard error; leaves at SIGTERM.
"""

import asyncio
import signal
import sys
import time
from pathlib import Path
from random import SystemRandom

import uvloop

from lab.peer_hooks import TRUSTING_HOOKS, a_connection_budget
from swarmlet._util.logging import configure_logging
from swarmlet.cluster.gossip.core.gossip import Gossip
from swarmlet.cluster.gossip.core.messages import Member
from swarmlet.cluster.gossip.core.settings import GossipSettings
from swarmlet.cluster.gossip.encryption.signers import GossipSigners
from swarmlet.cluster.gossip.memberlist import Memberlist
from swarmlet.cluster.identity.trust_store import TrustStore
from swarmlet.cluster.pki.credentials import NodeCredentials
from swarmlet.cluster.pki.node_key import NodeKey
from swarmlet.cluster.pki.peer_gate import PeerAuthorizer
from swarmlet.cluster.transport import PeerNetwork
from swarmlet.model.ids import NodeId
from swarmlet.model.observed import FACTS_KEY, Address, NodeFacts

CLUSTER = "bench"


class GossipAgent:
    """The parts of an agent that gossip needs, connected as in `swarmlet.agent`."""

    def __init__(self, name: str, address: Address, directory: Path) -> None:
        node_id = NodeId(f"node-{name}")
        key, trust = NodeKey.load_or_create(directory), TrustStore(directory)
        self.network = PeerNetwork(
            node_id,
            NodeCredentials(key, trust.bundle, PeerAuthorizer()),
            address,
            self._address_of,
            a_connection_budget(),
            hooks=TRUSTING_HOOKS,
        )
        signers = GossipSigners(node_id, key, trust, time.time)
        local = Member(node_id, name, address, generation=int(time.time() * 1000))
        gossip = Gossip(local, CLUSTER, GossipSettings(), SystemRandom(), time.monotonic(), signers)
        self.membership = Memberlist(gossip, address, signers, self.network)
        self.datagrams = self.membership.datagrams
        self._facts = NodeFacts(name=name, version="bench", runtime="none", cpus=1.0, memory_bytes=1)

    async def run(self, join: tuple[Address, ...], stop: asyncio.Event) -> None:
        async with self.network, self.datagrams, asyncio.TaskGroup() as group:
            self.membership.publish(FACTS_KEY, self._facts)
            self.membership.join(join)
            running = group.create_task(self.membership.run())
            await stop.wait()
            self.membership.leave()
            running.cancel()

    def _address_of(self, node: NodeId) -> Address | None:
        return self.membership.address(node)


def parsed(text: str) -> Address:
    host, port = text.rsplit(":", 1)
    return Address(host, int(port))


async def _main(name: str, address: str, directory: str, *join: str) -> None:
    stop = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
    agent = GossipAgent(name, parsed(address), Path(directory))
    await agent.run(tuple(map(parsed, join)), stop)


def main() -> None:
    configure_logging("info", "json")
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(_main(*sys.argv[1:]))


if __name__ == "__main__":
    main()
