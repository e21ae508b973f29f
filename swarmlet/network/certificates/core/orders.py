"""How an order at an authority goes on (RFC 8555, 7.1.6): from what is on record and what the authority says. Pure.

Rules:
- What nodes are to answer is on record before the authority is told to ask them. The private key is, before it is asked
  for anything. All else the authority knows: so whoever leads looks there, and goes on.
- How a name is proved changes with each failure: where port 80 can't be reached, 443 may.
- What failed is tried again after 5 minutes, and then twice as long each time, up to half a day. So no name fails more
  than four times in an hour (Let's Encrypt takes five).
- For a name that the authority does not find here, and that has no valid certificate to lose, the wait goes on
  doubling, up to a month: its DNS leads elsewhere.
"""

from collections.abc import Collection, Mapping
from functools import reduce
from random import Random

from msgspec import Struct

from swarmlet._util.backoff import Backoff
from swarmlet.model.certificates import Certificate, CertificateOrder, Challenge, Method
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, Versioned, write
from swarmlet.network.certificates.core.hosts import WILDCARD, served

RETRIES = Backoff(300.0, 43_200.0)
RETRIES_OF_STRAYS = Backoff(RETRIES.first_s, 30 * 86_400.0)
JITTER = 0.2
"""Up or down: names that failed together aren't tried again together."""
UNDECIDED_S_MAX = 3600.0
"""An authority mostly takes seconds."""
RENEWED_AT = 2 / 3
"""Of a certificate's life, where the authority says nothing else."""
RENEWAL_SPREAD = 0.02


class Offer(Struct, frozen=True):
    """One way to prove a name."""

    method: str
    url: str
    token: str
    is_open: bool
    """The authority has not been told to look yet."""


class Question(Struct, frozen=True):
    """Whether a name is the cluster's: an authorization."""

    name: str
    status: str
    offers: tuple[Offer, ...]
    problem: str = ""


class OrderStatus(Struct, frozen=True):
    """How an order stands, as its authority says."""

    url: str
    status: str
    questions: tuple[Question, ...] = ()
    finish_url: str = ""
    certificate_url: str = ""
    problem: str = ""
    look_again_s: float = 0.0
    """How long it asks not to be asked again."""


class PublishChallenges(Struct, frozen=True):
    """Put down what nodes answer the authority."""

    challenges: tuple[Challenge, ...]


class Prove(Struct, frozen=True):
    """Tell the authority that the answers are there."""

    urls: tuple[str, ...]


class Finish(Struct, frozen=True):
    """Ask for the certificate."""

    url: str


class Take(Struct, frozen=True):
    url: str


class GiveUp(Struct, frozen=True):
    problems: Mapping[str, str]
    """By name. Empty: what went wrong is no name's own."""
    problem: str = ""


class Wait(Struct, frozen=True):
    """For the authority."""


Step = PublishChallenges | Prove | Finish | Take | GiveUp | Wait


def next_step(
    order: CertificateOrder, standing: OrderStatus, thumbprint: str, by_dns: bool, proved: Collection[str], now: float
) -> Step:
    """`thumbprint`: of the account. `proved`: offers of which this leader has told the authority."""
    match standing.status:
        case "ready":
            return Finish(standing.finish_url)
        case "valid":
            return Take(standing.certificate_url)
        case "invalid":
            problems = {each.name: each.problem for each in standing.questions if each.problem}
            return GiveUp(problems, standing.problem or "the authority has given it up")
    if now > order.asked_at + UNDECIDED_S_MAX:
        return GiveUp({}, "the authority did not decide in time")
    if standing.status != "pending":
        return Wait()
    asked = [each for each in standing.questions if each.status == "pending"]
    offers = {each.name: offer for each in asked if (offer := _chosen(each, order.failures, by_dns)) is not None}
    if unprovable := [each.name for each in asked if each.name not in offers]:
        return GiveUp(dict.fromkeys(unprovable, "the authority takes no proof that the cluster can give"))
    challenges = tuple(
        Challenge(name=name, method=Method(each.method), token=each.token, answer=f"{each.token}.{thumbprint}")
        for name, each in offers.items()
    )
    if not set(challenges) <= set(order.challenges):
        return PublishChallenges(challenges)
    unproved = tuple(each.url for each in offers.values() if each.is_open and each.url not in proved)
    return Prove(unproved) if unproved else Wait()


def _chosen(question: Question, failures: int, by_dns: bool) -> Offer | None:
    methods = [Method.DNS] if by_dns else []
    methods += [] if question.name.startswith(WILDCARD) else [Method.HTTP, Method.TLS]
    turn = failures % len(methods) if methods else 0
    offered = {each.method: each for each in question.offers}
    return next((offered[each] for each in (*methods[turn:], *methods[:turn]) if each in offered), None)


# What becomes of an order


def failed(
    state: ClusterState, stored: Versioned[CertificateOrder], why: GiveUp, now: float, rng: Random, not_before_s: float
) -> Transaction:
    """The names that are at fault wait, each by itself; the others are due again. `not_before_s`: at the earliest."""
    order, at_fault = stored.value, [each for each in stored.value.names if each in why.problems]
    failures = order.failures + 1
    held = served(state, at_fault, now)
    are_strays = at_fault and not any(name in held and now < held[name].ends_at for name in at_fault)
    retries = RETRIES_OF_STRAYS if are_strays else RETRIES
    wait_s = max(retries.delay_s(failures) * rng.uniform(1 - JITTER, 1 + JITTER), not_before_s)
    waiting = order.model_copy(
        update={"url": "", "asked_at": 0.0, "challenges": (), "failures": failures, "wait_until": now + wait_s}
    )
    if not at_fault or len(order.names) == 1:
        problem = next(iter(why.problems.values()), why.problem)
        return write(waiting.model_copy(update={"problem": problem}), stored, "a certificate was refused")
    alone = [
        waiting.model_copy(update={"name": name, "names": (name,), "problem": why.problems[name]}) for name in at_fault
    ]
    steps = [write(each, stored if each.key == stored.key else None, "") for each in alone]
    if order.name not in at_fault:
        steps.append(stored.deleted())
    return reduce(Transaction.plus, steps)


def succeeded(
    stored: Versioned[CertificateOrder], after: Certificate, before: Versioned[Certificate] | None
) -> Transaction:
    """The certificate takes the place of the one before it, and of its order."""
    return write(after, before, "a certificate was got").plus(stored.deleted())


def renewal_time(begins_at: float, ends_at: float, rng: Random) -> float:
    """Not the same for all that were got together."""
    life_s = ends_at - begins_at
    return begins_at + life_s * (RENEWED_AT + rng.uniform(-RENEWAL_SPREAD, RENEWAL_SPREAD))


def suggested_time(renew_at: float, window: tuple[float, float], rng: Random) -> float:
    """Within the authority's window (RFC 9773, 4.2); as it is, if it is there already."""
    first, last = window
    return renew_at if first <= renew_at <= last else rng.uniform(first, last)
