"""Obtains and renews certificates from one ACME CA while this node is the leader.

- Each order is committed before it is sent, and each leader queries the CA for its status. A new leader therefore
  continues where the previous one stopped (`core.orders`).
- Requests to an unreachable CA back off, and after a while the problem is reported to users. Existing certificates are
  still served.
"""

import asyncio
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from math import inf
from random import Random
from typing import Protocol

import structlog
from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePrivateKey

from swarmlet._util.backoff import Backoff
from swarmlet.cluster.pki.host_certificates import (
    CertificateRefused,
    acme_renewal_id,
    create_signing_request,
    generate_server_key,
    key_pem,
    parse_certificate_chain,
    parse_private_key,
)
from swarmlet.cluster.pki.vault import SecretUndecryptable, Vault
from swarmlet.features.ingress.certificates.acme import (
    INVALID_CONTACT,
    NO_ACCOUNT,
    CaRejectedRequest,
    CaUnreachable,
    RenewalInfo,
    jwk_thumbprint,
)
from swarmlet.features.ingress.certificates.address_watch import AddressWatcher
from swarmlet.features.ingress.certificates.core import planning
from swarmlet.features.ingress.certificates.core.orders import (
    AbandonOrder,
    AcmeOrderStatus,
    DownloadCertificate,
    FinalizeOrder,
    OrderStep,
    PublishChallenges,
    ValidateChallenges,
    fit_renewal_into_window,
    next_order_step,
    plan_certificate_storage,
    renewal_time,
)
from swarmlet.features.ingress.certificates.core.retries import plan_early_retries, plan_order_retry
from swarmlet.features.ingress.certificates.dns import DnsChallengeFailed, DnsChallengeRecords
from swarmlet.features.ingress.certificates.records import CertificateStore
from swarmlet.model.certificates import (
    ACCOUNTS,
    CERTIFICATES,
    ORDERS,
    AcmeAccount,
    Certificate,
    CertificateOrder,
    CertificateSource,
    Challenge,
)
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, Versioned, build_write
from swarmlet.network.certificate_hosts import certificates_from_sources, list_ingress_hosts

IDLE_INTERVAL_S = 30.0
"""The longest pause between reconcile passes."""
POLL_S = 2.0
CHALLENGE_PROPAGATION_S = 2.0
"""The time for committed challenge responses to reach every node. If a node is slower, validation may fail."""
RETRIES = Backoff(10.0, 3600.0)
FAILURES_BEFORE_REPORT = 4
"""The number of consecutive failures, about a minute's worth, after which an outage of the CA is reported."""
RENEWAL_POLL_BOUNDS_S = (3600.0, 86_400.0)
"""The bounds on the polling interval for renewal information, whatever the CA requests."""
RENEWAL_POLLS_PER_PASS_MAX = 5
CONTACT_RETRY_S = 3600.0

log = structlog.get_logger()


class AcmeCa(Protocol):
    """The ACME operations that ordering needs. Implemented by `acme.AcmeClient`."""

    async def register(self, email: str) -> str:
        """Register the account and return its URL."""

    async def update_contact(self, email: str) -> None:
        """Replace the address of the registered account."""

    async def create_order(self, names: Sequence[str], replaces: str) -> AcmeOrderStatus:
        """Create a certificate order for the domain names."""

    async def fetch_order(self, url: str) -> AcmeOrderStatus:
        """Fetch the status of an order."""

    async def validate_challenge(self, url: str) -> None:
        """Ask the CA to validate a challenge."""

    async def finalize_order(self, url: str, signing_request: bytes) -> None:
        """Finalize an order by submitting the certificate signing request."""

    async def download_certificate(self, url: str) -> bytes:
        """Download the certificate chain as PEM."""

    async def fetch_renewal_info(self, certificate: str) -> RenewalInfo | None:
        """Fetch a certificate's suggested renewal window, if the CA offers one."""

    async def close(self) -> None:
        """Close the connection to the CA."""


