"""The ACME order state machine (RFC 8555, 7.1.6), driven by stored state and the CA's responses. Pure.

- Challenge responses are committed before the CA is asked to validate them, and the private key before any request. The
  CA holds the rest of an order's state, so a new leader asks the CA for it and continues the order.
- Each failure switches the challenge type: port 443 may be reachable where port 80 is not.
- Retries back off from 5 minutes to 12 hours, so no name fails more than four times an hour (Let's Encrypt allows
  five).
- If a name fails validation and has no valid certificate, its backoff grows to a month, since its DNS records probably
  point elsewhere.
"""

from collections.abc import Collection, Mapping
from functools import reduce
from random import Random

from msgspec import Struct

from swarmlet._util.backoff import Backoff
from swarmlet.model.certificates import Certificate, CertificateOrder, Challenge, ChallengeType
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, Versioned, build_write
from swarmlet.network.certificate_hosts import WILDCARD, select_certificates

RETRIES = Backoff(300.0, 43_200.0)
UNREACHABLE_NAME_RETRIES = Backoff(RETRIES.initial_s, 30 * 86_400.0)
"""For a name that fails validation and has no valid certificate, as when its DNS records point elsewhere."""
JITTER = 0.2
"""Applied in both directions, so that names that failed together are not retried together."""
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

    urls: tuple[str, ...]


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
    if not set(challenges) <= set(order.challenges):
        return PublishChallenges(tuple(challenges))

    unsubmitted_urls = tuple(
        offer.url for offer in offers.values() if offer.is_pending and offer.url not in submitted_urls
    )
    return ValidateChallenges(unsubmitted_urls) if unsubmitted_urls else WaitForCa()


def _choose_challenge(authorization: AcmeAuthorization, failures: int, by_dns: bool) -> AcmeChallengeOffer | None:
    """Choose one of the challenges that the CA offers for a name, or None if the cluster can solve none of them."""
    methods = [ChallengeType.DNS] if by_dns else []
    if not authorization.name.startswith(WILDCARD):
        methods += [ChallengeType.HTTP, ChallengeType.TLS]

    # Each failure moves on to the next type: port 443 may be reachable where port 80 is not.
    first = failures % len(methods) if methods else 0
    offers = {offer.method: offer for offer in authorization.offers}
    for method in methods[first:] + methods[:first]:
        if method in offers:
            return offers[method]
    return None


# Order outcomes


def plan_order_retry(
    state: ClusterState,
    stored: Versioned[CertificateOrder],
    failure: AbandonOrder,
    now: float,
    rng: Random,
    not_before_s: float,
) -> Transaction:
    """Build the transaction that records a failed order and schedules a retry after at least `not_before_s`.

    Each name that failed gets a separate order, which backs off. The remaining names are ordered again without delay.
    """
    order = stored.value
    failed_names = [name for name in stored.value.names if name in failure.problems]
    failures = order.failures + 1
    certificates = select_certificates(state, failed_names, now)
    has_valid_certificate = any(name in certificates and now < certificates[name].expires_at for name in failed_names)
    # If a name fails validation and has no valid certificate, its DNS records probably point elsewhere, so its retries
    # back off much further.
    retries = UNREACHABLE_NAME_RETRIES if failed_names and not has_valid_certificate else RETRIES
    wait_s = max(retries.delay_s(failures) * rng.uniform(1 - JITTER, 1 + JITTER), not_before_s)
    # Forget the failed attempt's URL and challenges, so that the retry creates a new order at the CA.
    waiting_order = order.model_copy(
        update={"url": "", "asked_at": 0.0, "challenges": (), "failures": failures, "wait_until": now + wait_s}
    )

    # The order is retried as a whole if the failure concerns no particular name, or if it has only one name.
    if not failed_names or len(order.names) == 1:
        problem = next(iter(failure.problems.values()), failure.problem)
        return build_write(waiting_order.model_copy(update={"problem": problem}), stored, "certificate order failed")

    # Split the order, so that one bad name does not hold up the others. An order is stored under its `name`, so the old
    # order is overwritten if that name has failed, and deleted otherwise. A later pass orders the other names anew.
    transactions = []
    for name in failed_names:
        retry = waiting_order.model_copy(update={"name": name, "names": (name,), "problem": failure.problems[name]})
        transactions.append(build_write(retry, stored if retry.key == stored.key else None, ""))
    if order.name not in failed_names:
        transactions.append(stored.build_delete())
    return reduce(Transaction.merge, transactions)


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
