"""TLS certificates for ingress host names, and the ACME (RFC 8555) orders and accounts that obtain them.

Private keys are stored encrypted (`secrets`). Each step is stored before it is sent to the CA, so that a new leader can
resume it.
"""

from enum import StrEnum

from pydantic import Field

from swarmlet.model.frozen import FrozenModel, StoredModel
from swarmlet.model.secrets import Ciphertext
from swarmlet.model.texts import EncryptedText, PublicKeyMaterial, PublicLocation

CERTIFICATES = "certificates/"
ORDERS = "certificate_orders/"
ACCOUNTS = "acme_accounts/"


class CertificateSource(StrEnum):
    """The origin of a TLS certificate."""

    IMPORTED = "imported"
    ACME = "acme"
    INTERNAL_CA = "internal-ca"
    """The cluster CA, which signs for hosts that have no imported or ACME certificate."""


class Certificate(StoredModel, key=CERTIFICATES + "{source}/{name}"):
    """A TLS certificate for ingress host names, shared by all nodes."""

    source: CertificateSource
    name: PublicLocation
    """The host name it was obtained for; one of several if they share the certificate."""
    names: tuple[PublicLocation, ...] = ()
    """Host names in lower case, and patterns like `*.example.org`."""
    chain: PublicKeyMaterial
    """PEM, leaf certificate first."""
    private_key: Ciphertext
    issuer: PublicKeyMaterial
    """Human-readable issuer name."""
    valid_from: float
    """Start of validity. All timestamps are Unix times."""
    expires_at: float
    directory: PublicLocation = ""
    """ACME directory URL of the issuing CA."""
    renew_at: float = 0.0
    """When to renew it through ACME."""


class ChallengeType(StrEnum):
    """An ACME challenge type, used to prove control of a host name."""

    HTTP = "http-01"
    TLS = "tls-alpn-01"
    DNS = "dns-01"


class Challenge(FrozenModel):
    """An ACME challenge for one host name, with its response."""

    name: PublicLocation
    method: ChallengeType
    token: PublicKeyMaterial
    answer: PublicKeyMaterial
    """The key authorization (RFC 8555, 8.1)."""


class CertificateOrder(StoredModel, key=ORDERS + "{name}"):
    """An ACME order for a certificate. After a failure it remains and holds the retry state.

    A host name is in at most one order.
    """

    name: PublicLocation
    """The first of `names`."""
    names: tuple[PublicLocation, ...]
    directory: PublicLocation
    """ACME directory URL of the CA."""
    private_key: Ciphertext
    """The key of the requested certificate."""
    url: PublicLocation = ""
    """The order's URL at the CA. Empty until it has been submitted."""
    asked_at: float = 0.0
    """When the order was submitted. All timestamps are Unix times."""
    challenges: tuple[Challenge, ...] = ()
    """The challenges that every node responds to."""
    failures: int = Field(default=0, ge=0)
    """Number of consecutive failures since the cause was last thought to be fixed."""
    problem: EncryptedText = ""
    """Error message of the last failure."""
    wait_until: float = 0.0
    """When the next attempt is due after a failure."""
    failed_at: float = 0.0
    """When the last attempt failed."""
    not_before: float = 0.0
    """The earliest time for the next attempt that the CA has named. Nothing overrides it."""
    allowance_full_at: float = 0.0
    """When the CA's rate limit will have forgotten all failures of these names."""
    failed_revision: int = 0
    """The store revision of the last failed attempt. A later deploy or change of settings is a reason to retry."""
    addresses: tuple[PublicLocation, ...] | None = None
    """The addresses that the failing name was last known to resolve to. None before the first lookup."""
    address_changes: int = 0
    """How often a change of `addresses` has caused a retry."""


class AcmeAccount(StoredModel, key=ACCOUNTS + "{directory}"):
    """The cluster's account at an ACME CA."""

    directory: PublicLocation
    """ACME directory URL of the CA."""
    private_key: Ciphertext
    thumbprint: PublicKeyMaterial
    """JWK thumbprint of the public key (RFC 7638)."""
    url: PublicLocation = ""
    """The account's URL at the CA. Empty until it is registered."""
    problem: EncryptedText = ""
    """The error that currently blocks all requests to the CA."""
    problem_since: float = 0.0
    """Unix time."""