class AcmeOrderManager:
    """Manager of the ACME account, orders and renewals during one leadership term."""

    def __init__(
        self,
        acme: planning.AcmeOptions,
        email: str,
        connect: Callable[[EllipticCurvePrivateKey, str], AcmeCa],
        dns: DnsChallengeRecords,
        addresses: AddressWatcher,
        records: CertificateStore,
        vault: Vault,
        clock: Callable[[], float],
        rng: Random,
    ) -> None:
        """`connect` creates a CA client from an account's key and URL. `clock` and all times are Unix time."""
        self._acme = acme
        self._email = email
        self._connect = connect
        self._dns = dns
        self._addresses = addresses
        self._records = records
        self._vault = vault
        self._clock = clock
        self._rng = rng
        self._ca_client: AcmeCa | None = None
        self._contact_due_at = 0.0
        """When to tell the CA `email`. The address is not stored, so each new manager sends it once."""
        self._submitted_challenge_urls: set[str] = set()
        """URLs of the challenges that the CA was asked to validate."""
        self._order_poll_at: dict[str, float] = {}
        """When each order is next polled."""
        self._renewal_poll_at: dict[str, float] = {}
        """When each certificate's renewal information is next polled."""
        self._ca_failure_count = 0
        self._backoff_until = 0.0

    async def close(self) -> None:
        """Close the client for the CA, and stop the work on DNS records."""
        await self._dns.close()
        ca_client, self._ca_client = self._ca_client, None
        if ca_client is not None:
            await ca_client.close()

    async def reconcile(self) -> float:
        """Advance all due orders and renewals by one step. Return the seconds until the next pass."""
        state = self._records.state
        now = self._clock()
        names = planning.names_needing_acme(state, list_ingress_hosts(state), self._acme, now)
        account: Versioned[AcmeAccount] | None = state.tables[ACCOUNTS].objects.get(self._acme.directory)
        self._dns.update(_list_challenges(state))
        if changes := self._plan_state_changes(state, names, account, now):
            for change in changes:
                await self._records.commit(change)
            return 0.0  # the state has changed, so start a new pass at once
        for retry in await self._addresses.plan_retries(state, now):
            await self._records.commit(retry)
        if account is not None and now >= self._backoff_until:
            try:
                return await self._send_due_requests(state, names, account, now)
            except CaUnreachable as error:
                await self._record_ca_failure(account, error)
        return IDLE_INTERVAL_S

    def _plan_state_changes(
        self, state: ClusterState, names: Collection[str], account: Versioned[AcmeAccount] | None, now: float
    ) -> list[Transaction]:
        """Return the transactions to commit before any request to the CA."""
        changes = planning.plan_certificate_cleanup(state, names, self._acme, now) + self._plan_lost_key_cleanup(state)
        changes = changes or plan_early_retries(state, self._acme, now)
        groups = planning.plan_due_orders(state, names, self._acme, now)
        # An order needs a data key, which encrypts its private key, and an account. Each is created in its own pass.
        if groups or state.tables[ORDERS].objects:
            if (key_creation := self._vault.plan_missing_data_key(state)) is not None:
                return [key_creation]
            if account is None:
                return [build_write(self._new_account(state), None, "create an ACME account")]
        return changes + [build_write(self._new_order(state, group), None, "certificate needed") for group in groups]

    def _plan_lost_key_cleanup(self, state: ClusterState) -> list[Transaction]:
        """Plan the deletion of certificates whose keys are lost, so that they are ordered again."""
        deletions = []
        for stored in state.tables[CERTIFICATES].objects.values():
            is_from_acme = stored.value.source is CertificateSource.ACME
            if is_from_acme and self._vault.is_data_key_missing(state, stored.value.private_key):
                deletions.append(stored.build_delete("certificate key lost"))
        return deletions

    def _new_account(self, state: ClusterState) -> AcmeAccount:
        key = generate_server_key()
        encrypted_key = self._vault.encrypt(state, key_pem(key))
        thumbprint = jwk_thumbprint(key)
        return AcmeAccount(directory=self._acme.directory, private_key=encrypted_key, thumbprint=thumbprint)

    def _new_order(self, state: ClusterState, names: tuple[str, ...]) -> CertificateOrder:
        encrypted_key = self._vault.encrypt(state, key_pem(generate_server_key()))
        return CertificateOrder(name=names[0], names=names, directory=self._acme.directory, private_key=encrypted_key)

    async def _record_ca_failure(self, account: Versioned[AcmeAccount], error: CaUnreachable) -> None:
        """Back off from an unreachable CA. Report it to users if the failure persists or the CA has never worked."""
        self._ca_failure_count += 1
        self._backoff_until = self._clock() + max(RETRIES.delay_s(self._ca_failure_count), error.not_before_s)
        log.warning("certificate_authority_unreachable", directory=self._acme.directory, problem=str(error))
        has_never_worked = not account.value.url
        if (has_never_worked or self._ca_failure_count >= FAILURES_BEFORE_REPORT) and not account.value.problem:
            fields = {"problem": str(error), "problem_since": self._clock()}
            await self._records.commit(account.build_update("the CA is not responding", **fields))

    async def _record_ca_recovery(self, account: Versioned[AcmeAccount]) -> None:
        """Reset the failure count and clear the stored problem after the CA has responded."""
        self._ca_failure_count = 0
        if account.value.problem:
            await self._records.commit(
                account.build_update("the CA is responding again", problem="", problem_since=0.0)
            )

    # Requests to the CA

    async def _send_due_requests(
        self, state: ClusterState, names: Collection[str], account: Versioned[AcmeAccount], now: float
    ) -> float:
        """Send all due requests and return the seconds until the next pass. Raises `CaUnreachable`."""
        # Skip the orders that are backing off after a failure, and forget their poll times. A new order is due at once.
        orders = [stored for stored in state.tables[ORDERS].objects.values() if stored.value.wait_until <= now]
        self._order_poll_at = {stored.key: self._order_poll_at.get(stored.key, 0.0) for stored in orders}
        if not orders:
            self._submitted_challenge_urls.clear()

        due_orders = [stored for stored in orders if self._order_poll_at[stored.key] <= now]
        due_certificates = self._renewals_due(state, names, now)
        is_contact_due = bool(account.value.url) and self._contact_due_at <= now
        if due_orders or due_certificates or is_contact_due:
            ca_client = await self._ensure_client(state, account)
            if ca_client is None:
                return 0.0  # the stored account has just changed, so start a new pass at once
            if is_contact_due:
                await self._send_contact(ca_client)
            steps = [self._advance_order(ca_client, state, account, stored) for stored in due_orders]
            polls = [self._update_renewal_time(ca_client, stored) for stored in due_certificates]
            # Let all requests finish before the first error is raised.
            outcomes = await asyncio.gather(*steps, *polls, return_exceptions=True)
            for outcome in outcomes:
                if isinstance(outcome, BaseException):
                    raise outcome
            has_ca_responded = bool(due_orders) or any(outcomes)
            if has_ca_responded:
                await self._record_ca_recovery(account)

        poll_delays_s = [poll_at - now for poll_at in self._order_poll_at.values()]
        return max(0.0, min([IDLE_INTERVAL_S, *poll_delays_s]))

    async def _ensure_client(self, state: ClusterState, account: Versioned[AcmeAccount]) -> AcmeCa | None:
        """Return the CA client, creating it and registering the account if necessary.

        Returns None after it has updated or deleted the stored account. The caller must then start a new pass.
        """
        if self._ca_client is None:
            try:
                key = parse_private_key(self._vault.decrypt(state, account.value.private_key))
            except SecretUndecryptable:
                await self._records.commit(account.build_delete("ACME account key lost"))
                return None
            assert isinstance(key, EllipticCurvePrivateKey), "as it was made"
            self._ca_client = self._connect(key, account.value.url)

        if not account.value.url:
            try:
                url = await self._ca_client.register(self._email)
            except CaRejectedRequest as error:
                cause = f"account registration failed: {error}"
                if error.kind == INVALID_CONTACT:
                    cause = f"it refuses the address in ingress.acme.email ({error}): set another"
                raise CaUnreachable(cause, error.not_before_s) from error
            self._contact_due_at = inf
            await self._records.commit(account.build_update("ACME account registered", url=url))
            return None
        return self._ca_client

    async def _send_contact(self, ca_client: AcmeCa) -> None:
        """Tell the CA the present address of an existing account. Certificates do not depend on that."""
        self._contact_due_at = inf
        try:
            await ca_client.update_contact(self._email)
        except CaUnreachable:
            self._contact_due_at = self._clock() + CONTACT_RETRY_S
        except CaRejectedRequest as error:
            log.warning("acme_contact_refused", directory=self._acme.directory, problem=str(error))

    async def _advance_order(
        self,
        ca_client: AcmeCa,
        state: ClusterState,
        account: Versioned[AcmeAccount],
        stored: Versioned[CertificateOrder],
    ) -> None:
        """Advance an order by one step: create it at the CA if it has no URL yet, or else act on its status."""
        order = stored.value
        wait_s = 0.0
        try:
            if order.url:  # the CA has created the order and assigned it a URL
                status = await ca_client.fetch_order(order.url)
                step = next_order_step(
                    order,
                    status,
                    account.value.thumbprint,
                    self._acme.by_dns,
                    self._submitted_challenge_urls,
                    self._clock(),
                )
                wait_s = max(await self._execute_step(step, ca_client, state, stored), status.retry_after_s)
            else:
                status = await ca_client.create_order(order.names, self._replaced_certificate_id(state, order))
                await self._records.commit(
                    stored.build_update("certificate ordered", url=status.url, asked_at=self._clock())
                )
        except CaRejectedRequest as error:
            if error.kind == NO_ACCOUNT:
                # An account without a URL is registered again in the next pass.
                await self._records.commit(account.build_update("the CA no longer knows the account", url=""))
            else:
                failure = AbandonOrder(error.names, str(error), error.blames_some_name(is_new_order=not order.url))
                await self._abandon_order(stored, failure, error.not_before_s)
        except (CertificateRefused, DnsChallengeFailed) as error:
            await self._abandon_order(stored, AbandonOrder({}, str(error)))
        except SecretUndecryptable:
            await self._records.commit(stored.build_delete("certificate key lost"))
        self._order_poll_at[stored.key] = self._clock() + wait_s

    async def _execute_step(
        self, step: OrderStep, ca_client: AcmeCa, state: ClusterState, stored: Versioned[CertificateOrder]
    ) -> float:
        """Execute an order step and return the seconds to wait afterwards."""
        order = stored.value
        match step:
            case PublishChallenges(challenges):
                await self._records.commit(stored.build_update("respond to an ACME challenge", challenges=challenges))
                return CHALLENGE_PROPAGATION_S
            case ValidateChallenges(challenges_by_url):
                await self._validate_challenges(ca_client, challenges_by_url)
            case FinalizeOrder(url):
                key = parse_private_key(self._vault.decrypt(state, order.private_key))
                await ca_client.finalize_order(url, create_signing_request(order.names, key))
            case DownloadCertificate(url):
                await self._store_certificate(state, stored, await ca_client.download_certificate(url))
                return 0.0
            case AbandonOrder():
                await self._abandon_order(stored, step)
        return POLL_S  # also for `WaitForCa`, which has nothing to execute

    async def _validate_challenges(self, ca_client: AcmeCa, challenges_by_url: Mapping[str, Challenge]) -> None:
        """Ask the CA to validate the challenges that are ready. Raises `DnsChallengeFailed`."""
        for url, challenge in challenges_by_url.items():
            if self._dns.is_ready(challenge):
                # The CA may reject the request if it has validated the challenge in the meantime.
                with suppress(CaRejectedRequest):
                    await ca_client.validate_challenge(url)
                self._submitted_challenge_urls.add(url)

    async def _store_certificate(self, state: ClusterState, stored: Versioned[CertificateOrder], pem: bytes) -> None:
        """Check a downloaded chain against the order's private key, then store it and delete the order."""
        order = stored.value
        chain = parse_certificate_chain(pem, parse_private_key(self._vault.decrypt(state, order.private_key)))
        certificate = Certificate(
            source=CertificateSource.ACME,
            name=order.name,
            names=order.names,
            chain=chain.pem,
            private_key=order.private_key,
            issuer=chain.issuer,
            valid_from=chain.valid_from,
            expires_at=chain.expires_at,
            directory=order.directory,
            renew_at=renewal_time(chain.valid_from, chain.expires_at, self._rng),
        )
        certificate_id = certificate.key.removeprefix(CERTIFICATES)  # the store key without the table's prefix
        replaced = state.tables[CERTIFICATES].objects.get(certificate_id)
        if await self._records.commit(plan_certificate_storage(stored, certificate, replaced)):
            log.info("certificate_issued", hosts=order.names, issuer=chain.issuer)

    async def _abandon_order(
        self, stored: Versioned[CertificateOrder], failure: AbandonOrder, not_before_s: float = 0.0
    ) -> None:
        """Record an order's failure, and schedule its retry."""
        await self._records.commit(
            plan_order_retry(self._records.state, stored, failure, self._acme, self._clock(), self._rng, not_before_s)
        )
        log.warning(
            "certificate_order_failed",
            hosts=stored.value.names,
            problem=failure.problem,
            problems=dict(failure.problems),
        )

    # Renewals

    def _replaced_certificate_id(self, state: ClusterState, order: CertificateOrder) -> str:
        """Return the CA's id for the certificate that an order renews, or an empty string."""
        for certificate in certificates_from_sources(state, CertificateSource.ACME):
            if certificate.name == order.name:
                return acme_renewal_id(certificate.chain) if certificate.directory == order.directory else ""
        return ""

    def _renewals_due(self, state: ClusterState, names: Collection[str], now: float) -> list[Versioned[Certificate]]:
        """Return the certificates for which it is time to ask the CA for a renewal window (RFC 9773).

        A new leader spreads the first polls randomly over an hour.
        """
        issued = [
            stored
            for stored in state.tables[CERTIFICATES].objects.values()
            if stored.value.directory == self._acme.directory and not set(names).isdisjoint(stored.value.names)
        ]
        interval_s_min, _ = RENEWAL_POLL_BOUNDS_S
        poll_times = {}
        for stored in issued:
            first_poll_at = now + self._rng.uniform(0, interval_s_min)
            poll_times[stored.key] = self._renewal_poll_at.get(stored.key, first_poll_at)
        self._renewal_poll_at = poll_times

        due_certificates = [stored for stored in issued if poll_times[stored.key] <= now]
        return due_certificates[:RENEWAL_POLLS_PER_PASS_MAX]

    async def _update_renewal_time(self, ca_client: AcmeCa, stored: Versioned[Certificate]) -> bool:
        """Move a renewal into the CA's suggested window, which may be early because of a revocation.

        Returns whether the CA has responded.
        """
        certificate = stored.value
        try:
            info = await ca_client.fetch_renewal_info(acme_renewal_id(certificate.chain))
        except CaRejectedRequest:
            info = None  # the CA may no longer know this certificate
        except CaUnreachable as error:
            # This endpoint can fail alone, and is only advice. Backing off from the whole CA would hold up the orders.
            log.warning("renewal_info_unavailable", hosts=certificate.names, problem=str(error))
            self._schedule_renewal_poll(stored, error.not_before_s)
            return False
        if info is None:
            self._schedule_renewal_poll(stored, inf)
            return True
        self._schedule_renewal_poll(stored, info.retry_after_s)

        renew_at = fit_renewal_into_window(certificate.renew_at, info.window, self._rng)
        if renew_at != certificate.renew_at:
            await self._records.commit(stored.build_update("the CA rescheduled a renewal", renew_at=renew_at))
        return True

    def _schedule_renewal_poll(self, stored: Versioned[Certificate], delay_s: float) -> None:
        """Set when to ask again for a certificate's renewal window, within `RENEWAL_POLL_BOUNDS_S`."""
        interval_s_min, interval_s_max = RENEWAL_POLL_BOUNDS_S
        self._renewal_poll_at[stored.key] = self._clock() + min(max(delay_s, interval_s_min), interval_s_max)


def _list_challenges(state: ClusterState) -> list[Challenge]:
    """Return the challenges of all orders."""
    challenges: list[Challenge] = []
    for stored in state.tables[ORDERS].objects.values():
        challenges += stored.value.challenges
    return challenges
