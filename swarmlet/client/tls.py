"""Client-side TLS: verification of the server's certificate, and client certificates.

The client trusts the first of these that is available: the roots in `SWARMLET_CA_FILE`, the root whose digest is pinned
in the token, or the system's roots. A pinned root is fetched without a credential and used only if its digest matches.
"""

import hashlib
import http.client
import os
import re
import ssl
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

from swarmlet.errors import ActionFailed
from swarmlet.model.token_formats import ISSUED_TOKEN

VARIABLES = ("SWARMLET_CA_FILE", "SWARMLET_CERT_FILE", "SWARMLET_KEY_FILE")
ROOTS_BYTES_MAX = 64 * 1024


class CaPinMismatch(ConnectionError):
    """The server does not have the CA root that the token pins."""


class TlsFiles(NamedTuple):
    """The paths of a client's CA bundle, certificate and key, all in PEM."""

    ca: Path | None = None
    certificate: Path | None = None
    key: Path | None = None
    """May be None if the key is in the certificate's file."""

    @classmethod
    def from_environment(cls) -> "TlsFiles":
        """Read the paths from the `SWARMLET_*_FILE` environment variables."""
        values = [os.environ.get(name) for name in VARIABLES]
        paths = [Path(value) if value else None for value in values]
        return cls(*paths)

    def create_context(self, root: bytes | None = None) -> ssl.SSLContext:
        """Create a TLS context from the files, also trusting `root` (DER). Raises `ActionFailed`."""
        try:
            context = ssl.create_default_context(cafile=self.ca, cadata=root)
        except OSError as error:
            cause = "it contains no complete PEM certificate" if isinstance(error, ssl.SSLError) else error.strerror
            raise ActionFailed("BadTlsFiles", f"{self.ca}: {cause}: use the output of 'swarmlet auth roots'") from error
        try:
            if self.certificate is not None:
                context.load_cert_chain(self.certificate, self.key)
        except OSError as error:
            file_names = ", ".join(str(path) for path in (self.certificate, self.key) if path)
            cause = "not a PEM certificate with a matching key" if isinstance(error, ssl.SSLError) else error.strerror
            remedy = "use the output of 'swarmlet auth certificate', and the key of its signing request"
            raise ActionFailed("BadTlsFiles", f"{file_names}: {cause}: {remedy}") from error
        # A node chooses its certificate's common name itself, so that name proves nothing.
        context.hostname_checks_common_name = False
        return context


class ClientTls:
    """Decides whether a client uses TLS, and caches its TLS context."""

    def __init__(self, files: TlsFiles, token: str | None) -> None:
        self._files = files
        self._token_match = ISSUED_TOKEN.fullmatch(token or "")
        """The parts of a token that the cluster issued, or None. The group `pin` is the digest of the CA root."""
        self._context: ssl.SSLContext | None = None

    @property
    def uses_system_roots(self) -> bool:
        """True if the server is verified with the system's roots, as a browser would verify it."""
        has_pinned_root = bool(self._token_match and self._token_match["pin"])
        return self._files.ca is None and not has_pinned_root

    def should_use_tls(self, address: str, host: str) -> bool:
        """Return True if the address should be reached over TLS.

        Without a scheme, TLS is used if TLS files are configured or an issued token would leave this host.
        """
        if "://" in address:
            return address.startswith("https://")
        is_local = re.fullmatch(r"localhost|::1|127(\.[0-9]+){3}", host) is not None
        has_tls_files = any(path is not None for path in self._files)
        has_issued_token = self._token_match is not None
        return has_tls_files or (has_issued_token and not is_local)

    def context(self, host: str, port: int, timeout_s: float) -> ssl.SSLContext:
        """Return the TLS context, first fetching the pinned root if needed (blocking).

        Raises `ActionFailed` for unusable files, and `OSError` or `HTTPException` if the fetch fails.
        """
        if self._context is None:
            pin = self._token_match["pin"] if self._token_match and self._files.ca is None else None
            root = _fetch_pinned_root(host, port, pin, timeout_s) if pin else None
            self._context = self._files.create_context(root)
        return self._context


def describe_tls_error(error: ssl.SSLError) -> str:
    """Describe a TLS error together with its remedy."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return (
            f"its certificate is not trusted ({error.verify_message}): use the node's own address or one of its "
            "api.names, and a new token or SWARMLET_CA_FILE with the output of 'swarmlet auth roots'"
        )
    if error.reason in ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE"):
        return "it has no TLS certificate: see its 'swarmlet status', or use http://… on a trusted network"
    return str(error)


def _fetch_pinned_root(host: str, port: int, pin: str, timeout_s: float) -> bytes:
    """Fetch the CA root that matches the pin. It is returned as DER, so exactly the hashed bytes are trusted."""
    from swarmlet.api.schema import ROOTS_PATH, ApiRootsView

    # The server cannot be verified yet. That is safe: no credential is sent, and the pin authenticates the result.
    unverified = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    unverified.check_hostname = False
    unverified.verify_mode = ssl.CERT_NONE
    with closing(http.client.HTTPSConnection(host, port, timeout=timeout_s, context=unverified)) as connection:
        connection.request("GET", f"{ROOTS_PATH}?pin={pin}")
        with connection.getresponse() as response:
            text = response.read(ROOTS_BYTES_MAX)
    try:
        roots = [ssl.PEM_cert_to_DER_cert(pem) for pem in ApiRootsView.model_validate_json(text).certificates]
    except ValueError as error:
        raise ConnectionError(f"it returned status {response.status} and no root certificate") from error
    for root in roots:
        if hashlib.sha256(root).hexdigest() == pin:
            return root
    raise CaPinMismatch("it does not belong to the cluster that issued the token, so the token was not sent")
