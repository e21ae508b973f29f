"""Endpoints for API credentials, OIDC login and the audit log."""

from typing import Annotated, get_args

from swarmlet.api.endpoint import ANONYMOUS, DryRun, Endpoint, in_any_stack, in_cluster
from swarmlet.api.queries import Flag, InvalidQuery, Query, UnixTime, WholeNumber, query_validator
from swarmlet.api.schema import JSON, JSON_LINES, ApiRootsView
from swarmlet.cluster.audit.records import TEXT_LENGTH_MAX, AuditOutcome
from swarmlet.features.access.schema.audit import AuditView
from swarmlet.features.access.schema.credentials import (
    ApiAddressesView,
    ClientCertificateRequest,
    CredentialRequest,
    CredentialView,
    IssuedCredential,
    WhoAmIView,
)
from swarmlet.features.access.schema.oidc import ClaimMappingRequest, OidcProviderRequest, OidcProviderView
from swarmlet.model.access import Permission
from swarmlet.model.oidc import OidcClient


class RootsQuery(Query):
    """The query parameter that selects a CA root by its SHA-256 digest."""

    pin: str | None = None


def _validate_filter(text: str, _name: str) -> str:
    if len(text) > TEXT_LENGTH_MAX or not text.isprintable():
        raise InvalidQuery(f"each filter must be at most {TEXT_LENGTH_MAX} printable characters")
    return text


def _validate_outcome(text: str, name: str) -> str | None:
    if _validate_filter(text, name) not in ("", *get_args(AuditOutcome)):
        raise InvalidQuery(f"outcome is {text!r}; expected one of {', '.join(get_args(AuditOutcome))}")
    return text or None


FilterText = Annotated[str, query_validator(_validate_filter)]


class AuditLogQuery(Query):
    """The query parameters that filter the audit log."""

    who: FilterText = ""
    action: FilterText = ""
    target: FilterText = ""
    source: FilterText = ""
    node: FilterText | None = None
    outcome: Annotated[AuditOutcome | None, query_validator(_validate_outcome)] = None
    since: UnixTime | None = None
    until: UnixTime | None = None
    limit: WholeNumber = 100
    follow: Flag = False


WHOAMI = Endpoint("GET /v1/whoami", in_any_stack(Permission.READ), reply=WhoAmIView)
GET_CA_ROOTS = Endpoint("GET /v1/access/roots", ANONYMOUS, query=RootsQuery, reply=ApiRootsView)
LIST_CREDENTIALS = Endpoint("GET /v1/access/credentials", in_cluster(Permission.ADMINISTER), reply=list[CredentialView])
GET_API_ADDRESSES = Endpoint("GET /v1/access/addresses", in_cluster(Permission.ADMINISTER), reply=ApiAddressesView)
ISSUE_TOKEN = Endpoint(
    "POST /v1/access/tokens",
    in_cluster(Permission.ADMINISTER),
    body=CredentialRequest,
    reply=IssuedCredential,
    dry_run=DryRun.PLAN,
    shown_by="swarmlet auth ls",
)
ISSUE_CLIENT_CERTIFICATE = Endpoint(
    "POST /v1/access/certificates",
    in_cluster(Permission.ADMINISTER),
    body=ClientCertificateRequest,
    reply=IssuedCredential,
    dry_run=DryRun.PLAN,
    shown_by="swarmlet auth ls",
)
REVOKE_CREDENTIAL = Endpoint(
    "DELETE /v1/access/credentials/{name}",
    in_cluster(Permission.ADMINISTER),
    dry_run=DryRun.PLAN,
    destroys=True,
    shown_by="swarmlet auth ls",
)

GET_OIDC_CLIENT = Endpoint("GET /v1/login", ANONYMOUS, reply=OidcClient)
GET_OIDC_PROVIDER = Endpoint("GET /v1/oidc", in_cluster(Permission.ADMINISTER), reply=OidcProviderView)
SET_OIDC_PROVIDER = Endpoint(
    "PUT /v1/oidc", in_cluster(Permission.ADMINISTER), body=OidcProviderRequest, dry_run=DryRun.PLAN
)
UNSET_OIDC_PROVIDER = Endpoint(
    "DELETE /v1/oidc",
    in_cluster(Permission.ADMINISTER),
    dry_run=DryRun.PLAN,
    destroys=True,
    shown_by="swarmlet auth oidc inspect",
)
SET_ROLE_MAPPING = Endpoint(
    "PUT /v1/oidc/mappings/{mapping}", in_cluster(Permission.ADMINISTER), body=ClaimMappingRequest, dry_run=DryRun.PLAN
)
REMOVE_ROLE_MAPPING = Endpoint(
    "DELETE /v1/oidc/mappings/{mapping}",
    in_cluster(Permission.ADMINISTER),
    dry_run=DryRun.PLAN,
    destroys=True,
    shown_by="swarmlet auth oidc inspect",
)

READ_AUDIT = Endpoint(
    "GET /v1/audit",
    in_cluster(Permission.OPERATE),
    query=AuditLogQuery,
    reply=AuditView,
    timeout_s=60,
    produces=(JSON, JSON_LINES),
)
