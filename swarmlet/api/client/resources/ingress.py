"""The ingress, and the certificates of its hosts."""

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
    @call
    def get(self) -> Call[schema.IngressView]:
        return get(path_to("ingress"), schema.IngressView)

    @call
    def trace(self, url: str) -> Call[schema.RequestTrace]:
        """What would become of a request from outside."""
        return get(path_to("ingress", "trace"), schema.RequestTrace, url=url)


class CertificatesApi(Calls[ModeT]):
    @call
    def list(self) -> Call[Sequence[CertificateView]]:
        return items(path_to("certificates"), CertificateView)

    @call
    def authority(self) -> Call[AuthorityView]:
        return get(path_to("certificate-authority"), AuthorityView)

    @call
    def put(self, host: str, wanted: CertificateImport) -> Call[WriteReply]:
        return change("PUT", path_to("certificates", host), WriteReply, wanted)

    @call
    def remove(self, host: str) -> Call[WriteReply]:
        return change("DELETE", path_to("certificates", host), WriteReply)

    @call
    def renew(self, host: str) -> Call[WriteReply]:
        return change("POST", path_to("certificates", host, "renew"), WriteReply)
