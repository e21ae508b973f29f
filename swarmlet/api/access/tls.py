"""The API's TLS: which certificate it shows, which client certificates it asks for, and where plain HTTP is taken.

Rules (decision 173):
- The certificate is that of `api.cert_file`, or else one of the cluster's authority for a key that is only in memory.
  It is made and renewed when a client begins a handshake, so an API that nobody calls by TLS costs nothing.
- Plain HTTP is taken on loopback. From the network it is taken only with `api.allow_plain`.
- A client certificate outlives the root that signed it, since its digest in the log authenticates it (`gate`).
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
from swarmlet.cluster.pki.authority import CROSS_SIGNED_MAX, RENEW_AFTER_S, ClusterCa, roots_out_of_reach
from swarmlet.cluster.pki.host_certificates import key_pem, read_key
from swarmlet.cluster.pki.node_key import CURVE
from swarmlet.cluster.pki.peer_tls import load_chain
from swarmlet.cluster.pki.roots import AuthorityRefused, roots_of
from swarmlet.errors import SwarmletError
from swarmlet.model.access import CREDENTIALS
from swarmlet.model.state import ClusterState
from swarmlet.node.config import ApiSettings

LOOK_EVERY_S = 1.0
"""At most, at the files; and the pause after a failure."""
NO_AUTHORITY = "this API has no certificate authority"

log = structlog.get_logger()


def roots_in_use(state: ClusterState) -> set[str]:
    """The present ones, and those under which credentials were issued."""
    return {*(each.value.certificate for each in roots_of(state)), *state.tables[CREDENTIALS].by["root"]} - {""}


def outdated_credentials(state: ClusterState, *, after_rotation: bool = False) -> set[str]:
    """The names of those whose root is so many rotations ago that it no longer verifies the API's certificate."""
    if not (roots := roots_of(state)):
        return set()
    signing, issued = roots[0].value, state.tables[CREDENTIALS].by["root"]
    earlier = issued.keys() - {"", signing.certificate}
    chain = signing.cross_signed[: CROSS_SIGNED_MAX - 1] if after_rotation else signing.cross_signed
    return {name for root in roots_out_of_reach(earlier, chain) for name in issued[root]}


class ApiTls:
    def __init__(
        self, settings: ApiSettings, state: Callable[[], ClusterState], issuer: ApiCertificates | None = None
    ) -> None:
        self._settings, self._state, self._issuer = settings, state, issuer
        self._renewing = asyncio.Lock()
        self._chain = b""
        """With its key."""
        self._signed_under, self._signed_at, self._looked_at = "", -inf, -inf
        self._context: ssl.SSLContext | None = None
        self._context_of: tuple[bytes, set[str]] = (b"", set())
        self._problem = ""

    @property
    def takes_plain(self) -> bool:
        """From the network."""
        return self._settings.allow_plain

    @property
    def vouching_root(self) -> str:
        """Empty where the API's certificate is not of the cluster's authority."""
        return self._issuer.root if self._issuer is not None and self._settings.cert_file is None else ""

    def authority(self) -> ClusterCa:
        """Raises `AuthorityRefused`."""
        if self._issuer is None:
            raise AuthorityRefused(NO_AUTHORITY)
        return self._issuer.authority()

    def problems(self) -> list[str]:
        return [f"the API gets no new certificate for TLS: {self._problem}"] if self._problem else []

    async def context(self) -> ssl.SSLContext | None:
        """For the next connection; None without a certificate. After a failure the last good one serves."""
        if self._renewing.locked() and (self._context is not None or self._problem):
            return self._context  # connections must not pile up behind a voter that does not answer
        async with self._renewing:
            if time.monotonic() >= self._looked_at + LOOK_EVERY_S:
                try:
                    await self._renew()
                    self._problem = ""
                except (OSError, SwarmletError) as error:
                    if str(error) != self._problem:
                        log.warning("api_certificate_not_renewed", problem=str(error))
                    self._problem, self._looked_at = str(error), time.monotonic()
        if self._chain:
            self._use(self._chain)
        return self._context

    async def _renew(self) -> None:
        settings, root = self._settings, self.vouching_root
        if settings.cert_file is not None and settings.key_file is not None:
            self._use(await asyncio.to_thread(_read_files, settings.cert_file, settings.key_file))
            self._looked_at = time.monotonic()
        elif self._issuer is not None and root:
            is_fresh = root == self._signed_under and 0 <= time.time() - self._signed_at < RENEW_AFTER_S
            if not is_fresh:
                key = ec.generate_private_key(CURVE)
                signed_under, chain = await self._issuer.obtain(key.public_key())
                self._use(chain.encode() + key_pem(key))
                self._signed_under, self._signed_at = signed_under, time.time()

    def _use(self, chain: bytes) -> None:
        roots = roots_in_use(self._state())
        if (chain, roots) == self._context_of:
            return
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version, context.num_tickets = ssl.TLSVersion.TLSv1_3, 0
        load_chain(context, chain)
        if roots:
            context.verify_mode = ssl.CERT_OPTIONAL
            context.load_verify_locations(cadata="".join(roots))
        self._chain, self._context, self._context_of = chain, context, (chain, roots)


def _read_files(certificates: Path, key: Path) -> bytes:
    """The key is parsed first: OpenSSL would wait for its passphrase."""
    return certificates.read_bytes() + b"\n" + key_pem(read_key(key.read_bytes()))
