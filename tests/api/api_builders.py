"""A real agent for API tests: a single voter with an on-disk log, a loopback port and the complete API app."""

import asyncio
import time
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from contextlib import asynccontextmanager, closing, suppress
from functools import partial
from pathlib import Path
from random import Random
from types import SimpleNamespace

import pyrage
from aiohttp import web
from aiohttp.test_utils import TestClient, TestServer
from msgspec.structs import replace

from lab.outbound import LOOPBACK_RULES
from lab.peer_hooks import TRUSTING_HOOKS, a_connection_budget
from swarmlet.api.access.tls import ApiTls
from swarmlet.api.agent_context import AgentContext
from swarmlet.api.route_modules import RouteModule
from swarmlet.api.routes import Routes
from swarmlet.api.server import create_api_app
from swarmlet.cluster.audit.gathering import AuditAggregator
from swarmlet.cluster.audit.log import AuditLog
from swarmlet.cluster.gossip.core.gossip import Gossip
from swarmlet.cluster.gossip.core.messages import Member
from swarmlet.cluster.gossip.core.settings import GossipSettings
from swarmlet.cluster.gossip.encryption.signers import GossipSigners
from swarmlet.cluster.gossip.memberlist import Memberlist
from swarmlet.cluster.identity.bootstrap import bootstrap_cluster
from swarmlet.cluster.identity.ca_controller import CaController
from swarmlet.cluster.identity.trust_store import TrustStore
from swarmlet.cluster.link_survey import ClusterProber
from swarmlet.cluster.pki.credentials import NodeCredentials
from swarmlet.cluster.pki.node_key import NodeKey
from swarmlet.cluster.pki.peer_gate import PeerAuthorizer
from swarmlet.cluster.pki.text_keys import StateKeyring
from swarmlet.cluster.pki.vault import Vault
from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.cluster.raft.core.settings import RaftSettings
from swarmlet.cluster.raft.log_positions import ReplicationProgressRpc
from swarmlet.cluster.raft.storage import RaftStorage
from swarmlet.cluster.raft.storage.identity import IDENTITY_FILE, read_identity, write_json_object
from swarmlet.cluster.raft.voter_clocks import VoterClocks
from swarmlet.cluster.transport import PeerNetwork
from swarmlet.features.activity.unstored import UnstoredEvents
from swarmlet.features.deployments.logs import DeploymentLogs
from swarmlet.features.diagnosis.crashes.service import CrashReportService
from swarmlet.features.images.pruning import NodePruner
from swarmlet.features.images.services import ImageServices
from swarmlet.features.images.upstream.client import UpstreamRegistries
from swarmlet.features.ingress.certificates.imports import CertificateImporter
from swarmlet.features.ingress.certificates.records import RaftCertificateStore
from swarmlet.features.logs.component import LogsComponent
from swarmlet.features.logs.endpoints import LogChunk, LogSearchQuery, LogSearchReply, LogStreamQuery
from swarmlet.features.machines.upgrade.driver import UpgradeDriver
from swarmlet.features.metrics.history.service import MetricsHistory
from swarmlet.features.volumes.calls import VolumeCalls
from swarmlet.main.features import load_routes
from swarmlet.model.evidence import EvidenceQuery, NodeEvidence
from swarmlet.model.ids import NodeId
from swarmlet.model.objects import Task
from swarmlet.model.observed import Address
from swarmlet.model.releases.versions import DATA_DIRECTORY_FORMAT
from swarmlet.network.routing.reports import DataPlaneReports
from swarmlet.node.config import ApiSettings
from swarmlet.node.config.live import LiveConfig
from swarmlet.node.container_files import ContainerFiles
from swarmlet.node.runtime.interface import ImageUnavailable, LogLine
from swarmlet.node.task_calls import TaskRpc
from swarmlet.outbound.rules import OutboundRules
from swarmlet.workloads.encryption.commits import encrypt_texts
from tests.cluster.consensus_hooks import PLAIN_HOOKS
from tests.node.config.config_builders import a_config
from tests.node.runtime.fake_runtime import FakeRuntime

NODE = NodeId("node-1")
ANY_PORT = Address("127.0.0.1", 0)
TOKEN = "a-token-that-is-long-enough"


class _IdleNode:
    """Stands in for the task runner, the crash recorder, the log archive and the data plane, which do not run here."""

    def __init__(self) -> None:
        self.files: dict[str, ContainerFiles] = {}
        """The files outside volumes that each service's containers report."""

    async def query_node(self, _node: NodeId, _query: EvidenceQuery) -> NodeEvidence:
        return NodeEvidence(at=time.time())

    async def measure_files(self, task: Task) -> ContainerFiles:
        return self.files.get(task.service, ContainerFiles())

    async def logs(self, _task: Task, _tail: int | None, _follow: bool) -> AsyncGenerator[LogLine, None]:
        return
        yield

    async def stream(self, _stack: str, _query: LogStreamQuery) -> AsyncGenerator[LogChunk, None]:
        async def read_chunks() -> AsyncGenerator[LogChunk, None]:
            return
            yield

        return read_chunks()

    async def search(self, _stack: str, _query: LogSearchQuery) -> LogSearchReply:
        return LogSearchReply(lines=[], gaps=[], is_truncated=False)

    async def retry(self, _task: Task) -> None:
        return


