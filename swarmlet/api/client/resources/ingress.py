"""Client methods for the ingress and its TLS certificates."""

from collections.abc import Sequence

from swarmlet.api.client.calls import (
    ApiCall,
    ModeT,
    ResourceApi,
    api_path,
    call,
    get,
    list_call,
    write_call,
)
from swarmlet.api.schema import WriteReply
from swarmlet.api.schema import ingress as schema
from swarmlet.api.schema.certificates import CertificateImport, CertificateView, IngressCaView


class IngressApi(ResourceApi[ModeT]):
    """Client methods for ingress routes."""

    @call
    def get(self) -> ApiCall[schema.IngressView]:
        """Return the ingress routes and status."""
        return get(api_path("ingress"), schema.IngressView)

    @call
    def trace(self, url: str) -> ApiCall[schema.RequestTrace]:
        """Trace how the ingress would route a request for a URL."""
        return get(api_path("ingress", "trace"), schema.RequestTrace, url=url)


class CertificatesApi(ResourceApi[ModeT]):
    """Client methods for ingress TLS certificates."""

    @call
    def list(self) -> ApiCall[Sequence[CertificateView]]:
        """List the ingress certificates."""
        return list_call(api_path("certificates"), CertificateView)

    @call
    def ca_certificate(self, domains: Sequence[str] = ()) -> ApiCall[IngressCaView]:
        """Return the root certificate of the ingress's internal CA. With `domains`, it is valid only for those."""
        return get(api_path("certificate-authority"), IngressCaView, domains=",".join(domains) or None)

    @call
    def put(self, host: str, wanted: CertificateImport) -> ApiCall[WriteReply]:
        """Import a certificate and key for a host."""
        return write_call("PUT", api_path("certificates", host), WriteReply, wanted)

    @call
    def remove(self, host: str) -> ApiCall[WriteReply]:
        """Remove a host's certificate."""
        return write_call("DELETE", api_path("certificates", host), WriteReply)

    @call
    def renew(self, host: str) -> ApiCall[WriteReply]:
        """Request renewal of a host's certificate."""
        return write_call("POST", api_path("certificates", host, "renew"), WriteReply)
