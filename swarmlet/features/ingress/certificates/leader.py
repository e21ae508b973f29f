"""The leader's certificate duty: ACME orders (`ordering`), the internal CA, and the data keys for secrets."""

from collections.abc import Callable
from functools import partial

from swarmlet._util.backoff import Backoff
from swarmlet._util.waiting import ChangeSignal
from swarmlet.cluster.duty import AT_ONCE, LeaderDuty, StepResult, Term
from swarmlet.cluster.pki.authority import VALID_FROM, VALID_UNTIL
from swarmlet.cluster.pki.vault import Vault
from swarmlet.features.ingress.certificates.core.planning import AcmeOptions, plan_certificate_cleanup
from swarmlet.features.ingress.certificates.internal_ca import create_ingress_ca
from swarmlet.features.ingress.certificates.ordering import IDLE_INTERVAL_S, AcmeOrderManager
from swarmlet.features.ingress.certificates.records import CertificateStore
from swarmlet.model.certificates import CERTIFICATES, Certificate, CertificateSource
from swarmlet.model.settings import ENABLE_ACME
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, build_write
from swarmlet.network.certificate_hosts import certificates_from_sources, find_internal_ca, list_ingress_hosts

PAUSE_S = 1.0
INTERNAL_CA_NAME = "own"
"""The name under which the internal CA is stored."""

OrderingFactory = Callable[[CertificateStore], AcmeOrderManager]
"""Creates the manager that orders certificates from an ACME CA."""


class CertificateController:
    """Maintains data keys, the internal CA and ACME certificates."""

    def __init__(self, vault: Vault, cluster: str) -> None:
        self._vault = vault
        self._cluster = cluster
        self._make_ordering: OrderingFactory | None = None
        self._reconfigured = ChangeSignal()

    def set_ordering(self, make_ordering: OrderingFactory | None) -> None:
        """Replace the factory of ACME order managers after a configuration change. None turns ACME off."""
        self._make_ordering = make_ordering
        self._reconfigured.notify()

    def build_duty(self) -> LeaderDuty:
        """Return the duty that maintains the certificates."""
        # If a pass sends an order to the CA but fails to store its URL, the next pass sends the order again. CAs limit
        # the rate of orders, so failed passes are retried only after a long pause.
        return LeaderDuty(
            name="certificates",
            purpose="manage certificates and data keys",
            begin=lambda term: partial(self._step, term, _OrderManagerHolder(term)),
            signals=(self._reconfigured,),
            pause_s=PAUSE_S,
            interval_s=IDLE_INTERVAL_S,
            refusal_pause_s=IDLE_INTERVAL_S,
            retry=Backoff(IDLE_INTERVAL_S, IDLE_INTERVAL_S),
        )

    async def _step(self, term: Term, manager_holder: "_OrderManagerHolder") -> StepResult:
        """Run one pass: maintain the data keys first, then the internal CA, then the ACME certificates."""
        order_manager = await manager_holder.switch_to(self._make_ordering)
        state = term.state
        can_decrypt = self._vault.is_ready(term.state)
        # A pass commits one change at most, and the next pass then follows at once.
        change = self._vault.plan_key_maintenance(state)
        if not change and can_decrypt:
            change = self._plan_internal_ca(state)
        if change:
            return StepResult([change], AT_ONCE)
        if not can_decrypt:
            return StepResult()

        if order_manager is not None:
            wait_s = await order_manager.reconcile()
            # A wait of 0 asks for the next pass at once. Any other wait lasts at least `PAUSE_S`.
            return StepResult(wake_at=term.now() + (max(wait_s, PAUSE_S) if wait_s else 0.0))

        # ACME is off, so every order is obsolete.
        cleanup = plan_certificate_cleanup(state, (), AcmeOptions(directory=""), term.now())
        problem = f"certificates are not being renewed because ACME is off: {ENABLE_ACME}"
        return StepResult(cleanup, problems=[problem] if _are_renewals_due(state, term.now()) else [])

    def _plan_internal_ca(self, state: ClusterState) -> Transaction | None:
        """Plan the creation of the internal CA, once the first route exists or if its key is lost."""
        current_ca = find_internal_ca(state)
        has_usable_ca = current_ca is not None and not self._vault.is_data_key_missing(state, current_ca.private_key)
        if has_usable_ca or not list_ingress_hosts(state):
            return None
        key_creation = self._vault.plan_missing_data_key(state)
        if key_creation is not None:
            return key_creation

        pem, key = create_ingress_ca(self._cluster)
        certificate = Certificate(
            source=CertificateSource.INTERNAL_CA,
            name=INTERNAL_CA_NAME,
            chain=pem,
            private_key=self._vault.encrypt(state, key),
            issuer=self._cluster,
            valid_from=VALID_FROM.timestamp(),
            expires_at=VALID_UNTIL.timestamp(),
        )
        before = state.tables[CERTIFICATES].objects.get(certificate.key.removeprefix(CERTIFICATES))
        return build_write(certificate, before, "create the cluster's internal CA")


class _OrderManagerHolder:
    """The order manager of one term, which is replaced when the ACME settings change."""

    def __init__(self, term: Term) -> None:
        self._term = term
        self._ordering_factory: OrderingFactory | None = None
        self._order_manager: AcmeOrderManager | None = None
        # Switching to None closes the manager when the term ends.
        term.resources.push_async_callback(self.switch_to, None)

    async def switch_to(self, factory: OrderingFactory | None) -> AcmeOrderManager | None:
        """Return the order manager for `factory`, closing and replacing the old manager if the factory has changed."""
        if factory is not self._ordering_factory:
            if self._order_manager is not None:
                await self._order_manager.close()
            self._order_manager = factory(self._term) if factory else None
            self._ordering_factory = factory
        return self._order_manager


def _are_renewals_due(state: ClusterState, now: float) -> bool:
    """Return whether an ACME certificate that an ingress route still uses is due for renewal."""
    due_names: list[str] = []
    for certificate in certificates_from_sources(state, CertificateSource.ACME):
        if certificate.renew_at < now:
            due_names += certificate.names
    return bool(due_names) and not list_ingress_hosts(state).isdisjoint(due_names)
