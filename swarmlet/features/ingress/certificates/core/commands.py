"""Builds the transactions for user commands on certificates. Raises `AdmissionError` for invalid requests. Pure."""

from functools import reduce

from swarmlet.features.ingress.certificates.core.retries import restart_order
from swarmlet.model.certificates import CERTIFICATES, ORDERS, CertificateSource
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, build_write
from swarmlet.network.certificate_hosts import certificates_from_sources, list_ingress_hosts, wildcard_for
from swarmlet.workloads.admission import AdmissionError
from swarmlet.workloads.admission.refusals import AdmissionRefusal, not_found_error


def plan_certificate_renewal(state: ClusterState, host: str) -> Transaction:
    """Build the transaction that renews a host's ACME certificate as soon as the CA's rate limits allow."""
    reason = f"renew the certificate of {host}"
    for name in (host, wildcard_for(host)):
        # If the name already has an order, end its backoff. Otherwise make its certificate due for renewal.
        for order in state.tables[ORDERS].objects.values():
            if name in order.value.names:
                return build_write(restart_order(order.value), order, reason)
        renewals = []
        for certificate in state.tables[CERTIFICATES].objects.values():
            if certificate.value.source is CertificateSource.ACME and name in certificate.value.names:
                renewals.append(certificate.build_update(reason, renew_at=0.0))
        if renewals:
            return reduce(Transaction.merge, renewals)

    if host not in list_ingress_hosts(state):
        raise not_found_error("host", CERTIFICATES + host, host, sorted(list_ingress_hosts(state)))
    hint = "see `swarmlet network cert ls`, and docs/guides/ingress.md"
    message = f"{host} has no certificate that could be renewed: {hint}"
    raise AdmissionError(AdmissionRefusal("no-renewal", CERTIFICATES + host, message))


def plan_certificate_removal(state: ClusterState, host: str) -> Transaction:
    """Build the transaction that removes a host's imported certificate."""
    stored = state.tables[CERTIFICATES].objects.get(f"{CertificateSource.IMPORTED}/{host}")
    if stored is None:
        imported = sorted(
            certificate.name for certificate in certificates_from_sources(state, CertificateSource.IMPORTED)
        )
        raise not_found_error("imported certificate", CERTIFICATES + host, host, imported)
    return stored.build_delete(f"remove the certificate of {host}")
