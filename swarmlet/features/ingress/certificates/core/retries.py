"""Decides when a failed ACME order is tried again. Pure.

- Without news, retries back off from 5 minutes to 12 hours, or to a day for a name that has no valid certificate.
- News ends the wait: a deploy, changed settings or credentials, changed DNS records, or a user's request.
- No retry precedes the CA's `Retry-After`, or exceeds Let's Encrypt's limit on failed validations of a name, which is a
  token bucket (https://letsencrypt.org/docs/rate-limits/). Timers and deploys leave some tokens for a likely fix.
"""

from collections.abc import Collection
from functools import reduce
from random import Random

from swarmlet._util.backoff import Backoff
from swarmlet.features.ingress.certificates.core.orders import AbandonOrder
from swarmlet.features.ingress.certificates.core.planning import DAY_S, AcmeOptions
from swarmlet.model.certificates import ORDERS, CertificateOrder, ChallengeType
from swarmlet.model.secrets import SECRETS, SecretKind, secret_id
from swarmlet.model.settings import SETTINGS
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, Versioned, build_write
from swarmlet.network.certificate_hosts import WILDCARD, list_stacks_by_host, select_certificates, wildcard_for

RETRIES = Backoff(300.0, DAY_S / 2)
UNREACHABLE_NAME_RETRIES = Backoff(RETRIES.initial_s, DAY_S)
"""For a name that fails validation and has no valid certificate. Let's Encrypt never pauses a name at this rate."""
JITTER = 0.2
"""Applied in both directions, so that names that failed together are not retried together."""
FAILURE_TOKENS = 5
TOKEN_REFILL_S = 720.0
RESERVED_TOKENS = 2
OTHER_FAILURE_COST_S = 60.0
"""The charge for a failure that is no failed validation, such as a wrong DNS token. The CA limits new orders too."""
INGRESS_SETTINGS = "ingress."


def plan_order_retry(
    state: ClusterState,
    stored: Versioned[CertificateOrder],
    failure: AbandonOrder,
    acme: AcmeOptions,
    now: float,
    rng: Random,
    not_before_s: float,
) -> Transaction:
    """Build the transaction that records a failed order and schedules a retry after at least `not_before_s`.

    Each name that failed gets a separate order, which backs off. The remaining names are ordered again without delay.
    If the CA does not say which name it rejects, the order is halved.
    """
    order = stored.value
    failed_names = [name for name in order.names if name in failure.problems]
    failures = order.failures + 1
    certificates = select_certificates(state, failed_names, now)
    has_valid_certificate = any(name in certificates and now < certificates[name].expires_at for name in failed_names)
    retries = UNREACHABLE_NAME_RETRIES if failed_names and not has_valid_certificate else RETRIES

    cost_s = TOKEN_REFILL_S if failed_names else OTHER_FAILURE_COST_S
    # Forget the failed attempt's URL and challenges, so that the retry creates a new order at the CA.
    failed_order = order.model_copy(
        update={
            "url": "",
            "asked_at": 0.0,
            "challenges": (),
            "failures": failures,
            "failed_at": now,
            "not_before": now + not_before_s,
            "allowance_full_at": max(order.allowance_full_at, now) + cost_s,
            "failed_revision": stored.revision,
        }
    )
    has_tried_http = any(challenge.method is ChallengeType.HTTP for challenge in order.challenges)
    if acme.by_dns and has_tried_http and failures == 1:
        # A name that the Internet cannot reach always fails by HTTP, so its DNS challenge follows without a delay.
        wait_until = _find_earliest_attempt(failed_order, 0)
    else:
        wait_s = retries.delay_s(failures) * rng.uniform(1 - JITTER, 1 + JITTER)
        wait_until = max(now + wait_s, _find_earliest_attempt(failed_order, RESERVED_TOKENS))
    waiting_order = failed_order.model_copy(update={"wait_until": wait_until})

    if failure.blames_some_name and not failed_names and len(order.names) > 1:
        return _plan_halving(stored, failed_order.model_copy(update={"problem": failure.problem}))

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


def _plan_halving(stored: Versioned[CertificateOrder], failed_order: CertificateOrder) -> Transaction:
    """Build the transaction that replaces a rejected order by its two halves, which are due soon.

    An order for each name would find the bad name sooner, but use up the domain's weekly limit of certificates.
    """
    middle = len(failed_order.names) // 2
    wait_until = _find_earliest_attempt(failed_order, RESERVED_TOKENS)
    transactions = []
    for names in (failed_order.names[:middle], failed_order.names[middle:]):
        half = failed_order.model_copy(
            update={"name": names[0], "names": names, "failures": 0, "wait_until": wait_until}
        )
        transactions.append(build_write(half, stored if half.key == stored.key else None, "halve a rejected order"))
    return reduce(Transaction.merge, transactions)


