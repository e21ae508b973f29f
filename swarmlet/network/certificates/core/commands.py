"""Builds the transactions for user commands on certificates. Raises `Refused` for invalid requests. Pure."""

from functools import reduce

from swarmlet.model.certificates import CERTIFICATES, ORDERS, Source
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction
from swarmlet.network.certificates.core.hosts import certificates_of, hosts_of
from swarmlet.workloads.admission import Refused
from swarmlet.workloads.admission.refusals import AdmissionRefusal, unknown


def renewed(state: ClusterState, host: str) -> Transaction:
    """Build the transaction that renews a host's ACME certificate now, skipping any retry backoff."""
    steps = [
        order.changed(f"renew the certificate of {host}", wait_until=0.0)
        for order in state.tables[ORDERS].objects.values()
        if host in order.value.names
    ] or [
        certificate.changed(f"renew the certificate of {host}", renew_at=0.0)
        for certificate in state.tables[CERTIFICATES].objects.values()
        if certificate.value.source is Source.ACME and host in certificate.value.names
    ]
    if not steps:
        if host not in hosts_of(state):
            raise unknown("host", CERTIFICATES + host, host, sorted(hosts_of(state)))
        hint = "see `swarmlet network cert ls`, and docs/guides/ingress.md"
        message = f"{host} has no certificate that could be renewed: {hint}"
        raise Refused(AdmissionRefusal("no-renewal", CERTIFICATES + host, message))
    return reduce(Transaction.plus, steps)


def removed(state: ClusterState, host: str) -> Transaction:
    """Build the transaction that removes a host's imported certificate."""
    stored = state.tables[CERTIFICATES].objects.get(f"{Source.IMPORTED}/{host}")
    if stored is None:
        imported = sorted(certificate.name for certificate in certificates_of(state, Source.IMPORTED))
        raise unknown("imported certificate", CERTIFICATES + host, host, imported)
    return stored.deleted(f"remove the certificate of {host}")
