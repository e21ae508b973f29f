"""An agent that gossips and does nothing else: the real driver, datagrams and streams, for `scripts/bench gossip`.

    python -m benchmarks.gossip_agent NAME ADDRESS KEY_FILE [JOIN]

Logs as JSON on standard error, as an agent does; ends at SIGTERM, leaving.
"""

import asyncio
import signal
import sys
import time
from pathlib import Path
from random import SystemRandom

import uvloop

from swarmlet._util.logging import configure_logging
from swarmlet.cluster.gossip.core.gossip import Gossip
from swarmlet.cluster.gossip.core.messages import Member
from swarmlet.cluster.gossip.core.settings import GossipSettings
from swarmlet.cluster.gossip.memberlist import Memberlist
from swarmlet.cluster.pki.keyring import KeyRing, load_ring
from swarmlet.cluster.pki.peer_certificates import PeerCredentials
from swarmlet.cluster.pki.seal import DatagramSealer
from swarmlet.cluster.transport import PeerNetwork
from swarmlet.cluster.transport.datagrams import DatagramEndpoint
from swarmlet.model.ids import NodeId
from swarmlet.model.observed import FACTS_KEY, Address, NodeFacts

CLUSTER = "bench"


class GossipAgent:
    """The parts of an agent that gossip needs, connected as in `swarmlet.agent`."""

    def __init__(self, name: str, address: Address, ring: KeyRing) -> None:
        node_id = NodeId(f"node-{name}")
        self.network = PeerNetwork(node_id, PeerCredentials(ring, node_id), address, self._address_of)
        sealer = DatagramSealer(ring, CLUSTER, asyncio.get_running_loop().time())
        self.datagrams = DatagramEndpoint(address, sealer)
        local = Member(node_id, name, address, generation=int(time.time() * 1000))
        gossip = Gossip(local, CLUSTER, GossipSettings(), SystemRandom(), time.monotonic())
        self.membership = Memberlist(gossip, self.datagrams, self.network)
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


async def _main(name: str, address: str, key_file: str, *join: str) -> None:
    stop = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
    agent = GossipAgent(name, parsed(address), load_ring(Path(key_file)))
    await agent.run(tuple(map(parsed, join)), stop)


def main() -> None:
    configure_logging("info", "json")
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(_main(*sys.argv[1:]))


if __name__ == "__main__":
    main()
