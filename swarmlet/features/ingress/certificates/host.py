"""Prepares the TLS certificates and ACME challenge responses that the agent sends to its data plane.

A worker cannot decrypt private keys. It fetches each host's certificate from a voter, and serves the previous one until
then.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from itertools import islice
from math import inf
from typing import Any

from msgspec import Struct

from swarmlet.cluster.pki.vault import Vault
from swarmlet.dataplane.protocol.messages import ControlKind
from swarmlet.errors import SwarmletError
from swarmlet.features.ingress.certificates.core.planning import DAY_S
from swarmlet.features.ingress.certificates.internal_ca import IngressCa, create_alpn_challenge_certificate
from swarmlet.model.certificates import (
    ACCOUNTS,
    CERTIFICATES,
    ORDERS,
    Certificate,
    CertificateSource,
    Challenge,
    ChallengeType,
)
from swarmlet.model.change_tracking import diff_keys
from swarmlet.model.secrets import DATA_KEYS
from swarmlet.model.state import ClusterState
from swarmlet.network.certificate_hosts import (
    ANY_HOST_NAME,
    certificates_from_sources,
    find_internal_ca,
    list_ingress_hosts,
    select_certificates,
)

REISSUE_AFTER_S = 300 * DAY_S
"""When certificates from the internal CA are reissued. They are valid for a year."""
REFRESH_INTERVAL_S = 60.0
"""How often the certificates are selected again, since they become valid and expire without any state change."""
FETCH_BATCH_SIZE = 50
RETRY_S = 0.5
RETRY_S_MAX = 10.0
LOOPBACK_NAMES = ("localhost", "127.0.0.1", "::1")

HostCertificate = tuple[bytes, bool]
"""The PEM chain with its private key, and whether clients trust it."""
FetchedCertificates = dict[str, tuple[HostCertificate, float]]
"""Certificates by host name, each with the seconds until it must be fetched again."""
Challenges = tuple[Mapping[str, str], Mapping[str, bytes], Mapping[str, str]]
"""HTTP-01 responses by token, TLS-ALPN-01 certificates by name, and account thumbprints by name."""


class _PreparedCertificate(Struct, frozen=True):
    """A host's certificate with its decrypted key, ready to be sent to the data plane."""

    record: Certificate
    """The record in the cluster state that this was made from: the host's own certificate, or else the internal CA."""
    message: HostCertificate
    """What the data plane receives: the PEM chain with its key, and whether clients trust it."""
    refresh_at: float
    """The Unix time at which the certificate must be prepared again."""


