"""The ACME order state machine (RFC 8555, 7.1.6), driven by stored state and the CA's responses. Pure.

- Challenge responses are committed before the CA is asked to validate them, and the private key before any request. The
  CA knows everything else, so a new leader queries it and continues.
- Each failure switches the challenge type: port 443 may be reachable where port 80 is not.
- Retries back off from 5 minutes to 12 hours, so no name fails more than four times an hour (Let's Encrypt allows
  five).
- If a name fails validation and has no valid certificate to lose, its backoff grows to a month, since its DNS points
  elsewhere.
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
JITTER = 0.2
"""Applied in both directions, so that names that failed together are not retried together."""
UNDECIDED_S_MAX = 3600.0
"""How long an order may stay undecided. A CA usually takes seconds."""
RENEWAL_LIFETIME_FRACTION = 2 / 3
"""The fraction of a certificate's lifetime after which it is renewed, unless the CA suggests otherwise."""
RENEWAL_SPREAD = 0.02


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
    questions: tuple[AcmeAuthorization, ...] = ()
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
    order: CertificateOrder, status: AcmeOrderStatus, thumbprint: str, by_dns: bool, proved: Collection[str], now: float
) -> OrderStep:
    """Decide the next step of an ACME order.

    `thumbprint` is the account key's. `proved` holds the challenge URLs that this leader has already asked the CA to
    validate.
    """
    match status.status:
        case "ready":
            return FinalizeOrder(status.finalize_url)
        case "valid":
            return DownloadCertificate(status.certificate_url)
        case "invalid":
            problems = {
                authorization.name: authorization.problem for authorization in status.questions if authorization.problem
            }
            return AbandonOrder(problems, status.problem or "the CA marked the order as invalid")
    if now > order.asked_at + UNDECIDED_S_MAX:
        return AbandonOrder({}, "the CA did not complete the order in time")
    if status.status != "pending":
        return WaitForCa()

    # Choose a challenge for each name that the CA has not validated yet.
    pending = [authorization for authorization in status.questions if authorization.status == "pending"]
    offers = {}
    for authorization in pending:
        offer = _choose_challenge(authorization, order.failures, by_dns)
        if offer is not None:
            offers[authorization.name] = offer
    unprovable_names = [authorization.name for authorization in pending if authorization.name not in offers]
    if unprovable_names:
        return AbandonOrder(dict.fromkeys(unprovable_names, "the CA offers no challenge that the cluster can solve"))

    # Every node must be able to answer before the CA is asked to validate.
    challenges = []
    for name, offer in offers.items():
        answer = f"{offer.token}.{thumbprint}"
        challenges.append(Challenge(name=name, method=ChallengeType(offer.method), token=offer.token, answer=answer))
    if not set(challenges) <= set(order.challenges):
        return PublishChallenges(tuple(challenges))

    unproved_urls = tuple(offer.url for offer in offers.values() if offer.is_pending and offer.url not in proved)
    return ValidateChallenges(unproved_urls) if unproved_urls else WaitForCa()


def _choose_challenge(authorization: AcmeAuthorization, failures: int, by_dns: bool) -> AcmeChallengeOffer | None:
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
    why: AbandonOrder,
    now: float,
    rng: Random,
    not_before_s: float,
) -> Transaction:
    """Build the transaction that records a failed order and schedules a retry after at least `not_before_s`.

    Each name at fault backs off in an order of its own. The other names become due again.
    """
    order = stored.value
    failed_names = [name for name in stored.value.names if name in why.problems]
    failures = order.failures + 1
    certificates = select_certificates(state, failed_names, now)
    has_valid_certificate = any(name in certificates and now < certificates[name].expires_at for name in failed_names)
    # A name that fails validation and has no certificate to lose probably points elsewhere.
    retries = UNREACHABLE_NAME_RETRIES if failed_names and not has_valid_certificate else RETRIES
    wait_s = max(retries.delay_s(failures) * rng.uniform(1 - JITTER, 1 + JITTER), not_before_s)
    waiting_order = order.model_copy(
        update={"url": "", "asked_at": 0.0, "challenges": (), "failures": failures, "wait_until": now + wait_s}
    )

    if not failed_names or len(order.names) == 1:
        problem = next(iter(why.problems.values()), why.problem)
        return build_write(waiting_order.model_copy(update={"problem": problem}), stored, "certificate order failed")

    # Split the order, so that one bad name does not hold up the others.
    steps = []
    for name in failed_names:
        retry = waiting_order.model_copy(update={"name": name, "names": (name,), "problem": why.problems[name]})
        steps.append(build_write(retry, stored if retry.key == stored.key else None, ""))
    if order.name not in failed_names:
        steps.append(stored.build_delete())
    return reduce(Transaction.merge, steps)


def plan_certificate_storage(
    stored: Versioned[CertificateOrder], after: Certificate, before: Versioned[Certificate] | None
) -> Transaction:
    """Build the transaction that stores an issued certificate, replacing the previous one and deleting the order."""
    return build_write(after, before, "certificate issued").merge(stored.build_delete())


def renewal_time(valid_from: float, expires_at: float, rng: Random) -> float:
    """Return when to renew a certificate, with jitter so that certificates issued together are spread out."""
    life_s = expires_at - valid_from
    return valid_from + life_s * (RENEWAL_LIFETIME_FRACTION + rng.uniform(-RENEWAL_SPREAD, RENEWAL_SPREAD))


def fit_renewal_into_window(renew_at: float, window: tuple[float, float], rng: Random) -> float:
    """Return `renew_at` if it is in the CA's renewal window (RFC 9773, 4.2), otherwise a random time in it."""
    first, last = window
    return renew_at if first <= renew_at <= last else rng.uniform(first, last)
