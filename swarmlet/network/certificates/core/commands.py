"""What people ask of certificates, as transactions. Raise `Refused` where that can't be. Pure."""

from functools import reduce

from swarmlet.model.certificates import CERTIFICATES, ORDERS, Source
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction
from swarmlet.network.certificates.core.hosts import certificates_of, hosts_of
from swarmlet.workloads.admission import Refused
from swarmlet.workloads.admission.refusals import AdmissionRefusal, unknown


def renewed(state: ClusterState, host: str) -> Transaction:
    """An authority is asked for the host's next certificate at once, however often it has refused one."""
    steps = [
        each.changed(f"renew the certificate of {host}", wait_until=0.0)
        for each in state.tables[ORDERS].objects.values()
        if host in each.value.names
    ] or [
        each.changed(f"renew the certificate of {host}", renew_at=0.0)
        for each in state.tables[CERTIFICATES].objects.values()
        if each.value.source is Source.ACME and host in each.value.names
    ]
    if not steps:
        if host not in hosts_of(state):
            raise unknown("host", CERTIFICATES + host, host, sorted(hosts_of(state)))
        hint = "see `swarmlet network cert ls`, and docs/guides/ingress.md"
        message = f"{host} has no certificate that could be renewed: {hint}"
        raise Refused(AdmissionRefusal("no-renewal", CERTIFICATES + host, message))
    return reduce(Transaction.plus, steps)


def removed(state: ClusterState, host: str) -> Transaction:
    """Of those that were imported."""
    found = state.tables[CERTIFICATES].objects.get(f"{Source.IMPORTED}/{host}")
    if found is None:
        imported = sorted(each.name for each in certificates_of(state, Source.IMPORTED))
        raise unknown("imported certificate", CERTIFICATES + host, host, imported)
    return found.deleted(f"remove the certificate of {host}")
