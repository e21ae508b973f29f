"""Routes for ingress TLS certificates and the cluster's internal ingress CA."""

from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.api.call import Call
from swarmlet.api.problems import NotFound
from swarmlet.api.routes import Routes
from swarmlet.api.schema import WriteReply
from swarmlet.api.transactions import wait_for_feature_level
from swarmlet.features.ingress import endpoints
from swarmlet.features.ingress.certificates.core import commands
from swarmlet.features.ingress.certificates.core.planning import AcmeOptions
from swarmlet.features.ingress.certificates.imports import CertificateImporter, ValidatedCertificate
from swarmlet.features.ingress.certificates.internal_ca import IngressCa
from swarmlet.features.ingress.certificates.trust import judge_trust
from swarmlet.features.ingress.endpoints import DomainsQuery
from swarmlet.features.ingress.schema.certificates import CertificateImport, CertificateView, IngressCaView
from swarmlet.model.certificates import ACCOUNTS, ORDERS, Certificate, CertificateOrder, CertificateSource
from swarmlet.model.losses import Loss, LossKind
from swarmlet.model.settings import ENABLE_ACME
from swarmlet.model.state import ClusterState
from swarmlet.network.certificate_hosts import (
    explain_not_certifiable,
    find_internal_ca,
    list_ingress_hosts,
    select_certificates,
    wildcard_for,
)
from swarmlet.node.config.settings import AcmeSettings

routes = Routes()


@routes.view(endpoints.LIST_CERTIFICATES)
def list_certificates(snapshot: ClusterSnapshot, call: Call) -> list[CertificateView]:
    """List the certificate status of each host that a route or certificate names."""
    state = snapshot.state
    hosts = list_ingress_hosts(snapshot.state)
    by_host = select_certificates(state, hosts, snapshot.now)
    acme = call.agent.config.current.ingress.acme
    return [_view(snapshot, acme, host, by_host.get(host)) for host in sorted({*hosts, *by_host})]


def _view(snapshot: ClusterSnapshot, acme: AcmeSettings, host: str, certificate: Certificate | None) -> CertificateView:
    """Describe a host's certificate and its next renewal. A host without a certificate uses the internal CA."""
    state = snapshot.state
    # A time of 0 means that no renewal is planned. An order is next tried when its backoff ends, or now without one.
    renewal_at = certificate.renew_at if certificate is not None else 0.0
    order = _find_order(state, host)
    if order is not None and certificate is not None and {host, *certificate.names}.isdisjoint(order.names):
        order = None  # the host has its own certificate, and the wildcard is ordered for others
    if order is not None:
        renewal_at = max(order.wait_until, snapshot.now)

    needs_new_certificate = certificate is None or order is not None
    problem = explain_no_certificate(state, acme, host) if needs_new_certificate else ""
    trust = judge_trust(certificate, snapshot.now)
    return CertificateView(
        host=host,
        source=certificate.source if certificate is not None else CertificateSource.INTERNAL_CA,
        issuer=certificate.issuer if certificate is not None else "",
        valid_until=certificate.expires_at if certificate is not None else None,
        renewal_at=renewal_at or None,
        problem=problem,
        is_trusted=trust.is_trusted,
        trust=trust.text,
        is_public=is_public_name(host),
    )


def is_public_name(host: str) -> bool:
    """Return whether nothing would stop a public CA from certifying a host, given DNS challenges."""
    return not explain_not_certifiable(host, by_dns=True)


def _find_order(state: ClusterState, host: str) -> CertificateOrder | None:
    """Return the pending ACME order that includes a host, or else the order of its wildcard."""
    for name in (host, wildcard_for(host)):
        for stored in state.tables[ORDERS].objects.values():
            order: CertificateOrder = stored.value
            if name in order.names:
                return order
    return None


def explain_no_certificate(state: ClusterState, acme: AcmeSettings, host: str) -> str:
    """Return why a host gets no new certificate from the ACME CA, or an empty string if no obstacle is known."""
    if (order := _find_order(state, host)) is not None:
        # A problem of the account affects all orders at that CA, so it is reported in place of the order's own.
        account = state.tables[ACCOUNTS].objects.get(order.directory)
        outage = account.value.problem if account is not None else ""
        if outage:
            return f"{order.directory} is unavailable ({outage})"
        return f"the last attempt has failed: {order.problem}" if order.problem else ""

    if reason := AcmeOptions(acme.directory, acme.dns_from or "").explain_not_certifiable(host):
        return reason
    is_acme_enabled = bool(acme.email)
    return "" if is_acme_enabled else f"ACME is off: {ENABLE_ACME}"


@routes.handle(endpoints.IMPORT_CERTIFICATE)
async def import_certificate(call: Call[CertificateImport]) -> WriteReply:
    """Import a certificate and private key for a host."""
    agent = call.agent
    request = call.body
    host = call.path["host"].lower()
    chain_pem = request.certificate.encode()
    key_pem = request.key.encode()
    if call.is_dry_run:
        # Parse the pair only to raise an error if it is invalid.
        ValidatedCertificate.from_pem((host,), chain_pem, key_pem, call.now())
        call.end_dry_run(f"import a certificate for {host}")  # does not return
    await wait_for_feature_level(agent)
    await agent.get(CertificateImporter).import_certificate(host, chain_pem, key_pem, call.now())
    return WriteReply(revision=agent.consensus.store.revision)


@routes.handle(endpoints.REMOVE_CERTIFICATE)
async def remove_certificate(call: Call) -> WriteReply:
    """Remove a host's imported certificate. The host falls back to the next best one."""
    host = call.path["host"]
    text = f"The imported certificate of {host} is deleted with its key."
    loss = Loss(kind=LossKind.KEY, subject=host, text=text)
    return await call.commit_losing(loss, lambda state: commands.plan_certificate_removal(state, host))


@routes.handle(endpoints.RENEW_CERTIFICATE)
async def renew_certificate(call: Call) -> WriteReply:
    """Request renewal of a host's certificate."""
    host = call.path["host"]
    return await call.commit(lambda state: commands.plan_certificate_renewal(state, host))


# A request with `domains` goes to a voter, because it needs the CA's private key, which only voters can decrypt.
@routes.view(endpoints.GET_INGRESS_CA, by_voter=lambda request: bool(DomainsQuery.parse(request.query).domains))
def show_authority(snapshot: ClusterSnapshot, call: Call[None, DomainsQuery]) -> IngressCaView:
    """Return the certificate of the cluster's internal ingress CA. With `domains`, it is valid only for those."""
    domains = call.query.domains
    state = snapshot.state
    authority = find_internal_ca(state)
    if authority is None:
        raise NotFound("the internal CA is created with the first ingress, and no service has one yet")
    certificate = authority.chain
    if domains:
        key = call.agent.vault.decrypt(state, authority.private_key)
        certificate = IngressCa(certificate, key).constrain_root(domains.split(","))
    return IngressCaView(certificate=certificate)
