"""Credentials for the API, logins by OpenID, and the audit log."""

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
"""A peer sends a line after each round of the nodes, also without news."""


class AccessApi(Calls[ModeT]):
    @call
    def whoami(self) -> Call[schema.WhoAmIView]:
        return get(path_to("whoami"), schema.WhoAmIView)

    @call
    def roots(self) -> Call[schema.ApiRootsView]:
        return get(schema.ROOTS_PATH, schema.ApiRootsView)

    @call
    def list(self) -> Call[Sequence[schema.CredentialView]]:
        return items(path_to("access", "credentials"), schema.CredentialView)

    @call
    def issue_token(self, wanted: schema.CredentialRequest) -> Call[schema.IssuedCredential]:
        return change("POST", path_to("access", "tokens"), schema.IssuedCredential, wanted, shown_by=SHOWN_BY)

    @call
    def issue_certificate(self, wanted: schema.ClientCertificateRequest) -> Call[schema.IssuedCredential]:
        return change("POST", path_to("access", "certificates"), schema.IssuedCredential, wanted, shown_by=SHOWN_BY)

    @call
    def revoke(self, name: str) -> Call[WriteReply]:
        return change("DELETE", path_to("access", "credentials", name), WriteReply, shown_by=SHOWN_BY)


class OidcApi(Calls[ModeT]):
    @call
    def login_client(self) -> Call[OidcClient]:
        """Where people log in. It needs no credential."""
        return get(path_to("login"), OidcClient)

    @call
    def get(self) -> Call[ProviderView]:
        return get(path_to("oidc"), ProviderView)

    @call
    def set(self, wanted: ProviderRequest) -> Call[WriteReply]:
        return change("PUT", path_to("oidc"), WriteReply, wanted)

    @call
    def unset(self) -> Call[WriteReply]:
        return change("DELETE", path_to("oidc"), WriteReply, shown_by="swarmlet auth oidc inspect")

    @call
    def map(self, name: str, wanted: MappingRequest) -> Call[WriteReply]:
        return change("PUT", path_to("oidc", "mappings", name), WriteReply, wanted)

    @call
    def unmap(self, name: str) -> Call[WriteReply]:
        return change("DELETE", path_to("oidc", "mappings", name), WriteReply, shown_by="swarmlet auth oidc inspect")


class AuditSearch(NamedTuple):
    """Patterns like `token:*`, and wall times."""

    who: str | None = None
    action: str | None = None
    target: str | None = None
    source: str | None = None
    outcome: str | None = None
    node: str | None = None
    since: float | None = None
    until: float | None = None

    def query(self) -> dict[str, QueryValue]:
        return self._asdict() | {"since": wall_time(self.since), "until": wall_time(self.until)}


EVERY_RECORD = AuditSearch()


class AuditApi(Calls[ModeT]):
    @call
    def get(self, search: AuditSearch = EVERY_RECORD, limit: int = 100) -> Call[AuditView]:
        return get(path_to("audit"), AuditView, limit=limit, **search.query())

    @stream
    def follow(self, search: AuditSearch = EVERY_RECORD) -> CallStream[AuditView]:
        return json_lines(path_to("audit"), AuditView, AUDIT_SILENCE_S_MAX, follow=True, **search.query())
