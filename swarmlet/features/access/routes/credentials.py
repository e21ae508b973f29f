"""Routes that issue, list and revoke API tokens and client certificates, and identify the caller."""

import secrets

from aiohttp import web
from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec

from swarmlet.api.access.authentication import AUTHENTICATOR, credential_digest
from swarmlet.api.access.tls import ca_roots_in_use, outdated_credentials
from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.api.call import Call
from swarmlet.api.routes import Routes
from swarmlet.api.schema import ApiRootsView, WriteReply
from swarmlet.cluster.pki.authority import fingerprint
from swarmlet.cluster.pki.roots import list_root_cas
from swarmlet.features.access import endpoints
from swarmlet.features.access.endpoints import RootsQuery
from swarmlet.features.access.schema.credentials import (
    ApiAddressesView,
    ClientCertificateRequest,
    CredentialRequest,
    CredentialView,
    IssuedCredential,
    WhoAmIView,
)
from swarmlet.model.access import CREDENTIALS, AccessGrant, Credential, CredentialKind, Permission
from swarmlet.model.losses import Loss, LossKind
from swarmlet.model.observed import Address
from swarmlet.model.state import ClusterState
from swarmlet.model.token_formats import API_TOKEN_PREFIX
from swarmlet.model.transaction import Transaction, build_write
from swarmlet.node.config.rules import is_loopback, is_wildcard
from swarmlet.workloads.admission import AdmissionError, AdmissionRefusal, RefusalKind, not_found_error

SECRET_BYTES = 32
CREDENTIALS_MAX = 1_000
PRUNED_MAX = 50
"""The most expired credentials that are deleted when a new one is issued."""
routes = Routes()


@routes.view(endpoints.WHOAMI)
def whoami(_snapshot: ClusterSnapshot, call: Call) -> WhoAmIView:
    """Return the caller's name and roles."""
    return WhoAmIView.from_sources(call.principal)


@routes.handle(endpoints.GET_CA_ROOTS)
async def show_roots(call: Call[None, RootsQuery]) -> ApiRootsView:
    """Return the CA roots that verify the API's certificate.

    With `pin=SHA256`, return the root that a token pins, even if it is retired.
    """
    state = call.state
    pin = call.query.pin
    roots = [root.value.certificate for root in list_root_cas(state)]
    if pin is not None:
        roots = [root for root in ca_roots_in_use(state) if fingerprint(root).hex() == pin]
    return ApiRootsView(certificates=roots)


@routes.view(endpoints.LIST_CREDENTIALS)
def list_credentials(snapshot: ClusterSnapshot, _call: Call) -> list[CredentialView]:
    """List API tokens and client certificates, without their digests."""
    credentials = sorted(snapshot.state.tables[CREDENTIALS].objects.items())
    outdated = outdated_credentials(snapshot.state)
    views = []
    for name, stored in credentials:
        credential = stored.value
        views.append(CredentialView.from_sources(credential, credential.grant, is_outdated=name in outdated))
    return views


@routes.view(endpoints.GET_API_ADDRESSES)
def list_api_addresses(snapshot: ClusterSnapshot, call: Call) -> ApiAddressesView:
    """Return the addresses at which other machines can use a credential."""
    view = ApiAddressesView(is_public=call.agent.config.current.api.public, addresses=[], closed_voters=[])
    for voter in sorted(snapshot.voters, key=snapshot.node_name):
        node = snapshot.observed.nodes.get(voter)
        listen = node.facts.api_listen if node and node.facts else None
        if node is None or listen is None or is_loopback(listen.host):
            view.closed_voters.append(snapshot.node_name(voter))
        else:
            host = node.address.host if is_wildcard(listen.host) else listen.host
            view.addresses.append(str(Address(host, listen.port)))
    return view


@routes.handle(endpoints.ISSUE_TOKEN)
async def issue_token(call: Call[CredentialRequest]) -> IssuedCredential:
    """Issue an API token. Its value appears only in this response."""
    request = call.body
    root = call.request.app[AUTHENTICATOR].tls.signing_ca_certificate
    # The token ends with the fingerprint of the cluster's root CA, with which a client can verify the server.
    token = API_TOKEN_PREFIX + secrets.token_hex(SECRET_BYTES) + (f"_{fingerprint(root).hex()}" if root else "")
    credential = await _store_credential(call, request, CredentialKind.TOKEN, credential_digest(token.encode()), root)
    return IssuedCredential.from_sources(credential, credential.grant, credential=token, is_outdated=False)


