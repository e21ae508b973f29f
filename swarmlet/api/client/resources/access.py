"""Client methods for API credentials, OIDC login and the audit log."""

from collections.abc import Sequence
from typing import NamedTuple

from swarmlet.api.client.calls import (
    Call,
    Calls,
    CallStream,
    ModeT,
    QueryValue,
    call,
    change,
    get,
    items,
    json_lines,
    path_to,
    stream,
    wall_time,
)
from swarmlet.api.schema import WriteReply
from swarmlet.api.schema import access as schema
from swarmlet.api.schema.audit import AuditView
from swarmlet.api.schema.oidc import MappingRequest, ProviderRequest, ProviderView
from swarmlet.model.oidc import OidcClient

SHOWN_BY = "swarmlet auth ls"
AUDIT_SILENCE_S_MAX = 60.0
"""The read timeout when following. The server sends a line after each poll of the nodes, even if empty."""


class AccessApi(Calls[ModeT]):
    """Client methods for API tokens and client certificates."""

    @call
    def whoami(self) -> Call[schema.WhoAmIView]:
        """Return the caller's identity and roles."""
        return get(path_to("whoami"), schema.WhoAmIView)

    @call
    def roots(self) -> Call[schema.ApiRootsView]:
        """Return the CA roots that verify the API's certificate."""
        return get(schema.ROOTS_PATH, schema.ApiRootsView)

    @call
    def list(self) -> Call[Sequence[schema.CredentialView]]:
        """List the issued API credentials."""
        return items(path_to("access", "credentials"), schema.CredentialView)

    @call
    def issue_token(self, wanted: schema.CredentialRequest) -> Call[schema.IssuedCredential]:
        """Issue an API token."""
        return change("POST", path_to("access", "tokens"), schema.IssuedCredential, wanted, shown_by=SHOWN_BY)

    @call
    def issue_certificate(self, wanted: schema.ClientCertificateRequest) -> Call[schema.IssuedCredential]:
        """Issue a client certificate."""
        return change("POST", path_to("access", "certificates"), schema.IssuedCredential, wanted, shown_by=SHOWN_BY)

    @call
    def revoke(self, name: str) -> Call[WriteReply]:
        """Revoke an API credential by name."""
        return change("DELETE", path_to("access", "credentials", name), WriteReply, shown_by=SHOWN_BY)


class OidcApi(Calls[ModeT]):
    """Client methods for OIDC login settings."""

    @call
    def login_client(self) -> Call[OidcClient]:
        """Return the OIDC issuer and client to log in with. Needs no credential."""
        return get(path_to("login"), OidcClient)

    @call
    def get(self) -> Call[ProviderView]:
        """Return the OIDC provider and its role mappings."""
        return get(path_to("oidc"), ProviderView)

    @call
    def set(self, wanted: ProviderRequest) -> Call[WriteReply]:
        """Configure the OIDC provider."""
        return change("PUT", path_to("oidc"), WriteReply, wanted)

    @call
    def unset(self) -> Call[WriteReply]:
        """Remove the OIDC provider."""
        return change("DELETE", path_to("oidc"), WriteReply, shown_by="swarmlet auth oidc inspect")

    @call
    def map(self, name: str, wanted: MappingRequest) -> Call[WriteReply]:
        """Create or replace a mapping from OIDC claims to roles."""
        return change("PUT", path_to("oidc", "mappings", name), WriteReply, wanted)

    @call
    def unmap(self, name: str) -> Call[WriteReply]:
        """Remove a role mapping."""
        return change("DELETE", path_to("oidc", "mappings", name), WriteReply, shown_by="swarmlet auth oidc inspect")


class AuditSearch(NamedTuple):
    """Filters for the audit log: glob patterns such as `token:*`, and Unix times."""

    who: str | None = None
    action: str | None = None
    target: str | None = None
    source: str | None = None
    outcome: str | None = None
    node: str | None = None
    since: float | None = None
    until: float | None = None

    def query(self) -> dict[str, QueryValue]:
        """Return the filters as query parameters."""
        return self._asdict() | {"since": wall_time(self.since), "until": wall_time(self.until)}


EVERY_RECORD = AuditSearch()


class AuditApi(Calls[ModeT]):
    """Client methods for the audit log."""

    @call
    def get(self, search: AuditSearch = EVERY_RECORD, limit: int = 100) -> Call[AuditView]:
        """Return the audit records that match the filters."""
        return get(path_to("audit"), AuditView, limit=limit, **search.query())

    @stream
    def follow(self, search: AuditSearch = EVERY_RECORD) -> CallStream[AuditView]:
        """Stream matching audit records as they are written."""
        return json_lines(path_to("audit"), AuditView, AUDIT_SILENCE_S_MAX, follow=True, **search.query())
