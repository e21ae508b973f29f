"""Client methods for the ingress and its TLS certificates."""

from collections.abc import Sequence

from swarmlet.api.client.calls import (
    Call,
    Calls,
    ModeT,
    call,
    change,
    get,
    items,
    path_to,
)
from swarmlet.api.schema import WriteReply
from swarmlet.api.schema import ingress as schema
from swarmlet.api.schema.certificates import AuthorityView, CertificateImport, CertificateView


class IngressApi(Calls[ModeT]):
    """Client methods for ingress routes."""

    @call
    def get(self) -> Call[schema.IngressView]:
        """Return the ingress routes and status."""
        return get(path_to("ingress"), schema.IngressView)

    @call
    def trace(self, url: str) -> Call[schema.RequestTrace]:
        """Trace how the ingress would route a request for a URL."""
        return get(path_to("ingress", "trace"), schema.RequestTrace, url=url)


class CertificatesApi(Calls[ModeT]):
    """Client methods for ingress TLS certificates."""

    @call
    def list(self) -> Call[Sequence[CertificateView]]:
        """List the ingress certificates."""
        return items(path_to("certificates"), CertificateView)

    @call
    def authority(self) -> Call[AuthorityView]:
        """Return the root certificate of the ingress's internal CA."""
        return get(path_to("certificate-authority"), AuthorityView)

    @call
    def put(self, host: str, wanted: CertificateImport) -> Call[WriteReply]:
        """Import a certificate and key for a host."""
        return change("PUT", path_to("certificates", host), WriteReply, wanted)

    @call
    def remove(self, host: str) -> Call[WriteReply]:
        """Remove a host's certificate."""
        return change("DELETE", path_to("certificates", host), WriteReply)

    @call
    def renew(self, host: str) -> Call[WriteReply]:
        """Request renewal of a host's certificate."""
        return change("POST", path_to("certificates", host, "renew"), WriteReply)
