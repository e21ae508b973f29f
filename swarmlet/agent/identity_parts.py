"""The parts that give nodes their certificates: joins, renewal and the authority; and this node's own first join."""

import asyncio
import time
from collections.abc import Coroutine
from typing import TYPE_CHECKING, Any

import structlog

from swarmlet.config import Config
from swarmlet.drivers.identity.authority_keeper import RENEW, AuthorityKeeper
from swarmlet.drivers.identity.join_client import JoinUnanswered
from swarmlet.drivers.identity.join_server import JoinServer
from swarmlet.drivers.identity.renewal import NodeRenewal
from swarmlet.drivers.voter_clocks import VoterClocks
from swarmlet.drivers.waiting import listening, wait_at_most
from swarmlet.install.joining import join_cluster
from swarmlet.model.identity import TrustStage
from swarmlet.security.identity.credentials import NodeCredentials
from swarmlet.security.identity.join_tokens import TokenText
from swarmlet.security.identity.lifecycle import alarms, without_certificate
from swarmlet.security.identity.trust_file import load_trust
from swarmlet.security.keyring import ClusterKey, KeyRing, generate_key, load_or_make_ring
from swarmlet.security.vault import Vault

if TYPE_CHECKING:
    from swarmlet.agent.parts import Agent

JOIN_PAUSE_FIRST_S, JOIN_PAUSE_MAX_S, JOIN_PAUSE_GROWTH = 0.1, 3.0, 1.3

log = structlog.get_logger()


class IdentityParts:
    def __init__(self, agent: "Agent", credentials: NodeCredentials, vault: Vault, clocks: VoterClocks) -> None:
        self._agent, self._credentials = agent, credentials
        own = agent.config.cluster, agent.key, agent.trust
        self.authority = AuthorityKeeper(agent.consensus, vault, agent.trust, clocks)
        self.renewal = NodeRenewal(*own, agent.consensus, agent.network, agent.peers.all)
        agent.network.on_call(RENEW, self.authority.on_renewal)
        agent.network.inbound.on_join = JoinServer(*own, self.authority, agent.audit, agent.peers.address).serve
        agent.keyring.stage = lambda: agent.trust.current.stage

    def loops(self) -> tuple[Coroutine[Any, Any, None], ...]:
        return self.authority.run(self._agent.membership.observed), self.renewal.run(), self._feed_credentials()

    def problems(self) -> list[str]:
        trust, state = self._agent.trust, self._agent.consensus.replica.state
        # Where this node's own certificate or clock is at fault, what it thinks of the others' would mislead.
        problems = self.renewal.problems() or alarms(state, trust.current, self._agent.node_id, time.time())
        if trust.current.stage is TrustStage.CHANGING and (awaited := without_certificate(state)):
            problems.append(f"the cluster key still counts: `swarmlet ca adopt` waits for {', '.join(awaited)}")
        return problems + trust.problems() + self.authority.problems()

    async def _feed_credentials(self) -> None:
        agent = self._agent
        with listening(agent.trust.changed) as changed:
            while True:
                changed.clear()
                if self._credentials.renew(agent.keyring.ring, agent.trust.bundle):
                    agent.traffic.renew_certificates()
                await changed.wait()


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
