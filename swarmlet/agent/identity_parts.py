"""The parts that give nodes their certificates: joins, renewal and the authority; and this node's own first join."""

import asyncio
import time
from collections.abc import Callable, Coroutine
from typing import Any

import structlog

from swarmlet._util.waiting import wait_at_most
from swarmlet.agent.peers import KnownPeers
from swarmlet.cluster.audit.log import AuditLog
from swarmlet.cluster.identity.authority_keeper import RENEW, AuthorityKeeper
from swarmlet.cluster.identity.join_client import JoinUnanswered
from swarmlet.cluster.identity.join_server import JoinServer
from swarmlet.cluster.identity.renewal import NodeRenewal
from swarmlet.cluster.identity.trust_store import TrustStore
from swarmlet.cluster.pki.join_tokens import TokenText
from swarmlet.cluster.pki.keyring import ClusterKey, KeyRing, generate_key, load_or_make_ring
from swarmlet.cluster.pki.lifecycle import alarms, without_certificate
from swarmlet.cluster.pki.node_key import NodeKey
from swarmlet.cluster.pki.trust_file import load_trust
from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.cluster.transport import PeerNetwork
from swarmlet.machines.install.joining import join_cluster
from swarmlet.model.identity import TrustStage
from swarmlet.model.observed import ObservedState
from swarmlet.node.config import Config

JOIN_PAUSE_FIRST_S, JOIN_PAUSE_MAX_S, JOIN_PAUSE_GROWTH = 0.1, 3.0, 1.3

log = structlog.get_logger()


class IdentityParts:
    def __init__(
        self,
        cluster: str,
        key: NodeKey,
        trust: TrustStore,
        consensus: Consensus,
        network: PeerNetwork,
        authority: AuthorityKeeper,
        peers: KnownPeers,
        audit: AuditLog,
    ) -> None:
        self.authority, self._trust, self._consensus = authority, trust, consensus
        self.renewal = NodeRenewal(cluster, key, trust, consensus, network, peers.all)
        network.on_call(RENEW, authority.on_renewal)
        network.inbound.on_join = JoinServer(cluster, key, trust, authority, audit, peers.address).serve

    def loops(self, observed: Callable[[], ObservedState]) -> tuple[Coroutine[Any, Any, None], ...]:
        return self.authority.run(observed), self.renewal.run()

    def problems(self) -> list[str]:
        trust, state = self._trust, self._consensus.replica.state
        # Where this node's own certificate or clock is at fault, what it thinks of the others' would mislead.
        problems = self.renewal.problems() or alarms(state, trust.current, self._consensus.node_id, time.time())
        if trust.current.stage is TrustStage.CHANGING and (awaited := without_certificate(state)):
            problems.append(f"the cluster key still counts: `swarmlet ca adopt` waits for {', '.join(awaited)}")
        return problems + trust.problems() + self.authority.problems()


def as_member(config: Config, trust: TrustStore) -> Config:
    """A member founds no second cluster, whatever its file still says."""
    return config.model_copy(update={"bootstrap": False, "bootstrap_expect": 0}) if trust.roots else config


def own_ring(config: Config) -> KeyRing:
    """Of a node without `key_file`. With certificates nothing uses the ring: it is random, and is never saved."""
    if load_trust(config.data_dir).stage is TrustStage.CERTIFICATES:
        return KeyRing((ClusterKey.parse(generate_key()),))
    return load_or_make_ring(config.cluster_key_path)


async def join_first(config: Config, stop: asyncio.Event) -> None:
    """A node with `join_token` and no certificate asks until a voter answers. Raises `JoinRefused`."""
    pause_s = JOIN_PAUSE_FIRST_S
    while config.join_token and not stop.is_set() and not load_trust(config.data_dir).certificate:
        try:
            await join_cluster(config, TokenText.parse(config.join_token), config.join)
        except JoinUnanswered as error:
            log.info("waiting_to_join", problem=str(error))
            await wait_at_most(stop, pause_s)
            pause_s = min(JOIN_PAUSE_GROWTH * pause_s, JOIN_PAUSE_MAX_S)
