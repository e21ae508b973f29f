"""The parts that give nodes their certificates: joins, renewal and the authority; and this node's first start."""

import asyncio
import time
from collections.abc import Callable, Coroutine
from typing import Any

import structlog

from swarmlet._util.waiting import wait_at_most
from swarmlet.agent.peers import KnownPeers
from swarmlet.cluster.audit.log import AuditLog
from swarmlet.cluster.identity.authority_keeper import RENEW, AuthorityKeeper
from swarmlet.cluster.identity.founding import FIRST_TOKEN, JOIN_TOKEN_FILE, AlreadyMember, found_cluster
from swarmlet.cluster.identity.join_client import JoinUnanswered
from swarmlet.cluster.identity.join_server import JoinServer
from swarmlet.cluster.identity.renewal import NodeRenewal
from swarmlet.cluster.identity.trust_store import TrustStore
from swarmlet.cluster.pki.join_tokens import TokenText
from swarmlet.cluster.pki.lifecycle import alarms
from swarmlet.cluster.pki.node_key import NodeKey
from swarmlet.cluster.pki.trust_file import load_trust
from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.cluster.transport import PeerNetwork
from swarmlet.machines.install.joining import join_cluster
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
        return problems + trust.problems() + self.authority.problems()


def found_first(config: Config) -> None:
    """Create the cluster if `bootstrap` is set and the data directory is blank."""
    if not config.bootstrap:
        return
    token_file = config.data_dir / JOIN_TOKEN_FILE
    try:
        found_cluster(config.data_dir, config.cluster, config.name, [FIRST_TOKEN], token_file)
    except AlreadyMember:
        if not load_trust(config.data_dir).certificate:
            remedy = "replace it with join and join_token, or empty the data directory to create a new cluster"
            raise config.error("bootstrap", f"is set on a member that has lost its certificate: {remedy}") from None
    else:
        log.info("cluster_founded", join_token_file=str(token_file))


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
