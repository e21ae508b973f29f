"""Which certificate a client is shown, by the host name that it asks for. The agent tells them, with their keys.

Rules:
- The host's own comes before that of `*.parent`, and that before the one for `*`: whoever names no host gets it, too.
- Connections are accepted with `context`. A host's own context takes its place when the client has said its name, so a
  new certificate holds from the next connection on, and nothing changes for those that are open.
- Who offers `acme-tls/1` gets a challenge's certificate, and is to get nothing else. Python tells no program which
  protocols a client offers before a certificate is chosen; so while there is such a challenge, first messages are read.
"""

import ssl
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import structlog

from swarmlet.cluster.pki.peer_tls import load_chain
from swarmlet.network.ingress.challenges import ALPN, Challenges
from swarmlet.network.ingress.rules import ANY_HOST

PROTOCOLS = ["h2", "http/1.1"]
"""That clients are offered: those that a port of the ingress speaks, the best one first."""
CONTEXTS_MAX = 1_000
"""Each takes 20 KB; who was asked for least recently makes room."""
HANDSHAKE, CLIENT_HELLO = 22, 1
_OFFERED = bytes([len(ALPN)]) + ALPN.encode()
"""As it stands in a client's first message (RFC 7301, 3.1)."""

log = structlog.get_logger()


class HostCertificate(NamedTuple):
    pem: bytes
    """The chain, and its key."""
    is_trusted: bool
    """By clients that know nothing of this cluster."""


class Certificates:
    def __init__(self, on_change: Callable[[], None] = lambda: None) -> None:
        self._on_change = on_change
        self.told: dict[str, HostCertificate] = {}
        """By host, as rules name it."""
        self.challenges = Challenges()
        self.context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        """To accept connections with."""
        self.context.sni_callback = self._choose
        self._contexts: dict[str, ssl.SSLContext] = {}
        self._proving: set[int] = set()
        """Connections whose client offers `acme-tls/1`, until their certificate is chosen."""

    def learn(self, changes: Mapping[str, tuple[bytes, bool] | None], is_whole: bool = False) -> None:
        """None: the host has no certificate any more; nor have those that aren't named in the whole."""
        if is_whole:
            changes = {**dict.fromkeys(self.told), **changes}
        for host, found in changes.items():
            self._contexts.pop(host, None)
            self.told.pop(host, None)
            if found is not None:
                self.told[host] = HostCertificate(*found)
        self._on_change()

    def learn_challenges(
        self, texts: Mapping[str, str], certificates: Mapping[str, bytes], thumbprints: Mapping[str, str] = {}
    ) -> None:
        """All that are open now (`Challenges`)."""
        self.challenges = challenges = Challenges(texts, certificates, thumbprints)
        self._proving.clear()
        context: Any = self.context  # the attribute is CPython's own, for debugging
        context._msg_callback = self._read_first if challenges.certificates else None
        self._on_change()

    def for_host(self, name: str) -> ssl.SSLContext | None:
        """`name`: in lower case; empty where the client names none."""
        host = self.host_for(name)
        if host is None:
            return None
        context = self._contexts.pop(host, None) or _made(self.told[host].pem, PROTOCOLS)
        self._contexts[host] = context
        if len(self._contexts) > CONTEXTS_MAX:
            del self._contexts[next(iter(self._contexts))]
        return context

    def is_trusted(self, name: str) -> bool:
        """Whether clients can be sent to HTTPS without being warned there."""
        host = self.host_for(name)
        return host is not None and self.told[host].is_trusted

    def host_for(self, name: str) -> str | None:
        """Whose certificate a client gets that asks for this name."""
        parent = "*." + name.partition(".")[2]
        return next((each for each in (name, parent, ANY_HOST) if each in self.told), None)

    def _read_first(
        self, connection: ssl.SSLObject, direction: str, _version: int, content: int, message: int, data: bytes
    ) -> None:
        if (direction, content, message) == ("read", HANDSHAKE, CLIENT_HELLO):
            (self._proving.add if _OFFERED in data else self._proving.discard)(id(connection))

    def _choose(self, connection: ssl.SSLObject, named: str | None, _context: ssl.SSLContext) -> int | None:
        name = (named or "").lower().rstrip(".")
        try:
            if id(connection) in self._proving:
                proof = self.challenges.certificates.get(name)
                chosen = None if proof is None else _made(proof, [ALPN])
            else:
                chosen = self.for_host(name)
        except ssl.SSLError as error:
            log.error("certificate_unusable", host=name, problem=str(error))
            return ssl.ALERT_DESCRIPTION_INTERNAL_ERROR
        if chosen is None:
            return ssl.ALERT_DESCRIPTION_UNRECOGNIZED_NAME
        connection.context = chosen
        return None


def _made(pem: bytes, protocols: list[str]) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.set_alpn_protocols(protocols)
    load_chain(context, pem)
    return context
