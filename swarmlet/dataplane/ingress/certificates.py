"""TLS certificate selection by SNI host name. The agent supplies the certificates and their keys.

- An exact host takes precedence over `*.parent`, and that over `*`, which also serves clients without SNI.
- Connections are accepted with `context`, and the SNI callback swaps in the host's own context. A new certificate
  therefore applies to new connections only.
- A client that offers `acme-tls/1` gets the challenge certificate and nothing else. Python does not expose the offered
  ALPN protocols before a certificate is chosen, so ClientHello messages are inspected while such a challenge is
  pending.
"""

import ssl
from collections.abc import Mapping
from typing import Any, NamedTuple

import structlog

from swarmlet.cluster.pki.peer_tls import load_chain_from_memory
from swarmlet.dataplane.ingress.challenges import ALPN, AcmeChallenges
from swarmlet.dataplane.ingress.rules import ANY_HOST

PROTOCOLS = ["h2", "http/1.1"]
"""ALPN protocols offered to clients, in order of preference."""
CONTEXTS_MAX = 1_000
"""Size of the LRU cache of TLS contexts. Each takes 20 KB."""
# The TLS content type of handshake records, and the handshake type of a ClientHello (RFC 8446).
HANDSHAKE = 22
CLIENT_HELLO = 1
_ACME_ALPN_BYTES = bytes([len(ALPN)]) + ALPN.encode()
"""The ALPN protocol name as encoded in a ClientHello (RFC 7301, 3.1)."""

log = structlog.get_logger()


class HostCertificate(NamedTuple):
    """The TLS certificate of one host name."""

    pem: bytes
    """The certificate chain and its private key."""
    is_trusted: bool
    """True if clients outside the cluster trust the issuer."""


class Certificates:
    """The ingress's TLS certificates, selected by SNI."""

    def __init__(self) -> None:
        self.by_host: dict[str, HostCertificate] = {}
        """Certificates by host, written as in ingress rules."""
        self.challenges = AcmeChallenges()
        self.context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        """The TLS context that accepts connections."""
        self.context.sni_callback = self._select_certificate
        self._contexts: dict[str, ssl.SSLContext] = {}
        self._protocols = PROTOCOLS
        self._acme_connections: set[int] = set()
        """IDs of connections that offered `acme-tls/1` and have no certificate selected yet."""

    def apply_update(self, changes: Mapping[str, tuple[bytes, bool] | None], is_whole: bool = False) -> None:
        """Apply certificate changes from the agent.

        None removes a host's certificate. With `is_whole`, hosts that are not listed are removed too.
        """
        if is_whole:
            # Mark every known host for removal, unless the update lists it.
            changes = {**dict.fromkeys(self.by_host), **changes}
        for host, certificate in changes.items():
            self._contexts.pop(host, None)
            self.by_host.pop(host, None)
            if certificate is not None:
                pem, is_trusted = certificate
                self.by_host[host] = HostCertificate(pem, is_trusted)

    def set_protocols(self, protocols: list[str]) -> None:
        """Set the ALPN protocols that new connections are offered."""
        if protocols != self._protocols:
            self._protocols = protocols
            self._contexts = {}

    def set_challenges(
        self,
        key_authorizations: Mapping[str, str],
        certificates: Mapping[str, bytes],
        thumbprints: Mapping[str, str] = {},
    ) -> None:
        """Replace the pending ACME challenges (see `AcmeChallenges`)."""
        challenges = AcmeChallenges(key_authorizations, certificates, thumbprints)
        self.challenges = challenges
        self._acme_connections.clear()
        # The SNI callback cannot see which ALPN protocols a client offers. While a TLS-ALPN challenge is pending, a
        # message callback therefore inspects each ClientHello.
        context: Any = self.context  # `_msg_callback` is private to CPython, and meant for debugging
        context._msg_callback = self._inspect_client_hello if challenges.certificates else None

    def context_for_host(self, name: str) -> ssl.SSLContext | None:
        """Return the TLS context for a lowercase SNI name, which is empty if the client sent none."""
        host = self._match_host(name)
        if host is None:
            return None

        # `_contexts` is an LRU cache: each use moves an entry to the end, and the first entry is evicted.
        context = self._contexts.pop(host, None) or _build_context(self.by_host[host].pem, self._protocols)
        self._contexts[host] = context
        if len(self._contexts) > CONTEXTS_MAX:
            del self._contexts[next(iter(self._contexts))]
        return context

    def is_trusted(self, name: str) -> bool:
        """Return whether clients can be redirected to HTTPS for this name without a certificate warning."""
        host = self._match_host(name)
        return host is not None and self.by_host[host].is_trusted

    def _match_host(self, name: str) -> str | None:
        """Return the host or wildcard whose certificate serves this name."""
        parent = "*." + name.partition(".")[2]
        return next((host for host in (name, parent, ANY_HOST) if host in self.by_host), None)

    def _inspect_client_hello(
        self,
        connection: ssl.SSLObject,
        direction: str,
        _version: int,
        content_type: int,
        message_type: int,
        data: bytes,
    ) -> None:
        """Note whether a ClientHello offers the ACME protocol. OpenSSL calls this for every TLS message."""
        if (direction, content_type, message_type) != ("read", HANDSHAKE, CLIENT_HELLO):
            return
        if _ACME_ALPN_BYTES in data:
            self._acme_connections.add(id(connection))
        else:
            self._acme_connections.discard(id(connection))  # a closed connection may have had the same `id`

    def _select_certificate(
        self, connection: ssl.SSLObject, server_name: str | None, _context: ssl.SSLContext
    ) -> int | None:
        """Switch a connection to the certificate for its server name (the SNI callback), or return a TLS alert."""
        name = (server_name or "").lower().rstrip(".")
        try:
            if id(connection) in self._acme_connections:
                challenge_certificate = self.challenges.certificates.get(name)
                chosen = None if challenge_certificate is None else _build_context(challenge_certificate, [ALPN])
            else:
                chosen = self.context_for_host(name)
        except ssl.SSLError as error:
            log.error("certificate_unusable", host=name, problem=str(error))
            return ssl.ALERT_DESCRIPTION_INTERNAL_ERROR
        if chosen is None:
            return ssl.ALERT_DESCRIPTION_UNRECOGNIZED_NAME
        connection.context = chosen
        return None


def _build_context(pem: bytes, protocols: list[str]) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.set_alpn_protocols(protocols)
    load_chain_from_memory(context, pem)
    return context
