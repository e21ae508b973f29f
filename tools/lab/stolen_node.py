"""An attacker with a node's data directory, who impersonates that node to other agents and data planes."""

import asyncio
import re
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from pathlib import Path

from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from lab.cluster import Agent, Cluster
from lab.peer_hooks import TRUSTING_HOOKS, a_connection_budget
from swarmlet.cluster.pki.authority import ClusterCa, parse_node_certificate
from swarmlet.cluster.pki.node_key import NodeKey
from swarmlet.cluster.pki.peer_gate import PeerAuthorizer
from swarmlet.cluster.pki.peer_tls import PeerTlsContexts
from swarmlet.cluster.pki.trust_file import load_trust_bundle
from swarmlet.cluster.raft.storage.progress import LogLineage, ProgressFile, progress_file_path
from swarmlet.cluster.transport import PeerNetwork
from swarmlet.dataplane.proxy.relay import RelayHeader, encode_header
from swarmlet.model.identity import NodeIdentity, NodeRole
from swarmlet.model.ids import Address, NodeId, TaskId

AGENT_PORT, RELAY_PORT = 8421, 8422
OPENED_WITHIN_S = 20.0


class HeldRelay(asyncio.Protocol):
    def __init__(self) -> None:
        self.ended: asyncio.Future[float] = asyncio.get_running_loop().create_future()
        """When the relay was closed, on the monotonic clock."""

    def connection_lost(self, exc: Exception | None) -> None:
        if not self.ended.done():
            self.ended.set_result(time.monotonic())


async def hold_relay(thief: PeerNetwork, node: NodeId, task: str, port: int) -> HeldRelay:
    held = HeldRelay()
    await thief.open_relay(node, encode_header(RelayHeader(TaskId(task), port)), lambda: held, OPENED_WITHIN_S)
    return held


def id_of(agent: Agent) -> NodeId:
    return parse_node_certificate(load_trust_bundle(agent.data_directory).certificate).node


def lineage_of(agent: Agent) -> LogLineage:
    with closing(ProgressFile(progress_file_path(agent.data_directory / "raft.db"))) as mark:
        progress = mark.read()
    assert progress is not None, "it has a log"
    return progress.lineage


def event_count(agent: Agent, event: str) -> float:
    return sum(map(float, re.findall(rf'^swarmlet_events_total.*name="{event}".* (\S+)$', agent.get("/metrics"), re.M)))


def keys_of(agent: Agent) -> PeerTlsContexts:
    return credentials_in(agent.data_directory)


def credentials_in(data_dir: Path) -> PeerTlsContexts:
    trust = load_trust_bundle(data_dir)
    return _contexts(trust.certificate, NodeKey.load_or_create(data_dir), "".join(trust.roots))


def certified(ca: ClusterCa, node: NodeId, key: NodeKey) -> PeerTlsContexts:
    """Certify a node as a voter, as any holder of the CA's key could."""
    identity = NodeIdentity(node=node, name=node, role=NodeRole.VOTER, keys=key.public)
    return _contexts(ca.sign_node(identity, time.time()), key, ca.certificate)


@asynccontextmanager
async def posing_as(victim: Agent, lab: Cluster, port: int = AGENT_PORT) -> AsyncIterator[PeerNetwork]:
    """Yield a peer network that impersonates the victim and connects to the other nodes on `port`."""
    addresses = {id_of(agent): Address(agent.host.address, port) for agent in lab.agents}
    async with PeerNetwork(
        id_of(victim),
        keys_of(victim),
        Address("127.0.0.1", 0),
        addresses.get,
        a_connection_budget(),
        hooks=TRUSTING_HOOKS,
    ) as network:
        yield network


def _contexts(chain: str, key: NodeKey, roots: str) -> PeerTlsContexts:
    private = key.signing.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    return PeerTlsContexts(chain.encode() + private, roots.encode(), PeerAuthorizer())
