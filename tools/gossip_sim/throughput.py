"""Measure messages per second on one core by replaying one node's events from a busy cluster.

It counts the messages inside datagrams (probes, acks, digests, updates) and times `Gossip.step`. That includes
decoding, processing and encoding responses, but not encryption or sockets.
"""

import time
from random import Random

from msgspec import Struct

from gossip_sim.network import CLUSTER, GossipNetwork
from swarmlet.cluster.gossip.core.codec import _decode_broadcast, decode_packet
from swarmlet.cluster.gossip.core.events import DatagramReceived, Event
from swarmlet.cluster.gossip.core.gossip import Gossip

NODES = 100
PUBLISHING = 20
TASKS = 10
ROUNDS = 60
ROUND_S = 0.1
STATUS_SIZE_BYTES = 260


class Throughput(Struct, frozen=True):
    messages: int
    datagrams: int
    seconds: float

    @property
    def messages_per_s(self) -> float:
        return self.messages / self.seconds

    @property
    def datagrams_per_s(self) -> float:
        return self.datagrams / self.seconds


def measure(seed: int = 1) -> Throughput:
    network = GossipNetwork(seed)
    network.recorded = "n1"
    names = network.assemble(NODES)
    busy_from = network.now
    for number in range(ROUNDS):
        for name in names[-PUBLISHING:]:
            network.publish(name, f"task/{name}-{number % TASKS}", b"%d" % number + bytes(STATUS_SIZE_BYTES))
        network.run(ROUND_S)
    return _replayed(network, busy_from)


def _replayed(network: GossipNetwork, since: float) -> Throughput:
    node = network.nodes["n1"]
    core = Gossip(node.identity, CLUSTER, network.settings, Random(node.seed), network.recording[0][1], signers=None)
    # What the other simulated nodes decoded is not this one's.
    _decode_broadcast.cache_clear()
    quiet = [(event, now) for event, now in network.recording if now < since]
    busy: list[tuple[Event, float]] = network.recording[len(quiet) :]
    for event, now in quiet:
        core.step(event, now)
    started = time.process_time()
    for event, now in busy:
        core.step(event, now)
    seconds = time.process_time() - started
    assert core.members().keys() == node.core.members().keys()
    payloads = [event.payload for event, _ in busy if isinstance(event, DatagramReceived)]
    return Throughput(
        sum(len(decode_packet(payload, CLUSTER).messages) for payload in payloads), len(payloads), seconds
    )
