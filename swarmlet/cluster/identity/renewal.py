"""Automatic renewal of this node's certificate.

- The wall clock is polled every second, because timers miss host suspends and clock changes.
- When renewal is due, the node requests a certificate from the leader, uses it immediately and then has it recorded.
- If there is no leader, peers may be rejecting this node. It then uses the join protocol with its key instead of a
  token. The response updates it or names the problem: removal, clock skew or an expired certificate.
"""

import time
from collections.abc import Callable, Sequence
from functools import lru_cache
from random import SystemRandom

import structlog

from swarmlet._util.waiting import sleep_until_next_interval
from swarmlet.cluster.identity.ca_controller import POLL_INTERVAL_S, RENEW, RenewalRequest
from swarmlet.cluster.identity.join_client import JoinClient, JoinUnanswered
from swarmlet.cluster.identity.trust_store import TrustStore
from swarmlet.cluster.pki.authority import NodeCertificate, parse_node_certificate, verify_node_certificate
from swarmlet.cluster.pki.joining import JoinRefused, JoinRequest, NodeRemoved
from swarmlet.cluster.pki.lifecycle import is_renewal_due, local_certificate_warning
from swarmlet.cluster.pki.node_key import NodeKey
from swarmlet.cluster.pki.roots import signing_root
from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.cluster.transport import PeerNetwork
from swarmlet.errors import SwarmletError
from swarmlet.model.authority import NODE_CERTIFICATES, CertificateInUse
from swarmlet.model.ids import Address, NodeId

# Initial and maximum delay between rejoin attempts while there is no leader.
PAUSE_FIRST_S = 2.0
PAUSE_MAX_S = 15.0

REJOIN_PEERS_MAX = 3

log = structlog.get_logger()


class CertificateRenewer:
    """The background task that renews this node's certificate."""

    def __init__(
        self,
        cluster: str,
        key: NodeKey,
        trust: TrustStore,
        consensus: Consensus,
        network: PeerNetwork,
        peers: Callable[[], Sequence[Address]],
    ) -> None:
        self._cluster = cluster
        self._key = key
        self._trust = trust
        self._consensus = consensus
        self._network = network
        self._peers = peers
        self._read = lru_cache(maxsize=1)(parse_node_certificate)
        self._is_certain = False
        self._failure = self._refusal = ""

    @property
    def current_certificate(self) -> NodeCertificate:
        """The certificate that this node currently presents."""
        return self._read(self._trust.certificate)

    async def run(self) -> None:
        """Renew the certificate when due, and rejoin when out of contact, until cancelled."""
        asked_at = time.monotonic()
        pause_s = PAUSE_FIRST_S
        while True:
            await sleep_until_next_interval(POLL_INTERVAL_S)
            is_in_touch = await self._renew()
            certificate = self.current_certificate
            if is_in_touch and certificate.is_valid_at(time.time()):
                asked_at = time.monotonic()
                pause_s = PAUSE_FIRST_S
                self._refusal = ""
            elif time.monotonic() >= asked_at + pause_s:
                await self._rejoin(certificate)
                asked_at = time.monotonic()
                pause_s = min(2 * pause_s, PAUSE_MAX_S)

    def problems(self) -> list[str]:
        """Return status messages about a refused or overdue renewal."""
        if self._refusal:
            return [self._refusal]
        alarm = local_certificate_warning(self.current_certificate, time.time())
        if self._failure and alarm:
            return [f"{alarm} ({self._failure})"]
        return [alarm] if alarm else []

    async def _renew(self) -> bool:
        """Renew the certificate if due, and return whether a leader is reachable."""
        try:
            if (leader := self._consensus.leader_id) is None:
                self._fall_back()
                return False
            if not self._is_certain:
                before = self._trust.bundle
                await self._consensus.read_barrier()
                self._is_certain = self._trust.bundle is before  # otherwise the bundle may be newer than the barrier
                self._trust.update_from_state(self._consensus.replica.state, is_certain=self._is_certain)
            if self._needs_request():
                await self._request_renewal(leader)
        except SwarmletError as error:
            self._failure = str(error)
            log.info("certificate_not_renewed", problem=str(error))
            return False
        self._failure = ""
        return True

    def _fall_back(self) -> None:
        """Revert to the previous certificate if only that one is valid now.

        After most clocks were far ahead for a while, all new certificates are not yet valid and no node can connect.
        """
        former = self._trust.bundle.former_certificate
        now = time.time()
        if former and not self.current_certificate.is_valid_at(now) and parse_node_certificate(former).is_valid_at(now):
            self._install_certificate(former)

    def _needs_request(self) -> bool:
        state = self._consensus.replica.state
        certificate = self.current_certificate
        if is_renewal_due(certificate, self._trust.current, signing_root(state).id, time.time()):
            return True
        recorded = state.tables[NODE_CERTIFICATES].objects.get(certificate.node)
        in_use = CertificateInUse(node=certificate.node, root=certificate.root, expires_at=certificate.expires_at)
        return recorded is None or recorded.value != in_use

    async def _request_renewal(self, leader: NodeId) -> None:
        request = RenewalRequest(keys=self._key.public, certificate=self._trust.certificate)
        if certificate := await self._network.call(leader, RENEW, request):
            self._install_certificate(certificate)

    async def _rejoin(self, certificate: NodeCertificate) -> None:
        peers = list(set(self._peers()))
        chosen_peers = SystemRandom().sample(peers, min(len(peers), REJOIN_PEERS_MAX))
        client = JoinClient(chosen_peers, self._trust.bundle)
        request = JoinRequest(node=certificate.node, name=certificate.name, keys=self._key.public, has_log=True)

        try:
            bundle = await client.join(self._cluster, request, self._key)
            self._refusal = ""
            self._is_certain = False
            self._trust.adopt_newer_bundle(bundle)
            current_root = parse_node_certificate(bundle.certificate).root
            if is_renewal_due(certificate, bundle.trusted_nodes, current_root, time.time()):
                self._install_certificate(bundle.certificate)
        except NodeRemoved:
            # After a CA rotation no peer accepts this node's certificate, so only this protocol can tell it.
            self._refusal = ""
            self._trust.set_reported_removed(True)
            log.error("node_removed")
        except JoinUnanswered as error:
            self._failure = str(error)
            self._refusal = ""
        except SwarmletError as error:
            self._refusal = f"this node can't obtain a certificate: {error}"
            log.warning("certificate_refused", problem=str(error))

    def _install_certificate(self, certificate: str) -> None:
        new = verify_node_certificate(certificate, self._trust.roots)
        if (new.node, new.signing_key) != (self._consensus.node_id, self._key.public.signing):
            raise JoinRefused("it was given the certificate of another node")
        both = {"certificate": certificate, "former_certificate": self._trust.certificate}
        self._trust.replace_bundle(self._trust.bundle.model_copy(update=both))
        log.info("certificate_renewed", root=new.root, expires_at=new.expires_at)
