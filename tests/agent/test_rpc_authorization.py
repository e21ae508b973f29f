"""Authorization of peer RPCs on an agent."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import msgspec.inspect
import pytest

from lab.certificates import LabCa
from lab.peer_hooks import TRUSTING_HOOKS, a_connection_budget
from lab.ports import a_free_address
from swarmlet.agent.agent import Agent
from swarmlet.cluster.audit.records import AuditQuery
from swarmlet.cluster.gossip.duplicate_nodes import IDENTITY
from swarmlet.cluster.identity.bootstrap import bootstrap_cluster
from swarmlet.cluster.pki.roots import load_signing_ca
from swarmlet.cluster.raft.consensus import SUBMIT
from swarmlet.cluster.transport import (
    EMPTY,
    NOT_PERMITTED,
    DuplexRpc,
    Notification,
    PeerNetwork,
    RemoteError,
    Rpc,
    StreamRpc,
    TrustLevel,
)
from swarmlet.main.features import load_features
from swarmlet.model.frozen import FrozenModel
from swarmlet.model.ids import Address, NodeId
from swarmlet.node.config import Config
from swarmlet.node.config.loader import ConfigFile

CONFIG = """
name = "node1"
address = "{address}"
data_dir = "{directory}/data"
api.listen = "{api}"
runtime.kind = "process"
"""

CERTIFIED, MEMBER, VOTER = TrustLevel.CERTIFIED, TrustLevel.MEMBER, TrustLevel.VOTER
REVIEWED = {
    "alerts.leader_since": (Rpc, VOTER),
    "api.certificate": (Rpc, MEMBER),
    "api.request": (StreamRpc, MEMBER),
    "api.session": (DuplexRpc, MEMBER),
    "api.transfer": (DuplexRpc, MEMBER),
    "audit.find": (Rpc, VOTER),
    "git.poll": (Rpc, VOTER),
    "backup.conversion": (Rpc, MEMBER),
    "backup.grant": (Rpc, MEMBER),
    "backup.password": (Rpc, MEMBER),
    "backup.repository": (Rpc, MEMBER),
    "backup.result": (Rpc, MEMBER),
    "backup.space": (Rpc, VOTER),
    "deployments.load_log": (Rpc, VOTER),
    "deployments.store_log": (Rpc, VOTER),
    "deployments.use_log": (Rpc, VOTER),
    "doctor.links": (Rpc, VOTER),
    "exclusive.renew": (Rpc, MEMBER),
    "gossip.datagram": (Notification, CERTIFIED),
    "gossip.exchange": (Rpc, CERTIFIED),
    "gossip.keys": (Rpc, CERTIFIED),
    "gossip.probe": (Rpc, CERTIFIED),
    "identity.renew": (Rpc, MEMBER),
    "identity.trusted": (Rpc, MEMBER),
    "image.copy": (StreamRpc, VOTER),
    "image.early-copy": (DuplexRpc, VOTER),
    "image.has-local": (Rpc, VOTER),
    "image.read-environment": (Rpc, VOTER),
    "image.pressure": (Rpc, MEMBER),
    "image.prune": (Rpc, VOTER),
    "image.read": (StreamRpc, MEMBER),
    "image.release": (Rpc, MEMBER),
    "image.resolve": (Rpc, MEMBER),
    "images.build": (DuplexRpc, VOTER),
    "membership.gone": (Notification, VOTER),
    "node.dial_back": (Rpc, CERTIFIED),
    "node.evidence": (Rpc, VOTER),
    "node.history": (Rpc, MEMBER),
    "node.host_usage": (Rpc, MEMBER),
    "node.identity": (Rpc, CERTIFIED),
    "logs.scan": (StreamRpc, VOTER),
    "logs.sink_headers": (Rpc, MEMBER),
    "node.logs": (StreamRpc, VOTER),
    "node.measure_files": (Rpc, VOTER),
    "node.read_saved_files": (StreamRpc, VOTER),
    "node.blocked_attempts": (Rpc, VOTER),
    "node.port_stats": (Rpc, VOTER),
    "node.sampled_urls": (Rpc, VOTER),
    "node.mirrored_requests": (Rpc, VOTER),
    # Only from nodes that serve the ingress, which could as well fail the requests that they report.
    "deployments.report-outcomes": (Rpc, MEMBER),
    "deployments.examine": (Rpc, VOTER),
    "deployments.list_logins": (Rpc, VOTER),
    "deployments.replace_logins": (Rpc, VOTER),
    "deployments.watch": (Rpc, VOTER),
    "node.retry": (Rpc, VOTER),
    "node.session": (DuplexRpc, VOTER),
    "raft": (Notification, CERTIFIED),
    "raft.positions": (Rpc, MEMBER),
    "rehearsals.cpu-use": (Rpc, VOTER),
    "rehearsals.delay-share": (Rpc, VOTER),
    "rehearsals.find-copies": (StreamRpc, VOTER),
    "rehearsals.profile": (StreamRpc, VOTER),
    "rehearsals.watch-locks": (StreamRpc, VOTER),
    "secrets.command": (Rpc, MEMBER),
    "secrets.entrypoint": (Rpc, MEMBER),
    "secrets.environment": (Rpc, MEMBER),
    "secrets.https_keys": (Rpc, MEMBER),
    "secrets.labels": (Rpc, MEMBER),
    "secrets.texts": (Rpc, MEMBER),
    "secrets.value_keys": (Rpc, MEMBER),
    "service.wake": (Rpc, MEMBER),
    "store.read_index": (Rpc, MEMBER),
    "store.state": (StreamRpc, MEMBER),
    "store.submit": (Rpc, VOTER),
    "tunnel.deliver": (DuplexRpc, VOTER),
    "tunnel.forward": (DuplexRpc, MEMBER),
    "upgrade.report": (Rpc, VOTER),
    "vip.lease": (Rpc, MEMBER),
    "voters.clock": (Rpc, MEMBER),
    "voters.cluster-time": (Rpc, MEMBER),
    "volume.capture-set": (DuplexRpc, MEMBER),
    "volume.delete-snapshot": (Rpc, VOTER),
    "volume.check-empty": (Rpc, VOTER),
    "volume.confirm-writes": (Rpc, MEMBER),
    "volume.count-unlogged-tables": (Rpc, VOTER),
    "volume.estimate-snapshot": (Rpc, VOTER),
    "volume.read-database-version": (Rpc, VOTER),
    "volume.export": (StreamRpc, VOTER),
    "volume.fetch-data": (DuplexRpc, MEMBER),
    "volume.fetch-deploy-snapshot": (DuplexRpc, MEMBER),
    "volume.fetch-replica": (DuplexRpc, MEMBER),
    "volume.fetch-round": (DuplexRpc, MEMBER),
    "volume.fetch-snapshot": (StreamRpc, MEMBER),
    "volume.record-sync": (Rpc, MEMBER),
    "volume.take-point": (DuplexRpc, MEMBER),
    "volume.upload": (DuplexRpc, VOTER),
    "volumes.provision": (Rpc, MEMBER),
}
"""Every RPC that an agent serves. Before you add a row, consider what a stolen node with that trust can do with it."""
OWN_CODECS = {"gossip.datagram", "gossip.exchange", "raft", "store.submit"}


@pytest.fixture
async def agent(tmp_path: Path) -> AsyncIterator[Agent]:
    text = CONFIG.format(address=a_free_address(), api=a_free_address(), directory=tmp_path)
    config = Config.parse(ConfigFile(tmp_path / "node.toml", text))
    await asyncio.to_thread(bootstrap_cluster, config.data_dir, config.cluster, config.name, ())
    async with Agent.open(config, None, load_features()) as agent:
        yield agent


async def test_the_served_rpcs_are_the_reviewed_ones(agent: Agent) -> None:
    served = agent.cluster.network._handlers.served

    assert {name: (type(rpc), rpc.trust) for name, (rpc, _) in served.items()} == REVIEWED, "review it in REVIEWED"


async def test_every_message_can_be_decoded_and_every_request_can_gain_fields(agent: Agent) -> None:
    for rpc, _ in agent.cluster.network._handlers.served.values():
        request = msgspec.inspect.type_info(rpc.request)
        if isinstance(request, msgspec.inspect.StructType):
            assert not request.array_like and not request.forbid_unknown_fields, rpc.name
        else:
            assert rpc.name in OWN_CODECS or rpc.request is EMPTY or issubclass(rpc.request, FrozenModel), rpc.name
        msgspec.msgpack.Decoder(getattr(rpc, "response", getattr(rpc, "item", EMPTY)))  # rejects an ambiguous union


async def test_an_unknown_certified_node_may_call_only_the_rpcs_needed_to_join(agent: Agent) -> None:
    agent.cluster.network.inbound.open()
    stranger, address = NodeId("f" * 16), agent.cluster.network.address
    credentials = LabCa(load_signing_ca(agent.cluster.state, agent.cluster.vault)).credentials(stranger)
    async with PeerNetwork(
        stranger, credentials, Address("127.0.0.1", 0), lambda _: address, a_connection_budget(), hooks=TRUSTING_HOOKS
    ) as network:
        assert await network.call(agent.cluster.node_id, IDENTITY, None, 5.0)
        with pytest.raises(RemoteError, match="does not know the node") as refused:
            await network.call(agent.cluster.node_id, SUBMIT, b"")

    assert refused.value.code == NOT_PERMITTED
    (record,) = (await agent.context.audit.find(AuditQuery(outcome="denied"))).records
    assert (record.who, record.action, record.target) == (f"node:{stranger}", "peer.call", SUBMIT.name)
