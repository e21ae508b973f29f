"""The ACME order state machine (RFC 8555, 7.1.6), driven by stored state and the CA's responses. Pure.

- Challenge responses are committed before the CA is asked to validate them, and the private key before any request. The
  CA holds the rest of an order's state, so a new leader asks the CA for it and continues the order.
- Each failure switches the challenge type, from HTTP to DNS to TLS: port 443 may be reachable where port 80 is not.
- `retries` decides when a failed order is tried again.
"""

from collections.abc import Collection, Mapping
from random import Random

from msgspec import Struct

from swarmlet.model.certificates import Certificate, CertificateOrder, Challenge, ChallengeType
from swarmlet.model.transaction import Transaction, Versioned, build_write
from swarmlet.network.certificate_hosts import WILDCARD

ORDER_TIMEOUT_S = 3600.0
"""How long the CA may take to complete or reject an order. It usually takes seconds."""
RENEWAL_LIFETIME_FRACTION = 2 / 3
"""The fraction of a certificate's lifetime after which it is renewed, unless the CA suggests otherwise."""
RENEWAL_SPREAD = 0.02
"""The most by which that fraction is randomly changed, so that certificates are not all renewed at once."""


class AcmeChallengeOffer(Struct, frozen=True):
    """One ACME challenge that the CA offers for validating a name."""

    method: str
    url: str
    token: str
    is_pending: bool
    """Whether the CA has not been asked to validate it yet."""


class AcmeAuthorization(Struct, frozen=True):
    """An ACME authorization: the CA's check that the cluster controls a domain name."""

    name: str
    status: str
    offers: tuple[AcmeChallengeOffer, ...]
    problem: str = ""


class AcmeOrderStatus(Struct, frozen=True):
    """The status of an ACME order, as reported by the CA."""

    url: str
    status: str
    authorizations: tuple[AcmeAuthorization, ...] = ()
    finalize_url: str = ""
    certificate_url: str = ""
    problem: str = ""
    retry_after_s: float = 0.0
    """The delay that the CA requests before the next poll."""


class PublishChallenges(Struct, frozen=True):
    """Order step: commit the challenge responses that nodes serve to the CA."""

    challenges: tuple[Challenge, ...]


class ValidateChallenges(Struct, frozen=True):
    """Order step: ask the CA to validate the challenges."""

    challenges_by_url: Mapping[str, Challenge]


class FinalizeOrder(Struct, frozen=True):
    """Order step: submit the certificate signing request."""

    url: str


class DownloadCertificate(Struct, frozen=True):
    """Order step: download the issued certificate."""

    url: str


class AbandonOrder(Struct, frozen=True):
    """Order step: abandon this attempt because of a failure."""

    problems: Mapping[str, str]
    """The problem with each domain name. Empty if the failure is not specific to a name."""
    problem: str = ""
    blames_some_name: bool = False
    """Whether the CA has rejected the order's names for good, even if it has not said which."""


class WaitForCa(Struct, frozen=True):
    """Order step: wait for the CA."""


OrderStep = PublishChallenges | ValidateChallenges | FinalizeOrder | DownloadCertificate | AbandonOrder | WaitForCa


def next_order_step(
    order: CertificateOrder,
    status: AcmeOrderStatus,
    thumbprint: str,
    by_dns: bool,
    submitted_urls: Collection[str],
    now: float,
) -> OrderStep:
    """Decide the next step of an ACME order.

    `thumbprint` identifies the account's key. `submitted_urls` are the challenges that this leader has already asked
    the CA to validate.
    """
    match status.status:
        case "ready":
            return FinalizeOrder(status.finalize_url)
        case "valid":
            return DownloadCertificate(status.certificate_url)
        case "invalid":
            problems = {
                authorization.name: authorization.problem
                for authorization in status.authorizations
                if authorization.problem
            }
            return AbandonOrder(problems, status.problem or "the CA marked the order as invalid")
    if now > order.asked_at + ORDER_TIMEOUT_S:
        return AbandonOrder({}, "the CA did not complete the order in time")
    if status.status != "pending":  # "processing": the CA is issuing the certificate
        return WaitForCa()

    # Choose a challenge for each name that the CA has not validated yet.
    pending = [authorization for authorization in status.authorizations if authorization.status == "pending"]
    offers = {}
    for authorization in pending:
        offer = _choose_challenge(authorization, order.failures, by_dns)
        if offer is not None:
            offers[authorization.name] = offer
    unprovable_names = [authorization.name for authorization in pending if authorization.name not in offers]
    if unprovable_names:
        return AbandonOrder(dict.fromkeys(unprovable_names, "the CA offers no challenge that the cluster can solve"))

    # The CA's request may reach any node, so the answers are committed before the CA is asked to validate.
    challenges = []
    for name, offer in offers.items():
        answer = f"{offer.token}.{thumbprint}"
        challenges.append(Challenge(name=name, method=ChallengeType(offer.method), token=offer.token, answer=answer))
    # A DNS challenge is withdrawn once it has been validated, because another may be waiting for the same record name.
    finished_challenges = set(order.challenges) - set(challenges)
    has_finished_dns_challenge = any(challenge.method is ChallengeType.DNS for challenge in finished_challenges)
    if has_finished_dns_challenge or not set(challenges) <= set(order.challenges):
        return PublishChallenges(tuple(challenges))

    challenges_by_name = {challenge.name: challenge for challenge in challenges}
    pending_urls = {offer.url: name for name, offer in offers.items() if offer.is_pending}
    unsubmitted = {url: challenges_by_name[name] for url, name in pending_urls.items() if url not in submitted_urls}
    return ValidateChallenges(unsubmitted) if unsubmitted else WaitForCa()


def _choose_challenge(authorization: AcmeAuthorization, failures: int, by_dns: bool) -> AcmeChallengeOffer | None:
    """Choose one of the challenges that the CA offers for a name, or None if the cluster can solve none of them."""
    methods = [ChallengeType.DNS] if by_dns else []
    if not authorization.name.startswith(WILDCARD):
        # HTTP comes first, because the name may be outside the DNS provider's zones, like a customer's domain.
        methods = [ChallengeType.HTTP, *methods, ChallengeType.TLS]

    # Each failure moves on to the next type: port 443 may be reachable where port 80 is not.
    first = failures % len(methods) if methods else 0
    offers = {offer.method: offer for offer in authorization.offers}
    for method in methods[first:] + methods[:first]:
        if method in offers:
            return offers[method]
    return None


# Order outcomes


def plan_certificate_storage(
    stored: Versioned[CertificateOrder], after: Certificate, before: Versioned[Certificate] | None
) -> Transaction:
    """Build the transaction that stores an issued certificate, replacing the previous one and deleting the order."""
    return build_write(after, before, "certificate issued").merge(stored.build_delete())


def renewal_time(valid_from: float, expires_at: float, rng: Random) -> float:
    """Return when to renew a certificate, with jitter so that certificates issued together are spread out."""
    lifetime_s = expires_at - valid_from
    return valid_from + lifetime_s * (RENEWAL_LIFETIME_FRACTION + rng.uniform(-RENEWAL_SPREAD, RENEWAL_SPREAD))


def fit_renewal_into_window(renew_at: float, window: tuple[float, float], rng: Random) -> float:
    """Return `renew_at` if it is in the CA's renewal window (RFC 9773, 4.2), otherwise a random time in it."""
    first, last = window
    return renew_at if first <= renew_at <= last else rng.uniform(first, last)
