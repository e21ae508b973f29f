"""Routes for ingress TLS certificates and the cluster's internal ingress CA."""

import time

from aiohttp import web

from swarmlet.api.peer import Moment
from swarmlet.api.problems import NotFound
from swarmlet.api.requests import PEER, ApiRoutes, answer, body, is_dry_run, read, would, write
from swarmlet.api.rights import Right, Scope, needs
from swarmlet.api.schema import WriteReply
from swarmlet.api.schema.certificates import AuthorityView, CertificateImport, CertificateView
from swarmlet.api.transactions import level_settled
from swarmlet.model.certificates import ACCOUNTS, ORDERS, Certificate, CertificateOrder, Source
from swarmlet.model.state import ClusterState
from swarmlet.network.certificates.core import commands
from swarmlet.network.certificates.core.hosts import hosts_of, own_authority, served, why_not_public
from swarmlet.network.certificates.imports import CheckedCertificate

routes = ApiRoutes()


@routes.shows("/v1/certificates")
@needs(Right.READ)
def list_certificates(snapshot: Moment, _request: web.Request) -> list[CertificateView]:
    """List the certificate status of each host that a route or certificate names."""
    state, hosts = snapshot.state, hosts_of(snapshot.state)
    by_host = served(state, hosts, snapshot.now)
    orders = {name: order.value for order in state.tables[ORDERS].objects.values() for name in order.value.names}
    return [_view(state, host, by_host.get(host), orders.get(host)) for host in sorted({*hosts, *by_host})]


def _view(
    state: ClusterState, host: str, certificate: Certificate | None, order: CertificateOrder | None
) -> CertificateView:
    renewal_at = certificate.renew_at if certificate is not None else 0.0
    if order is not None:
        renewal_at, problem = order.wait_until or time.time(), order.problem
    else:
        problem = _why_none(state, host) if certificate is None else ""
    return CertificateView(
        host=host,
        source=certificate.source if certificate is not None else Source.AUTHORITY,
        issuer=certificate.issuer if certificate is not None else "",
        valid_until=certificate.ends_at if certificate is not None else None,
        renewal_at=renewal_at or None,
        problem=problem,
    )


def _why_none(state: ClusterState, host: str) -> str:
    """Explain why a host has neither a certificate nor a pending order."""
    reason = why_not_public(host, by_dns=False)
    return reason or ("" if state.tables[ACCOUNTS].objects else "no authority is asked: see ingress.acme")


@routes.put("/v1/certificates/{host}", body=CertificateImport)
@needs(Right.OPERATE)
async def import_certificate(request: web.Request) -> web.Response:
    """Import a certificate and private key for a host."""
    peer, wanted = request.app[PEER], await body(request, CertificateImport)
    host = request.match_info["host"].lower()
    if is_dry_run(request):
        CheckedCertificate.of((host,), wanted.certificate.encode(), wanted.key.encode(), time.time())
        await read(request)  # like other dry runs, this one honours `?consistency`
        return would(request, f"import a certificate for {host}")
    await level_settled(peer)
    await peer.imports.take(host, wanted.certificate.encode(), wanted.key.encode(), time.time())
    revision = peer.consensus.store.revision
    return answer(WriteReply(revision=revision), revision)


@routes.delete("/v1/certificates/{host}")
@needs(Right.OPERATE)
async def remove_certificate(request: web.Request) -> web.Response:
    """Remove a host's imported certificate. The host falls back to the next best one."""
    host = request.match_info["host"]
    return await write(request, lambda state: commands.removed(state, host))


@routes.post("/v1/certificates/{host}/renew")
@needs(Right.OPERATE)
async def renew_certificate(request: web.Request) -> web.Response:
    """Request renewal of a host's certificate."""
    host = request.match_info["host"]
    return await write(request, lambda state: commands.renewed(state, host))


@routes.shows("/v1/certificate-authority")
@needs(Right.READ, Scope.FILTERED)
def show_authority(snapshot: Moment, _request: web.Request) -> AuthorityView:
    """Return the certificate of the cluster's internal ingress CA."""
    authority = own_authority(snapshot.state)
    if authority is None:
        raise NotFound("the cluster makes its own authority with the first ingress: no service has one yet")
    return AuthorityView(certificate=authority.chain)