@routes.handle(endpoints.ISSUE_CLIENT_CERTIFICATE)
async def issue_certificate(call: Call[ClientCertificateRequest]) -> IssuedCredential:
    """Issue a client certificate for a certificate signing request."""
    request = call.body
    key = _parse_csr_key(request.csr)
    authority = call.request.app[AUTHENTICATOR].tls.load_cluster_ca()
    chain = authority.sign_client(key, request.name, call.now(), request.ttl_s)
    digest = fingerprint(chain).hex()
    credential = await _store_credential(call, request, CredentialKind.CERTIFICATE, digest, authority.certificate)
    return IssuedCredential.from_sources(credential, credential.grant, credential=chain, is_outdated=False)


@routes.handle(endpoints.REVOKE_CREDENTIAL)
async def revoke_credential(call: Call) -> WriteReply:
    """Revoke an API token or client certificate, and close its open streams."""
    name = call.path["name"]

    def build_transaction(state: ClusterState) -> Transaction:
        credentials = state.tables[CREDENTIALS].objects
        if name not in credentials:
            raise not_found_error("credential", CREDENTIALS + name, name, sorted(credentials))
        return credentials[name].build_delete(f"revoke the credential {name}")

    text = f"The credential {name} is revoked for good, and its open streams are closed."
    loss = Loss(kind=LossKind.CREDENTIAL, subject=name, text=text)
    return await call.commit_losing(loss, build_transaction)


async def _store_credential(
    call: Call, request: CredentialRequest, kind: CredentialKind, digest: str, root: str
) -> Credential:
    """Commit the record of a new credential. Only the credential's digest is stored."""
    now = call.now()
    credential = Credential(
        name=request.name,
        kind=kind,
        digest=digest,
        root=root,
        grant=AccessGrant(
            role=request.role, stacks=tuple(request.stacks), permissions=tuple(map(Permission, request.permissions))
        ),
        created_by=call.principal.name,
        created_at=now,
        expires_at=now + request.ttl_s,
    )
    await call.commit(lambda state: _add_credential(state, credential))
    return credential


def _add_credential(state: ClusterState, new: Credential) -> Transaction:
    """Build the transaction that adds a credential and deletes some expired ones. Raises `AdmissionError`."""
    credentials = state.tables[CREDENTIALS].objects
    unexpired_names = {name for name, stored in credentials.items() if stored.value.expires_at > new.created_at}
    if new.name in unexpired_names:
        message = f"credential '{new.name}' already exists: use another name, or 'swarmlet auth rm' it"
        raise AdmissionError(AdmissionRefusal("name-taken", new.key, message, RefusalKind.CONFLICT))
    if len(unexpired_names) >= CREDENTIALS_MAX:
        message = f"the cluster has {CREDENTIALS_MAX} credentials already: revoke some"
        raise AdmissionError(AdmissionRefusal("too-many", new.key, message, RefusalKind.CONFLICT))
    transaction = build_write(new, credentials.get(new.name), f"issue the {new.kind} {new.name}")
    # An expired credential with the new one's name is overwritten, so it must not be deleted as well.
    expired_names = credentials.keys() - unexpired_names - {new.name}
    for name in sorted(expired_names)[:PRUNED_MAX]:
        transaction = transaction.merge(credentials[name].build_delete())
    return transaction


def _parse_csr_key(pem: str) -> ec.EllipticCurvePublicKey:
    """Return the public key of a correctly signed P-256 certificate signing request, or raise HTTP 422."""
    refusal = web.HTTPUnprocessableEntity(
        text=(
            "csr: not a certificate signing request for a P-256 key; create one with 'openssl req -new -newkey ec "
            "-pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=me -keyout client.key -out client.csr'"
        )
    )
    try:
        csr = x509.load_pem_x509_csr(pem.encode())
        key = csr.public_key()
        if (
            isinstance(key, ec.EllipticCurvePublicKey)
            and isinstance(key.curve, ec.SECP256R1)
            and csr.is_signature_valid
        ):
            return key
    except (ValueError, UnsupportedAlgorithm, x509.InvalidVersion) as error:
        raise refusal from error
    raise refusal
