"""TLS for the API: the server certificate, the accepted client CAs, and the plain HTTP policy.

- The certificate comes from `api.cert_file`, or else from the cluster CA, with a key kept only in memory. It is issued
  and renewed on demand at a handshake, so unused TLS costs nothing.
- Plain HTTP is accepted on loopback, and from the network only with `api.allow_plain_http`.
- A client certificate outlives the root that signed it, because its digest in the log authenticates it.
"""

import asyncio
import ssl
import time
from collections.abc import Callable
from math import inf
from pathlib import Path

import structlog
from cryptography.hazmat.primitives.asymmetric import ec

from swarmlet.cluster.identity.api_certificates import ApiCertificates
from swarmlet.cluster.pki.authority import (
    CROSS_SIGNED_MAX,
    RENEW_AFTER_S,
    ClusterCa,
    find_roots_without_cross_signature,
)
from swarmlet.cluster.pki.host_certificates import key_pem, parse_private_key
from swarmlet.cluster.pki.node_key import CURVE
from swarmlet.cluster.pki.peer_tls import load_chain_from_memory
from swarmlet.cluster.pki.roots import CaOperationRefused, list_root_cas
from swarmlet.errors import SwarmletError
from swarmlet.model.access import CREDENTIALS
from swarmlet.model.state import ClusterState
from swarmlet.node.config import ApiSettings

RELOAD_INTERVAL_S = 1.0
"""The minimum interval between reads of the certificate files, and the delay after a failure."""
NO_AUTHORITY = "this API has no CA"

log = structlog.get_logger()


def ca_roots_in_use(state: ClusterState) -> set[str]:
    """Return the current CA roots and the roots of all issued credentials."""
    roots = {root.value.certificate for root in list_root_cas(state)}
    roots.update(state.tables[CREDENTIALS].by["root"])
    return roots - {""}  # a token has no root if the API's certificate was external when it was issued


def outdated_credentials(state: ClusterState, *, after_rotation: bool = False) -> set[str]:
    """Return the names of credentials whose root is too many rotations old to verify the API's certificate."""
    if not (roots := list_root_cas(state)):
        return set()
    current_root = roots[0].value  # the newest root is listed first
    credentials_by_root = state.tables[CREDENTIALS].by["root"]
    earlier_roots = credentials_by_root.keys() - {"", current_root.certificate}
    # A client that trusts an earlier root verifies the API through a cross-signature. Only a limited number of these is
    # kept, so with `after_rotation` the one that the next rotation would drop is left out.
    cross_signatures = (
        current_root.cross_signed[: CROSS_SIGNED_MAX - 1] if after_rotation else current_root.cross_signed
    )
    outdated: set[str] = set()
    for root in find_roots_without_cross_signature(earlier_roots, cross_signatures):
        outdated.update(credentials_by_root[root])
    return outdated


class ApiTls:
    """Provides the API server's TLS context and renews its certificate."""

    def __init__(
        self, settings: ApiSettings, state: Callable[[], ClusterState], issuer: ApiCertificates | None
    ) -> None:
        self._settings = settings
        self._state = state
        self._issuer = issuer
        self._renewal_lock = asyncio.Lock()
        self._chain = b""
        """The certificate chain and its private key, in PEM."""
        self._signing_root = ""
        """The CA root under which the current certificate was issued. A new root causes a renewal."""
        self._signed_at = -inf
        self._checked_at = -inf
        """The monotonic time of the last read of the certificate files, or of the last failed renewal."""
        self._context: ssl.SSLContext | None = None
        self._context_inputs: tuple[bytes, set[str]] = (b"", set())
        """The certificate chain and the client CA roots from which `_context` was built."""
        self._problem = ""

    @property
    def allows_plain_http(self) -> bool:
        """True if plain HTTP is accepted from the network."""
        return self._settings.allow_plain_http

    @property
    def signing_ca_certificate(self) -> str:
        """The cluster CA root that signs the API's certificate, or empty if the certificate is external."""
        return self._issuer.root if self._issuer is not None and self._settings.cert_file is None else ""

    def load_cluster_ca(self) -> ClusterCa:
        """Return the cluster CA. Raises `CaOperationRefused`."""
        if self._issuer is None:
            raise CaOperationRefused(NO_AUTHORITY)
        return self._issuer.load_ca()

    def problems(self) -> list[str]:
        """Return a message if certificate renewal is failing."""
        return [f"the API's TLS certificate can't be renewed: {self._problem}"] if self._problem else []

    async def context(self) -> ssl.SSLContext | None:
        """Return the TLS context for a new connection, or None without a certificate.

        If renewal fails, the last good certificate stays in use.
        """
        has_tried_before = self._context is not None or bool(self._problem)
        if self._renewal_lock.locked() and has_tried_before:
            return self._context  # a renewal may hang on an unresponsive voter, so do not wait for it
        async with self._renewal_lock:
            if time.monotonic() >= self._checked_at + RELOAD_INTERVAL_S:
                try:
                    await self._renew()
                    self._problem = ""
                except (OSError, SwarmletError) as error:
                    if str(error) != self._problem:
                        log.warning("api_certificate_renewal_failed", error=str(error))
                    self._problem = str(error)
                    self._checked_at = time.monotonic()
        # The accepted client CAs may have changed even if the certificate has not.
        if self._chain:
            self._install_chain(self._chain)
        return self._context

    async def _renew(self) -> None:
        """Reload the configured certificate files, or else get a new certificate from the cluster CA if one is due."""
        settings = self._settings
        root = self.signing_ca_certificate
        if settings.cert_file is not None and settings.key_file is not None:
            self._install_chain(await asyncio.to_thread(_read_files, settings.cert_file, settings.key_file))
            self._checked_at = time.monotonic()
        elif self._issuer is not None and root:
            # This check reads no file, so it runs for every connection and leaves `_checked_at` alone.
            # Host clock: only this process reads the time of the last renewal.
            age_s = time.time() - self._signed_at  # negative if the clock was set back, which also causes a renewal
            is_fresh = root == self._signing_root and 0 <= age_s < RENEW_AFTER_S
            if not is_fresh:
                key = ec.generate_private_key(CURVE)
                signing_root, chain = await self._issuer.obtain(key.public_key())
                self._install_chain(chain.encode() + key_pem(key))
                self._signing_root = signing_root
                # Host clock: it is compared with the same clock above.
                self._signed_at = time.time()

    def _install_chain(self, chain: bytes) -> None:
        """Build the TLS context from a certificate chain and the CA roots for clients, unless both are unchanged."""
        roots = ca_roots_in_use(self._state())
        if (chain, roots) == self._context_inputs:
            return
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.num_tickets = 0  # no TLS session resumption
        load_chain_from_memory(context, chain)
        if roots:
            context.verify_mode = ssl.CERT_OPTIONAL
            context.load_verify_locations(cadata="".join(roots))
        self._chain = chain
        self._context = context
        self._context_inputs = (chain, roots)


def _read_files(certificates: Path, key: Path) -> bytes:
    """Read a certificate chain and key. The key is parsed first, because OpenSSL would prompt for a passphrase."""
    return certificates.read_bytes() + b"\n" + key_pem(parse_private_key(key.read_bytes()))
