"""Models for ingress TLS certificates. Responses never contain a private key."""

from swarmlet.api.schema import ApiModel, RequestModel


class CertificateView(ApiModel):
    """The status of the TLS certificate served for a host."""

    host: str
    """`*.example.org` matches one additional label, and `*` matches any host."""
    source: str
    """`imported`, `acme`, or `internal-ca` for the cluster's internal CA."""
    issuer: str = ""
    valid_until: float | None = None
    """The expiry as a Unix time."""
    renewal_at: float | None = None
    """The Unix time of the next renewal attempt, or null if none is planned."""
    problem: str = ""
    """Why no better certificate could be obtained."""
    is_trusted: bool | None = None
    """Whether browsers trust it. Null if that depends on whether they trust its issuer."""
    trust: str = ""
    """The same as a sentence, with the reason."""
    is_public: bool = False
    """True if the host is a public domain name, which Let's Encrypt can certify."""


class CertificateImport(RequestModel):
    """A certificate and private key to import for a host."""

    certificate: str
    """The certificate chain in PEM."""
    key: str
    """The private key in PEM, without a passphrase."""


class IngressCaView(ApiModel):
    """The cluster's internal ingress CA."""

    certificate: str
    """The CA certificate in PEM, for clients to trust."""