def restart_order(order: CertificateOrder) -> CertificateOrder:
    """Return an order whose cause of failure is thought to be fixed: it is due soon, and begins again with HTTP."""
    if order.url:
        return order  # an attempt is in progress
    return order.model_copy(update={"failures": 0, "wait_until": _find_earliest_attempt(order, 0)})


def plan_early_retries(state: ClusterState, acme: AcmeOptions, now: float) -> list[Transaction]:
    """Return the transactions that bring retries forward after a deploy, or a change of settings or credentials."""
    waiting_orders = [stored for stored in state.tables[ORDERS].objects.values() if stored.value.wait_until > now]
    if not waiting_orders:
        return []
    configured_revision = _find_configured_revision(state, acme.dns_secret)
    deployed_revisions = _find_deployed_revisions(state)

    transactions = []
    for stored in waiting_orders:
        order: CertificateOrder = stored.value
        deployed_revision = max(deployed_revisions.get(name, 0) for name in order.names)
        if configured_revision > order.failed_revision:
            retry = restart_order(order)
        elif deployed_revision > order.failed_revision:
            # Most deploys fix nothing, so the backoff continues after this attempt.
            retry = order.model_copy(update={"wait_until": _find_earliest_attempt(order, RESERVED_TOKENS)})
        else:
            continue
        if retry.wait_until < order.wait_until:
            transactions.append(build_write(retry, stored, "retry a certificate order"))
    return transactions


def is_awaiting_dns_change(order: CertificateOrder, now: float) -> bool:
    """Return whether an order is backing off, and could succeed once its name resolves to other addresses."""
    return order.wait_until > now and len(order.names) == 1 and not order.name.startswith(WILDCARD)


def plan_address_change(
    stored: Versioned[CertificateOrder], addresses: Collection[str], cluster_addresses: Collection[str]
) -> Transaction | None:
    """Return the transaction that records the addresses of a failing name, and retries it if they have changed."""
    order = stored.value
    changed_order = order.model_copy(update={"addresses": tuple(sorted(addresses))})
    if changed_order.addresses == order.addresses:
        return None
    if order.addresses is None or not addresses:
        return build_write(changed_order, stored, "record the addresses of a failing name")

    changed_order = changed_order.model_copy(update={"address_changes": order.address_changes + 1})
    reason = "a failing name resolves to other addresses"
    was_in_cluster = bool(order.addresses) and set(order.addresses) <= set(cluster_addresses)
    has_reached_cluster = set(addresses) <= set(cluster_addresses) and not was_in_cluster
    # The first change counts even for unknown addresses, which may forward to the nodes, as a router or a CDN does.
    if has_reached_cluster or not order.address_changes:
        return build_write(restart_order(changed_order), stored, reason)

    # Some names resolve differently in every lookup, so each further change waits longer.
    wait_until = max(order.failed_at + RETRIES.delay_s(order.address_changes), _find_earliest_attempt(order, 0))
    if wait_until >= order.wait_until:
        return None
    return build_write(changed_order.model_copy(update={"wait_until": wait_until}), stored, reason)


def _find_earliest_attempt(order: CertificateOrder, reserved_tokens: int) -> float:
    """Return the earliest time at which the CA allows an attempt whose failure still leaves `reserved_tokens`."""
    spendable_tokens = FAILURE_TOKENS - reserved_tokens - 1
    return max(order.not_before, order.allowance_full_at - spendable_tokens * TOKEN_REFILL_S)


def _find_configured_revision(state: ClusterState, dns_secret: str) -> int:
    """Return the store revision of the last change to the ingress's settings or the DNS provider's credentials."""
    revisions = [state.revision_of(SECRETS + secret_id(SecretKind.SECRET, dns_secret))]
    for name, stored in state.tables[SETTINGS].objects.items():
        if name.startswith(INGRESS_SETTINGS):
            revisions.append(stored.revision)
    return max(revisions)


def _find_deployed_revisions(state: ClusterState) -> dict[str, int]:
    """Return the store revision of the last deploy for each host, and for the wildcard that may be ordered for it."""
    revisions: dict[str, int] = {}
    for host, stacks in list_stacks_by_host(state).items():
        revision = max(map(state.last_deploy_revision, stacks))
        for name in (host, wildcard_for(host)):
            revisions[name] = max(revisions.get(name, 0), revision)
    return revisions
