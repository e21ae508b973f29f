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
        self._parse_cached = lru_cache(maxsize=1)(parse_node_certificate)
        self._is_bundle_confirmed = False
        """Whether the trust bundle was checked against a leader-confirmed state since the start or the last rejoin."""
        self._failure = ""
        """Why the last renewal attempt failed, or empty."""
        self._refusal = ""
        """The status message about a voter's refusal to let this node rejoin, or empty."""

    @property
    def current_certificate(self) -> NodeCertificate:
        """The certificate that this node currently presents."""
        return self._parse_cached(self._trust.certificate)

    async def run(self) -> None:
        """Renew the certificate when due, and rejoin when out of contact, until cancelled."""
        backoff_started_at = time.monotonic()
        pause_s = PAUSE_FIRST_S
        while True:
            await sleep_until_next_interval(POLL_INTERVAL_S)
            has_leader = await self._renew()
            certificate = self.current_certificate
            if has_leader and certificate.is_valid_at(time.time()):
                backoff_started_at = time.monotonic()
                pause_s = PAUSE_FIRST_S
                self._refusal = ""
            elif time.monotonic() >= backoff_started_at + pause_s:
                # Peers may be rejecting this node's certificate, so use the join protocol, with exponential backoff.
                await self._rejoin(certificate)
                backoff_started_at = time.monotonic()
                pause_s = min(2 * pause_s, PAUSE_MAX_S)

    def problems(self) -> list[str]:
        """Return status messages about a refused or overdue renewal."""
        if self._refusal:
            return [self._refusal]
        expiry_warning = local_certificate_warning(self.current_certificate, time.time())
        if self._failure and expiry_warning:
            return [f"{expiry_warning} ({self._failure})"]
        return [expiry_warning] if expiry_warning else []

    async def _renew(self) -> bool:
        """Renew the certificate if due, and return False if no leader is known or the attempt failed."""
        try:
            if (leader := self._consensus.leader_id) is None:
                self._revert_to_former_certificate()
                return False

            # The trust bundle (the saved root CAs and node identities) came from disk or from a peer. Check it once
            # against a state that the leader confirms.
            if not self._is_bundle_confirmed:
                bundle_before = self._trust.bundle
                await self._consensus.read_barrier()
                # The local state is now current, so it may override the bundle. The exception is a bundle that was
                # replaced during the wait, which may be newer still; the next round then repeats the check.
                self._is_bundle_confirmed = self._trust.bundle is bundle_before
                self._trust.update_from_state(self._consensus.replica.state, is_certain=self._is_bundle_confirmed)

            if self._needs_renewal_request():
                await self._request_renewal(leader)
        except SwarmletError as error:
            self._failure = str(error)
            log.info("certificate_not_renewed", problem=str(error))
            return False
        self._failure = ""
        return True

    def _revert_to_former_certificate(self) -> None:
        """Revert to the previous certificate if it is valid now and the current certificate is not.

        Certificates that were issued while most clocks were far ahead are "not yet valid" once the clocks are
        corrected, and no node could connect with them.
        """
        former = self._trust.bundle.former_certificate
        now = time.time()
        if former and not self.current_certificate.is_valid_at(now) and parse_node_certificate(former).is_valid_at(now):
            self._install_certificate(former)

    def _needs_renewal_request(self) -> bool:
        """Return whether the certificate is due for renewal, or the cluster state does not record it as in use yet."""
        state = self._consensus.replica.state
        certificate = self.current_certificate
        if is_renewal_due(certificate, self._trust.current, signing_root(state).id, time.time()):
            return True
        recorded = state.tables[NODE_CERTIFICATES].objects.get(certificate.node)
        in_use = CertificateInUse(node=certificate.node, root=certificate.root, expires_at=certificate.expires_at)
        return recorded is None or recorded.value != in_use

    async def _request_renewal(self, leader: NodeId) -> None:
        """Send the current certificate to the leader, and install the new certificate if the leader issues one."""
        request = RenewalRequest(keys=self._key.public, certificate=self._trust.certificate)
        new_certificate = await self._network.call(leader, RENEW, request)
        if new_certificate:  # empty if the leader only recorded the current certificate
            self._install_certificate(new_certificate)

    async def _rejoin(self, certificate: NodeCertificate) -> None:
        """Fetch a current trust bundle and certificate through the join protocol, using this node's key as proof."""
        peers = list(set(self._peers()))
        chosen_peers = SystemRandom().sample(peers, min(len(peers), REJOIN_PEERS_MAX))
        client = JoinClient(chosen_peers, self._trust.bundle)
        request = JoinRequest(node=certificate.node, name=certificate.name, keys=self._key.public, has_log=True)

        try:
            bundle = await client.join(self._cluster, request, self._key)
            self._refusal = ""
            self._is_bundle_confirmed = False  # `_renew` checks the new bundle once a leader is reachable
            self._trust.adopt_newer_bundle(bundle)
            # The response always has a fresh certificate. Use it only if this node's present one is due for renewal.
            signing_root_id = parse_node_certificate(bundle.certificate).root
            if is_renewal_due(certificate, bundle.trusted_nodes, signing_root_id, time.time()):
                self._install_certificate(bundle.certificate)
        except NodeRemoved:
            # After a CA rotation, peers reject a removed node's certificate in the TLS handshake. The join protocol is
            # then the only way for this node to learn of its removal.
            self._refusal = ""
            self._trust.set_reported_removed(True)
            log.error("node_removed")
        except JoinUnanswered as error:
            # Silence is not a refusal. `problems` reports a refusal at once, but a failure only as the expiry nears.
            self._failure = str(error)
            self._refusal = ""
        except SwarmletError as error:
            self._refusal = f"this node can't obtain a certificate: {error}"
            log.warning("certificate_refused", problem=str(error))

    def _install_certificate(self, certificate: str) -> None:
        """Verify a certificate and start using it. The replaced certificate is kept as a fallback."""
        verified = verify_node_certificate(certificate, self._trust.roots)
        if (verified.node, verified.signing_key) != (self._consensus.node_id, self._key.public.signing):
            raise JoinRefused("it was given the certificate of another node")
        certificates = {"certificate": certificate, "former_certificate": self._trust.certificate}
        self._trust.replace_bundle(self._trust.bundle.model_copy(update=certificates))
        log.info("certificate_renewed", root=verified.root, expires_at=verified.expires_at)