def with_service(agent: AgentContext, kind: type, **members: object) -> AgentContext:
    """Return a copy of the agent in which a service has only these members."""
    return replace(agent, services={**agent.services, kind: SimpleNamespace(**members)})


def _found(directory: Path) -> None:
    """Bootstrap a cluster as `swarmlet init` does, with a fixed node ID."""
    if read_identity(directory) is None:
        directory.mkdir(parents=True, exist_ok=True)
        identity = {"format": DATA_DIRECTORY_FORMAT, "node_id": NODE, "name": "node1", "cluster": "test"}
        write_json_object(directory / IDENTITY_FILE, identity)
        bootstrap_cluster(directory, "test", "node1", ())


@asynccontextmanager
async def a_single_node_agent(directory: Path) -> AsyncIterator[AgentContext]:
    """Run a single-node cluster, restoring its state if the directory has been used before."""
    await asyncio.to_thread(_found, directory)
    key, trust = NodeKey.load_or_create(directory), TrustStore(directory)
    vault, signers = Vault(key), GossipSigners(NODE, key, trust, time.time)
    network = PeerNetwork(
        NODE,
        NodeCredentials(key, trust.bundle, PeerAuthorizer()),
        ANY_PORT,
        lambda _: None,
        a_connection_budget(),
        hooks=TRUSTING_HOOKS,
    )
    now = asyncio.get_running_loop().time()
    gossip = Gossip(Member(NODE, "node1", ANY_PORT, 1), "test", GossipSettings(), Random(1), now, signers)
    hooks = PLAIN_HOOKS._replace(
        encrypt_texts=partial(encrypt_texts, vault), load_text_keys=partial(StateKeyring.load, vault)
    )
    with closing(RaftStorage.open(directory / "raft.db")) as storage:
        consensus = Consensus(NODE, RaftSettings(), storage, network, Random(1), hooks, snapshot_every=1_000)
        async with network:
            audit = AuditLog(directory, "node1")
            running = asyncio.gather(consensus.run(), audit.run(), return_exceptions=True)
            membership = Memberlist(gossip, ANY_PORT, signers, network)
            clocks = VoterClocks(consensus, network, time.time)
            registries = UpstreamRegistries(OutboundRules(), dict)
            images = ImageServices(
                directory / "image-store", consensus, membership, network, clocks, vault, registries, _lack_image
            )
            history = MetricsHistory(directory, network)
            try:
                agent = AgentContext(
                    cluster="test",
                    name="node1",
                    config=LiveConfig(
                        a_config(f'data_dir = "{directory}"'), consensus.replica, lambda: storage.lineage
                    ),
                    consensus=consensus,
                    membership=membership,
                    clocks=clocks,
                    log_positions=ReplicationProgressRpc(consensus, network),
                    authority=CaController(consensus, vault, trust, clocks),
                    vault=vault,
                    audit=audit,
                    outbound=LOOPBACK_RULES,
                    problems=list,
                    gossiped_problems=list,
                    counters=dict,
                    is_worker=lambda: False,
                    services=dict.fromkeys((TaskRpc, CrashReportService, LogsComponent), _IdleNode()),
                )
                with suppress(ModuleNotFoundError):  # the alerts can be removed
                    from swarmlet.features.alerts.incident_store import MemoryIncidentStore

                    agent.provide(MemoryIncidentStore())
                for service in (
                    images,
                    NodePruner(consensus, network, FakeRuntime(), None),
                    history,
                    UnstoredEvents(),
                    ClusterProber(network, membership),
                    UpgradeDriver(consensus, network, clocks.now, 60.0),
                    VolumeCalls(consensus, network),
                    CertificateImporter(RaftCertificateStore(consensus), vault),
                    AuditAggregator(audit, network),
                    DataPlaneReports(lambda: None, lambda _service: None, lambda _counts: None),
                ):
                    agent.provide(service)
                agent.provide(DeploymentLogs(agent, network, directory / "deployment-logs"))
                yield agent
            finally:
                history.close()
                await images.close()
                running.cancel()
                await asyncio.gather(running, return_exceptions=True)


def an_api_app(agent: AgentContext, token: str | None, routes: Sequence[Routes | RouteModule]) -> web.Application:
    """Build the API of an agent that has no TLS certificate."""
    tls = ApiTls(ApiSettings(), lambda: agent.consensus.replica.state, issuer=None)
    return create_api_app(agent, token, routes, tls)


@asynccontextmanager
async def an_api(agent: AgentContext) -> AsyncIterator[TestClient]:  # type: ignore[type-arg]
    server = TestServer(an_api_app(agent, TOKEN, load_routes()))
    async with TestClient(server, headers={"Authorization": f"Bearer {TOKEN}"}) as client:
        yield client


async def add_backup_recipient(api: TestClient) -> str:  # type: ignore[type-arg]
    """Give the cluster the key without which it saves no backup, and return its private half."""
    identity = pyrage.x25519.Identity.generate()
    assert (await api.put("/v1/recipients", json={"recipients": [str(identity.to_public())]})).ok
    return str(identity)


def cli_environment(api: TestClient) -> dict[str, str]:  # type: ignore[type-arg]
    """Return the environment variables that point the CLI at this API."""
    return {"SWARMLET_ADDR": f"127.0.0.1:{api.port}", "SWARMLET_TOKEN": TOKEN}


async def _lack_image(name: str) -> None:
    raise ImageUnavailable(name, "this node has no images")