class IngressCertificates:
    """This node's ingress certificates by host name, with a record of what its data plane has received."""

    def __init__(self, vault: Vault, own_names: Collection[str], clock: Callable[[], float]) -> None:
        """`own_names` are this node's own host names and addresses."""
        self._vault = vault
        self._clock = clock
        self._own_names = tuple(dict.fromkeys((*LOOPBACK_NAMES, *own_names)))
        self._prepared: dict[str, _PreparedCertificate] = {}
        self._inputs: tuple[object, ...] = ()
        """The hosts, certificates and data keys from which `_prepared` was last built."""
        self._refresh_at = 0.0
        """When `_prepared` is checked again even if `_inputs` is unchanged."""
        self._alpn_by_challenge: dict[Challenge, bytes] = {}
        self._missing: dict[str, Certificate] = {}
        """The hosts whose certificates a worker still has to fetch, each with the stored record that it should use."""
        self._needs_fetch = asyncio.Event()
        self._failure = ""
        """Why a worker's last fetch from a voter failed, or empty."""
        self.reset_sent_state()

    def reset_sent_state(self) -> None:
        """Forget what was sent, because a new data plane process has connected."""
        self._sent: dict[str, HostCertificate] = {}
        self._sent_challenges: Challenges | None = None
        """None forces an update, since the data plane may still hold the challenges of a previous agent process."""
        self._has_sent_all = False
        """Whether the data plane has received a full update since this node last caught up."""

    def pending_updates(
        self, state: ClusterState, hosts: Collection[str], is_caught_up: bool
    ) -> Iterator[tuple[Any, ...]]:
        """Yield the control messages that bring the data plane's certificates and challenges up to date.

        `hosts` are the host names in ingress rules. `is_caught_up` means that this node's state is up to date.
        """
        self._refresh(state, hosts)
        # Usually only changes are sent. Once this node has every certificate, it sends one full update, which makes the
        # data plane drop the certificates that are not in it.
        has_all_certificates = is_caught_up and not self._missing
        current = {host: prepared.message for host, prepared in self._prepared.items()}
        is_full_update = has_all_certificates and not self._has_sent_all
        changed_hosts = current if is_full_update else diff_keys(self._sent, current)
        changes = {host: current.get(host) for host in changed_hosts}  # None removes a host's certificate
        if changes:
            yield ControlKind.HOST_CERTIFICATES, changes, is_full_update

        if is_caught_up and (challenges := self._build_challenge_responses(state)) != self._sent_challenges:
            self._sent_challenges = challenges
            yield ControlKind.CHALLENGES, *challenges

        self._sent = current
        if not is_caught_up:
            self._has_sent_all = False  # so that the complete set is sent again once this node has caught up
        elif has_all_certificates:
            self._has_sent_all = True

    def _refresh(self, state: ClusterState, hosts: Collection[str]) -> None:
        """Refresh the certificates, keeping the same objects for those that are unchanged."""
        now = self._clock()
        tables = state.tables
        # Skip the work while everything that it depends on is unchanged, except for a periodic refresh.
        inputs = frozenset(hosts), dict(tables[CERTIFICATES].objects), dict(tables[DATA_KEYS].objects)
        if inputs == self._inputs and now < self._refresh_at:
            return
        self._inputs = inputs
        self._refresh_at = now + REFRESH_INTERVAL_S

        record_by_host = self._select_records(state, hosts, now)
        # `_prepared` holds the certificates that are ready to serve. A host is missing if it has no current one there.
        self._missing = {
            host: record for host, record in record_by_host.items() if self._find_cached(host, record, now) is None
        }
        self._prepared = {host: prepared for host, prepared in self._prepared.items() if host in record_by_host}
        # A voter decrypts the keys itself. A worker leaves them to `run_fetch_loop`.
        can_decrypt = self._vault.is_ready(state)
        if can_decrypt:
            self._prepared |= {host: self._prepare(state, host, record, now) for host, record in self._missing.items()}
            self._missing = {}
        elif self._missing:
            self._needs_fetch.set()

    def export_for_worker(self, state: ClusterState, hosts: Collection[str]) -> FetchedCertificates:
        """Return certificates with private keys for a worker, for the hosts that a route or certificate names."""
        now = self._clock()
        record_by_host = self._select_records(state, list_ingress_hosts(state), now)
        exported = FetchedCertificates()
        for host in hosts:
            if host in record_by_host:
                prepared = self._prepare(state, host, record_by_host[host], now)
                exported[host] = (prepared.message, prepared.refresh_at - now)
        return exported

    async def run_fetch_loop(
        self, fetch: Callable[[Sequence[str]], Awaitable[FetchedCertificates]], on_fetched: Callable[[], None]
    ) -> None:
        """Fetch missing certificates from a voter with backoff, until cancelled. Each success calls `on_fetched`."""
        delay_s = RETRY_S
        while True:
            await self._needs_fetch.wait()
            requested = dict(islice(self._missing.items(), FETCH_BATCH_SIZE))
            received = FetchedCertificates()
            try:
                received = await fetch(list(requested)) if requested else {}
                self._failure = ""
            except SwarmletError as error:
                self._failure = str(error)

            for host, (certificate, valid_for_s) in received.items():
                # The host's certificate may have been replaced during the call.
                if host in requested and self._missing.get(host) is requested[host]:
                    record = self._missing.pop(host)
                    self._prepared[host] = _PreparedCertificate(record, certificate, self._clock() + valid_for_s)
            if not self._missing:
                self._needs_fetch.clear()

            if received:
                delay_s = RETRY_S
                on_fetched()
            elif requested:
                await asyncio.sleep(delay_s)
                delay_s = min(2 * delay_s, RETRY_S_MAX)

    def problems(self, state: ClusterState) -> list[str]:
        """Return problems with certificates that must be imported again, or that a worker cannot fetch."""
        can_decrypt = self._vault.is_ready(state)
        if not can_decrypt:  # as on a worker, which fetches its certificates from a voter
            return [f"this node is missing certificates for HTTPS: {self._failure}"] if self._failure else []
        return [
            f"{certificate.name}: its certificate's key is encrypted with an unavailable data key: import it again"
            for certificate in certificates_from_sources(state, CertificateSource.IMPORTED)
            if self._vault.is_data_key_missing(state, certificate.private_key)
        ]

    def _select_records(self, state: ClusterState, hosts: Collection[str], now: float) -> dict[str, Certificate]:
        """Return each host's stored certificate. A host without one gets the internal CA, which will sign one."""
        can_decrypt = self._vault.is_ready(state)

        def if_key_available(certificate: Certificate | None) -> Certificate | None:
            """Return the certificate, or None if its private key is lost. Only a node that can decrypt can tell."""
            if certificate is None:
                return None
            is_key_lost = can_decrypt and self._vault.is_data_key_missing(state, certificate.private_key)
            return None if is_key_lost else certificate

        selected = select_certificates(state, hosts, now)
        internal_ca = if_key_available(find_internal_ca(state))
        record_by_host = {}
        for host in {*hosts, *selected, ANY_HOST_NAME}:
            record = if_key_available(selected.get(host)) or internal_ca
            if record is not None:
                record_by_host[host] = record
        return record_by_host

    def _find_cached(self, host: str, record: Certificate, now: float) -> _PreparedCertificate | None:
        """Return the host's prepared certificate, or None if its record has changed or it is due for a refresh."""
        prepared = self._prepared.get(host)
        return prepared if prepared is not None and prepared.record is record and now < prepared.refresh_at else None

    def _prepare(self, state: ClusterState, host: str, record: Certificate, now: float) -> _PreparedCertificate:
        """Decrypt a stored certificate's key, or have the internal CA sign a new certificate. Only a voter can."""
        key = self._vault.decrypt(state, record.private_key)
        if record.source is CertificateSource.INTERNAL_CA:
            # The default certificate, for requests that match no host, names this node itself.
            names = self._own_names if host == ANY_HOST_NAME else (host,)
            pem = IngressCa(record.chain, key).issue_certificate(names, now)
            is_trusted = False  # browsers do not know the internal CA
            return _PreparedCertificate(record, (pem, is_trusted), now + REISSUE_AFTER_S)

        # Clients trust a certificate only while it is valid, so it is prepared again when validity begins or ends.
        # An expired certificate never changes again, which `inf` expresses.
        is_trusted = record.valid_from <= now < record.expires_at
        changes_at = next((at for at in (record.valid_from, record.expires_at) if now < at), inf)
        return _PreparedCertificate(record, (record.chain.encode() + key, is_trusted), changes_at)

    def _build_challenge_responses(self, state: ClusterState) -> Challenges:
        """Return the responses to all pending ACME challenges."""
        http_answers = {}
        alpn_by_challenge = {}
        for order in state.tables[ORDERS].objects.values():
            for challenge in order.value.challenges:
                if challenge.method is ChallengeType.HTTP:
                    http_answers[challenge.token] = challenge.answer
                elif challenge.method is ChallengeType.TLS:
                    # Reuse the certificate. A new one would have a new key, and so be sent to the data plane again.
                    existing_pem = self._alpn_by_challenge.get(challenge)
                    alpn_by_challenge[challenge] = existing_pem or create_alpn_challenge_certificate(
                        challenge.name, challenge.answer
                    )
        self._alpn_by_challenge = alpn_by_challenge

        alpn_certificates = {challenge.name: pem for challenge, pem in alpn_by_challenge.items()}
        return http_answers, alpn_certificates, self._account_thumbprints(state)

    def _account_thumbprints(self, state: ClusterState) -> dict[str, str]:
        """Return the ACME account's key thumbprint for each name in an order that is not backing off.

        With it, the data plane can answer an HTTP-01 challenge whose token it has not received yet.
        """
        accounts = state.tables[ACCOUNTS].objects
        now = self._clock()
        thumbprints = {}
        for stored in state.tables[ORDERS].objects.values():
            order = stored.value
            if order.wait_until <= now and order.directory in accounts:
                for name in order.names:
                    thumbprints[name] = accounts[order.directory].value.thumbprint
        return thumbprints
